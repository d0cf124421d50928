"""The launcher of forked and spawned ranks."""

from lightning_sgd._lightning.launchers import ProgressLauncher

__all__ = ["ProgressLauncher"]
