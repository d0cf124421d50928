"""Bring a replica that is behind to the state and position of a live peer, in the middle of a run."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, cast

import torch.distributed as dist
from lightning.fabric.utilities.data import has_iterable_dataset, sized_len
from lightning.pytorch.callbacks import Checkpoint, Timer
from lightning.pytorch.utilities import rank_zero_info
from lightning.pytorch.utilities.combined_loader import CombinedLoader
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._lightning import position
from lightning_sgd._lightning.checkpoints import dump_checkpoint, restore_plugins
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.protocols import MeasuresAtIntervals
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.data.resumable import ResumableDataLoader
from lightning_sgd.data.sample_orders import saves_position
from lightning_sgd.strategies._checkpoints.leaves import Place, leaf_at
from lightning_sgd.strategies._comm.objects import UnreadableError, from_bytes
from lightning_sgd.strategies._weights.parameters import copy_all_
from lightning_sgd.strategies._weights.views import is_plain
from lightning_sgd.strategies.elastic_local_sgd import transfer
from lightning_sgd.strategies.elastic_local_sgd.events import NAME
from lightning_sgd.strategies.elastic_local_sgd.link import Link
from lightning_sgd.strategies.elastic_local_sgd.prefetch import Receiver, Sender, is_large
from lightning_sgd.strategies.elastic_local_sgd.roster import Stage

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies._averaging.parameter_averaging import ParameterAveragingStrategy
    from lightning_sgd.strategies.elastic_local_sgd.rounds import CommittedModel

KEY = "lightning_sgd_recovery"

NOT_SENT = ("hparams", "hyper_parameters", "datamodule_", "loops")
"""Prefixes of the entries of a checkpoint that a running replica does not load."""

SLOW_SECONDS = 2.0


class Recovery:
    """Sends and receives what a checkpoint would hold, apart from what is a replica's own.

    Its own are the random generators, the data module, the measurements of monitors, the clock of ``Timer``, and the
    files of checkpoint callbacks.

    Attributes:
        prefetch: This rank's end of a background transfer, if there is one.
    """

    def __init__(self, trainer: Trainer, model: CommittedModel) -> None:
        self.trainer = trainer
        self.model = model
        self.link = model.link
        self.data = DataPosition(trainer)
        self.prefetch: Sender | Receiver | None = None
        self._positions: dict[int, dict[str, Any]] = {}  # of the last marked step

    def mark(self) -> None:
        """Note the loop's position inside this optimizer step; only there can a receiver take it over."""
        self._positions = {self.model.replica.num_steps: position.loop_position(self.trainer)}

    def check(self) -> None:
        """Raise now if this state could not be sent, instead of when a replica first needs it."""
        header, _ = transfer.encode(self._state({}, self._all_fragments), {})
        try:
            from_bytes(header, transfer.MAX_HEADER_BYTES)
        except UnreadableError as error:
            raise InputError(
                f"Expected the training state to load with `weights_only=True`, but {error}. Replicas do not unpickle "
                "what a peer sends. Save tensors, numbers, strings and containers, or allow the class with "
                "`torch.serialization.add_safe_globals`."
            ) from None

    # In the background.

    def endpoint(self, name: str, *, is_source: bool) -> Sender | Receiver:
        """Return this rank's end of a transfer, which is new unless it has that name."""
        if self.prefetch is None or self.prefetch.name != name:
            self.cancel()
            link = Link(None, False, self.link.traffic) if self._is_active else None
            self.prefetch = (
                Sender(name, link, self._layout, self.model.num_fragments)
                if is_source
                else Receiver(name, link, self._weights)
            )
        return self.prefetch

    def cancel(self) -> None:
        """End the background transfer, and free what it holds."""
        if self.prefetch is not None:
            self.prefetch.cancel()
        self.prefetch = None

    def stage(self) -> Stage:
        """Return how far the background transfer is."""
        prefetch = self.prefetch
        if prefetch is None or (isinstance(prefetch, Sender) and prefetch.layout != self._layout):
            return Stage.FAILED
        return prefetch.stage()

    def after_round(self, fragment: int) -> None:
        """Note what a committed round has changed, and start sending if a pass waits for that."""
        if not isinstance(sender := self.prefetch, Sender):
            return
        sender.changed.add(fragment)
        if sender.needs_snapshot:
            entries = self._large_entries() if sender.places is None else {}
            fragments = {k: self.model.origin.fragment_state(k) for k in sender.changed}
            sender.send(entries, fragments, self._weights)

    def _large_entries(self) -> dict[Place, Any]:
        """Return the parts of the state that may arrive a few rounds old; each stays consistent in itself."""
        state = self._state({}, ())
        places: list[Place] = [("optimizer_states", 0, "state")]
        places += [("callbacks", key) for key in state["callbacks"]]
        places += [(key,) for key in state if key not in ("optimizer_states", "callbacks", KEY)]
        entries = {place: leaf_at(state, place) for place in places}
        weights = list(self._weights.values())
        return {place: entry for place, entry in entries.items() if is_large(entry, weights)}

    # While all replicas wait.

    def run(
        self, wave: Mapping[int, int], extra: Mapping[str, Any], *, is_prefetched: bool
    ) -> dict[str, Any] | None:
        """Run some transfers. All connected ranks call this together, so that a long one is no timeout for others.

        Args:
            wave: The source of each receiver.
            extra: Sent along.
            is_prefetched: Whether they complete background transfers.

        Returns:
            On a receiver, the argument of :meth:`load`; nothing has changed yet.

        Raises:
            LinkError: If a replica was lost meanwhile.
        """
        link = self.link
        prefetch = self.prefetch if is_prefetched else None
        received: list[dict[str, Any]] = []
        steps: Iterator[None] = iter(())
        for receiver, source in wave.items():
            if link.rank == source:
                assert not isinstance(prefetch, Receiver)
                fragments = self._all_fragments if prefetch is None else prefetch.changed
                state = self._state(extra, fragments)  # on all ranks, because hooks may communicate
                if self._is_active:
                    steps = self._send(state, receiver, prefetch)
            elif link.rank == receiver and self._is_active:
                assert not isinstance(prefetch, Sender)
                steps = self._receive(source, prefetch, received.append)
        self._advance(steps)
        if link.rank not in wave:
            return None
        copies = link.slices.ranks
        if copies is not None:
            move = partial(dist.broadcast, group=copies.objects, group_src=0)
            if self._is_active:
                list(transfer.send(received[0], self._weights, move))
            else:
                list(self._collect(self._weights, move, received.append))
        return received[0]

    def _advance(self, steps: Iterator[None]) -> None:
        """Run the steps of all transfers, with a vote whenever a fraction of the timeout has passed."""
        count = 4
        has_more = 1
        while has_more:
            began = time.monotonic()
            num_done = 0
            for _ in islice(steps, count):
                num_done += 1
                if self.link.error:  # what it has received is undefined
                    break
            is_slow = time.monotonic() - began > self.link.seconds / 8
            has_more, is_any_slow = self.link.largest([num_done == count, is_slow])
            count = max(1, count // 2) if is_any_slow else 2 * count

    def _send(self, state: dict[str, Any], peer: int, sender: Sender | None) -> Iterator[None]:
        unneeded: list[str] = []
        if sender is not None:
            state[KEY]["is_prefetched"] = True
            unneeded = state[KEY]["trainable"]
            for *parents, key in sender.places or ():
                leaf_at(state, tuple(parents))[key] = None
        move = partial(self.link.receive_piece, peer)
        known = yield from transfer.ask_known(self._weights, set(unneeded), move)
        yield from transfer.send(state, known, partial(self.link.send_piece, peer))

    def _receive(
        self, peer: int, receiver: Receiver | None, keep: Callable[[dict[str, Any]], None]
    ) -> Iterator[None]:
        def complete(state: dict[str, Any]) -> None:
            if receiver is not None:
                state[KEY]["fragments"] = receiver.fragments | state[KEY]["fragments"]
                for (*parents, key), entry in receiver.entries.items():
                    leaf_at(state, tuple(parents))[key] = entry
            keep(state)

        weights = self._weights if receiver is None else receiver.weights
        yield from transfer.tell_known(weights, partial(self.link.send_piece, peer))
        yield from self._collect(weights, partial(self.link.receive_piece, peer), complete)

    def _collect(
        self, weights: dict[str, Tensor], move: transfer.Move, keep: Callable[[Any], None]
    ) -> Iterator[None]:
        try:
            keep((yield from transfer.receive(weights, move)))
        except UnreadableError as error:
            raise UnreadableError(f"The state that a peer sent was rejected: {error}.") from None

    # The state.

    @property
    def _is_active(self) -> bool:
        """Unless the model is sharded, one copy crosses the link between the replicas."""
        copies = self.link.slices.ranks
        return copies is None or copies.rank == 0

    @property
    def _all_fragments(self) -> range:
        return range(self.model.num_fragments)

    @property
    def _layout(self) -> object:
        return self._groups, list(map(id, self.model.replica.tensors))

    @property
    def _weights(self) -> dict[str, Tensor]:
        module = self.model.module
        named = (*module.named_parameters(), *module.named_buffers())
        return {name: x for name, x in named if is_plain(x)}  # sparse ones travel in `state_dict`

    @property
    def _strategy(self) -> ParameterAveragingStrategy:
        return cast("ParameterAveragingStrategy", self.trainer.strategy)

    @property
    def _groups(self) -> list[list[str]]:
        """The names in each parameter group; empty for a tensor outside of the module."""
        names = {param: name for name, param in self.model.module.named_parameters()}
        groups = self.model.replica.optimizer.param_groups
        return [[names.get(param, "") for param in group["params"]] for group in groups]

    def _state(self, extra: Mapping[str, Any], fragments: Iterable[int]) -> dict[str, Any]:
        trainer = self.trainer
        replica = self.model.replica
        weights = self._weights
        with self.model.bypassed():
            checkpoint = dump_checkpoint(trainer)
        state = {key: x for key, x in checkpoint.items() if not key.startswith(NOT_SENT)}
        state.pop(type(getattr(trainer, "datamodule", None)).__qualname__, None)
        for callback in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
            key = callback.state_key
            if is_instance(callback, (Checkpoint, Timer, MeasuresAtIntervals)):
                state["callbacks"].pop(key, None)
        state[KEY] = {
            # Beside `state_dict`, from which hooks may drop frozen weights, or in which they put an average.
            "weights": {name: local_part(x.detach()) for name, x in weights.items()},
            "trainable": [name for name, x in weights.items() if x.requires_grad],
            "groups": self._groups,
            "replica": replica.state_dict(),
            "fragments": {k: self.model.origin.fragment_state(k) for k in fragments},
            "buffers": self.model.committed_buffers,
            "lr_compensation": self._strategy.lr_compensation,
            "lr_factor": self.model.round.meter.factor,
            "position": self._positions.get(replica.num_steps),
            "loader": self.data.state_dict(),
            "extra": dict(extra),
        }
        return state

    def load(self, state: dict[str, Any], *, moves: bool) -> dict[str, Any]:
        """Take over a received state, and return its ``extra``.

        Args:
            state: The result of :meth:`run`.
            moves: Whether to move the fit loop too; ``data.seek`` must follow.
        """
        ours = state.pop(KEY)
        module = self.trainer.lightning_module
        if moves and ours["position"] is not None:
            self.data.before_jump(ours["loader"])
            # First, so that the state overwrites what the hooks of a new epoch do.
            position.move_to(self.trainer, ours["position"])
            self.model.replica.optimizer = self.trainer.optimizers[0]  # they may have replaced it
        weights = self._weights
        self._regroup(ours["groups"], set(ours["trainable"]))
        module.on_load_checkpoint(state)
        tensors = module.state_dict(keep_vars=True)
        is_weight = {id(x) for x in weights.values()}
        rest = {k: x for k, x in state["state_dict"].items() if id(tensors.get(k)) not in is_weight}
        if rest:
            module.load_state_dict(rest, strict=False)
        restore_plugins(self.trainer, state)
        copy_all_(
            [local_part(x.detach()) for x in weights.values()],
            [ours["weights"][name] for name in weights],
        )
        self.model.replica.load_state_dict(ours["replica"])
        self.model.load_fragments(ours["fragments"], ours["buffers"])
        self._strategy.lr_compensation = ours["lr_compensation"]
        self.model.round.meter.set_factors(ours["lr_factor"])
        if ours.get("is_prefetched"):
            self.model.put_shared(self.model.replica.tensors)
        self._positions = {self.model.replica.num_steps: ours["position"]}
        extra: dict[str, Any] = ours["extra"]
        return extra

    def _regroup(self, groups: list[list[str]], trainable: set[str]) -> None:
        """Follow a peer that has frozen or unfrozen layers, or added parameter groups."""
        params = dict(self.model.module.named_parameters())
        optimizer = self.model.replica.optimizer
        for name, param in params.items():
            param.requires_grad_(name in trainable)
            if name not in trainable:
                param.grad = None
        if groups != self._groups and all(name in params for group in groups for name in group):
            optimizer.param_groups[:] = [
                {**optimizer.defaults, "params": [params[name] for name in group]}
                for group in groups
            ]


class DataPosition:
    """Lets the data loader follow a fit loop that has jumped ahead."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self._origin: tuple[int, int] | None = None  # the loader's epoch and batch, while it lags
        self._state: dict[str, int] | None = None
        self._is_first = True

    def state_dict(self) -> dict[str, int] | None:
        """Return the state of a ``ResumableDataLoader``, with which a peer needs to read no batches."""
        loader = self._resumable
        return None if loader is None else self._state or loader.state_dict()

    def before_jump(self, state: dict[str, int] | None) -> None:
        """Note where the loader is, and the peer's :meth:`state_dict`."""
        trainer = self.trainer
        self._state = state
        # A resumed loop counts batches that a loader without a state may not have delivered.
        if self._is_first and trainer.ckpt_path and not all(map(saves_position, self._loaders)):
            self._origin = (-1, 0)
        self._origin = self._origin or (trainer.current_epoch, position.num_batches_read(trainer))

    def seek(self) -> None:
        """Move the loader to the loop's batch. It may take long, so call it when no peer is waiting."""
        origin = self._origin
        state = self._state
        self._origin = None
        self._state = None
        self._is_first = False
        if origin is None:
            return
        trainer = self.trainer
        epoch, num_read = origin
        target = position.num_batches_read(trainer)
        if (loader := self._resumable) is not None and state is not None:
            loader.load_state_dict(state)
            position.restart_batches(trainer, num_skipped=target)
            return
        began = time.monotonic()
        if epoch != trainer.current_epoch or num_read > target:
            if trainer.num_training_batches < math.inf and any(map(_is_stream, self._loaders)):
                self._skip_epochs(epoch, num_read)
            position.restart_batches(trainer)
            num_read = 0
        position.discard_batches(trainer, target - num_read)
        if (seconds := time.monotonic() - began) > SLOW_SECONDS:
            rank_zero_info(
                f"{NAME}: skipping the batches that this replica missed took {seconds:.0f} s, which makes it late for "
                "the next round. Use `lightning_sgd.ResumableDataLoader`, or a stream with a `state_dict`."
            )

    def _skip_epochs(self, epoch: int, num_read: int) -> None:
        trainer = self.trainer
        length = int(trainer.num_training_batches)
        missed = range(epoch + 1, trainer.current_epoch)
        if epoch >= 0:
            position.discard_batches(trainer, length - num_read)
        for _ in missed:  # one by one, because Lightning drops a prefetched batch in each
            position.restart_batches(trainer)
            position.discard_batches(trainer, length)

    @property
    def _loaders(self) -> list[Any]:
        return CombinedLoader(self.trainer.train_dataloader).flattened

    @property
    def _resumable(self) -> ResumableDataLoader[Any] | None:
        loader, *others = self._loaders
        return loader if isinstance(loader, ResumableDataLoader) and not others else None


def _is_stream(loader: object) -> bool:
    """Tell whether an epoch may continue where the last one was cut off."""
    is_sized = sized_len(loader) is not None
    if not isinstance(loader, DataLoader):
        return saves_position(loader) or not is_sized
    if not has_iterable_dataset(loader):
        return not is_sized  # an endless sampler
    # New workers start from new copies of the dataset.
    keeps_dataset = loader.persistent_workers or not loader.num_workers
    return saves_position(loader) or (keeps_dataset and not is_sized)
