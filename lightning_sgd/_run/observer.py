"""Observe what happens to a batch and to the module before each real step, once for all plug-ins of a run."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeAlias
from weakref import WeakValueDictionary

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_info
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torch import Tensor, nn

from lightning_sgd._lightning.hooks import hook_name, watch_hooks
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.batches import clone_batch, leaves, tensors_in

Owner: TypeAlias = Callback | LightningModule

TRAIN, VALIDATION = "on_train_batch_start", "on_validation_batch_start"

# By `id` of the trainer. Its patches keep an observer alive.
_OBSERVERS: WeakValueDictionary[int, StepObserver] = WeakValueDictionary()


def observe(trainer: Trainer, preprocessing: Iterable[str] = ()) -> StepObserver:
    """Return the observer of this ``fit``, and start it if necessary; call it from ``on_fit_start`` on.

    Args:
        trainer: The trainer.
        preprocessing: :attr:`StepObserver.preprocessing` of the run that is resumed.
    """
    observer = observer_of(trainer) or StepObserver(trainer)
    observer.preprocessing.update(preprocessing)
    return observer


def observer_of(trainer: Trainer | None) -> StepObserver | None:
    """Return the observer of this ``fit``, if a plug-in has started one."""
    return _OBSERVERS.get(id(trainer))


class StepObserver:
    """Record what an extra pass needs in order to see what ``training_step`` sees.

    A hook of the user counts as preprocessing once it has changed a real batch, or a tensor attribute of the module.
    Only such hooks are ever called again. No batch is kept beyond its step, and only the first call of a hook
    synchronizes with the device. The observer patches nothing that belongs to the module or a callback, and stops when
    the strategy is torn down.

    Attributes:
        preprocessing: Names of the hooks that count as preprocessing. Plug-ins save them in checkpoints.
        modes: ``training`` of each submodule in the last training step; empty before the first one.
    """

    def __init__(self, trainer: Trainer) -> None:
        self.preprocessing: set[str] = set()
        self.modes: dict[nn.Module, bool] = {}
        self._trainer, self._patches = trainer, Patches()
        self._requests: list[Callable[[], None]] = []
        self._called: set[str] = set()
        self._announced: set[str] = set()
        # While the hooks of a batch run.
        self._waiting: list[str] = []
        self._batch: Any = None
        self._objects: list[tuple[Any, int]] = []
        self._contents: list[tuple[Tensor, Tensor]] = []
        _OBSERVERS[id(trainer)] = self
        if self._owners(TRAIN) or self._owners(VALIDATION):
            watch_hooks(trainer, self._patches, self._begin_batch, self._after_hook)
        # Lightning calls the strategy's hook after those of all callbacks and of the module.
        self._patches.wrap(trainer.strategy, TRAIN, self._before_step)
        self._patches.wrap(trainer.strategy, "teardown", self._stop)

    @property
    def has_user_hooks(self) -> bool:
        """Whether hooks of the user run between a callback's ``on_train_start`` and the first step."""
        hooks = "on_train_start", "on_train_epoch_start", TRAIN
        return any(map(self._owners, hooks))

    def before_next_step(self, request: Callable[[], None]) -> None:
        """Call a function once, after all hooks have prepared the next training batch."""
        self._requests.append(request)

    def preprocessors(self, hook: str) -> list[Owner]:
        """Return the owners whose hook is preprocessing; before the first validation, as judged by training."""

        def counts(owner: Owner) -> bool:
            name = hook_name(owner, hook)
            evidence = name, name if name in self._called else hook_name(owner, TRAIN)
            return not self.preprocessing.isdisjoint(evidence)

        return list(filter(counts, self._owners(hook))) if self.preprocessing else []

    def preprocess(self, batch: Any) -> Any:
        """Apply the preprocessing of the current stage to a copy of an extra batch, as batch 0.

        The caller restores the state of the :meth:`preprocessors`.
        """
        trainer = self._trainer
        hook = TRAIN if trainer.training else VALIDATION
        owners = self.preprocessors(hook)
        batch = clone_batch(batch) if owners else batch  # it may share memory with the data set
        for owner in owners:
            call = getattr(owner, hook)
            if (name := f"{type(owner).__name__}.{hook}") not in self._announced:
                self._announced.add(name)
                rank_zero_info(
                    f"lightning-sgd: `{name}` preprocesses batches, so it is also called for extra batches. Its "
                    "object's attributes are restored afterwards; other side effects are not undone."
                )
            context = (trainer, trainer.lightning_module) if isinstance(owner, Callback) else ()
            has_index = is_param_in_hook_signature(call, "dataloader_idx", explicit=True)
            call(*context, batch, 0, *[0] * has_index)
        return batch

    def _owners(self, hook: str) -> list[Owner]:
        """Return the callbacks and the module whose hook is code of the user, in the order of their calls."""
        owners: list[Owner] = [*self._trainer.callbacks, self._trainer.lightning_module]  # type: ignore[attr-defined]  # set by a connector
        sources = (getattr(getattr(owner, hook), "__module__", None) or "" for owner in owners)
        return [
            owner
            for owner, source in zip(owners, sources, strict=True)
            if not source.startswith(("lightning.", "lightning_sgd."))
        ]

    def _begin_batch(self, batch: Any) -> None:
        hook = TRAIN if self._trainer.training else VALIDATION
        self._waiting = [hook_name(owner, hook) for owner in self._owners(hook)]
        self._watch(batch)

    def _watch(self, batch: Any) -> None:
        """Note the state before the next hook, or release the batch if no other hook needs watching."""
        self._batch, self._objects, self._contents = None, [], []
        if self.preprocessing.issuperset(self._waiting):
            self._waiting = []
            return
        self._batch, self._objects = batch, self._identities(batch)
        if self._waiting[0] not in self._called:
            # Writes through `.data` or NumPy leave no trace in the version counter.
            dense = (x for x in tensors_in(batch).values() if x.layout == torch.strided)
            self._contents = [(x, x.clone()) for x in dense if not x.is_nested]

    def _after_hook(self, name: str) -> None:
        if not self._waiting or name != self._waiting[0]:
            return
        before, now = self._objects, self._identities(self._batch)
        is_same = [(id(x), version) for x, version in before] == [(id(x), v) for x, v in now]
        if not is_same or any(((x != old) & (old == old)).any() for x, old in self._contents):
            self.preprocessing.add(name)
        self._called.add(self._waiting.pop(0))
        self._watch(self._batch)

    def _identities(self, batch: Any) -> list[tuple[Any, int]]:
        """Return the leaves of the batch and the module's tensor attributes, each with its version."""
        attributes = vars(self._trainer.lightning_module).values()
        found = [leaf for _, leaf in leaves(batch)]
        found += [each for each in attributes if isinstance(each, Tensor)]
        return [
            (x, x._version if isinstance(x, Tensor) and not x.is_inference() else 0) for x in found
        ]

    def _before_step(self, original: Callable[..., None], *args: Any) -> None:
        self.modes = {part: part.training for part in self._trainer.lightning_module.modules()}
        while self._requests:
            self._requests.pop(0)()
        original(*args)

    def _stop(self, teardown: Callable[[], None]) -> None:
        self._patches.remove()
        _OBSERVERS.pop(id(self._trainer), None)
        teardown()
