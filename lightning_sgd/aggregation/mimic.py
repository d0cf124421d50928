"""The mimic attack: copies of one honest row."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect
from lightning_sgd.aggregation._attack import Attack


@check_arguments
class Mimic(Attack):
    r"""A copy of one honest worker's row, so that it counts several times.

    Args:
        worker: Index of the honest worker to copy. With ``num_warmup_steps``, it applies only during the warm-up.
        num_warmup_steps: Number of calls that learn the direction z in which honest rows differ most; after them the
            row with the largest :math:`\langle x_i, z \rangle` is copied. 0 for none.

    Example:
        >>> Mimic()(torch.tensor([[1.0], [2.0]]), torch.zeros(2, 1), torch.Generator()).flatten()
        tensor([1., 1.])

    Reference:
        Sai Praneeth Karimireddy, Lie He, Martin Jaggi. Byzantine-Robust Learning on Heterogeneous Datasets via
        Bucketing. ICLR 2022.
    """

    def __init__(self, worker: int = 0, num_warmup_steps: int = 0) -> None:
        expect(
            worker >= 0, "worker", "the index of an honest worker", worker, "Indices start at 0."
        )
        remedy = "0 copies one worker throughout."
        expect(num_warmup_steps >= 0, "num_warmup_steps", "non-negative", num_warmup_steps, remedy)
        self.worker = worker
        self.num_warmup_steps = num_warmup_steps
        # The direction of largest spread needs whole rows; copying one can be done by columns.
        self.scope = "rows" if num_warmup_steps else "columns"
        self.num_calls = 0
        self.mean: Tensor | None = None
        self.direction: Tensor | None = None

    def __call__(self, honest: Tensor, own: Tensor, generator: torch.Generator) -> Tensor:
        """Return the same row for all faulty workers."""
        remedy = "Honest workers are indexed from 0."
        expect(self.worker < len(honest), "worker", f"less than {len(honest)}", self.worker, remedy)
        if self.mean is not None and self.direction is not None:
            # Checkpoints are loaded onto the CPU.
            self.mean = self.mean.to(honest)
            self.direction = self.direction.to(honest)
        if self.num_calls < self.num_warmup_steps:
            self._learn(honest, generator)
        elif self.direction is not None:
            return honest[(honest @ self.direction).argmax()[None]].expand_as(own)
        return honest[self.worker].expand_as(own)

    def _learn(self, honest: Tensor, generator: torch.Generator) -> None:
        """Take one step of the power iteration, with running means of the rows and of the direction."""
        self.num_calls += 1
        share = 1 / self.num_calls
        if self.mean is None or self.direction is None:
            drawn = torch.randn(honest.shape[1], generator=generator, device=generator.device)
            self.mean = torch.zeros_like(honest[0])
            self.direction = drawn.to(honest)
        # Running means with weight 1/t, which start from the first rows alone.
        self.mean = torch.lerp(self.mean, honest.mean(dim=0), share)
        centred = honest - self.mean
        image = centred.mT @ (centred @ self.direction)
        # Equal rows give a zero image, which must not become NaN.
        image = image / image.norm().clamp_min(torch.finfo(image.dtype).tiny)
        self.direction = torch.lerp(self.direction, image, share)
        self.direction /= self.direction.norm().clamp_min(torch.finfo(image.dtype).tiny)

    def state_dict(self) -> dict[str, object]:
        """Return the number of calls, and the mean and direction learned in them."""
        learned = {} if self.mean is None else {"mean": self.mean, "direction": self.direction}
        return {"num_calls": self.num_calls, **learned}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Restore what :meth:`state_dict` returned."""
        num_calls, mean, direction = (state.get(k) for k in ("num_calls", "mean", "direction"))
        assert isinstance(num_calls, int)
        self.num_calls = num_calls
        self.mean = mean.clone() if isinstance(mean, Tensor) else None
        self.direction = direction.clone() if isinstance(direction, Tensor) else None
