"""Parameter groups in the config of a LightningCLI."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial, update_wrapper
from types import MethodType
from typing import TYPE_CHECKING, Any

from lightning.pytorch import LightningModule
from torch import nn
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import Words, expect, warn_no_effect
from lightning_sgd._lightning.cli import OptimizerHookMixin, config_value
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run._message import detail
from lightning_sgd._run.log import announce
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

    def _attach_optimizer(self, subcommand: str | None) -> None:
        """Build the optimizer from groups; LightningCLI passes it what ``parameters()`` of the model returns."""
        groups = config_value(self, "param_groups", instantiated=True) or []
        decays = config_value(self, "decay_norms_and_biases", instantiated=True)
        model = self.model
        # Only `blocks` of MLBFGS needs names; elsewhere they would change what checkpoints hold.
        blocks = config_value(self, "optimizer.init_args.blocks", instantiated=True)
        needs_names = any(map(_lists_names, [blocks, *(group.get("blocks") for group in groups)]))
        names = {param: name for name, param in model.named_parameters()}

        def named(params: Iterable[nn.Parameter]) -> list[Any]:
            return [(names[param], param) if needs_names else param for param in params]

        if not groups and decays:
            with Patches() as patches:
                if needs_names:  # the model may override `parameters` to withhold some
                    patches.replace(model, "parameters", partial(iter, named(model.parameters())))
                super()._attach_optimizer(subcommand)
            return
        made = param_groups(model, groups, decay_norms_and_biases=decays)
        asked = []

        def parameters() -> list[dict[str, Any]]:
            asked.append(True)
            # Copies, because torch writes into what it gets.
            return [group | {"params": named(group["params"])} for group in made]

        with Patches() as patches:
            patches.replace(model, "parameters", parameters)
            super()._attach_optimizer(subcommand)
        expect(
            bool(asked),
            "param_groups" if groups else "decay_norms_and_biases",
            "used together with `optimizer`",
            Words("no `optimizer`"),
            "If the model creates its own optimizer, call `lightning_sgd.param_groups` in `configure_optimizers`.",
        )
        configure = model.configure_optimizers.__func__
        optimizer, scheduler = configure.keywords["optimizer"], configure.keywords["lr_scheduler"]
        _check_settings(optimizer, made)
        _check_schedule(optimizer, scheduler, made)
        if not decays and not any(group.get("weight_decay") for group in optimizer.param_groups):
            warn_no_effect(
                f"`decay_norms_and_biases` has no effect: {type(optimizer).__name__} has no weight decay here. Set "
                "`weight_decay` in `optimizer`."
            )
        sizes = f", with {', '.join(str(len(group['params'])) for group in made)} tensors."
        sentence = f"{type(optimizer).__name__} has {len(made)} groups"
        sentence += detail(f": {describe_groups(model, made)}", sizes)
        # Lightning asks for the code behind the attribute, and pickling for its name.
        told = update_wrapper(partial(_tell_and_configure, sentence, configure), configure)
        Patches().replace(model, "configure_optimizers", MethodType(told, model))  # for good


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
    planned = {float(group.get("initial_lr", 0)) for group in optimizer.param_groups}
    expect(
        scheduler is None or len(set(wanted)) == 1 or len(planned) > 1,
        "lr_scheduler",
        "one that preserves per-group learning rates",
        Words(f"{type(scheduler).__name__} with a single learning rate"),
        f"Pass a list with one value per group, such as `max_lr: {wanted}`.",
    )


def _tell_and_configure(sentence: str, configure: Any, module: LightningModule) -> Any:
    announce(module.trainer, "param_groups", "start", sentence)
    return configure(module)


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
