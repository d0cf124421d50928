"""The private hooks of LightningCLI, under names of our own that subclasses override."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from lightning.pytorch import Callback, Trainer
from lightning.pytorch.cli import LightningArgumentParser, LightningCLI, _global_add_class_path

from lightning_sgd._lightning.patches import require

if TYPE_CHECKING:
    Base = LightningCLI
else:
    Base = object


def config_value(cli: LightningCLI, key: str, *, instantiated: bool = False) -> Any:
    """Return a top-level setting of the invoked subcommand, or ``None``."""
    return require(cli, "_get")(cli.config_init if instantiated else cli.config, key)


def subcommand_parser(cli: LightningCLI, subcommand: str) -> LightningArgumentParser:
    """Return the parser of a subcommand."""
    parser: LightningArgumentParser = require(cli, "_parser")(subcommand)
    return parser


def automatic_settings(cli: LightningCLI, subcommand: str | None) -> list[dict[str, Any]]:
    """Return the settings of the optimizers, and of the schedulers, that LightningCLI would build, by their keys."""
    parser = require(cli, "_parser")(subcommand)

    def settings(key: str, kind: Any) -> Any:
        given = require(cli, "_get")(cli.config_init, key)
        return given if isinstance(kind, tuple) else _global_add_class_path(kind, given)

    return [
        {key: settings(key, kind) for key, (kind, link) in each.items() if link == "AUTOMATIC"}
        for each in (require(parser, "_optimizers"), require(parser, "_lr_schedulers"))
    ]


class OptimizerHookMixin(Base):
    """Lets a mixin of LightningCLI override how the configured optimizer is given to the model."""

    def _attach_optimizer(self, subcommand: str | None) -> None:
        """Build the optimizer from ``model.parameters()``, and replace ``model.configure_optimizers``."""
        super()._add_configure_optimizers_method_to_model(subcommand)

    def _add_configure_optimizers_method_to_model(self, subcommand: str | None) -> None:
        self._attach_optimizer(subcommand)


class HookedCLI(LightningCLI):
    """A LightningCLI with six more hooks to override, listed in the order in which they run."""

    def _build_parser(self, klass: type, subcommand: str, **kwargs: Any) -> LightningArgumentParser:
        """Create the parser of a subcommand."""
        return super()._prepare_subcommand_parser(klass, subcommand, **kwargs)

    def _read_checkpoint(self) -> None:
        """Merge the hyperparameters in ``ckpt_path`` into the config."""
        super()._parse_ckpt_path()

    def _apply_seed(self) -> None:
        """Call ``seed_everything``."""
        super()._set_seed()

    def _build_trainer(self, config: dict[str, Any], callbacks: list[Callback]) -> Trainer:
        """Create the trainer from its arguments and further callbacks."""
        return super()._instantiate_trainer(config, callbacks)

    def _execute(self, subcommand: str) -> None:
        """Call the trainer's method of this name."""
        super()._run_subcommand(subcommand)

    def _arguments_of(self, subcommand: str) -> dict[str, Any]:
        """Return the arguments of that call."""
        return super()._prepare_subcommand_kwargs(subcommand)

    def _prepare_subcommand_parser(
        self, klass: type, subcommand: str, **kwargs: Any
    ) -> LightningArgumentParser:
        return self._build_parser(klass, subcommand, **kwargs)

    def _parse_ckpt_path(self) -> None:
        self._read_checkpoint()

    def _set_seed(self) -> None:
        self._apply_seed()

    def _instantiate_trainer(self, config: dict[str, Any], callbacks: list[Callback]) -> Trainer:
        return self._build_trainer(config, callbacks)

    def _run_subcommand(self, subcommand: str) -> None:
        self._execute(subcommand)

    def _prepare_subcommand_kwargs(self, subcommand: str) -> dict[str, Any]:
        return self._arguments_of(subcommand)


# An override of a method that Lightning has renamed would silently never run.
for _name in (
    "_add_configure_optimizers_method_to_model",
    "_prepare_subcommand_parser",
    "_parse_ckpt_path",
    "_set_seed",
    "_instantiate_trainer",
    "_run_subcommand",
    "_prepare_subcommand_kwargs",
):
    require(LightningCLI, _name)
