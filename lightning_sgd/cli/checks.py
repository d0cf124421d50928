"""Checks of values that LightningCLI takes as any text, and that Lightning would refuse with a traceback."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

from jsonargparse import Namespace
from lightning.pytorch.strategies import Strategy, StrategyRegistry

from lightning_sgd._inputs.spelling import nearest
from lightning_sgd.cli.class_names import known_classes

if TYPE_CHECKING:
    from lightning_sgd.cli.settings import Setting


LEAST = {
    "accumulate_grad_batches": 1,
    "gradient_clip_val": 0,
    "log_every_n_steps": 0,
    "num_sanity_val_steps": -1,
}
"""Smallest values of numbers that Lightning does not check."""


def is_missing_checkpoint(path: object) -> bool:
    """Tell whether ``ckpt_path`` names a file that does not exist; ``best``, ``last`` and addresses name none.

    Example:
        >>> is_missing_checkpoint("best"), is_missing_checkpoint("no/such.ckpt")
        (False, True)
    """
    is_file = isinstance(path, str) and Path(path).suffix != "" and ":" not in path
    return is_file and not os.path.exists(Path(str(path)).expanduser())  # noqa: PTH110  # Path.exists may raise


def about_trainer(trainer: object) -> str | None:
    """Write a sentence about the first setting of the trainer that Lightning takes and cannot train with.

    Example:
        >>> about_trainer(3)
        "invalid value '3' for 'trainer': expected settings such as 'max_epochs: 3'"
    """
    if not isinstance(trainer, Namespace):
        return f"invalid value '{trainer}' for 'trainer': expected settings such as 'max_epochs: 3'"
    for name, least in LEAST.items():
        if (value := trainer.get(name)) is not None and value < least:
            return f"invalid value '{value}' for 'trainer.{name}': expected at least {least}"
    return None


def is_unknown_strategy(strategy: object) -> bool:
    """Tell whether ``trainer.strategy`` is a word that Lightning does not know.

    Example:
        >>> is_unknown_strategy("DDP"), is_unknown_strategy("dpd")
        (False, True)
    """
    return isinstance(strategy, str) and strategy.lower() not in strategy_names()


def about_strategy(strategy: str, given: Setting | None = None) -> str:
    """Write a sentence about an unknown strategy, with the nearest name of Lightning's and of ours.

    Example:
        >>> about_strategy("dpd")
        "unknown strategy 'dpd': did you mean 'ddp'?"
    """
    where = f" at '{given.spell(given.path)}' in {given.source}" if given and given.source else ""
    known = known_classes(Strategy)
    classes = [cls.__name__ for cls in known]
    # Only our classes are registered under their own names. A user's class `DDP` must not hide `ddp`.
    ours = [cls for cls in known if cls.__module__.startswith("lightning_sgd.")]
    aliases = tuple(cls.__name__.lower() for cls in ours)
    names = [name for name in strategy_names() if not name.startswith(aliases)]
    if strategy.rpartition(".")[2] in classes:
        return f"strategy '{strategy}'{where} is a class: give it as {_as_class(strategy, given)}"
    first, second = (names, classes) if strategy.islower() else (classes, names)
    guess = nearest(strategy, first) or nearest(strategy, second)
    if guess is None:
        main_names = ", ".join(name for name in names if "_" not in name)
        return f"unknown strategy '{strategy}'{where}: see `lightning-sgd list`; Lightning has {main_names}"
    meant = _as_class(guess, given) if guess in classes else f"'{guess}'"
    return f"unknown strategy '{strategy}'{where}: did you mean {meant}?"


def strategy_names() -> list[str]:
    """List the words that ``trainer.strategy`` may be."""
    return ["auto", *StrategyRegistry.available_strategies()]


def _as_class(name: str, given: Setting | None) -> str:
    if given and given.source:
        return f"'strategy: {{class_path: {name}}}'"
    return f"'--trainer.strategy.class_path={name}'"
