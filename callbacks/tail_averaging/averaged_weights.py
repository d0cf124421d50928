"""The average of the trained weights of a module, under their names."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from lightning.pytorch.trainer.states import TrainerFn
from torch import Tensor, nn

from lightning_sgd._run.protocols import SharesMeans
from lightning_sgd._tensors.distributed import reduce_mean
from lightning_sgd._tensors.shards import free_gathered_weights, is_sharded
from lightning_sgd.callbacks.tail_averaging._renaming import mask_name, renamer
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers, copy_elements_, unique
from lightning_sgd.functional.optim.averaging import AverageKind, IterateAverage, combine
from lightning_sgd.functional.precision import accumulation_dtype


class AveragedWeights:
    """The average of some tensors of a module."""

    def __init__(self, kind: AverageKind, decay: float) -> None:
        self.kind = kind
        self.decay = decay
        self.has_diverged = False  # whether ranks have averages of their own
        self.reset()

    def reset(self) -> None:
        """Begin without a model."""
        self._average: IterateAverage | None = None
        self._tensors: list[Tensor] = []
        self._names: list[list[str]] = []  # several for tied weights
        self._selected: set[Tensor] = set()
        self._state: dict[str, Any] | None = None  # of a checkpoint, until training starts

    @property
    def num_updates(self) -> int:
        """Number of models in the average."""
        if self._state is not None:
            return int(self._state["num_updates"])
        return 0 if self._average is None else self._average.num_updates

    @property
    def names(self) -> set[str]:
        """The names of the averaged tensors."""
        return {name for tied in self.state_dict()["names"] for name in tied}

    @property
    def is_detached(self) -> bool:
        """Whether a loaded state waits for :meth:`attach`."""
        return self._state is not None

    @property
    def is_sharded(self) -> bool:
        """Whether this rank holds only a shard of the average."""
        parts = self.state_dict()["parts"]
        return any(is_sharded(value) for part in parts for value in part["values"])

    def is_finite(self) -> bool:
        """Tell whether the average has no NaN, and no infinity that the weights did not begin with."""
        return self._average is None or all(part.is_finite() for part in self._average.parts)

    def __contains__(self, tensor: Tensor) -> bool:
        """Return whether the tensor is selected."""
        return tensor in self._selected

    def select(self, module: nn.Module, tensors: Sequence[Tensor]) -> bool:
        """Average only these tensors of the module from now on, and return whether that is a change."""
        selected = set(tensors)
        if selected == self._selected and self._average is not None:
            return False
        named = named_tensors(module)
        names: dict[Tensor, list[str]] = {}
        for name, tensor in named.items():
            names.setdefault(tensor, []).append(name)
        # By name, because moving or casting a module replaces its buffers.
        before = [named.get(n[0], x) for n, x in zip(self._names, self._tensors, strict=True)]
        # Integers have no average; what is not in the module has no name in a checkpoint.
        after = [x for x in names if x in selected and (x.is_floating_point() or x.is_complex())]
        if self._average is None:
            self._average = IterateAverage(after, self.kind, self.decay)
        else:
            for part in self._average.parts:
                part.carry_over(before, after)
        self._selected = selected
        self._tensors = after
        self._names = [names[x] for x in after]
        return set(before) != set(after)

    def update(self) -> None:
        """Include the current values of the selected tensors."""
        assert self._average is not None
        self._average.update(self._tensors)

    def attach(self, module: nn.Module) -> None:
        """Continue the average with the module's current tensors, on their device."""
        state = self.state_dict()
        named = named_tensors(module)
        self.reset()
        self._names = [list(names) for names in state["names"]]
        self._tensors = [named[names[0]] for names in self._names]
        self._selected = set(self._tensors)
        if state["parts"]:
            if self.kind != "ema":  # in a run of unknown length, `anytime` stands in for `tail`
                self.kind = "anytime" if len(state["parts"]) == 2 else "tail"
            self._average = IterateAverage(self._tensors, self.kind, self.decay)
            self._average.load_state_dict(state)

    def is_of(self, module: nn.Module) -> bool:
        """Tell whether these are the weights of this module; those of a checkpoint are, if it has all of them."""
        named = named_tensors(module)
        if self._state is None:
            # Moving or casting a module keeps the identity of its parameters only.
            return all(
                named.get(names[0]) is tensor
                if isinstance(tensor, nn.Parameter)
                else names[0] in named
                for names, tensor in zip(self._names, self._tensors, strict=True)
            )
        values = read_average(self._state)
        return all(name in named and named[name].shape == x.shape for name, x in values.items())

    def follow_names(self, module: nn.Module) -> None:
        """Follow the parameters that pruning has renamed."""
        rename = renamer(named_tensors(module), {})
        self._names = [list(map(rename, tied)) for tied in self._names]
        if self._state is not None:
            self._state["names"] = [list(map(rename, tied)) for tied in self._state["names"]]

    @torch.no_grad()
    def prune(self, module: nn.Module) -> None:
        """Zero the entries that the module's pruning masks remove, so that they stay zero without the masks."""
        self.follow_names(module)
        state = self.state_dict()
        named = named_tensors(module)
        for index, tied in enumerate(state["names"]):
            for mask in (named[key] for key in map(mask_name, tied) if key in named):
                for value in (part["values"][index] for part in state["parts"]):
                    value.masked_fill_(mask.to(value.device) == 0, 0)

    def take_over(self, module: nn.Module) -> None:
        """Replace the average by the module's values, and drop the tensors that the module no longer has."""
        self.follow_names(module)
        state = self.state_dict()
        named = named_tensors(module)
        names = [kept for tied in state["names"] if (kept := [x for x in tied if x in named])]
        self.reset()
        values = [copy_to_host(named[x[0]], accumulation_dtype(named[x[0]].dtype)) for x in names]
        parts = [{"count": part["count"], "values": values} for part in state["parts"]]
        self.load_state_dict({**state, "names": names, "parts": parts})

    def values(self) -> dict[str, Tensor]:
        """Return the average by name, which later updates may change in place."""
        return read_average(self.state_dict())

    def values_over_ranks(self, trainer: Trainer) -> dict[str, Tensor]:
        """Return the average over steps and ranks, which call this together."""
        values = self.values()
        if self.has_diverged and trainer.state.fn == TrainerFn.FITTING:
            # Tied weights once. A restored average is on the CPU until training starts.
            device = trainer.lightning_module.device
            copies = {x: x.to(device, copy=True) for x in set(values.values())}
            values = {name: copies[value] for name, value in values.items()}
            average_over_ranks(list(values.values()), trainer)
        return values

    def share(self, trainer: Trainer) -> None:
        """Replace the average by its mean over the ranks, which call this together."""
        if self.has_diverged and self._average is not None:
            for part in self._average.parts:
                part.merge()
                average_over_ranks(part.values, trainer)
        self.has_diverged = False

    def state_dict(self) -> dict[str, Any]:
        """Return names, counts and means."""
        if self._state is not None:
            return self._state
        parts = [] if self._average is None else self._average.parts
        return {
            "num_updates": self.num_updates,
            "names": [list(names) for names in self._names],
            "parts": [part.state_dict() for part in parts],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.reset()
        # Kept as it is, because the module moves to its device only after a checkpoint was read.
        self._state = {key: state[key] for key in ("num_updates", "names", "parts")}

    def __getstate__(self) -> dict[str, Any]:
        """Leave the module out of copies."""
        copy = AveragedWeights(self.kind, self.decay)
        return {**vars(copy), "_state": self.state_dict(), "has_diverged": self.has_diverged}


def named_tensors(module: nn.Module) -> dict[str, Tensor]:
    """Return parameters and buffers by name; tied ones under each of their names, sharded ones as shards."""
    free_gathered_weights(module)
    params = module.named_parameters(remove_duplicate=False)
    return dict(chain(params, module.named_buffers(remove_duplicate=False)))


def copy_to_host(tensor: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """Copy a tensor to the CPU, where Lightning moves the module after a run; shards stay on their device."""
    return tensor.detach().to(tensor.device if is_sharded(tensor) else "cpu", dtype, copy=True)


def read_average(state: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the average in a state of :class:`AveragedWeights` by name."""
    if not state["parts"]:
        return {}
    values = combine([(part["count"], part["values"]) for part in state["parts"]])
    pairs = zip(state["names"], values, strict=True)
    return {name: value for names, value in pairs for name in names}


@torch.no_grad()
def average_over_ranks(tensors: Sequence[Tensor], trainer: Trainer) -> None:
    """Replace tensors by their mean over the ranks, which call this together; shards by that over the replicas."""
    if trainer.world_size == 1:
        return
    strategy = trainer.strategy
    for sharded in (False, True):
        if chosen := unique([tensor for tensor in tensors if is_sharded(tensor) == sharded]):
            all_reduce = partial(_all_reduce, chosen, trainer)
            if isinstance(strategy, SharesMeans):
                copy_elements_(chosen, strategy.shared_mean(chosen, all_reduce))
            else:
                copy_elements_(chosen, all_reduce())


def _all_reduce(tensors: Sequence[Tensor], trainer: Trainer) -> Sequence[Tensor]:
    flat = FlatBuffers(tensors)
    flat.pack()
    for buffer in flat.buffers:
        if is_sharded(tensors[0]):
            _average_over_replicas(buffer, trainer.lightning_module.device_mesh)
        else:
            reduce_mean(buffer, trainer.world_size)
    return flat.views


def _average_over_replicas(shards: Tensor, mesh: Any) -> None:
    dist.all_reduce(shards, group=mesh.get_group("replica"))
    shards /= mesh["replica"].size()
