"""Build the optimizer and the scheduler of a config, in whichever process trains."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from copy import copy, deepcopy
from dataclasses import dataclass
from functools import update_wrapper
from multiprocessing.context import get_spawning_popen
from typing import Any, NamedTuple

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.cli import instantiate_class
from torch import nn
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import Words, expect, warn_no_effect
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd._run.run import Run
from lightning_sgd.cli.optimizer_message import OptimizerMessage, say_at_start
from lightning_sgd.cli.schedules import Schedule
from lightning_sgd.optimizers import param_groups


class _Built(NamedTuple):
    params: list[nn.Parameter]
    optimizer: Optimizer
    scheduler: Any
    message: OptimizerMessage


@dataclass(eq=False)
class Recipe:
    """Builds optimizer and scheduler from the config, again whenever the model has other parameters.

    Attributes:
        optimizer: Its ``class_path`` and ``init_args``.
        hand_over: The CLI's ``configure_optimizers``.
    """

    optimizer: dict[str, Any]
    schedule: Schedule | None
    groups: list[dict[str, Any]]
    decays: bool
    hand_over: Callable[..., Any]
    _built: _Built | None = None

    def configure(self, model: LightningModule) -> Any:
        """Return what the model's ``configure_optimizers`` returns."""
        built = self._built
        if built is None or list(map(id, model.parameters())) != list(map(id, built.params)):
            built = self.build(model)
        if (trainer := attached_trainer(model)) is not None:
            Run.of(trainer).prepare_training = self._begin
        return self.hand_over(model, optimizer=built.optimizer, lr_scheduler=built.scheduler)

    def build(self, model: LightningModule) -> _Built:
        """Create and check the optimizer and the scheduler."""
        arguments = dict(self.optimizer.get("init_args", {}))
        # Only `blocks` of MLBFGS needs names; elsewhere they would change what checkpoints hold.
        needs_names = any(_lists_names(each.get("blocks")) for each in (arguments, *self.groups))
        names = {param: name for name, param in model.named_parameters()}

        def named(params: Iterable[nn.Parameter]) -> list[Any]:
            return [(names[param], param) if needs_names else param for param in params]

        all_params = list(model.parameters())  # which may withhold some
        groups = []
        if self.groups or not self.decays:
            groups = param_groups(model, self.groups, decay_norms_and_biases=self.decays)
        # Copies, because torch writes into what it gets.
        copies = [group | {"params": named(group["params"])} for group in groups]
        optimizer = instantiate_class(copies or named(all_params), self.optimizer)
        scheduler = self.schedule.build(optimizer) if self.schedule else None
        if groups:
            _check_settings(optimizer, groups)
            _check_schedule(optimizer, scheduler, groups)
        if not (self.decays or any(group.get("weight_decay") for group in optimizer.param_groups)):
            warn_no_effect(
                f"`decay_norms_and_biases` has no effect: {type(optimizer).__name__} has no weight decay here. Set "
                "`weight_decay` in `optimizer`."
            )

        listed = [group | {"params": [names[p] for p in group["params"]]} for group in groups]
        scheduler_arguments = self.schedule.arguments if self.schedule else {}
        message = OptimizerMessage(optimizer, listed, arguments, scheduler, scheduler_arguments)
        self._built = _Built(all_params, optimizer, scheduler, message)
        return self._built

    def _begin(self, trainer: Trainer) -> None:
        built = self._built
        assert built is not None
        remark = self.schedule.begin(trainer, built.scheduler) if self.schedule else ""
        built.message.announce(trainer)
        if remark:
            say_at_start(f"lr_scheduler: {remark}")

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what was built: a pickled optimizer loses its hooks."""
        return vars(self) | {"_built": None}


class ConfigureOptimizers:
    """The method of that name for one model. A bound method would be lost on the way to a spawned rank."""

    def __init__(self, recipe: Recipe, model: LightningModule) -> None:
        self._recipe = recipe
        self._model = model
        update_wrapper(self, recipe.hand_over)  # Lightning asks for the code behind the attribute

    def __call__(self) -> Any:
        """Return the optimizer and the scheduler of the config."""
        return self._recipe.configure(self._model)

    def __deepcopy__(self, memo: dict[int, Any]) -> ConfigureOptimizers:
        """Give the copy of the model a recipe of its own, with nothing built yet."""
        return ConfigureOptimizers(copy(self._recipe), deepcopy(self._model, memo))

    def __reduce__(self) -> tuple[Any, ...]:
        """Stay out of a saved model, as a bound method does, so that it loads without the CLI."""
        if get_spawning_popen() is None:
            return getattr, (self._model, "configure_optimizers")
        return ConfigureOptimizers, (self._recipe, self._model)


def _lists_names(blocks: object) -> bool:
    """Return whether a setting is lists of strings."""
    lists = (
        [block for block in blocks if isinstance(block, list)] if isinstance(blocks, list) else []
    )
    return any(isinstance(name, str) for block in lists for name in block)


def _check_settings(optimizer: Optimizer, groups: list[dict[str, Any]]) -> None:
    """Reject settings that the optimizer does not have, which torch would silently ignore."""
    known = optimizer.defaults.keys() | {"params", "name"}
    unknown = sorted({key for group in groups for key in group} - known)
    expect(
        not unknown,
        "param_groups",
        f"settings of {type(optimizer).__name__}",
        Words(", ".join(f"`{key}`" for key in unknown)),
        f"Valid settings: {', '.join(optimizer.defaults)}.",
    )


def _check_schedule(optimizer: Optimizer, scheduler: object, groups: list[dict[str, Any]]) -> None:
    """Reject a scheduler that would overwrite per-group learning rates with a single value."""
    wanted = [float(group.get("lr", optimizer.defaults.get("lr", 0))) for group in groups]
    # ReduceLROnPlateau records no initial rate.
    planned = {float(g.get("initial_lr", g.get("lr", 0))) for g in optimizer.param_groups}
    expect(
        scheduler is None or len(set(wanted)) == 1 or len(planned) > 1,
        "lr_scheduler",
        "one that preserves per-group learning rates",
        Words(f"{type(scheduler).__name__} with a single learning rate"),
        f"Pass a list with one value per group, such as `max_lr: {wanted}`.",
    )
