"""Parameter groups in the config of a LightningCLI."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial, update_wrapper
from types import MethodType
from typing import TYPE_CHECKING, Any

from lightning.pytorch import LightningModule
from lightning.pytorch.cli import instantiate_class
from lightning.pytorch.utilities import rank_zero_warn
from torch import nn
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import Words, expect, warn_no_effect
from lightning_sgd._lightning.cli import OptimizerHookMixin, automatic_settings, config_value
from lightning_sgd._lightning.namespaces import is_overridden
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run._message import MessageLike, detail
from lightning_sgd._run.instances import Instance
from lightning_sgd._run.run import Run
from lightning_sgd.optimizers import param_groups

if TYPE_CHECKING:
    from lightning.pytorch.cli import LightningArgumentParser


class ParamGroupsMixin(OptimizerHookMixin):
    """Add optimizer parameter groups to a LightningCLI config. See :func:`~lightning_sgd.param_groups`.

    List the mixin first: ``class MyCLI(ParamGroupsMixin, LightningCLI): ...``. The config then accepts the keys
    ``param_groups`` and ``decay_norms_and_biases`` next to ``optimizer``.
    """

    def add_default_arguments_to_parser(self, parser: LightningArgumentParser) -> None:
        """Add ``--param_groups`` and ``--decay_norms_and_biases``."""
        # Not in `add_arguments_to_parser`, which subclasses override without a call of the base's.
        super().add_default_arguments_to_parser(parser)
        parser.add_argument(
            "--param_groups",
            type=list[dict[str, Any]] | None,
            default=None,
            help=(
                "Optimizer parameter groups. Each has `params`, a regular expression for parameter names, and the "
                "optimizer settings to override. A parameter joins the first group that matches."
            ),
        )
        parser.add_argument(
            "--decay_norms_and_biases",
            type=bool,
            default=True,
            help="If false, disable weight decay for biases, normalization layers and scale parameters.",
        )

    def _hand_over(self) -> Callable[..., Any]:
        """Return the function that gives the optimizer and the scheduler to Lightning."""
        return self.configure_optimizers

    def _attach_optimizer(self, subcommand: str | None) -> None:
        """Give the model an optimizer that is built from groups, and after ``configure_model``."""
        groups = config_value(self, "param_groups", instantiated=True) or []
        decays = config_value(self, "decay_norms_and_biases", instantiated=True)
        optimizers, schedulers = automatic_settings(self, subcommand)
        if len(optimizers) > 1 or len(schedulers) > 1:
            super()._attach_optimizer(subcommand)  # which explains the limit
        is_given = self.auto_configure_optimizers and any(optimizers)
        expect(
            is_given or (decays and not groups),
            "param_groups" if groups else "decay_norms_and_biases",
            "used together with `optimizer`",
            Words("no `optimizer`"),
            "If the model creates its own optimizer, call `lightning_sgd.param_groups` in `configure_optimizers`.",
        )
        if not is_given:
            if self.auto_configure_optimizers and any(schedulers):
                warn_no_effect(
                    "`lr_scheduler` has no effect without `optimizer`. Add `optimizer` to the config, or create the "
                    "scheduler in `configure_optimizers`."
                )
            return
        model, name = self.model, "configure_optimizers"
        if is_overridden(name, model):
            rank_zero_warn(
                f"`{type(model).__name__}.{name}` will be overridden by `{type(self).__name__}.{name}`."
            )
        scheduler = next(iter(schedulers), None)
        recipe = _Recipe(optimizers[0], scheduler, groups, decays, self._hand_over())
        if not is_overridden("configure_model", model) and list(model.parameters()):
            recipe.build(model)  # reports wrong settings before ranks are started
        # Lightning asks for the code behind the attribute, and pickling for its name.
        configure = update_wrapper(partial(recipe.configure), self.configure_optimizers)
        Patches().replace(model, "configure_optimizers", MethodType(configure, model))  # for good


@dataclass
class _Recipe:
    """Builds optimizer and scheduler from the config, again whenever the model has other parameters."""

    optimizer: dict[str, Any]
    scheduler: dict[str, Any] | None
    groups: list[dict[str, Any]]
    decays: bool
    hand_over: Callable[..., Any]
    _params: list[nn.Parameter] = field(default_factory=list)
    _built: dict[str, Any] = field(default_factory=dict)
    _sentence: MessageLike = ""

    def configure(self, model: LightningModule) -> Any:
        if not self._built or list(map(id, model.parameters())) != list(map(id, self._params)):
            self.build(model)
        if self._sentence:
            Run.of(model.trainer).announce_start(Instance("param_groups"), self._sentence)
        return self.hand_over(model, **self._built)

    def build(self, model: LightningModule) -> None:
        # Only `blocks` of MLBFGS needs names; elsewhere they would change what checkpoints hold.
        settings = [self.optimizer.get("init_args", {}), *self.groups]
        needs_names = any(_lists_names(each.get("blocks")) for each in settings)
        names = {param: name for name, param in model.named_parameters()}

        def named(params: Iterable[nn.Parameter]) -> list[Any]:
            return [(names[param], param) if needs_names else param for param in params]

        made, self._params = [], list(model.parameters())  # which may withhold some
        if self.groups or not self.decays:
            made = param_groups(model, self.groups, decay_norms_and_biases=self.decays)
        # Copies, because torch writes into what it gets.
        params = [group | {"params": named(group["params"])} for group in made]
        optimizer = instantiate_class(params or named(self._params), self.optimizer)
        scheduler = instantiate_class(optimizer, self.scheduler) if self.scheduler else None
        self._built = {"optimizer": optimizer, "lr_scheduler": scheduler}
        if not made:
            return
        _check_settings(optimizer, made)
        _check_schedule(optimizer, scheduler, made)
        if not (self.decays or any(group.get("weight_decay") for group in optimizer.param_groups)):
            warn_no_effect(
                f"`decay_norms_and_biases` has no effect: {type(optimizer).__name__} has no weight decay here. Set "
                "`weight_decay` in `optimizer`."
            )
        sizes = f", with {', '.join(str(len(group['params'])) for group in made)} tensors."
        self._sentence = f"{type(optimizer).__name__} has {len(made)} groups"
        self._sentence += detail(f": {describe_groups(model, made)}", sizes)


def _lists_names(blocks: object) -> bool:
    """Return whether a setting is lists of strings."""
    lists = (
        [block for block in blocks if isinstance(block, list)] if isinstance(blocks, list) else []
    )
    return any(isinstance(name, str) for block in lists for name in block)


def _check_settings(optimizer: Optimizer, groups: list[dict[str, Any]]) -> None:
    """Reject settings that the optimizer does not have, which torch would silently ignore."""
    known = optimizer.defaults.keys() | {"params", "name"}
    for key in sorted({key for group in groups for key in group} - known):
        expect(
            False,
            "param_groups",
            f"settings of {type(optimizer).__name__}",
            Words(f"`{key}`"),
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


def describe_groups(module: nn.Module, groups: list[dict[str, Any]]) -> str:
    """Write a sentence about groups: how many tensors each has, the first of them, and its own settings."""
    names = {param: name for name, param in module.named_parameters()}
    parts = []
    for group in groups:
        tensors = group["params"]
        count = f"{len(tensors)} tensor{'s' if len(tensors) > 1 else ''}"
        some = f"{names[tensors[0]]}{', …' if len(tensors) > 1 else ''}"
        own = [f"{key} {value}" for key, value in group.items() if key not in {"params", "name"}]
        parts.append(f"{count} ({some}) with {', '.join(own) or 'the settings of the optimizer'}")
    return f"{'; '.join(parts)}."
