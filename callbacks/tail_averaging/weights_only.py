"""Write the average into weights-only checkpoints, for which Lightning calls no callback."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import cache, wraps
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.trainer.connectors.checkpoint_connector import _CheckpointConnector
from torch import Tensor

from lightning_sgd._inputs.validation import warn_at_user_line
from lightning_sgd.callbacks._training.patched_attributes import PatchedAttributes


class WeightsOnlyCheckpoints:
    """Replaces entries of ``state_dict`` in the weights-only checkpoints of a trainer."""

    def __init__(self) -> None:
        self._patches = PatchedAttributes()

    def attach(self, trainer: Trainer, get_values: Callable[[], Mapping[str, Tensor]]) -> None:
        """Save what ``get_values`` returns, which all ranks call together, until :meth:`detach`."""

        def dump(original: Callable[..., dict[str, Any]], weights_only: bool | None = None) -> Any:
            checkpoint = original(weights_only)
            if weights_only and (values := get_values()):
                _replace(checkpoint.get("state_dict", {}), values)
            return checkpoint

        self.detach()
        self._patches.wrap(trainer._checkpoint_connector, "dump_checkpoint", dump)

    def detach(self) -> None:
        """Restore Lightning's behavior."""
        self._patches.restore()

    def __getstate__(self) -> dict[str, Any]:
        """Leave the trainer out of copies."""
        return {"_patches": PatchedAttributes()}


@cache
def check_saves_after_fit(check: Callable[[Trainer, Mapping[str, Any]], None]) -> None:
    """Pass ``check`` the ``state_dict`` of every weights-only checkpoint that is saved outside a run."""
    # On the class: if `fit` forks or spawns, no hook ever runs in the main process, so its trainer is out of reach.
    original = _CheckpointConnector.dump_checkpoint

    @wraps(original)
    def dump(self: _CheckpointConnector, weights_only: bool | None = None) -> dict[str, Any]:
        checkpoint = original(self, weights_only)
        if weights_only and self.trainer.state.finished:
            check(self.trainer, checkpoint.get("state_dict", {}))
        return checkpoint

    _CheckpointConnector.dump_checkpoint = dump  # type: ignore[method-assign]  # see above


def warn_unless_average(state: Mapping[str, Any], values: Mapping[str, Tensor]) -> None:
    """Warn if a weights-only checkpoint lacks the average."""
    pairs = ((state[name], value) for name, value in values.items() if name in state)
    if not all(saved.equal(value.to(saved)) for saved, value in pairs):
        warn_at_user_line(
            "This weights-only checkpoint holds the module's weights, not the average that TailAveraging "
            "validated. To save the average, save inside `with callback.in_place(module):`."
        )


def _replace(state: dict[str, Any], values: Mapping[str, Tensor]) -> None:
    # Copies, because an asynchronous writer may outlast the next update. Tied weights are copied once.
    likes = {value: state[name] for name, value in values.items() if name in state}
    copies = {value: value.to(like, copy=True) for value, like in likes.items()}
    state.update({name: copies[value] for name, value in values.items() if name in state})
    if missing := [name for name, value in values.items() if value not in copies]:
        warn_at_user_line(
            f"The checkpoint's `state_dict` has no entry `{missing[0]}`, so its average is not saved. Keep the "
            "module's keys, or set `save_weights_only=False`."
        )
