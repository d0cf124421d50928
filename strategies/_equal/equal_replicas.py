"""The base of strategies whose ranks have the same weights after every optimizer step."""

from __future__ import annotations

from abc import ABC
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from enum import IntEnum
from itertools import compress
from typing import Any, ClassVar, Literal, TypeAlias

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from lightning.pytorch.strategies import Strategy
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import expect_one_of
from lightning_sgd._run.checks import check_data_loader
from lightning_sgd._tensors.devices import lower_median, to_host
from lightning_sgd.functional.distributed.flat_buffers import real
from lightning_sgd.functional.robust.robust_statistics import finite_median, most_frequent
from lightning_sgd.strategies._checkpoints import contents
from lightning_sgd.strategies._checkpoints.saved_weights import SavedWeights
from lightning_sgd.strategies._comm.all_to_all import UNKNOWN, AllToAll
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import checksums, layout
from lightning_sgd.strategies._core.averaged_model import ModelAverage
from lightning_sgd.strategies._core.unwrapped import UnwrappedStrategy
from lightning_sgd.strategies._weights.agreement import agree_on_weights
from lightning_sgd.strategies._weights.buffers import FollowedBuffers, from_bytes, to_bytes
from lightning_sgd.strategies._weights.hook_edits import is_mask, refuse_sparse
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, clone_all, copy_all_

BufferRule: TypeAlias = Literal["auto", "median", "mean", "rank0", "local"]

RULES: Mapping[str, Callable[[Tensor], Tensor]] = {
    "median": lambda x: finite_median(x).where(x.isfinite().any(0), lower_median(x, 0)),
    "mean": lambda rows: rows.mean(dim=0),
    "rank0": lambda rows: rows[0],
}
"""In the median, an entry without any finite value, such as a mask's, keeps its infinity."""


class AgreedBuffers(ModelAverage):
    """Buffers on which all ranks agree, beside weights that are equal anyway.

    Args:
        exchange: Connects the ranks; ``None`` on one rank, where nothing happens.
        rule: How floating-point buffers are combined; of integers and masks the most frequent value is taken.
            It does not apply to those that ``buffers`` copies from one rank.

    Attributes:
        named_ranks: Those that a warning has called faulty. Buffers are not copied from them.
    """

    exchange: AllToAll | None

    def __init__(
        self,
        exchange: AllToAll | None,
        buffers: FollowedBuffers,
        rule: BufferRule,
        step: Callable[[], int],
        parameters: Sequence[Tensor],
    ) -> None:
        super().__init__(buffers)
        self.exchange = exchange
        self.rule = rule
        self.step = step
        self.parameters = parameters
        self.buffers = buffers
        self._is_diverged = False
        self.combines_weights = False
        self.named_ranks: set[int] = set()

    @property
    def is_diverged(self) -> bool:
        """Whether buffers may differ."""
        return self._is_diverged and self.exchange is not None and not self.is_closed

    def mark_diverged(self) -> None:
        """Expect buffers to differ, if there are any that are combined."""
        self._is_diverged = self._has_buffers and self.rule != "local"
        self.identical = []

    def _load(self) -> None:
        agreed = self.agree(self.buffers())
        self.identical = [buffer for buffer in self.buffers().values() if buffer not in agreed]
        self._back_up(list(agreed), list(agreed.values()))
        copy_all_(list(agreed), list(agreed.values()))

    def _weights(self) -> list[Tensor]:
        return list(self.parameters)

    @property
    def _step(self) -> int:
        return self.step()

    def _combine_edits(self) -> dict[Tensor, Tensor]:
        agreed = self.agree(self.buffers()) if self.is_diverged else {}
        edited = {buffer: buffer.clone() for buffer in agreed}
        copy_all_(list(agreed), list(agreed.values()))
        return edited | super()._combine_edits()

    def agree(self, named: Mapping[str, Tensor]) -> dict[Tensor, Tensor]:
        """Return the combined value of each buffer that differs between ranks; the others are not sent."""
        tensors = list(named.values())
        if not tensors or self.exchange is None or self.rule == "local":
            return {}
        mine = torch.tensor(checksums(tensors), device=tensors[0].device)
        rows = self._gather(self.exchange, mine, tensors)
        differing = list(compress(tensors, (rows != rows[0]).any(dim=0).tolist()))
        refuse_sparse(differing, self.buffers())
        copied = {named[name] for name in self.copied_buffers() if name in named}
        taken = self._take_from_one(self.exchange, [x for x in differing if x in copied])
        differing = [x for x in differing if x not in copied]
        agreed = clone_all(differing)
        views = list(map(real, agreed))
        self._combine([x for x in views if x.is_floating_point()], torch.float64)
        self._combine([x for x in views if not x.is_floating_point()], torch.int64)
        return taken | dict(zip(differing, agreed, strict=True))

    def _take_from_one(self, exchange: AllToAll, tensors: Sequence[Tensor]) -> dict[Tensor, Tensor]:
        """Return the values of the first rank that was not named, and whose values are as finite as anyone's."""
        if not tensors:
            return {}
        claims = exchange.gather_hashes(_worst_value(tensors), Purpose.CONSENSUS, self.step())
        present = [rank for rank, claim in enumerate(claims) if claim != UNKNOWN]
        for source in sorted(present, key=lambda rank: (rank in self.named_ranks, claims[rank])):
            content = exchange.bytes_from(source, to_bytes(tensors), Purpose.CONSENSUS, self.step())
            if content is None:
                continue
            values = from_bytes(content, tensors)
            if _worst_value(values) <= claims[source]:  # a faulty rank may claim anything
                return dict(zip(tensors, values, strict=True))
        return {}

    def _combine(self, tensors: Sequence[Tensor], dtype: torch.dtype) -> None:
        if not tensors or self.exchange is None:
            return
        mine = torch.cat([tensor.reshape(-1).to(dtype) for tensor in tensors])
        parts = self._gather(self.exchange, mine, tensors).split([x.numel() for x in tensors], 1)
        for tensor, rows in zip(tensors, parts, strict=True):
            is_discrete = not dtype.is_floating_point or is_mask(rows)
            rule = most_frequent if is_discrete and self.rule != "rank0" else RULES[self.rule]
            tensor.copy_(rule(rows).view(tensor.shape))

    def _gather(self, exchange: AllToAll, mine: Tensor, tensors: Sequence[Tensor]) -> Tensor:
        same = layout(("", tensor) for tensor in tensors)
        return exchange.gather_rows(mine, Purpose.CONSENSUS, self.step(), same)


class _Value(IntEnum):
    """Infinities are better than NaN, because a mask has them on every rank."""

    FINITE = 0
    INFINITE = 1
    NAN = 2


def _worst_value(tensors: Sequence[Tensor]) -> _Value:
    floats = [x for x in map(real, tensors) if x.is_floating_point()]
    # float8 has no comparisons.
    wide = (x.float() if x.itemsize == 1 else x for x in floats)
    found = to_host([torch.stack([x.isnan().any(), x.isinf().any()]) for x in wide])
    if any(has_nan for has_nan, _ in found):
        return _Value.NAN
    return _Value.INFINITE if any(has_inf for _, has_inf in found) else _Value.FINITE


class EqualReplicasStrategy(UnwrappedStrategy, ABC):
    """Trains replicas whose weights are bitwise identical after every optimizer step.

    This class owns what follows from that: buffers, which do differ, are combined for evaluation and checkpoints;
    weights are compared by hashes before each of these; checkpoints hold weights once.

    Args:
        buffers: How buffers are combined for evaluation and checkpoints.
        **settings: Those of the base class.
    """

    exchange: AllToAll | None
    averaged_model: AgreedBuffers | None

    exchanged = "gradients"
    sends_messages = True
    _statistics_rule: ClassVar[BufferRule] = "mean"

    def __init__(self, *, buffers: BufferRule, **settings: Any) -> None:
        super().__init__(**settings)
        expect_one_of(buffers, BufferRule, "buffers", "The default is 'auto'.")
        self.buffer_rule = buffers

    # Hooks of a subclass.

    @property
    def is_alone(self) -> bool:
        """Whether no other worker waits for the gradient of this rank."""
        return self.exchange is None

    @property
    def equal_optimizers(self) -> Sequence[Optimizer]:
        """The optimizers whose states are equal on all ranks, as the weights are."""
        return self.optimizers

    # Set-up.

    def make_exchange(self) -> AllToAll:
        """Create the collectives, with direct messages between all ranks."""
        group = dist.group.WORLD if self._needs_peers else None
        return AllToAll(self._timeout, group=group, device=self.root_device)

    def setup_distributed(self) -> None:
        """Create the process group; a single process needs none."""
        if self.num_nodes * self.num_processes > 1:
            super().setup_distributed()
        else:
            self.set_world_ranks()

    def setup(self, trainer: Trainer) -> None:
        """Prepare the training; a single process evaluates without a process group."""
        if self.world_size == 1 and trainer.state.fn != TrainerFn.FITTING:
            check_data_loader(trainer)
            Strategy.setup(self, trainer)
        else:
            super().setup(trainer)

    def make_averaged_model(self) -> AgreedBuffers:
        """Create the buffers on which all ranks agree; weights are equal anyway."""
        rule = self.buffer_rule
        buffers = FollowedBuffers(self._module, by_kind=rule == "auto")
        if rule == "auto":
            rule = self._statistics_rule
        params = list(self._module.parameters())
        return AgreedBuffers(self.exchange, buffers, rule, lambda: self.num_replica_steps, params)

    # Training.

    def after_step(self, replica: OptimizerParameters) -> None:
        """Record that all ranks took the same step."""
        replica.share()

    @property
    def has_scaler(self) -> bool:
        """Whether losses are scaled, as for float16."""
        return getattr(self.precision_plugin, "scaler", None) is not None

    @property
    def can_exchange(self) -> bool:
        """Whether all ranks are in training together."""
        is_open = self.averaged_model is not None and not self.averaged_model.is_closed
        return self.exchange is not None and is_open and not self.has_failed_rank

    def agree(self) -> None:
        """Compare the weights of all ranks, and give those of the majority to the others."""
        if self.can_exchange and self.exchange is not None and self.averaged_model is not None:
            diverged = agree_on_weights(
                self.exchange, self._module, self.equal_optimizers, self.num_replica_steps
            )
            self.averaged_model.named_ranks.update(diverged)

    @contextmanager
    def paused_for_hooks(self) -> Iterator[None]:
        self.agree()
        yield

    def prepare_train_end(self) -> None:
        self.agree()

    def finalize(self) -> None:
        """Leave the same weights and buffers on every rank."""
        if not self._evaluation.is_active:  # else they were compared before the hooks
            self.agree()
        super().finalize()

    # Checkpoints.

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """Return weights and agreed buffers; all ranks must call this together."""
        state = super().lightning_module_state_dict()
        if self.can_exchange:
            # The stored format is a plain dictionary, whether or not a buffer differs.
            state = dict(state)
            self._checkpoints.written = SavedWeights(state)
        return state

    def rank_state(self, checkpoint: contents.Checkpoint) -> contents.Checkpoint:
        """Return this rank's buffers and all else but weights and optimizer states, which are equal on all ranks."""
        buffers = dict(self._module.named_buffers(remove_duplicate=False))
        mine = super().rank_state(checkpoint)
        return contents.without_common(mine, self._module.state_dict().keys(), buffers.keys())

    def average_over_ranks(
        self, state: Mapping[str, Any], exchange: Collectives
    ) -> Mapping[str, Any]:
        """Replace the buffers of a state dictionary by agreed ones; weights are equal on all ranks."""
        averaged = self.averaged_model
        names = [] if averaged is None else [name for name in averaged.buffers() if name in state]
        if averaged is None or not names:
            return state
        agreed = averaged.agree({name: state[name] for name in names})
        return {**state, **{name: agreed.get(state[name], state[name]) for name in names}}
