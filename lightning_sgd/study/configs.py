"""Read LightningCLI configs as plain data, and override their entries."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from typing import TYPE_CHECKING, Any, TypeAlias

import yaml
from jsonargparse import get_loader

from lightning_sgd._inputs.validation import InputError

if TYPE_CHECKING:
    from pathlib import Path

Config: TypeAlias = dict[str, Any]
CLASS_KEYS = ("class_path", "init_args", "dict_kwargs")


def read_mapping(path: Path) -> Config:
    """Read a YAML file as LightningCLI does, where ``1e-3`` is a number.

    Raises:
        InputError: If the file is unreadable or holds no mapping.
    """
    try:
        content = get_loader("yaml")(path.read_text(encoding="utf-8-sig"))
    except UnicodeDecodeError:
        raise InputError(f"cannot read '{path}': save it as UTF-8") from None
    except (OSError, yaml.YAMLError) as error:
        raise InputError(f"cannot read '{path}' as YAML: {' '.join(str(error).split())}") from error
    if not isinstance(content, dict):
        raise InputError(f"expected keys and values in '{path}', got {type(content).__name__}")
    return content


def read_config(path: Path) -> Config:
    """Read a config of ``fit``, together with the files that its top-level entries name."""
    config = read_mapping(path)
    for key, value in config.items():
        if isinstance(value, str) and value.endswith((".yaml", ".yml")):
            config[key] = read_mapping(path.parent / value)
    return overridden({}, config)


def overridden(config: Config, overrides: Mapping[str, Any]) -> Config:
    """Return a copy of a config in which dotted keys have new values.

    A value replaces the old one whole. LightningCLI would merge them, so that one optimizer inherits the arguments
    of another. A key that ends in ``+`` appends to a list, a number indexes a list, and ``init_args`` may be left out.

    Raises:
        InputError: If a key leads through something that has no entries.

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
    node = {} if node is None else {"class_path": node} if isinstance(node, str) else node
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
    return value if isinstance(value, list) else [] if value is None else [value]
