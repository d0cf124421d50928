"""The user's raw settings, read before LightningCLI processes them."""

from __future__ import annotations

import locale
import os
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import TypeAlias

import yaml

from lightning_sgd._inputs.spelling import nearest
from lightning_sgd.cli.config_text import about_size, load_config
from lightning_sgd.cli.errors import UsageError, local

KeyPath: TypeAlias = tuple[str | int, ...]


@dataclass(frozen=True, slots=True)
class Setting:
    """One value that the user gave.

    Attributes:
        path: Its key, split at the dots; a number is a position in a list.
        source: The config file that holds it, ``None`` for the command line.

    Example:
        >>> str(Setting(("trainer", "callbacks", 0, "monitor"), "loss", "a.yaml"))
        "key 'trainer.callbacks[0].monitor' in a.yaml"
        >>> str(Setting(("trainer", "callbacks", 0, "monitor"), "loss"))
        "option '--trainer.callbacks.monitor'"
    """

    path: KeyPath
    value: object
    source: str | None = None

    def __str__(self) -> str:
        where = f" in {self.source}" if self.source else ""
        return f"{'key' if self.source else 'option'} '{self.spell(self.path)}'{where}"

    def spell(self, path: KeyPath) -> str:
        """Format a key path in the syntax of this setting's source: config key or command-line option."""
        if self.source is None:
            return _option(path)
        return "".join(f".{key}" if isinstance(key, str) else f"[{key}]" for key in path)[1:]

    def option(self, length: int) -> str:
        """Name the option of the command line for the first keys of the path."""
        return _option(self.path[:length])


def _option(path: KeyPath) -> str:
    return f"--{'.'.join(key for key in path if isinstance(key, str))}"


def read_settings(words: Sequence[str], command: str) -> list[Setting]:
    """Read all settings from the command line and its config files, in the order they are applied."""
    settings: list[Setting] = []
    for name, value in _options(words):
        if name in {"-c", "--config"}:
            tree = _read_yaml(value)
            settings += _leaves((), tree.get(command, tree), value)
        else:
            settings += _leaves(_place(name.lstrip("-"), settings), _parse(value), None)
    return settings


def peek_settings(words: Sequence[str], command: str) -> list[Setting]:
    """Read the settings ahead of the parser. Return an empty list on errors, which are reported later."""
    configs = [value for name, value in _options(words) if name in {"-c", "--config"}]
    # A pipe, as the shell makes it for `<(…)`, can be read only once.
    if not all(value.startswith("{") or Path(value).is_file() for value in configs):
        return []
    try:
        return read_settings(words, command)
    except UsageError:
        return []


def config_files(words: Sequence[str]) -> list[Path]:
    """Return the config files on a command line, with links resolved."""
    # Not the methods of `Path`, which raise for inline YAML that is too long for a name.
    values = (value for name, value in _options(words) if name in {"-c", "--config"})
    files = filter(os.path.isfile, map(os.path.expanduser, values))
    return [Path(file).resolve() for file in files]


def model_options(words: Sequence[str]) -> list[str]:
    """Return the options that set the model or one of its arguments, for the parser to read them again."""
    options = []
    for name, value in _options(words):
        if name.partition(".")[0] == "--model":
            with suppress(OSError):  # an inline value may be too long for a file name
                if Path(value).is_fifo():
                    raise UsageError(
                        f"option '{name}' is a pipe: beside '--ckpt_path', give a file"
                    )
            options.append(f"{name}={value}")
    return options


def check_configs(words: Sequence[str]) -> None:
    """Validate the options and config files before they are read here, and by the parser."""
    for name, value in _options(words):
        if problem := about_size(value):
            raise UsageError(f"option '{name}' {problem}")
        # Not a pipe, as the shell makes it for `<(…)`: it can be read only once.
        is_config = name in {"-c", "--config"} and value
        if is_config and re.match(r"\w+://", value):  # else it may be inline YAML
            local(value)
        with suppress(OSError):  # an inline value may be too long for a file name
            if is_config and (Path(value).is_file() or Path(value).is_dir()):
                _read_yaml(value)
                _check_encoding(value)
            elif value.endswith((".yaml", ".yml")) and Path(value).is_file():
                _check_encoding(value)


def name_source(text: str, settings: Sequence[Setting]) -> str:
    """Name the file that has this YAML, if a setting includes it, or else quote its beginning."""
    for setting in settings:
        with suppress(OSError, ValueError):
            file = Path(setting.source or "").parent / str(setting.value)
            is_yaml = file.suffix in {".yaml", ".yml", ".json"} and file.is_file()
            if is_yaml and file.read_text(encoding="utf-8") == text:
                return f"config file '{file}'"
    return f"the YAML that begins with '{' '.join(text[:40].split())}'"


def _check_encoding(file: str) -> None:
    """Reject a UTF-8 file that LightningCLI would misread: it uses the locale's encoding, often cp1252 on Windows."""
    content = Path(file).read_bytes()
    encoding = locale.getpreferredencoding(False)

    def values(codec: str) -> list[object] | None:
        with suppress(UnicodeDecodeError, yaml.YAMLError):
            tokens = yaml.scan(content.decode(codec), yaml.SafeLoader)
            return [getattr(token, "value", None) for token in tokens]
        return None

    if not content.isascii() and values("utf-8") not in (None, values(encoding)):
        raise UsageError(
            f"config file '{file}' is UTF-8, but would be read as {encoding}: set the environment variable PYTHONUTF8=1"
        )


def missing_file(what: str, file: str) -> str:
    """Return an error message for a missing file, suggesting the closest name in the same folder."""
    path = Path(file)
    beside = {other.stem: str(other) for other in path.parent.glob(f"*{path.suffix}")}
    guess = nearest(path.stem, beside)
    hint = f"did you mean '{beside[guess]}'?" if guess else "check the path"
    return f"{what} '{file}' does not exist: {hint}"


def _options(words: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yield name and value of every ``--name value`` and ``--name=value``."""
    for word, following in pairwise([*words, "--"]):
        if re.match(r"--?[A-Za-z]", word):
            name, equals, value = word.partition("=")
            yield name, value if equals or following.startswith("--") else following


def _parse(value: str) -> object:
    try:
        return load_config(value, yaml.safe_load)
    except (yaml.YAMLError, ValueError):  # such as the date 2024-13-01
        return value


def _place(name: str, settings: Sequence[Setting]) -> KeyPath:
    """Find the path of an option: ``callbacks+`` opens a place in a list, ``callbacks.monitor`` means the last one."""
    path: KeyPath = ()
    for key in name.split("."):
        last = _last_position(path, settings)
        path += (key,) if last is None else (last, key)
    if name.endswith("+"):
        path = (*path[:-1], name.rpartition(".")[2].removesuffix("+"))
        last = _last_position(path, settings)
        path += (0 if last is None else last + 1,)
    return path


def _last_position(path: KeyPath, settings: Sequence[Setting]) -> int | None:
    """Find the last place that is taken in the list at ``path``; ``None`` if there is no list."""
    below = [
        setting.path[len(path) :][:1] for setting in settings if setting.path[: len(path)] == path
    ]
    return max((key for keys in below for key in keys if isinstance(key, int)), default=None)


def _leaves(path: KeyPath, tree: object, source: str | None) -> Iterator[Setting]:
    if isinstance(tree, dict) and tree:
        for key, value in tree.items():
            yield from _leaves((*path, str(key).removesuffix("+")), value, source)
    elif isinstance(tree, list) and tree:
        for position, value in enumerate(tree):
            yield from _leaves((*path, position), value, source)
    elif path:
        yield Setting(path, tree, source)


def _check_keys(file: str, node: yaml.Node | None) -> None:
    """Reject duplicate keys, at any depth."""
    if isinstance(node, yaml.SequenceNode):
        for item in node.value:
            _check_keys(file, item)
    if not isinstance(node, yaml.MappingNode):
        return
    seen: dict[str, yaml.Node] = {}
    with_dots: list[str] = []
    for key, value in node.value:
        if isinstance(key, yaml.ScalarNode) and seen.setdefault(key.value, key) is not key:
            first, line = (each.start_mark.line + 1 for each in (seen[key.value], key))
            where = f"in line {line}" if first == line else f"in lines {first} and {line}"
            raise UsageError(
                f"config file '{file}' sets the key '{key.value}' twice, {where}: keep one"
            )
        # The parser would silently drop the dotted key.
        if dotted := next((x for x in with_dots if x.startswith(f"{key.value}.")), None):
            raise UsageError(
                f"config file '{file}' sets '{dotted}' before '{key.value}', which replaces it: move it there"
            )
        if isinstance(key, yaml.ScalarNode) and "." in key.value:
            with_dots.append(key.value)
        _check_keys(file, value)


def _read_yaml(file: str) -> dict[str, object]:
    if not file:
        raise UsageError("'--config' needs a file name")
    if "://" in file:  # LightningCLI reads these; nothing is known about a misspelling in them
        return {}
    try:
        text = file if file.startswith("{") else Path(file).read_text(encoding="utf-8")
        if problem := about_size(text):
            raise UsageError(f"config file '{file}' {problem}")
        _check_keys(file, yaml.compose(text, yaml.SafeLoader))
        tree = load_config(text, yaml.safe_load)
    except FileNotFoundError as error:
        raise UsageError(missing_file("config file", file)) from error
    except yaml.MarkedYAMLError as error:
        raise UsageError(f"config file '{file}' is not YAML{_about_syntax(error, text)}") from error
    except UnicodeDecodeError as error:
        raise UsageError(f"config file '{file}' is not UTF-8 text: save it as UTF-8") from error
    except (OSError, ValueError, yaml.YAMLError) as error:
        raise UsageError(f"config file '{file}' cannot be read: {error}") from error
    except (ArithmeticError, AttributeError, LookupError) as error:  # of PyYAML, for `!!bool maybe`
        raise UsageError(f"config file '{file}' cannot be read: a value is invalid") from error
    if not isinstance(tree, dict):
        raise UsageError(f"config file '{file}' contains no settings: expected lines `key: value`")
    return tree


def _about_syntax(error: yaml.MarkedYAMLError, text: str) -> str:
    # It is invisible, and reported far from its line.
    if space := re.search(r"(?m)(^ *|:)\xa0", text):
        line = text.count("\n", 0, space.start()) + 1
        return f" in line {line}: replace the non-breaking space with a space"
    mark = error.problem_mark
    where = f" in line {mark.line + 1}, column {mark.column + 1}" if mark else ""
    return f"{where}: {error.problem}"
