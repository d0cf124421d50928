"""The mixin that brings parameter groups and schedules to the config of a LightningCLI."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import jsonargparse
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._inputs.validation import Words, expect, warn_no_effect
from lightning_sgd._lightning.cli import OptimizerHookMixin, automatic_settings, config_value
from lightning_sgd._lightning.namespaces import copies, is_overridden
from lightning_sgd._lightning.patches import Patches
from lightning_sgd.cli.config_text import load_config, loading_with
from lightning_sgd.cli.optimizer_recipe import ConfigureOptimizers, Recipe
from lightning_sgd.cli.parsers import extend
from lightning_sgd.cli.scheduler_interval import pop_interval, put_interval
from lightning_sgd.cli.schedules import Schedule

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from lightning.pytorch.cli import ArgsType, LightningArgumentParser


class ParamGroupsMixin(OptimizerHookMixin):
    """Let a LightningCLI configure parameter groups and learning rate schedules as ``lightning-sgd`` does.

    List the mixin first: ``class MyCLI(ParamGroupsMixin, LightningCLI): ...``. Then:

    * the config accepts ``param_groups`` and ``decay_norms_and_biases``, as in :func:`~lightning_sgd.param_groups`;
    * ``lr_scheduler.interval`` says whether the scheduler is stepped per ``step`` or per ``epoch``. ``OneCycleLR``,
      ``CyclicLR`` and the schedulers of this package count steps by default, unless the CLI overrides
      ``configure_optimizers``;
    * ``total_steps`` of :class:`~lightning_sgd.WarmupCosineLR` defaults to the length of the run;
    * the configured optimizer reaches spawned ranks, and holds the parameters that ``configure_model`` creates;
    * an empty ``init_args`` means the defaults, and a duration such as ``1:00:00`` needs no quotes.
    """

    def add_default_arguments_to_parser(self, parser: LightningArgumentParser) -> None:
        """Add ``--param_groups`` and ``--decay_norms_and_biases``."""
        # Not in `add_arguments_to_parser`, which subclasses override without a call of the base's.
        extend(self.parser)  # which validates and instantiates the settings of a subcommand
        parser = extend(parser)
        super().add_default_arguments_to_parser(parser)
        parser.add_own_option(
            "param_groups",
            type=list[dict[str, Any]] | None,
            default=None,
            help=(
                "Optimizer parameter groups. Each has `params`, a regular expression for parameter names, and the "
                "optimizer settings to override. A parameter joins the first group that matches."
            ),
        )
        parser.add_own_option(
            "decay_norms_and_biases",
            type=bool,
            default=True,
            help="If false, disable weight decay for biases, normalization layers and scale parameters.",
        )

    def parse_arguments(self, parser: LightningArgumentParser, args: ArgsType) -> None:
        """Parse the command line and its configs."""
        with self._reading_yaml():
            super().parse_arguments(parser, args)

    def _reading_yaml(self) -> AbstractContextManager[None]:
        load = jsonargparse.get_loader("yaml")  # the program may have set its own
        return loading_with(lambda text: load_config(text, load))

    def _attach_optimizer(self, subcommand: str | None) -> None:
        """Give the model an optimizer that is built from groups, and after ``configure_model``."""
        groups = config_value(self, "param_groups", instantiated=True) or []
        decays = config_value(self, "decay_norms_and_biases", instantiated=True)
        optimizers, schedulers = automatic_settings(self, subcommand)
        if len(optimizers) > 1 or len(schedulers) > 1:
            super()._attach_optimizer(subcommand)  # which explains the limit
        is_given = self.auto_configure_optimizers and any(optimizers.values())
        expect(
            is_given or (decays and not groups),
            "param_groups" if groups else "decay_norms_and_biases",
            "used together with `optimizer`",
            Words("no `optimizer`"),
            "If the model creates its own optimizer, call `lightning_sgd.param_groups` in `configure_optimizers`.",
        )
        if not is_given:
            if self.auto_configure_optimizers and any(schedulers.values()):
                warn_no_effect(
                    "`lr_scheduler` has no effect without `optimizer`. Add `optimizer` to the config, or create the "
                    "scheduler in `configure_optimizers`."
                )
            return
        model = self.model
        name = "configure_optimizers"
        if is_overridden(name, model):
            rank_zero_warn(
                f"`{type(model).__name__}.{name}` will be overridden by `{type(self).__name__}.{name}`."
            )
        (optimizer,) = optimizers.values()
        schedule = None
        if any(schedulers.values()):
            schedule = self._plan_schedule(*schedulers.popitem())
        recipe = Recipe(optimizer, schedule, groups, decays, self.configure_optimizers)
        if not is_overridden("configure_model", model) and list(model.parameters()):
            recipe.build(model)  # reports wrong settings before ranks are started
        Patches().replace(model, name, ConfigureOptimizers(recipe, model))  # for good

    def _plan_schedule(self, key: str, settings: Any) -> Schedule:
        lightnings_own = [each.configure_optimizers for each in copies(LightningCLI)]
        trainer = config_value(self, "trainer", instantiated=True)
        schedule = Schedule(
            settings,
            interval=pop_interval(settings),
            has_default=self.configure_optimizers in lightnings_own,
            max_epochs=trainer.get("max_epochs"),
            max_steps=trainer.get("max_steps"),
        )
        # A plain LightningCLI would silently step it per epoch. A checkpoint may have a say, though.
        if schedule.interval_by_length == "step" and not config_value(self, "ckpt_path"):
            put_interval(config_value(self, key), "step")
        return schedule
