"""Randomly broken command lines and configs: exit code 2, and a few lines that name the place."""

from __future__ import annotations

import inspect
import random
from functools import cache, wraps
from itertools import pairwise
from typing import get_type_hints

import pytest
import yaml
from lightning.pytorch import Trainer
from support import descent  # noqa: F401  # makes its classes known

import lightning_sgd
from lightning_sgd.catalogue import plugins
from lightning_sgd.cli.training import CommandLine
from tests.test_literal_arguments import words_of
from tests.test_number_arguments import plain_types

GOOD = {
    "seed_everything": 0,
    "model": {"class_path": "Descent", "init_args": {"target": 1.0}},
    "data": {"class_path": "Numbers"},
    "optimizer": {
        "class_path": "MaSS",
        "init_args": {"lr": 0.1, "alpha": 0.05, "kappa_tilde": 3.0},
    },
    "trainer": {
        "max_epochs": 1,
        "accelerator": "cpu",
        "devices": 1,
        "strategy": {"class_path": "LocalSGDStrategy", "init_args": {"period": 4}},
        "callbacks": [{"class_path": "RankMonitor", "init_args": {"every_n_steps": 3}}],
        "logger": False,
    },
}
"""A config that trains."""


@cache
def arguments():
    """Of each plug-in that YAML names, the arguments that take no text, or certain words."""
    found = []
    for plugin in plugins():
        if plugin.kind not in ("callback", "strategy", "optimizer", "lr_scheduler"):
            continue
        hints = get_type_hints(getattr(lightning_sgd, plugin.name).__init__)
        for key, hint in hints.items():
            is_strict = str not in plain_types(hint) or words_of(hint)
            if key not in ("return", "params", "optimizer") and is_strict and hint is not object:
                found.append((plugin, key))
    return found


def trainer_arguments():
    """Of the Trainer, those that take no text."""
    hints = inspect.signature(Trainer.__init__).parameters
    numbers = ("max_", "limit_", "num_", "log_every", "accumulate", "gradient_clip_val", "fast_dev")
    return [key for key in hints if key.startswith(numbers)]


def misspelt(draw, word):
    """Without one letter, with two exchanged, or with one more."""
    if len(word) < 4:
        return f"{word}q"
    place = draw.randrange(1, len(word) - 1)
    before, letter, after = word[:place], word[place], word[place + 1 :]
    exchanged = before + after[0] + letter + after[1:]
    made = draw.choice([before + after, exchanged, f"{before}q{letter}{after}"])
    return made if made != word else f"{word}q"


def places(tree, path=()):
    """All keys of a config, with the way to them."""
    pairs = tree.items() if isinstance(tree, dict) else enumerate(tree)
    for key, value in pairs:
        yield (*path, key)
        if isinstance(value, (dict, list)):
            yield from places(value, (*path, key))


def parent(tree, path):
    for key in path[:-1]:
        tree = tree[key]
    return tree


def copy(tree):
    return yaml.safe_load(yaml.safe_dump(tree))


def with_plugin(name, kind, key, value):
    """The good config with another plug-in."""
    config = copy(GOOD)
    one = {"class_path": name, "init_args": {key: value}}
    if kind == "callback":
        config["trainer"]["callbacks"] = [one]
    elif kind == "strategy":
        config["trainer"]["strategy"] = one
    else:
        config[kind] = one
    return config


def wrong_argument(draw):
    plugin, key = draw.choice(arguments())
    return with_plugin(plugin.name, plugin.kind, key, draw.choice(["xyz", {"a": 1}, "1;2"]))


def wrong_key(draw):
    config = copy(GOOD)
    path = draw.choice([path for path in places(config) if isinstance(path[-1], str)])
    inner = parent(config, path)
    inner[misspelt(draw, path[-1])] = inner.pop(path[-1])
    return config


def wrong_class(draw):
    config = copy(GOOD)
    path = draw.choice([path for path in places(config) if path[-1] == "class_path"])
    inner = parent(config, path)
    inner["class_path"] = misspelt(draw, inner["class_path"])
    return config


def wrong_shape(draw):
    """A list, a text or a number where something else belongs."""
    config = copy(GOOD)
    keys = [
        ("trainer",),
        ("model",),
        ("optimizer",),
        ("trainer", "callbacks"),
        ("trainer", "max_epochs"),
    ]
    path = draw.choice([*keys, ("trainer", "strategy"), ("data",), ("optimizer", "init_args")])
    parent(config, path)[path[-1]] = draw.choice([[1, 2], "x y", 3.7, {"a": {"b": 1}}, True])
    return config


def wrong_trainer_flag(draw):
    config = copy(GOOD)
    config["trainer"][draw.choice(trainer_arguments())] = draw.choice(
        ["xyz", [1], {"a": 1}, -7, -0.5]
    )
    return config


def wrong_choice(draw):
    config = copy(GOOD)
    choices = {
        "accelerator": ["gpuu", "cdua", 5],
        "devices": [0, -3, "many", [-1, -2]],
        "precision": ["17", "half", 5],
        "strategy": ["dpd", "localsgd", 4],
        "gradient_clip_algorithm": ["max", 1],
        "profiler": ["smple"],
        "logger": ["CSVLoger", 4],
        "num_nodes": [0, "x"],
        "val_check_interval": [-1, 7.5, "x"],
        "accumulate_grad_batches": [0, -1, 2.5],
    }
    key = draw.choice(list(choices))
    config["trainer"][key] = draw.choice(choices[key])
    return config


def text_of(config):
    return yaml.safe_dump(config, sort_keys=False)


def wrong_text(draw):
    """No YAML, or not the YAML that somebody thinks."""
    text = text_of(GOOD)
    lines = text.splitlines()
    place = draw.randrange(1, len(lines))
    return draw.choice(
        [
            text.replace("  ", "\t", 1),
            text + "trainer: {max_epochs: [1",
            text + "'",
            "- " + text,
            "just words",
            "42",
            text.replace("max_epochs: 1", "max_epochs: 1\n  max_epochs: 2"),
            text + "optimizer: SGD\n",
            "\n".join([*lines[:place], "   }", *lines[place:]]),
            b"\xff\xfe\x00" + text.encode(),
            text.encode("utf-16"),
            b"\x80\x81\x82",
            "a: &a [x, x, x, x, x, x, x, x, x]\n"
            + "\n".join(
                f"{b}: &{b} [{', '.join(9 * ['*' + a])}]" for a, b in pairwise("abcdefghij")
            ),
            "trainer: *nothing",
            "!!python/object/apply:os.getcwd []",
        ]
    )


def wrong_words(draw):
    """On the command line, without a config."""
    plugin, key = draw.choice([pair for pair in arguments() if pair[0].kind == "optimizer"])
    flag = draw.choice(trainer_arguments())
    return draw.choice(
        [
            [misspelt(draw, "validate")],
            ["explain", "no such thing"],
            ["explain"],
            ["report", "no/such/folder"],
            ["report"],
            ["list", "--kind", "optimiser"],
            ["list", "--jsn"],
            ["fit", "--config"],
            ["fit", "--config", "none.yaml"],
            ["fit", "--config", "."],
            ["fit", "--model"],
            ["fit", "--model", "Descent", "--data", "Numbers", "--ckpt_path", "none.ckpt"],
            ["fit", "--model", "Descent", "--optimizer", plugin.name, f"--optimizer.{key}", "xyz"],
            ["fit", "--model", "Descent", f"--trainer.{flag}", "xyz"],
            ["fit", "--model", "Descent", f"--trainer.{misspelt(draw, flag)}", "1"],
            ["fit", "--model", "Descent", "--data", "Numbers", "stray"],
            ["fit", "--model", "Descent", "--data", "Numbers", "--trainer", "{max_epochs: x}"],
            ["fit", "--model", "Descent", "--trainer.callbacks+=Nothing"],
        ]
    )


KINDS = [
    *(wrong_argument, wrong_key, wrong_class, wrong_shape),
    *(wrong_trainer_flag, wrong_choice, wrong_text, wrong_words),
]


def cases(num, seed=0):
    draw = random.Random(seed)
    for index in range(num):
        kind = KINDS[index % len(KINDS)]
        yield kind.__name__, kind(draw)


def words_for(case, folder):
    """The command line; configs go into a file."""
    if isinstance(case, list):
        return case
    content = text_of(case) if isinstance(case, dict) else case
    file = folder / "broken.yaml"
    file.write_bytes(content.encode() if isinstance(content, str) else content)
    return ["fit", "--config", str(file)]


@pytest.fixture(scope="module")
def parsers():
    """The parser of the command line, which takes longer to build than to use."""
    return {}


@pytest.mark.parametrize("num_cases", [100, pytest.param(300, marks=pytest.mark.full_matrix)])
def test_broken_settings_are_answered_in_a_few_lines(
    num_cases, parsers, command, tmp_path, capsys, monkeypatch
):
    """At least 98 of 100 by a mistake's exit code and at most five lines; none by a training."""
    build = CommandLine.setup_parser

    def setup_parser(self, *args):
        if not parsers:
            build(self, *args)
            parsers.update(
                {key: value for key, value in vars(self).items() if "pars" in key or "subc" in key}
            )
        vars(self).update(parsers)

    monkeypatch.setattr(CommandLine, "setup_parser", setup_parser)
    monkeypatch.setattr(Trainer, "fit", wraps(Trainer.fit)(lambda *_, **__: None))
    failures = []
    for kind, case in cases(num_cases):
        words = words_for(case, tmp_path)
        try:
            command(*words)
            end = "accepted"
        except SystemExit as stop:
            end = stop.code
        except Exception as error:  # what a user would see as a traceback
            end = repr(error)
        said = capsys.readouterr().err
        if end != 2 or not 1 <= len(said.strip().splitlines()) <= 5:
            failures.append((kind, case, end, said))
    assert len(failures) <= 0.02 * num_cases, failures
