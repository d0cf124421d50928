"""How much a kernel has changed, from what is kept of the earlier one."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from lightning_sgd.functional.precision import widest_dtype
from lightning_sgd.functional.tangent_kernel.lanczos import for_dtype, lanczos_topk
from lightning_sgd.functional.tangent_kernel.operator import SymmetricOperator

NUM_PROBES = 4
RANK = 10
MAX_STEPS = 300


@dataclass(frozen=True, slots=True)
class KernelSketch:
    """What is kept of a kernel, in float32.

    Attributes:
        products: With the same random vectors for every kernel of this size, shape (n, 4).
        eigenvectors: The top ones, shape (n, 10); NaN if they were not found in 300 products.
    """

    products: Tensor
    eigenvectors: Tensor

    @staticmethod
    def measure(operator: SymmetricOperator, seed: int = 0) -> KernelSketch:
        """Take the products.

        Args:
            operator: The kernel, shape (n, n).
            seed: Decides on the vectors.
        """
        size = operator.shape[0]
        device = operator.device
        generator = torch.Generator().manual_seed(seed)
        probes = torch.randn(NUM_PROBES, size, generator=generator).to(device, widest_dtype(device))
        matrix = for_dtype(operator, probes.dtype)
        products = torch.stack([matrix @ probe for probe in probes], dim=1)
        rank = min(RANK, size)
        try:
            _, vectors = lanczos_topk(operator, rank, tol=1e-2, max_steps=MAX_STEPS, seed=seed)
        except ValueError:  # too many eigenvalues are nearly the same
            vectors = products.new_full((size, rank), math.nan)
        return KernelSketch(products.float().cpu(), vectors.float().cpu())

    def drift_from(self, earlier: KernelSketch) -> float:
        """Estimate ‖K − K_0‖ / ‖K_0‖ in the Frobenius norm, within some 10 %.

        Example:
            >>> first, second = (KernelSketch.measure(scale * torch.eye(20)) for scale in (1.0, 1.5))
            >>> round(second.drift_from(first), 3)
            0.5
        """
        return float((self.products - earlier.products).norm() / earlier.products.norm())

    def overlap_with(self, earlier: KernelSketch) -> float:
        """Compute which fraction of the earlier eigenvectors lies in the span of these."""
        products = self.eigenvectors.mT @ earlier.eigenvectors
        return float(products.square().sum() / products.shape[1])

    def state_dict(self) -> dict[str, Any]:
        """Return the tensors."""
        return {"products": self.products, "eigenvectors": self.eigenvectors}

    @staticmethod
    def from_state(state_dict: Mapping[str, Any]) -> KernelSketch:
        """Restore what :meth:`state_dict` returned."""
        return KernelSketch(**state_dict)
