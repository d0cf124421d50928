"""Reads ``config.yaml`` in bounded time and memory, whatever it holds, and masks its secrets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import yaml

from lightning_sgd._inputs.yaml import expanded_size
from lightning_sgd._system.masking import mask_settings
from lightning_sgd._system.run_files import CONFIG, NUMBERED_CONFIG, config_number
from lightning_sgd.report.files import ReportError, read_text

if TYPE_CHECKING:
    from pathlib import Path

MAX_BYTES = 2**18
"""Maximum size of a config. A LightningCLI config is about 10 kB."""
MAX_EXPANDED = 2**20
"""Maximum number of characters and values in a config after alias expansion."""


def find_config(folder: Path) -> Path:
    """Return the path of a run's config, which need not exist."""
    files = [folder / CONFIG, *folder.glob(NUMBERED_CONFIG.format(number="*"))]
    return max(files, key=lambda file: config_number(file.name) or 0)


def read_config(file: Path) -> tuple[str, Mapping[str, object]]:
    """Return the settings in a file of a run, as :func:`without_secrets` does."""
    try:
        tree = load(read_text(file, MAX_BYTES, file.parent), file)
        return without_secrets(tree if isinstance(tree, dict) else {})
    except yaml.YAMLError as error:
        raise _damaged(file) from error
    except RecursionError:
        raise ReportError(f"'{file}' is nested too deeply") from None


def without_secrets(settings: Mapping[str, object]) -> tuple[str, Mapping[str, object]]:
    """Mask settings, and return them as text and as data. The text is new, since a comment may hold a secret too."""
    masked = mask_settings(settings)
    return yaml.safe_dump(masked, sort_keys=False, allow_unicode=True) if masked else "", masked


def load(text: str, file: Path) -> object:
    """Parse YAML with a limit on alias expansion, preserving the position of syntax errors."""
    try:
        # Not the loader in C: its recursion has no limit, and a hundred thousand brackets crash Python.
        loader = yaml.SafeLoader(text)
        root = _bounded(loader, file)
        tree = None if root is None else loader.construct_document(root)
        str(tree)  # an integer of more than 4,300 digits can be made of hexadecimal ones, not shown
    except RecursionError:
        raise ReportError(f"'{file}' is nested too deeply") from None
    except (yaml.YAMLError, ReportError):
        raise
    # PyYAML does not check what it converts: `!!bool maybe` is a KeyError, `!!int ''` an IndexError, `!!timestamp x`
    # an AttributeError, a long number a ValueError, an escape of a sign that does not exist an OverflowError.
    except Exception as error:
        raise _damaged(file) from error
    return tree


def _damaged(file: Path) -> ReportError:
    return ReportError(f"'{file}' is not valid YAML")


def _bounded(loader: yaml.SafeLoader, file: Path) -> yaml.Node | None:
    """Compose the YAML node graph and check its expanded size."""
    root: yaml.Node | None = loader.get_single_node()
    if root is not None and expanded_size(root, _size, {}) > MAX_EXPANDED:
        raise ReportError(
            f"'{file}' expands to more than {MAX_EXPANDED:,} values: write out its aliases"
        )
    return root


def _size(node: yaml.Node) -> int:
    return 1 + (len(node.value) if isinstance(node, yaml.ScalarNode) else 0)
