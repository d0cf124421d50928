"""The CLI entry point: parse the command line and dispatch to a subcommand."""

from __future__ import annotations

import argparse
import os
import re
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib.metadata import version
from pathlib import Path
from typing import Any, NoReturn, get_args
from zipimport import zipimporter

from lightning_sgd._system.commands import COMMANDS, OWN_COMMANDS, PROG, TRAINING_COMMANDS
from lightning_sgd._system.terminal import printable, speak_to_any_terminal
from lightning_sgd.catalogue import Kind
from lightning_sgd.cli.errors import UsageError, did_you_mean, local
from lightning_sgd.cli.plan_options import add_options

DATA_HELP = "folder of Fashion-MNIST's IDX files (default: that of Debian's dataset-fashion-mnist)"
SECONDS_FOR_RANK_ZERO = 10
"""How long other ranks hold back a usage error, so that each node prints it once."""


def main(args: Sequence[str] | None = None) -> None:
    """Run ``lightning-sgd``.

    Args:
        args: Command-line arguments. Defaults to ``sys.argv[1:]``.

    Raises:
        SystemExit: With code 2 after printing a one-line usage error to stderr, or with code 0 after ``--help``.
    """
    words = list(sys.argv[1:] if args is None else args)
    speak_to_any_terminal()
    if args is None and "" not in sys.path:
        # So that a config finds the user's own modules, as `python -m lightning_sgd` does; last, so that no file of the
        # working directory hides a library.
        sys.path.append(str(Path.cwd()))
    try:
        command = _command(words)
        if command in (*TRAINING_COMMANDS, "scan", "study"):
            from lightning_sgd.cli.installation import check_parser

            check_parser()
        if command in TRAINING_COMMANDS:
            from lightning_sgd.cli.training import CommandLine

            if args is None:
                _let_ranks_restart_the_launcher()
            CommandLine(args=None if args is None else words)
        else:
            _run_own_command(words)
    except UsageError as error:
        if os.environ.get("LOCAL_RANK", "0") != "0":
            # Usually rank 0 reports the same error and the launcher ends this process meanwhile.
            time.sleep(SECONDS_FOR_RANK_ZERO)
        sys.stderr.write(f"{PROG}: error: {printable(error)}\n")
        raise SystemExit(2) from None


def _let_ranks_restart_the_launcher() -> None:
    """Present Windows's ``lightning-sgd.exe``, a zip archive, as a script: Lightning would run ``-m __main__``."""
    module = sys.modules["__main__"]
    loader = getattr(module.__spec__, "loader", None)
    if isinstance(loader, zipimporter):
        sys.argv[0] = loader.archive
        module.__spec__ = None
        del module.__file__  # a path inside the archive, which spawned processes would try to open


def _command(words: Sequence[str]) -> str | None:
    """Find the command among the words; LightningCLI allows ``--config FILE`` before it."""
    if words and not words[0].startswith("-") and words[0] not in COMMANDS:
        hint = did_you_mean(words[0], COMMANDS, f"see `{PROG} --help`")
        raise UsageError(f"unknown command '{words[0]}': {hint}")
    return next((word for word in words if word in COMMANDS), None)


def _run_own_command(words: Sequence[str]) -> None:
    parser = _own_parser()
    settings = vars(parser.parse_args(words))
    command: Callable[..., None] | None = settings.pop("run", None)
    if command is None:
        parser.print_help()
    else:
        command(**settings)


class _OneLineParser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise UsageError(_with_guess(message, self))


def _with_guess(message: str, parser: argparse.ArgumentParser) -> str:
    """Add the closest known option to an error about an unknown one."""
    unknown = re.fullmatch(r"unrecognized arguments: (--[\w-]+)\b.*", message)
    if unknown is None:
        return message
    commands = [action for action in parser._actions if isinstance(action.choices, dict)]
    parsers = [parser, *(sub for action in commands for sub in dict(action.choices or {}).values())]
    options = {option for one in parsers for option in one._option_string_actions}
    hint = did_you_mean(unknown[1], sorted(options), f"see `{PROG} --help`")
    return f"unknown option '{unknown[1]}': {hint}"


def _own_parser() -> argparse.ArgumentParser:
    parser = _OneLineParser(
        prog=PROG,
        description="Published SGD methods for PyTorch Lightning.",
        epilog=f"`{PROG} COMMAND --help` shows the options of a command.",
        allow_abbrev=False,
    )
    # The longest option sets the width of the first column of the help, which `reproduce` has to fit.
    parser.add_argument("-V", "--version", action="version", version=_versions())
    commands = parser.add_subparsers(title="commands", metavar="COMMAND")
    made = {
        name: commands.add_parser(name, help=summary, description=f"{summary}.".capitalize())
        for name, summary in COMMANDS.items()  # LightningCLI parses its own four: here for the list
    }
    made["list"].add_argument("--kind", choices=get_args(Kind), help="only methods of this kind")
    json_help = "print machine-readable JSON"
    made["list"].add_argument("--json", action="store_true", dest="as_json", help=json_help)
    made["list"].set_defaults(run=_list)
    name_help = "a method, class or function name (case-insensitive)"
    made["explain"].add_argument("name", metavar="NAME", help=name_help)
    made["explain"].set_defaults(run=_explain)
    run_help = "run folder, or a parent folder to use its newest run; pass several to compare them"
    made["report"].add_argument("run_folders", metavar="RUN", type=local, nargs="+", help=run_help)
    made["report"].set_defaults(run=_report)
    file_help = "a checkpoint, safetensors file or Hugging Face folder; no code in it is executed"
    made["inspect"].add_argument("file", metavar="FILE", type=local, help=file_help)
    made["inspect"].set_defaults(run=_inspect)
    _add_export(made["export"])
    _add_config(made["scan"], "config that defines the model and data", required=True)
    file_help = "weights of the classifier; no code in the file is executed"
    made["scan"].add_argument("--ckpt_path", metavar="FILE", required=True, help=file_help)
    reference_help = (
        "for noise titration: checkpoints of at least 10 comparable clean models, or their folders"
    )
    made["scan"].add_argument(
        "--reference", metavar="PATH", type=local, nargs="+", default=[], help=reference_help
    )
    device_help = "where the model runs, such as cuda or mps (default: cpu)"
    made["scan"].add_argument("--device", default="cpu", help=device_help)
    made["scan"].set_defaults(run=_scan)
    add_options(made["plan"])
    made["plan"].add_argument("--json", action="store_true", dest="as_json", help=json_help)
    made["plan"].set_defaults(run=_plan)
    _add_reproduce(made["reproduce"])
    _add_study(made["study"])
    _add_config(made["doctor"], "also check this config, with a dry run of two steps")
    skip_help = "only instantiate the config; plug-ins and memory are not checked"
    made["doctor"].add_argument(
        "--no-dry-run", action="store_false", dest="dry_run", help=skip_help
    )
    made["doctor"].set_defaults(run=_doctor)
    own = {name: made[name] for name in OWN_COMMANDS}
    made["complete"].set_defaults(run=partial(_completion, own))
    return parser


def _add_config(parser: argparse.ArgumentParser, text: str, *, required: bool = False) -> None:
    parser.add_argument(
        "-c",
        "--config",
        dest="configs",
        metavar="FILE",
        type=local,
        action="append",
        default=[],
        required=required,
        help=f"{text}; may be repeated, as for `fit`",
    )


def _add_export(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    text = "a folder saved with save_distributed_checkpoint; by default no code in it is executed"
    add("checkpoint", metavar="CHECKPOINT", help=text)
    text = "the Lightning checkpoint to write, or a .safetensors file for the weights alone"
    add("file", metavar="FILE", help=text)
    text = "omit the optimizer states, which only resuming needs"
    add("--no-optimizer", action="store_false", dest="optimizer_states", help=text)
    text = "read any object, such as a NumPy scalar; this runs the code in CHECKPOINT"
    add("--no-weights-only", action="store_false", dest="weights_only", help=text)
    parser.set_defaults(run=_export)


def _add_reproduce(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "Safe to interrupt: results are kept, and the same command resumes."
    add = parser.add_argument
    add(
        "methods",
        metavar="METHOD",
        nargs="*",
        help="method names, as for `explain` (default: all, which takes hours)",
    )
    text = "run short experiments (seconds each); fail if a result is outside its expected range"
    add("--quick", action="store_true", help=text)
    text = "output folder; --quick uses its `quick` subfolder (default: %(default)s)"
    add("--output", metavar="DIR", type=_local_path, default="runs/reproductions", help=text)
    add("--jobs", metavar="N", type=int, default=1, help="parallel experiments (default: 1)")
    add("--data", metavar="DIR", type=_local_path, help=DATA_HELP)
    parser.set_defaults(run=_reproduce)


def _add_study(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "Safe to interrupt: finished runs are kept, and the same command resumes."
    add = parser.add_argument
    text = "your own study files, or names of built-in studies (default: all built-in ones)"
    add("studies", metavar="STUDY", type=local, nargs="*", help=text)
    add("--data", metavar="DIR", type=_local_path, help=DATA_HELP)
    text = "output folder (default: %(default)s)"
    add("--output", metavar="DIR", type=_local_path, default="runs/study", help=text)
    add("--jobs", metavar="N", type=int, default=1, help="parallel runs (default: 1)")
    parser.set_defaults(run=_study)


def _local_path(text: str) -> Path:
    return Path(local(text))


def _versions() -> str:
    return f"{PROG} {version(PROG)} (lightning {version('lightning')}, torch {version('torch')})"


def _list(kind: Kind | None, as_json: bool) -> None:
    from lightning_sgd.cli.methods import print_methods

    print_methods(kind, as_json)


def _explain(name: str) -> None:
    from lightning_sgd.cli.methods import print_card

    print_card(name)


def _report(run_folders: list[str]) -> None:
    from lightning_sgd.report import ReportError, compare, report

    try:
        if len(run_folders) > 1:
            compare(run_folders)
        else:
            report(run_folders[0])
    except ReportError as error:
        raise UsageError(str(error)) from error


def _inspect(file: str) -> None:
    from lightning_sgd.cli.weights import inspect

    inspect(file)


def _export(checkpoint: str, file: str, optimizer_states: bool, weights_only: bool) -> None:
    from lightning_sgd.cli.export import export

    export(checkpoint, file, optimizer_states, weights_only)


def _scan(configs: list[str], ckpt_path: str, reference: list[str], device: str) -> None:
    from lightning_sgd.cli.scan import scan

    scan(configs, ckpt_path, reference, device)


def _plan(run_folder: str | None, as_json: bool, **given: Any) -> None:
    from lightning_sgd.cli.plan import print_plan

    print_plan(run_folder, as_json, **given)


def _reproduce(**given: Any) -> None:
    from lightning_sgd.cli.reproduce import reproduce

    reproduce(**given)


def _study(**given: Any) -> None:
    from lightning_sgd.cli.study import study

    study(**given)


def _completion(own: Mapping[str, argparse.ArgumentParser]) -> None:
    from lightning_sgd.cli.completion import print_completion

    print_completion(own)


def _doctor(configs: list[str], dry_run: bool) -> None:
    from lightning_sgd.cli.doctor import examine

    examine(configs, dry_run)
