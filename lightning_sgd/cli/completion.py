"""``lightning-sgd complete``: bash completion for commands, options and class names."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NoReturn

from lightning.pytorch.cli import ArgsType, LightningArgumentParser

from lightning_sgd._claims import CLAIMS
from lightning_sgd.catalogue import CATALOGUE
from lightning_sgd.cli.checks import strategy_names
from lightning_sgd.cli.class_names import known_classes
from lightning_sgd.cli.methods import GUIDES
from lightning_sgd.cli.training import CommandLine

if TYPE_CHECKING:
    import argparse

    from jsonargparse import ArgumentParser

# `=` is a word of its own in bash. Without a word that fits, files are completed.
SCRIPT = """\
# Written by `lightning-sgd complete`; write it again after an update.
_lightning_sgd() {{
  local current="${{COMP_WORDS[COMP_CWORD]}}" before="${{COMP_WORDS[COMP_CWORD-1]}}" words="{commands}" word
  if [ "$current" = "=" ]; then current=""
  elif [ "$before" = "=" ]; then before="${{COMP_WORDS[COMP_CWORD-2]}}"; fi
  for word in "${{COMP_WORDS[@]:1:COMP_CWORD-1}}"; do
    case "$word" in
{options}
      *) continue ;;
    esac
    break
  done
  case "$before" in
{values}
  esac
  COMPREPLY=($(compgen -W "$words" -- "$current"))
}}
complete -o default -F _lightning_sgd lightning-sgd
"""


def print_completion(own: Mapping[str, argparse.ArgumentParser]) -> None:
    """Print the script."""
    lightnings = _training_parsers()
    parsers = {**lightnings, **own}
    options = {name: _options(parser) for name, parser in parsers.items()}
    options["explain"] = [text for one in CATALOGUE for text in (one.key, *one.symbols)]
    options["explain"] += [name for name in GUIDES if name not in options["explain"]]
    options["reproduce"] += [claim.method for claim in CLAIMS]
    values = {}
    for action in lightnings["fit"]._actions:
        names = [cls.__name__ for cls in known_classes(getattr(action, "_typehint", None))]
        if action.dest == "trainer.strategy":
            names += strategy_names()
        if names:
            values["|".join(action.option_strings)] = names
    script = SCRIPT.format(
        commands=" ".join(parsers),
        options=_cases(options, indent=6),
        values=_cases(values, indent=4),
    )
    sys.stdout.write(script)


def _cases(words: Mapping[str, Iterable[str]], indent: int) -> str:
    lines = (f'{name}) words="{" ".join(dict.fromkeys(of))}" ;;' for name, of in words.items())
    return "\n".join(" " * indent + line for line in lines)


def _options(parser: Any) -> list[str]:
    return [option for action in parser._actions for option in action.option_strings]


def _training_parsers() -> dict[str, ArgumentParser]:
    """Let LightningCLI make its parsers, and stop it before it reads the command line."""

    class Made(Exception):  # noqa: N818 - it is no error
        pass

    class Maker(CommandLine):
        def parse_arguments(self, parser: LightningArgumentParser, args: ArgsType) -> NoReturn:  # noqa: ARG002
            found.update(self._subcommand_parsers)
            raise Made

    found: dict[str, ArgumentParser] = {}
    try:
        Maker(args=[])
    except Made:
        return found
    raise AssertionError("LightningCLI has read no arguments")
