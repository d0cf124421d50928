"""Diagnose PyTorch Lightning runs and train over slow networks, with published SGD methods.

Every public name is imported eagerly: LightningCLI finds ``MaSS`` by its bare name only when the class is
already imported, and ``lightning_sgd.MaSS`` is the spelling that ``--print_config`` writes back. The exceptions are
``lightning-sgd list`` and its like: they print text, and do not wait seconds for torch and Lightning.

Each subpackage lists its public names in its own ``__all__``.
"""

import sys
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_sgd._lightning.imports import keeping_rank_zero_logger
from lightning_sgd._system.commands import asks_for_text, fast_imports

if Path(__file__).with_name("callbacks").is_file():
    raise ImportError(
        f"lightning_sgd cannot be imported from {Path(__file__).parents[1]}: the checkout has text files in place of "
        "symbolic links. Install it with `pip install .` (without `--editable`) and run Python from another folder, "
        "or clone with `git clone -c core.symlinks=true` (on Windows, enable Developer Mode first)."
    )

__version__ = version("lightning-sgd")

__all__ = ["Finding", "NoEffectWarning", "OutsideIntendedUseWarning"]

if TYPE_CHECKING or not asks_for_text(sys.argv):
    with fast_imports(sys.argv), keeping_rank_zero_logger():
        from lightning_sgd import (
            aggregation,
            callbacks,
            data,
            functional,
            lr_schedulers,
            metrics,
            models,
            optimizers,
            sampling,
            strategies,
        )
    from lightning_sgd._compat.restore import restore_old_names as _restore_old_names
    from lightning_sgd._inputs.validation import NoEffectWarning, OutsideIntendedUseWarning
    from lightning_sgd._run.finding import Finding
    from lightning_sgd.aggregation import *
    from lightning_sgd.callbacks import *
    from lightning_sgd.data import *
    from lightning_sgd.functional import *
    from lightning_sgd.lr_schedulers import *
    from lightning_sgd.metrics import *
    from lightning_sgd.models import *
    from lightning_sgd.optimizers import *
    from lightning_sgd.sampling import *
    from lightning_sgd.strategies import *

    __all__ += aggregation.__all__
    __all__ += callbacks.__all__
    __all__ += data.__all__
    __all__ += functional.__all__
    __all__ += lr_schedulers.__all__
    __all__ += metrics.__all__
    __all__ += models.__all__
    __all__ += optimizers.__all__
    __all__ += sampling.__all__
    __all__ += strategies.__all__

    _restore_old_names()

ESTIMATORS = ("GrowNetClassifier", "GrowNetRanker", "GrowNetRegressor")


def __getattr__(name: str) -> Any:
    """Import the estimators lazily, because scikit-learn is optional."""
    if name in ESTIMATORS:
        return getattr(import_module("lightning_sgd.estimators"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
