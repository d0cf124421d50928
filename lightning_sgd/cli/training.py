"""A LightningCLI that knows this package's classes and reports usage errors in one line."""

from __future__ import annotations

import argparse
import atexit
import os
import sys
import warnings
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any, Literal, NoReturn

import lightning.pytorch.demos.boring_classes  # noqa: F401 - lets users name Lightning's demo models
import torch
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint, ProgressBar
from lightning.pytorch.cli import (
    ArgsType,
    LightningArgumentParser,
    LightningCLI,
)
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._lightning.checkpoints import has_weights_only_argument
from lightning_sgd._lightning.cli import HookedCLI, config_value, subcommand_parser
from lightning_sgd._lightning.launchers import launched_processes
from lightning_sgd._lightning.namespaces import is_instance, is_overridden
from lightning_sgd._run.checkpoint_checks import check_checkpoint, is_download
from lightning_sgd._run.checks import about_folder, about_folders
from lightning_sgd._run.manifest import is_distributed
from lightning_sgd.callbacks import RandomStates, average_of
from lightning_sgd.cli.checks import (
    about_strategy,
    about_trainer,
    is_missing_checkpoint,
    is_unknown_strategy,
)
from lightning_sgd.cli.config_text import TOO_DEEP, about_size, load_config, loading_with
from lightning_sgd.cli.console import MANY_WORKERS, Console
from lightning_sgd.cli.diagnosis import find_misspelling
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.failures import diagnose, reject_unsafe_download
from lightning_sgd.cli.hyperparameters import about_replaced, with_hyperparameters
from lightning_sgd.cli.log_folders import (
    SaveSettings,
    about_config_folder,
    log_beside_training,
)
from lightning_sgd.cli.messages import one_line, passed_user_code, told_by_constructor
from lightning_sgd.cli.param_groups import ParamGroupsMixin
from lightning_sgd.cli.parsers import extend
from lightning_sgd.cli.restarts import Restarts, guarding_logs
from lightning_sgd.cli.settings import (
    check_configs,
    config_files,
    model_options,
    name_source,
    peek_settings,
    read_settings,
)
from lightning_sgd.cli.tables import PredictionFile, about_missing_checkpoint, link_model_to_table
from lightning_sgd.data import TableDataModule
from lightning_sgd.strategies._checkpoints.export import read_mean_model


class Parser(LightningArgumentParser):
    """Raises :class:`UsageError` where its base class prints the usage and ends the program."""

    def error(self, message: str, ex: Exception | None = None) -> NoReturn:
        """Report a mistake in the settings.

        Raises:
            UsageError: Always, except in the parsers of nested classes, whose callers handle the error.
        """
        if not self.exit_on_error:
            super().error(message, ex)
        raise UsageError(message) from ex


class _TooLarge(BaseException):
    """Not an ``Exception``, after which the parser would try the value as another type."""


class Switch(argparse.Action):
    """A flag that is not stored in the config. The command reads it directly from its arguments."""

    def __init__(self, option_strings: list[str], dest: str, **kwargs: Any) -> None:  # noqa: ARG002  # for argparse
        super().__init__(option_strings, argparse.SUPPRESS, 0, default=argparse.SUPPRESS, **kwargs)

    def __call__(self, *_: Any) -> None:
        """Store nothing."""


class CommandLine(ParamGroupsMixin, HookedCLI):
    """The commands ``fit``, ``validate``, ``test`` and ``predict``.

    Differences from LightningCLI:

    * every class of this package, of torch and of Lightning is known by its bare name;
    * it has all that :class:`~lightning_sgd.ParamGroupsMixin` adds;
    * ``fit --test_after_fit true`` ends with a test of the best weights;
    * ``test --use average`` evaluates the average that ``TailAveraging`` has left in a checkpoint;
    * a model's input and output sizes are inferred from a TableDataModule, and ``predict`` writes a CSV file;
    * checkpoints include the RNG states, unless ``--save_random_states false`` is set;
    * Lightning's routine messages are hidden, unless ``--verbose`` is set;
    * ``fit`` moves an earlier run in its log folder to a numbered subfolder, or continues its log if it resumes it.
      Other commands leave it there, and log to a subfolder;
    * a checkpoint runs no code and imports no module, also if it is downloaded, unless ``--weights_only false`` is set;
    * model options on the command line override the values in a checkpoint;
    * options cannot be abbreviated, and usage errors are reported in one line.
    """

    def __init__(self, args: list[str] | None = None) -> None:
        words = sys.argv[1:] if args is None else args
        self._command = words[0] if words else None
        self._words = words
        self._console = Console(is_quiet="--verbose" not in words)
        command = next((word for word in words if word in self.subcommands()), "fit")
        check_configs(words)
        self._settings = peek_settings(words, command)
        with self._console, self._usage_errors():
            super().__init__(
                parser_class=Parser,
                parser_kwargs={"prog": "lightning-sgd", "allow_abbrev": False},
                save_config_callback=SaveSettings,
                save_config_kwargs={"inputs": config_files(words)},
                args=args,
            )

    @contextmanager
    def _usage_errors(self) -> Iterator[None]:
        """Report unusable files as usage errors, and end the ranks that this process has started."""
        try:
            yield
        except _TooLarge as error:  # named here, since the parser changes the working directory
            text, problem = error.args
            raise UsageError(f"{name_source(text, self._settings)} {problem}") from None
        except (InputError, UsageError) as error:
            if hasattr(self, "trainer"):
                # At exit: once Lightning notices a dead rank, it kills this process, too.
                for process in launched_processes(self.trainer.strategy):
                    atexit.register(process.kill)
            raise UsageError(str(error)) from error

    def subcommands(self) -> dict[str, set[str]]:  # type: ignore[override]  # without `self` in LightningCLI
        """Return the subcommands and their skipped arguments, limited to the invoked one if it comes first."""
        found = LightningCLI.subcommands()
        # Each parser takes a while to make. A config in front of the command may have sections for several.
        return {self._command: found[self._command]} if self._command in found else found

    def _build_parser(self, klass: type, subcommand: str, **kwargs: Any) -> LightningArgumentParser:
        parser = super()._build_parser(klass, subcommand, **kwargs)
        # Lightning has an option of this name for the others, which prints their results.
        if subcommand in {"fit", "predict"}:
            help_text = "Show all messages from Lightning and the plug-ins."
            parser.add_argument("--verbose", action=Switch, help=help_text)
        return parser

    def add_arguments_to_parser(self, parser: LightningArgumentParser) -> None:
        """Add our own options; every command takes them, so that each can read a config saved by ``fit``."""
        link_model_to_table(parser, self._settings)
        add_option = extend(parser).add_own_option
        add_option(
            "test_after_fit",
            type=bool,
            default=False,
            help="Run `test` after `fit`, using the best checkpoint, or the final weights if none was saved.",
        )
        add_option(
            "save_random_states",
            type=bool,
            default=True,
            help="Save the RNG states and the position in the epoch, so that a run resumes exactly.",
        )
        add_option(
            "predictions",
            type=str,
            default="predictions.csv",
            help="CSV file that `predict` writes for a TableDataModule, in the table's original labels and units.",
        )
        add_option(
            "use",
            type=Literal["average"] | None,
            default=None,
            help="Set to `average` to evaluate the averaged weights that TailAveraging stored in `ckpt_path`.",
        )

    def instantiate_trainer(self, **kwargs: Any) -> Trainer:
        """Build the trainer, with a callback that saves the random generators."""
        trainer = super().instantiate_trainer(**kwargs)
        callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
        if self.subcommand != "fit":
            log_beside_training(trainer, str(self.subcommand))
        else:
            callbacks.insert(0, Restarts())
        is_there = any(isinstance(callback, RandomStates) for callback in callbacks)
        if config_value(self, "save_random_states") and not is_there:
            # The first one, so that nothing draws before the states are restored.
            callbacks.insert(0, RandomStates())
        return trainer

    def _build_trainer(self, config: dict[str, Any], callbacks: list[Callback]) -> Trainer:
        """Let ``enable_progress_bar=false`` override a progress bar in the config, which Lightning would reject."""
        if config.get("enable_progress_bar") is False and (listed := config.get("callbacks")):
            if not isinstance(listed, list):
                listed = [listed]
            config["callbacks"] = [each for each in listed if not is_instance(each, ProgressBar)]
        return super()._build_trainer(config, callbacks)

    def _apply_seed(self) -> None:
        try:
            super()._apply_seed()
        except ValueError as error:
            seed = config_value(self, "seed_everything")
            source = "seed_everything"
            if seed is True:
                seed = os.environ.get("PL_GLOBAL_SEED")
                source = "PL_GLOBAL_SEED"
            expected = f"expected an integer from 0 to {2**32 - 1}"
            raise UsageError(f"invalid value '{seed}' for '{source}': {expected}") from error

    def parse_arguments(self, parser: LightningArgumentParser, args: ArgsType) -> None:
        """Parse the command line, and look for a misspelt name if that fails."""
        try:
            super().parse_arguments(parser, args)
        except UsageError as error:
            raise UsageError(self._explain(str(error), self._words)) from error
        except RecursionError:
            raise UsageError(f"the config {TOO_DEEP}, or includes itself") from None
        self._check_names(self._words)
        self._console.begin()

    def _reading_yaml(self) -> AbstractContextManager[None]:
        return loading_with(self._load_within_limits)

    def _load_within_limits(self, text: str) -> Any:
        if problem := about_size(text):
            raise _TooLarge(text, problem)
        return load_config(text)

    def _read_checkpoint(self) -> None:
        """Load the model's hyperparameters from the checkpoint, except those set on the command line."""
        settings = self.config[self.config.subcommand]
        path = settings.get("ckpt_path")
        is_file = path and os.path.isfile(path)  # noqa: PTH113  # Path.is_file may raise
        if not (is_file or is_missing_checkpoint(path) or (path and is_distributed(path))):
            return
        is_trusted = settings.get("weights_only") is False
        options = model_options(self._words)
        with self._reading_yaml():
            self.config = with_hyperparameters(self, options, is_trusted=is_trusted)
        model = self.config[self.config.subcommand].model
        if message := about_replaced(settings.model, model, self._settings):
            rank_zero_info(message)

    def _explain(self, message: str, words: list[str]) -> str:
        command = next((word for word in words if word in self.subcommands()), "fit")
        settings = read_settings(words, command)
        try:
            misspelling = find_misspelling(subcommand_parser(self, command), settings, command)
        except (AttributeError, TypeError, ValueError):
            misspelling = None  # a search that fails must not hide the message that it explains
        return misspelling or one_line(message, settings, command)

    def _check_names(self, words: list[str]) -> None:
        """Validate strings that the parser accepts but Lightning would reject with a traceback."""
        command = self.config.subcommand
        chosen = self.config[command]
        if message := about_trainer(chosen.trainer) or about_missing_checkpoint(chosen, command):
            raise UsageError(message)
        if is_unknown_strategy(chosen.trainer.strategy):
            settings = {setting.path: setting for setting in read_settings(words, command)}
            given = settings.get(("trainer", "strategy"))
            raise UsageError(about_strategy(chosen.trainer.strategy, given))

    def instantiate_classes(self) -> None:
        """Build model, data, optimizer and trainer."""
        try:
            super().instantiate_classes()
        except Exception as error:
            if message := told_by_constructor(error):
                raise UsageError(message) from error
            raise
        if _is_ours(self.datamodule):
            self._console.ignore(MANY_WORKERS)

    def _execute(self, subcommand: str) -> None:
        """Run the subcommand, reporting validation errors before the first batch as usage errors."""
        # Before other ranks start, and before the loggers create their folders.
        problem = about_folders(self.trainer, is_fit=subcommand == "fit")
        if problem := problem or about_config_folder(self.trainer, subcommand):
            raise UsageError(problem)
        try:
            with guarding_logs(self.trainer):
                super()._execute(subcommand)
        except Exception as error:
            diagnose(error, self)
            if not isinstance(error, ValueError):
                raise
            has_begun = self.trainer.fit_loop.epoch_loop.batch_progress.total.ready > 0
            if has_begun or passed_user_code(error) or not (message := told_by_constructor(error)):
                raise
            raise UsageError(message) from error

    def _arguments_of(self, subcommand: str) -> dict[str, Any]:
        arguments = super()._arguments_of(subcommand)
        return arguments | self._loading(arguments.get("ckpt_path"))

    def _loading(self, path: str | None) -> dict[str, Any]:
        """Return the Trainer's arguments for a checkpoint. By default, Lightning runs the code in a download."""
        if not has_weights_only_argument():
            if path and is_download(path):
                reject_unsafe_download(path)
            return {"ckpt_path": path}
        weights_only = config_value(self, "weights_only")
        if weights_only is None and path and is_download(path):
            weights_only = True
        return {"ckpt_path": path, "weights_only": weights_only}

    def before_fit(self) -> None:
        """Check before training that ``--test_after_fit`` will be able to run."""
        if not config_value(self, "test_after_fit"):
            return
        if not is_overridden("test_step", self.model):
            raise UsageError(_cannot_test(self.model, "test_step"))
        source = self.datamodule or self.model
        if not is_overridden("test_dataloader", source):
            raise UsageError(_cannot_test(source, "test_dataloader"))

    def before_validate(self) -> None:
        """Load the average of a checkpoint if asked to."""
        self._load_average()

    def before_test(self) -> None:
        """Load the average of a checkpoint if asked to."""
        self._load_average()

    def before_predict(self) -> None:
        """Load the average of a checkpoint if asked to, and prepare the file of predictions for a table."""
        self._load_average()
        if isinstance(self.datamodule, TableDataModule):
            file = PredictionFile(config_value(self, "predictions"), self.datamodule)
            if problem := about_folder("predictions", str(file.path.parent)):
                raise UsageError(problem)
            self.trainer.callbacks.append(file)  # type: ignore[attr-defined]  # set by a connector

    def _load_average(self) -> None:
        if config_value(self, "use") is None:
            return
        settings = self.config_init[self.subcommand]
        if settings.ckpt_path is None:
            raise UsageError("'--use average' needs a checkpoint: add '--ckpt_path FILE'")
        check_checkpoint(settings.ckpt_path)
        path = settings.ckpt_path
        is_folder = is_distributed(path)
        weights = average_of(
            read_mean_model(path, without=["optimizer_states"]) if is_folder else path
        )
        self.model.load_state_dict(weights, strict=self.model.strict_loading)
        settings.ckpt_path = None  # Lightning would load the other weights

    def after_fit(self) -> None:
        """Test if asked to; the same trainer writes into the same log."""
        if config_value(self, "test_after_fit"):
            self._keep_log("test")
            # A resumed run takes the path of its best checkpoint from the file.
            loading = self._loading(self._best_checkpoint())
            self.trainer.test(self.model, datamodule=self.datamodule, **loading)

    def _keep_log(self, command: str) -> None:
        """Log to a subfolder if the ranks are started anew, because their CSV logger would erase the training log."""
        if self.trainer.world_size > 1 and not torch.distributed.is_initialized():
            log_beside_training(self.trainer, command)

    def _best_checkpoint(self) -> str | None:
        """Return the best checkpoint, preferring one selected by a monitored metric over the latest."""
        saved = [
            callback
            for callback in self.trainer.checkpoint_callbacks
            if is_instance(callback, ModelCheckpoint) and callback.best_model_path
        ]
        saved.sort(key=lambda callback: callback.monitor is None)
        return saved[0].best_model_path if saved else None


def _is_ours(datamodule: object) -> bool:
    """Return whether the data come from this package, whose samples are in memory."""
    return type(datamodule).__module__.partition(".")[0] == "lightning_sgd"


class Preview(CommandLine):
    """Model, data and trainer as a command builds them; the command itself does not run."""

    def __init__(self, *words: str) -> None:
        with warnings.catch_warnings():
            # It thinks that the words of another command were meant for it.
            warnings.filterwarnings("ignore", "LightningCLI's args parameter")
            super().__init__(list(words))

    def _execute(self, subcommand: str) -> None:
        getattr(self, f"before_{subcommand}")()


def _cannot_test(source: object, method: str) -> str:
    return f"'--test_after_fit' needs a {method}, and {type(source).__name__} has none: add it or leave the option out"
