"""Rounds that change nothing until they are committed, and the model of the last committed one."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import compress
from typing import TYPE_CHECKING, Any, cast

import torch
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd._tensors.devices import to_host
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, elements, real
from lightning_sgd.functional.distributed.outer_optimizer import fragment_of
from lightning_sgd.strategies._averaging.buffer_means import (
    BufferPolicy,
    average_narrow,
    packed_buckets,
)
from lightning_sgd.strategies._averaging.mean_model import MeanModel
from lightning_sgd.strategies._averaging.round_settings import Peers, RoundSettings
from lightning_sgd.strategies._averaging.rounds import Rounds
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums
from lightning_sgd.strategies._weights.buffers import ModuleBuffers, from_bytes, to_bytes
from lightning_sgd.strategies._weights.hook_edits import have_means, is_unedited
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, clone_all, copy_all_
from lightning_sgd.strategies._weights.views import is_plain

if TYPE_CHECKING:
    from torch.optim import Optimizer

    from lightning_sgd.strategies.elastic_local_sgd.link import Link


class CommittedModel(MeanModel):
    """The model of the last committed round, which every replica has without communicating.

    The ``stage`` methods communicate, and return a function that commits their result. Until it is called, only the
    error feedback of the compression has changed.

    Args:
        exchange: Connects the ranks of this replica; ``None`` if it has one.
        buffer_policy: ``auto``, ``average`` or ``local``.
    """

    def __init__(
        self,
        exchange: Collectives | None,
        link: Link,
        module: nn.Module,
        optimizer: Optimizer,
        settings: RoundSettings,
        buffer_policy: BufferPolicy,
    ) -> None:
        tensors = list(module.parameters()), ModuleBuffers(module, by_kind=buffer_policy == "auto")
        super().__init__(
            exchange, [optimizer], *tensors, lambda _: None, buffer_policy, settings.compression
        )
        self.link = link
        self.module = module
        self.replica = self.replicas[0]
        settings = replace(settings, peers=cast("Peers", link), is_elastic=True)
        self.rounds = Rounds(self.replicas, settings)
        self.round = self.rounds[self.replica]
        self.num_fragments = settings.num_fragments
        assert self.round.origin is not None
        self.origin = self.round.origin
        self.committed_buffers: dict[str, Tensor] = {}
        buffers = self._averaged_buffers()
        self._initial_buffers = dict(zip(buffers, checksums(list(buffers.values())), strict=True))
        self._num_invalid = {name: _count_invalid(x) for name, x in self._checked_buffers().items()}
        self._final: dict[Tensor, Tensor] = {}
        self._has_warned = False
        self.replica.on_change.append(self._roll_back_frozen)

    def begin_step(self) -> None:
        """Forget a final average, since training continues."""
        self._final = {}
        self.is_closed = False

    def _roll_back_frozen(self, replica: OptimizerParameters, before: list[Tensor]) -> None:
        """Reset newly frozen parameters to their shared weights, because no later round includes them."""
        frozen = set(before).intersection(self.origin.weights) - set(replica.tensors)
        if not replica.is_shared:  # else they differ from these only by what user code did
            self.put_shared(list(frozen))

    def put_shared(self, tensors: Sequence[Tensor]) -> None:
        """Reset parameters to their shared weights."""
        for k in range(self.num_fragments):
            parts = [real(fragment_of(tensor, k, self.num_fragments)) for tensor in tensors]
            copy_all_(parts, self.origin.fragment(tensors, k))

    @torch.no_grad()
    def is_finite(self) -> bool:
        """Tell whether this rank's own weights and averaged buffers have gained no NaN or infinity."""
        swapped = self._own or {}
        params = {x: elements(swapped.get(x, x)) for x in self.replica.tensors}
        buffers = {name: swapped.get(x, x) for name, x in self._checked_buffers().items()}
        # One pass and one synchronization find the few tensors to inspect.
        sums = to_host([elements(x).sum().view(1) for x in (*params.values(), *buffers.values())])
        is_suspect = [not each.isfinite() for each in sums]
        for param, own in compress(params.items(), is_suspect):
            if (self.origin.whole([param])[0].isfinite() & ~own.isfinite()).any():
                return False
        suspects = compress(buffers.items(), is_suspect[len(params) :])
        return all(_count_invalid(x) <= self._num_invalid.get(name, 0) for name, x in suspects)

    # Exchanges.

    def stage_round(self, fragment: int) -> Callable[[], None]:
        """Average a fragment, and with the last one the buffers."""
        exchange = self.round.start(fragment, self.round.buffers(fragment))
        exchange.pending.wait()
        has_buffers = fragment == self.num_fragments - 1
        named = self._averaged_buffers() if has_buffers else {}
        sums = self.checksums(list(named.values())) if named else []
        means = self._mean_of(self._differing(list(named.values()), sums))
        if not self._has_warned:
            self._warn_of_large(list(means))

        def commit() -> None:
            self.round.finish(exchange)
            if self.link.rank not in self.link.contributors:
                self.round.meter.discard()  # its displacement is not part of the mean
            if self.num_fragments == 1:
                self.replica.share()
            copy_all_(list(map(elements, means)), list(means.values()))
            # Only those that training changes: constant ones, such as attention masks, may be large.
            for (name, buffer), checksum in zip(named.items(), sums, strict=True):
                has_changed = buffer in means or checksum != self._initial_buffers.get(name)
                if (has_changed or name in self.committed_buffers) and is_plain(buffer):
                    self.committed_buffers[name] = buffer.detach().clone()

        return commit

    def drop_feedback(self) -> None:
        """Drop the rounding errors of the compression."""
        for each in self.round.codec.feedback:
            each.residuals = {}

    def _warn_of_large(self, buffers: list[Tensor]) -> None:
        large = self.buffers.periods(buffers) if self.link.num_ranks > 1 else {}
        if large:
            self._has_warned = True
            name = min(self.buffers.names(list(large)))
            rank_zero_warn(
                f"Buffers such as `{name}` take more bytes than the compressed weights. Every "
                'round sends them, because validation uses the last one. Pass `buffers="local"` to let each replica '
                "keep its own."
            )

    def stage_end(self) -> Callable[[], None]:
        """Average whatever differs. Own weights stay until :meth:`finalize`, so that a checkpoint resumes exactly."""
        tensors = [*self._parameters, *self._averaged_buffers().values()]
        differing = self._differing(tensors, self.checksums(tensors))
        trainable = set(self.replica.tensors)
        final = self._mean_of([x for x in differing if x not in trainable])
        flat = self.replica.flat
        flat.pack()
        if not trainable.isdisjoint(differing):
            self.link.all_reduce_mean(flat, Purpose.CONSENSUS, self._step)
        final |= self._final_statistics(flat)

        def commit() -> None:
            self._final = final | dict(zip(flat.tensors, flat.views, strict=True))

        return commit

    def _final_statistics(self, weights: FlatBuffers) -> dict[Tensor, Tensor]:
        """Estimate the batch statistics of the final weights, on the data of all replicas."""
        if self.statistics is None:
            return {}
        own = clone_all(weights.tensors)
        try:
            weights.unpack()
            fresh = self.statistics.estimate(self._weights_hash())
        finally:
            copy_all_(weights.tensors, own)
        if self.buffers.policy == "local":
            return fresh
        values = list(fresh.values())
        means = self._mean_of(self._differing(values, self.checksums(values)))
        return {buffer: means.get(value, value) for buffer, value in fresh.items()}

    def checksums(self, tensors: Sequence[Tensor]) -> list[int]:
        """Return a checksum of each tensor; that of a shard covers the whole replica."""
        return checksums(tensors) if self.exchange is None else self.exchange.checksums(tensors)

    def _averaged_buffers(self) -> dict[str, Tensor]:
        return {} if self.buffers.policy == "local" else dict(self._named_buffers())

    def _checked_buffers(self) -> dict[str, Tensor]:
        # float8, as in a quantized base model, has no reductions, and sparse tensors no comparisons.
        named = [(k, x) for k, x in self._averaged_buffers().items() if is_plain(x)]
        return {name: x for name, x in named if real(x).is_floating_point() and x.itemsize > 1}

    def _differing(self, tensors: Sequence[Tensor], mine: Sequence[int]) -> list[Tensor]:
        """Return the tensors that are not the same on all ranks of all replicas, given their checksums."""
        if not tensors:
            return []
        ends = self.link.largest([*mine, *(-each for each in mine)])
        return list(
            compress(tensors, (a + b for a, b in zip(ends, ends[len(mine) :], strict=False)))
        )

    def _mean_of(self, tensors: Sequence[Tensor]) -> dict[Tensor, Tensor]:
        """Average tensors over all ranks; integers, masks and copied buffers are those of the first replica."""
        is_contributor = self.link.rank in self.link.contributors
        copied = set(self._named_buffers.copied().values())
        pairs = zip(tensors, have_means(tensors, self._named_buffers()), strict=True)
        mine = [has_mean and is_contributor and x not in copied for x, has_mean in pairs]
        flags = self.link.largest(mine) if tensors else []
        discrete = [x for x, has_mean in zip(tensors, flags, strict=True) if not has_mean]
        means = self._first_of(discrete)
        large = {
            x: elements(x).detach().clone() for x in self.buffers.large([*compress(tensors, flags)])
        }
        for flat, dtype in packed_buckets([], list(large.values())):
            average_narrow(flat, dtype, self.link.inside, self.link, Purpose.ROUND, self._step)
            flat.unpack()
        tensors = [x for x in compress(tensors, flags) if x not in large]
        for sharded in (False, True):
            flat = FlatBuffers([x for x in tensors if is_sharded(x) == sharded], exact=True)
            flat.pack()
            if self.link.inside is not None and not sharded:
                self.link.inside.all_reduce_mean(flat, Purpose.ROUND, self._step)
            self.link.all_reduce_mean(flat, Purpose.ROUND, self._step)
            means.update(zip(flat.tensors, flat.views, strict=True))
        return means | large

    def _first_of(self, tensors: Sequence[Tensor]) -> dict[Tensor, Tensor]:
        if not tensors:
            return {}
        content = self.link.first_of(to_bytes(tensors), Purpose.ROUND, self._step)
        return dict(zip(tensors, map(elements, from_bytes(content, tensors)), strict=True))

    # The averaged model.

    @property
    def is_diverged(self) -> bool:
        """Whether this replica has trained, and the final weights are not in place yet."""
        return bool(self.origin.weights) and not self.is_closed

    def _load(self) -> None:
        buffers = dict(self.module.named_buffers())
        values = {buffers[k]: x for k, x in self.committed_buffers.items() if k in buffers}
        if reloaded := self._reloaded_since_step():
            values = {}
        values = self._final or values
        shared = [x for x in self.origin.weights if x not in values and x not in reloaded]
        self._back_up([*shared, *values], [*self.origin.whole(shared), *values.values()])
        self.put_shared(shared)
        copy_all_(list(map(elements, values)), list(map(real, values.values())))
        replaced = {*shared, *values}
        others = [x for x in (*self._parameters, *self.buffers.all) if x not in replaced]
        varying = set(self.exchange.differing(others, self._step) if self.exchange else ())
        self.identical = [x for x in others if x not in varying]
        if not self._final:  # which has them
            self._load_statistics()

    def _compare_places(self) -> None:
        """Do nothing: the quorum has compared them."""

    def continue_from_edits(self, anywhere: Callable[[bool], bool]) -> None:
        """Restore this rank's own weights, unless hooks have edited the final ones: then these are averaged anew."""
        edits = (not is_unedited(x, placed).all() for x, placed in self._placed.items())
        if anywhere(any(edits)):
            self._own = None
        self.swap_out()

    def finalize(self) -> None:
        """Put the final weights in place."""
        super().finalize()
        self._final = {}

    @contextmanager
    def bypassed(self) -> Iterator[None]:
        """Let a checkpoint that is assembled in this block refer to this replica's own weights, without copies."""
        was_closed, self.is_closed = self.is_closed, True
        try:
            yield
        finally:
            self.is_closed = was_closed

    def reset(self, buffers: Mapping[str, Tensor]) -> None:
        """Forget all rounds, and take the committed buffers of another state."""
        self._final = {}
        self.round.load_state_dict({})
        self.rounds.load_shared_state({}, None)
        self.committed_buffers = {name: x.clone() for name, x in buffers.items()}

    def load_fragments(self, fragments: Mapping[int, Any], buffers: Mapping[str, Tensor]) -> None:
        """Restore every fragment of the origin, and the committed buffers."""
        self.reset(buffers)
        self.origin.load_fragments(self.replica.tensors, fragments)


def _count_invalid(buffer: Tensor) -> int:
    """Count NaN and positive infinity; negative infinity is common in attention masks."""
    return int((~(elements(buffer) < torch.inf)).sum())
