"""Diagnose PyTorch Lightning runs and train over slow networks, with published SGD methods.

Every public name is imported eagerly: LightningCLI finds ``MaSS`` by its bare name only when the class is
already imported, and ``lightning_sgd.MaSS`` is the spelling that ``--print_config`` writes back.

Each subpackage lists its public names in its own ``__all__``.
"""

from importlib import import_module
from importlib.metadata import version
from typing import Any

from lightning_sgd._lightning.imports import keeping_rank_zero_logger
from lightning_sgd._system.checkout import check_links

check_links()

with keeping_rank_zero_logger():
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

from lightning_sgd._inputs.validation import NoEffectWarning, OutsideIntendedUseWarning
from lightning_sgd._migration.added_attributes import complete_old_pickles
from lightning_sgd._migration.moved_classes import register_moved_classes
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

__version__ = version("lightning-sgd")

__all__ = ["Finding", "NoEffectWarning", "OutsideIntendedUseWarning"]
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

register_moved_classes()
complete_old_pickles()

ESTIMATORS = ("GrowNetClassifier", "GrowNetRanker", "GrowNetRegressor")


def __getattr__(name: str) -> Any:
    """Import the estimators lazily, because scikit-learn is optional, and the mixin, which needs LightningCLI."""
    if name == "ParamGroupsMixin":
        return import_module("lightning_sgd.cli").ParamGroupsMixin
    if name in ESTIMATORS:
        return getattr(import_module("lightning_sgd.estimators"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
