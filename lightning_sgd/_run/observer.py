"""Observe what happens to a batch and to the module before each real step, once for all plug-ins of a run."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import torch
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.utilities import rank_zero_info
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torch import Tensor, nn

from lightning_sgd._lightning.loops import hook_name, watch_hooks
from lightning_sgd._lightning.namespaces import KNOWN_PACKAGES, is_instance
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.run import Run
from lightning_sgd._tensors.batches import clone_batch, leaves

TRAIN = "on_train_batch_start"
VALIDATION = "on_validation_batch_start"


def observe(trainer: Trainer, preprocessing: Iterable[str] = ()) -> StepObserver:
    """Return the observer of this ``fit``, from ``on_fit_start`` on, and tell it a resumed run's ``preprocessing``."""
    run = Run.of(trainer)
    if run.observer is None:
        run.observer = StepObserver(trainer, run.patches)
    run.observer.preprocessing.update(preprocessing)
    return run.observer


def observer_of(trainer: Trainer | None) -> StepObserver | None:
    """Return the observer of this ``fit``, if a plug-in has started one."""
    return None if trainer is None else Run.of(trainer).observer


class StepObserver:
    """Record what an extra pass needs in order to see what ``training_step`` sees, without patching user objects.

    A hook of the user counts as preprocessing once it has changed a real batch or a tensor attribute of the module.
    No other hook is called again. No batch is kept, and only a hook's first call synchronizes with the device.

    Attributes:
        preprocessing: Names of those hooks. Plug-ins keep them in checkpoints, since a hook may act only sometimes.
        modes: ``training`` of each submodule in the last training step.
        requests: Functions to call once, when all hooks have prepared the next training batch.
    """

    def __init__(self, trainer: Trainer, patches: Patches) -> None:
        self.preprocessing: set[str] = set()
        self.modes: dict[nn.Module, bool] = {}
        self.requests: list[Callable[[], None]] = []
        self._trainer: Any = trainer  # connectors set attributes that the class does not declare
        self._called: set[str] = set()
        self._announced: set[str] = set()
        self._waiting: list[str] = []  # hooks that the current batch has yet to pass
        self._has_changed: Callable[[], bool] = bool
        self._batch: Any = None
        if self.user_hooks(TRAIN) or self.user_hooks(VALIDATION):
            watch_hooks(trainer, patches, self._begin_batch, self._after_hook)
        # Lightning calls the strategy's hook after those of all callbacks and of the module.
        patches.wrap(trainer.strategy, TRAIN, self._before_step)

    def user_hooks(self, hook: str) -> list[Any]:
        """Return the callbacks and the module whose hook is the user's code, in the order of their calls."""
        owners = *self._trainer.callbacks, self._trainer.lightning_module
        sources = ((x, str(getattr(getattr(x, hook), "__module__", ""))) for x in owners)
        return [x for x, source in sources if not source.startswith(KNOWN_PACKAGES)]

    def preprocessors(self, hook: str) -> list[Any]:
        """Return the owners whose hook is preprocessing; before its first call, as judged by their training hook."""
        return [
            owner
            for owner in self.user_hooks(hook)
            if (name := hook_name(owner, hook)) in self.preprocessing
            or (name not in self._called and hook_name(owner, TRAIN) in self.preprocessing)
        ]

    def preprocess(self, batch: Any) -> Any:
        """Apply the preprocessing of the current stage to an extra batch; the caller restores the owners' state."""
        trainer = self._trainer
        hook = TRAIN if trainer.training else VALIDATION
        owners = self.preprocessors(hook)
        if owners:
            batch = clone_batch(batch)  # it may share memory with the data set
        for owner in owners:
            name = f"{type(owner).__name__}.{hook}"
            if name not in self._announced:
                self._announced.add(name)
                rank_zero_info(
                    f"lightning-sgd: `{name}` preprocesses batches, so it is also called for extra batches.\n"
                    "  Its object's attributes and the learning rates are restored; other side effects are not."
                )
            call = getattr(owner, hook)
            arguments = [batch, 0]  # with the index of the batch
            if is_instance(owner, Callback):
                arguments = [trainer, trainer.lightning_module, *arguments]
            if is_param_in_hook_signature(call, "dataloader_idx", explicit=True):
                arguments.append(0)
            call(*arguments)
        return batch

    def _begin_batch(self, batch: Any) -> None:
        hook = TRAIN if self._trainer.training else VALIDATION
        self._waiting = [hook_name(owner, hook) for owner in self.user_hooks(hook)]
        self._watch(batch)

    def _after_hook(self, name: str) -> None:
        if self._waiting[:1] == [name]:
            if self._has_changed():
                self.preprocessing.add(name)
            self._called.add(self._waiting.pop(0))
            self._watch(self._batch)

    def _watch(self, batch: Any) -> None:
        """Note the state before the next hook, or release the batch if no further hook needs watching."""
        if self.preprocessing.issuperset(self._waiting):
            self._waiting = []
            self._batch = None
            self._has_changed = bool
            return
        self._batch = batch
        by_value = self._waiting[0] not in self._called
        self._has_changed = _detector(batch, self._trainer.lightning_module, by_value)

    def _before_step(self, original: Callable[..., None], *args: Any) -> None:
        self.modes = {part: part.training for part in self._trainer.lightning_module.modules()}
        while self.requests:
            self.requests.pop(0)()
        original(*args)


def _detector(batch: Any, module: nn.Module, by_value: bool) -> Callable[[], bool]:
    """Return a function that tells whether a leaf of the batch or a tensor attribute has changed since now."""

    def objects() -> list[Any]:
        attributes = (each for each in vars(module).values() if isinstance(each, Tensor))
        return [*(leaf for _, leaf in leaves(batch)), *attributes]

    before = objects()  # stays alive, so that no `id` is reused
    tensors = [x for x in before if isinstance(x, Tensor) and not x.is_inference()]
    versions = [x._version for x in tensors]
    # Writes through `.data` or NumPy leave no trace in the version counter.
    dense = (x for x in tensors if by_value and x.layout == torch.strided and not x.is_nested)
    copies = [(x, x.detach().clone()) for x in dense]
    return lambda: (
        list(map(id, objects())) != list(map(id, before))
        or [x._version for x in tensors] != versions
        or any(((x != old) & ~old.isnan()).any() for x, old in copies)
    )
