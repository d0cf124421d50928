"""Read LightningCLI configs as plain data, and override their entries."""

from __future__ import annotations

import re
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from itertools import pairwise
from pathlib import Path
from typing import Any, TypeAlias

import jsonargparse.typing
import yaml
from lightning.pytorch.cli import LightningArgumentParser

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._lightning.cli import subcommand_parser
from lightning_sgd.cli.config_text import load_config
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.settings import check_configs
from lightning_sgd.cli.training import Preview

Config: TypeAlias = dict[str, Any]
CLASS_KEYS = ("class_path", "init_args", "dict_kwargs")


class _Parsed(Preview):
    """Parses a config, and builds nothing."""

    def _apply_seed(self) -> None:
        pass

    def instantiate_classes(self) -> None:
        pass

    def _execute(self, subcommand: str) -> None:
        pass

    def resolved(self) -> Config:
        """Return all settings, with included files inlined and paths that no longer depend on the config's folder."""
        settings = self.config.fit.clone()
        for key, value in list(settings.items()):
            if isinstance(value, jsonargparse.typing.Path):
                settings[key] = type(value)(value.absolute)
        # Runs are named by this, so it keeps the unused options that our parser would omit, and nulls. The name of
        # that argument depends on the version of jsonargparse.
        parser = subcommand_parser(self, "fit")
        config: Config = load_config(LightningArgumentParser.dump(parser, settings, "yaml", False))
        return config


def parse(config: Config) -> _Parsed:
    """Pass a config to the parser of ``fit``, which raises :class:`UsageError` if it is invalid."""
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "config.yaml")
        file.write_text(yaml.safe_dump(config), encoding="utf-8")
        try:
            return _Parsed("fit", "--config", str(file))
        except UsageError as error:
            raise UsageError(str(error).replace(str(file), "its config")) from error


def read_mapping(path: Path, *, checks_commas: bool = False) -> Config:
    """Read a YAML file with the checks and the loader of ``fit``. ``checks_commas`` also rejects decimal commas."""
    try:
        text = path.read_text(encoding="utf-8-sig")
        check_configs(["--config", str(path)])
    except UnicodeDecodeError:
        raise InputError(f"cannot read '{path}': save it as UTF-8") from None
    except OSError as error:
        raise InputError(f"cannot read '{path}' ({error.strerror})") from error
    except UsageError as error:
        raise InputError(str(error)) from error
    if checks_commas:
        _reject_decimal_commas(yaml.compose(text, yaml.SafeLoader), text, path)
    if not isinstance(content := load_config(text), dict):
        raise InputError(f"expected keys and values in '{path}', got only keys")
    return content


def _reject_decimal_commas(node: yaml.Node, text: str, path: Path) -> None:
    """YAML reads ``[0,03, 0,1]`` as four integers. A leading zero or uneven spacing tells it from ``[1,2,4]``."""
    if isinstance(node, yaml.MappingNode):
        for _, value in node.value:
            _reject_decimal_commas(value, text, path)
    elif isinstance(node, yaml.SequenceNode):
        joints = [text[a.end_mark.index - 1 : b.end_mark.index] for a, b in pairwise(node.value)]
        tight = [joint for joint in joints if re.match(r"\d,\d", joint)]
        if tight and (tight != joints or any(re.match(r"\d,0\d", joint) for joint in tight)):
            written = " ".join(text[node.start_mark.index : node.end_mark.index].split())
            raise InputError(
                f"ambiguous commas in {written}, line {node.start_mark.line + 1} of '{path}': write decimals with "
                "a point, no thousands separators, and a space after each comma"
            )
        for item in node.value:
            _reject_decimal_commas(item, text, path)


def read_config(path: Path) -> Config:
    """Read a config of ``fit`` into plain data that means the same in any folder.

    The result is the config as written if the parser of ``fit`` finds both equal, because runs are named by it and
    defaults change between versions. Otherwise it is what that parser has resolved, such as nested included files.
    """
    written = read_mapping(path)
    for key, value in written.items():
        if isinstance(value, str) and value.endswith((".yaml", ".yml")):
            written[key] = read_mapping(path.parent / value)
    try:
        resolved = _Parsed("fit", "--config", str(path)).resolved()
    except UsageError:  # overrides may complete it, and each method's config is parsed later
        return overridden({}, written)
    with suppress(InputError, UsageError):
        if parse(written := overridden({}, written)).resolved() == resolved:
            return written
    return resolved


def overridden(config: Config, overrides: Mapping[str, Any]) -> Config:
    """Return a copy of a config in which dotted keys have new values.

    A value replaces the old one whole. LightningCLI would merge them, so that one optimizer inherits the arguments
    of another. A key that ends in ``+`` appends to a list, a number indexes a list, and ``init_args`` may be left out.

    Example:
        >>> overridden({"optimizer": "SGD"}, {"optimizer.lr": 0.1, "trainer.callbacks+": "RankMonitor"})
        {'optimizer': {'class_path': 'SGD', 'init_args': {'lr': 0.1}}, 'trainer': {'callbacks': ['RankMonitor']}}
    """
    config = deepcopy(config)
    try:
        for key, value in overrides.items():
            _assign(config, str(key).split("."), deepcopy(value))
    except (LookupError, TypeError, ValueError):
        expected = "expected each part to name a section or to index a list"
        raise InputError(f"cannot set '{key}': {expected}") from None
    return config


def _assign(node: Any, path: list[str], value: Any) -> Any:
    if not path:
        return value
    name, *rest = path
    if node is None:
        node = {}
    elif isinstance(node, str):
        node = {"class_path": node}
    if isinstance(node, list):
        node[int(name)] = _assign(node[int(name)], rest, value)
    elif "class_path" in node and name not in CLASS_KEYS:
        node["init_args"] = _assign(node.get("init_args"), path, value)
    elif name.endswith("+") and not rest:
        node[name[:-1]] = [*_as_list(node.get(name[:-1])), *_as_list(value)]
    else:
        node[name] = _assign(node.get(name), rest, value)
    return node


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return value if isinstance(value, list) else [value]
