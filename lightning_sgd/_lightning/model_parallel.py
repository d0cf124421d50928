"""What ``ModelParallelStrategy`` does for a module that shards itself in ``configure_model``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lightning.fabric.utilities.init import _materialize_distributed_module

from lightning_sgd._lightning.patches import assign

if TYPE_CHECKING:
    import torch
    from lightning.pytorch import LightningModule
    from torch.distributed.device_mesh import DeviceMesh


def set_device_mesh(module: LightningModule, mesh: DeviceMesh) -> None:
    """Set what ``module.device_mesh`` returns."""
    assign(module, "_device_mesh", mesh)


def materialize(module: LightningModule, device: torch.device) -> None:
    """Allocate and initialize the parameters and buffers that are on the meta device, if any."""
    _materialize_distributed_module(module, device)
