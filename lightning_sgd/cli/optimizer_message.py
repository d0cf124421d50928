"""The start message of a config's optimizer: its groups, and the settings in effect after a checkpoint."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from lightning.pytorch import Trainer
from lightning.pytorch.utilities import rank_zero_info
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._run.instances import Instance
from lightning_sgd._run.run import Run


class OptimizerMessage:
    """Remembers an optimizer and a scheduler as the config has built them, since a checkpoint overwrites both.

    Args:
        groups: What :func:`~lightning_sgd.param_groups` has returned, with the names of the parameters in their place.
            Empty if the config has no groups.
        optimizer_keys: The names of the optimizer's arguments in the config.
        scheduler_arguments: Those of the scheduler.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        groups: Sequence[Mapping[str, Any]],
        optimizer_keys: Collection[str],
        scheduler: object,
        scheduler_arguments: Mapping[str, Any],
    ) -> None:
        self._optimizer = optimizer
        self._groups = groups
        self._optimizer_keys = {*optimizer_keys, *(key for group in groups for key in group)}
        self._scheduler = scheduler
        given = {key for key, value in scheduler_arguments.items() if value is not None}
        self._scheduler_keys = given - {"last_epoch"}
        self._configured = self._settings()

    def announce(self, trainer: Trainer) -> None:
        """Print the groups, and after a checkpoint the learning rates, if there is anything to say."""
        if trainer.ckpt_path is None:
            self._announce_groups(trainer, "has", self._groups)
            return
        if self._groups:
            self._announce_groups(trainer, "resumes with", self._restored_groups())
        else:
            rate = _show(self._optimizer.param_groups[0].get("lr"))
            say_at_start(f"optimizer: {type(self._optimizer).__name__} resumes with lr {rate}.")
        if replaced := self._replaced_settings():
            say_at_start(about_overridden(replaced))

    def _announce_groups(
        self, trainer: Trainer, verb: str, groups: Sequence[Mapping[str, Any]]
    ) -> None:
        if not groups:
            return
        count = "1 group" if len(groups) == 1 else f"{len(groups)} groups"
        sentence = f"{type(self._optimizer).__name__} {verb} {count}:"
        *others, last = map(_describe, groups)
        lines = [*(f"{line};" for line in others), f"{last}."]
        Run.of(trainer).announce_start(Instance("param_groups"), sentence, lines=lines)

    def _restored_groups(self) -> list[dict[str, Any]]:
        restored = []
        # A fine-tuning callback may have added groups.
        for group, actual in zip(self._groups, self._optimizer.param_groups, strict=False):
            settings = {key: actual[key] for key in ("lr", *group) if key in actual}
            restored.append(settings | {"params": group["params"]})
        return restored

    def _replaced_settings(self) -> list[str]:
        now = self._settings()
        changed = (place for place, value in self._configured.items() if now.get(place) != value)
        return sorted({name for name, _ in changed})

    def _settings(self) -> dict[tuple[str, int], object]:
        """Return the plain values that no step changes, by their name in the config and their group."""
        found: dict[tuple[str, int], object] = {}
        for index, group in enumerate(self._optimizer.param_groups):
            # The keys that torch's schedulers add tell what they vary.
            constant = {key: group.get(key) for key in self._optimizer_keys - {"params"}}
            constant["lr"] = group.get("initial_lr", group.get("lr"))
            if "max_momentum" in group:
                constant |= {"momentum": None, "betas": None}
            found |= {(key, index): value for key, value in constant.items()}
        for key in self._scheduler_keys:
            found[f"lr_scheduler.{key}", 0] = getattr(self._scheduler, key, None)
        return {place: _comparable(value) for place, value in found.items()}


def about_overridden(names: Sequence[str]) -> str:
    """Say which settings of the config have no effect, because the checkpoint has its own."""
    listed = ", ".join(f"`{name}`" for name in names)
    return (
        f"The checkpoint has other values than the config for {listed}, and they take precedence."
    )


def say_at_start(text: str) -> None:
    """Print a line among the start messages, without storing it."""
    rank_zero_info(text, extra={"moment": "start"})


def _comparable(value: object) -> object:
    """Return numbers and strings as they are, and nothing for an object, of which a checkpoint may hold a copy."""
    if isinstance(value, Tensor):
        return value.tolist()
    if isinstance(value, (list, tuple)):
        return [_comparable(item) for item in value]
    return value if isinstance(value, (int, float, str)) else None


def _describe(group: Mapping[str, Any]) -> str:
    """Say how many tensors a group has, the first of them, and its own settings."""
    first, *others = group["params"]
    tensors = f"{1 + len(others)} tensors ({first}, …)" if others else f"1 tensor ({first})"
    own = [f"{key} {_show(value)}" for key, value in group.items() if key not in {"params", "name"}]
    return f"{tensors} with {', '.join(own) or 'the settings of the optimizer'}"


def _show(value: object) -> str:
    if isinstance(value, Tensor):
        value = value.tolist()
    return f"{value:g}" if isinstance(value, float) else str(value)
