"""A test that imports a package of a missing extra is skipped with the reason. In CI it fails."""

from __future__ import annotations

import os
import re
from contextlib import contextmanager
from importlib.metadata import requires
from importlib.util import find_spec

import pytest
from packaging.requirements import Requirement

MODULES = {"scikit-learn": "sklearn"}
"""The packages whose module has another name."""


def find_missing():
    """Map each module that an extra provides, and that is not installed, to the first such extra."""
    missing = {}
    for requirement in map(Requirement, requires("lightning-sgd")):
        extra = re.search(r'extra == "(\w+)"', str(requirement.marker))
        module = MODULES.get(requirement.name, requirement.name.replace("-", "_"))
        if extra and find_spec(module) is None:
            missing.setdefault(module, extra[1])
    return missing


# Once, since tests hide installed modules to see the package's own errors.
MISSING = find_missing()


@contextmanager
def skipping_missing_extras():
    """Skip if an error was caused by the import of a missing module."""
    try:
        yield
    except (Exception, SystemExit) as error:
        module = _missing_module(error)
        if module is None or os.environ.get("CI"):
            raise
        reason = f"needs {module}, of the extra `{MISSING[module]}`"
        pytest.skip(reason, allow_module_level=True)  # also while a file is collected


def _missing_module(error):
    while error is not None:
        if isinstance(error, ModuleNotFoundError):
            module = (error.name or "").partition(".")[0]
            if module in MISSING:
                return module
        error = error.__context__
    return None


class Module(pytest.Module):
    """A test file that is skipped as a whole if it imports a missing module at its top."""

    def collect(self):
        with skipping_missing_extras():
            return super().collect()
