"""The width of the noise for each parameter, which all ranks derive from the sizes of their gradients."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import upload
from lightning_sgd.functional.distributed.stochastic_sign import common_widths, smooth_widths
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies._weights.parameters import positions
from lightning_sgd.strategies.stochastic_sign.compressors import SignCompressor


class NoiseWidths:
    """The widths of one optimizer's parameters.

    Attributes:
        values: One width per parameter, on the CPU; ``None`` until they are measured.
    """

    def __init__(self) -> None:
        self.values: Tensor | None = None

    def agree(self, replica: GradientReplica, exchange: AllToAll | None, sizes: Tensor) -> Tensor:
        """Return the widths of this step; while they are unknown, that takes a collective."""
        if self.values is None or len(self.values) != len(sizes):
            measured = sizes[None]
            if exchange is not None:
                parts = upload(sizes.repeat(exchange.num_ranks, 1), replica.gradients.rows.device)
                measured, _ = replica.exchange_parts(exchange, parts, 0, 0)
            self.values = common_widths(measured.cpu())
        return self.values

    def update(self, replica: GradientReplica, sizes: Tensor, compressor: SignCompressor) -> None:
        """Move the widths towards the sizes that all ranks have measured in this step."""
        if compressor.width_rule is not None and self.values is not None:
            new = common_widths(sizes.to(replica.gradients.rows.dtype))
            self.values = smooth_widths(self.values, new, compressor.smoothing)

    def forget(self, params: list[Tensor], among: list[Tensor]) -> None:
        """Set some widths to zero, which stands for unknown too, and unlike ``None`` takes no collective."""
        if self.values is not None:
            self.values[positions(params, among[: len(self.values)])] = 0

    def carry_over(self, before: list[Tensor], after: list[Tensor]) -> None:
        """Follow a change of the trainable parameters. A new one has no width, so all are measured again."""
        if self.values is not None:
            kept = positions(after, before[: len(self.values)])
            self.values = self.values[kept] if len(kept) == len(after) else None


def measure_sizes(replica: GradientReplica, rows: Tensor, compressor: SignCompressor) -> Tensor:
    """Return the size of each tensor's gradient in each row, (k, p), on the CPU; not finite where that is not."""
    order = torch.inf if compressor.width_rule == "max" else 2
    views = map(replica.gradients.views, rows)
    sizes = torch.stack([torch.stack(torch._foreach_norm(own, order)) for own in views]).cpu()
    if order == 2:
        sizes /= sizes.new_tensor(replica.gradients.sizes).clamp_(min=1).sqrt_()
    return sizes
