"""The ``lightning-sgd`` command: LightningCLI's four subcommands plus this package's own.

Lightning's parsers are built only by the four commands that need them, and the console script answers ``list``,
``explain``, ``report`` and ``--help`` without torch and Lightning.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from lightning_sgd.cli.entry import main

if TYPE_CHECKING:
    from lightning_sgd.cli.param_groups import ParamGroupsMixin

__all__ = ["ParamGroupsMixin", "main"]


def __getattr__(name: str) -> Any:
    """Import the mixin, and with it Lightning, lazily."""
    if name == "ParamGroupsMixin":
        return import_module("lightning_sgd.cli.param_groups").ParamGroupsMixin
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
