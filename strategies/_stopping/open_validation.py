"""Go back to the start of a validation, so that a checkpoint in its middle resumes exactly.

After a signal, each rank leaves before its next batch, or once it has made the collectives that another has started. If
a rank has no batch left by then, the others finish the validation.

A checkpoint in the middle of a validation holds the state from before it. The partial metrics are not logged, and the
validation's end hooks are not called. The exception is a callback or module whose start hook has changed the weights,
as an EMA does: its end hooks are called until the weights are back. After SIGUSR1 that start hook runs again, and the
validation continues.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from lightning.pytorch.callbacks import ProgressBar
from lightning.pytorch.utilities import rank_zero_warn
from torch.nn.parameter import is_lazy

from lightning_sgd._lightning.loops import call_hook, hook_name, validation_pending, watch_hooks
from lightning_sgd._lightning.namespaces import is_instance, is_overridden
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.random_states import random_states, set_random_states
from lightning_sgd.strategies._comm.fingerprints import checksums

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

ENDS = {
    "on_validation_start": "on_validation_end",
    "on_validation_model_eval": "on_validation_model_train",
    "on_validation_epoch_start": "on_validation_epoch_end",
}
"""Each start hook and its end hook. The one that computes metrics is tried last."""


class Swap(NamedTuple):
    """A hook of a callback or the module that has changed the weights, and their checksums before that."""

    owner: object
    hook: str
    before: list[int]


class OpenValidation:
    """Remembers what a validation changes: the RNG states, Lightning's counters, and weights that hooks swap in."""

    def __init__(self, trainer: Trainer) -> None:
        self.trainer = trainer
        self._swaps: list[Swap] = []
        self._random_states = random_states(trainer.strategy.root_device)

    def run_start_hooks(self, run: Callable[[], None]) -> None:
        """Call the hooks, and notice those that change the weights, as that of an EMA does."""
        trainer = self.trainer
        hooks = {
            hook_name(owner, hook): (owner, hook)
            for owner in (*trainer.callbacks, trainer.lightning_module)  # type: ignore[attr-defined]  # set by a connector
            for hook in ENDS
            if not is_instance(owner, ProgressBar) and _defines(owner, hook)
        }
        seen = self._checksums() if hooks else []

        def compare(name: str) -> None:
            nonlocal seen
            if name in hooks and (now := self._checksums()) != seen:
                self._swaps.append(Swap(*hooks[name], seen))
                seen = now

        with Patches() as patches:
            watch_hooks(trainer, patches, lambda _: None, compare)
            run()

    @contextmanager
    def undone(self) -> Iterator[None]:
        """Undo the validation for a block. After an exception it stays undone, for the checkpoint that follows."""
        trainer = self.trainer
        device = self.trainer.strategy.root_device
        states = random_states(device)
        called = [(swap.owner, hook) for swap in self._swaps[::-1] for hook in self._undo(swap)]
        set_random_states(self._random_states, device)
        with validation_pending(trainer):
            yield
        for swap in self._swaps:
            call_hook(trainer, swap.owner, swap.hook)
        set_random_states(states, device)
        if (trainer.lightning_module, "on_validation_epoch_end") in called:
            rank_zero_warn(
                "`on_validation_epoch_end` was called early to restore the weights for a checkpoint, so the metrics "
                "of this validation may be wrong. Swap weights in `on_validation_start` and `on_validation_end`."
            )

    def _undo(self, swap: Swap) -> Iterator[str]:
        """Call and yield the end hooks of one owner until the weights are back; others must not see partial metrics."""
        for hook in dict.fromkeys([ENDS[swap.hook], *ENDS.values()]):
            if _defines(swap.owner, hook) and self._checksums() != swap.before:
                call_hook(self.trainer, swap.owner, hook)
                yield hook

    def _checksums(self) -> list[int]:
        params = self.trainer.lightning_module.parameters()
        return checksums([param for param in params if param.requires_grad and not is_lazy(param)])


def _defines(owner: object, hook: str) -> bool:
    return hasattr(owner, hook) and is_overridden(hook, owner)
