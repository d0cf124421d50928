"""Which buffers of a module the ranks combine, and which of these they copy from one rank."""

from collections.abc import Collection, Iterable, Mapping, Sequence

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.buffer_rounds import STATISTICS
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.fingerprints import layout
from lightning_sgd.strategies._comm.roll_call import RollCall


class ModuleBuffers:
    """Returns the buffers that the ranks combine, by name.

    Args:
        by_kind: Whether to leave out non-persistent buffers, and to copy all but normalization statistics from one
            rank. Otherwise the strategy has one rule for all buffers.
    """

    def __init__(self, module: nn.Module, *, by_kind: bool = False) -> None:
        self.module = module
        self.by_kind = by_kind

    def __call__(self) -> Mapping[str, Tensor]:
        if not self.by_kind:
            return dict(self.module.named_buffers())
        first_names: dict[Tensor, str] = {}
        for name, buffer in _persistent_buffers(self.module).items():
            first_names.setdefault(buffer, name)
        return {name: buffer for buffer, name in first_names.items()}

    def copied(self) -> dict[str, Tensor]:
        """Return those that come from one rank as under DDP, because nothing says that their mean is of any use."""
        if not self.by_kind:
            return {}
        statistics = _statistics_names(self.module)
        return {k: x for k, x in self().items() if k not in statistics and not is_sharded(x)}


class FollowedBuffers(ModuleBuffers):
    """Returns the buffers on which the ranks have agreed, also those that were rebound by assignment.

    Ranks must exchange tensors of equal shapes, so a buffer is followed only while it keeps its shape and type.
    """

    def __init__(self, module: nn.Module, *, by_kind: bool = False) -> None:
        super().__init__(module, by_kind=by_kind)
        self._buffers = dict(super().__call__())
        self._lost = (
            dict(module.named_buffers(remove_duplicate=False)).keys() - self._buffers.keys()
        )

    def __call__(self) -> Mapping[str, Tensor]:
        for name, new in self.module.named_buffers(remove_duplicate=False):
            if (old := self._buffers.get(name)) is None:
                continue
            if new is old or (new.shape, new.dtype) == (old.shape, old.dtype):
                self._buffers[name] = new
            elif name not in self._lost:
                self._lose(self._persistent([name]))
        return self._buffers

    def adopt(self, exchange: Collectives, roll_call: RollCall | None, step: int) -> bool:
        """Follow new buffers, such as pruning masks, if all ranks have them; tell whether there are any.

        All ranks call this together, and communicate only if they have a new buffer.
        """
        named = dict(self.module.named_buffers(remove_duplicate=False))
        names = [name for name in named if name not in self._buffers and name not in self._lost]
        new = {name: named[name] for name in self._persistent(names)}
        if roll_call is not None and not new:
            roll_call.pass_step()
        is_everywhere = bool(new) and roll_call is not None and not roll_call.find_absent()
        if is_everywhere and exchange.all_equal(layout(new.items()), step):
            self._buffers |= new
            return True
        self._lose(new)
        return False

    def _persistent(self, names: Collection[str]) -> list[str]:
        """Return those in the ``state_dict``; the others, such as caches, stay local without a warning."""
        saved = self.module.state_dict() if names else {}
        self._lost.update(name for name in names if name not in saved)
        return [name for name in names if name in saved]

    def _lose(self, names: Iterable[str]) -> None:
        for name in names:
            self._lost.add(name)
            warn_at_user_line(
                f"The buffer `{name}` is new, or has changed its shape or type, so each rank keeps its own. "
                "To have it combined over the ranks, register it in its final shape before training."
            )


def _persistent_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the persistent buffers under each of their names, whatever a module's ``state_dict`` leaves out."""
    return {
        f"{prefix}.{name}".removeprefix("."): buffer
        for prefix, part in module.named_modules(remove_duplicate=False)
        for name, buffer in part.named_buffers(recurse=False, remove_duplicate=False)
        if name not in part._non_persistent_buffers_set
    }


def _statistics_names(module: nn.Module) -> set[str]:
    """Name the running statistics of batch and instance normalization."""
    return {
        f"{prefix}.{name}".removeprefix(".")
        for prefix, part in module.named_modules()
        if isinstance(part, _NormBase)
        for name in (*STATISTICS, "num_batches_tracked")
    }


def to_bytes(tensors: Sequence[Tensor]) -> Tensor:
    """Join tensors of any dtypes into one vector of bytes."""
    return torch.cat([x.detach().contiguous().view(-1).view(torch.uint8) for x in tensors])


def from_bytes(content: Tensor, likes: Sequence[Tensor]) -> list[Tensor]:
    """Undo :func:`to_bytes`."""
    pairs = zip(content.split([like.nbytes for like in likes]), likes, strict=True)
    # Copies, because a part need not be aligned for its dtype.
    return [part.clone().view(like.dtype).view(like.shape) for part, like in pairs]
