"""A linear warm-up followed by a cosine decay, in optimizer steps."""

from __future__ import annotations

from typing import Any

from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import expect, warn_no_effect
from lightning_sgd.functional.step_size.warmup_cosine import warmup_cosine_factor
from lightning_sgd.lr_schedulers._planned import PlannedLR


@check_arguments
class WarmupCosineLR(PlannedLR):
    r"""A linear warm-up, and then a cosine decay to a fraction of each parameter group's learning rate.

    With ``warmup_steps`` [W], ``total_steps`` [T] and ``final_fraction`` [f], a group whose ``lr`` is :math:`\eta`
    has, after :math:`t` optimizer steps,

    .. math::
        \eta_t = \eta\,\frac{t + 1}{W + 1} \quad (t < W), \qquad
        \eta_t = \eta \Bigl(f + \frac{1 - f}{2} \Bigl(1 + \cos\frac{\pi\,(t - W)}{T - W}\Bigr)\Bigr)
        \quad (W \le t < T),

    and :math:`\eta f` from step T on. It counts optimizer steps, also if Lightning steps it only once per epoch.

    A resumed schedule takes its settings from the checkpoint, except for a larger ``total_steps``, which stretches it.

    Cost: none.

    Args:
        optimizer: The optimizer. Its learning rates are the peaks.
        warmup_steps: Optimizer steps before the peak [W]. A number below 1 is a fraction of ``total_steps``.
        total_steps: Optimizer steps of the whole schedule, including the warm-up [T]. In a config for
            ``lightning-sgd`` or :class:`~lightning_sgd.ParamGroupsMixin`, it defaults to the length of the run.
        final_fraction: The last learning rate as a fraction of the peak [f].
        num_steps_per_call: Optimizer steps between two calls of ``step``: 1 with ``interval: step``, the number of
            steps in an epoch with ``interval: epoch``.
        last_epoch: Index of the last scheduler step, as in ``torch.optim.lr_scheduler``.

    Raises:
        ValueError: If an argument is out of range, or ``total_steps`` is missing.

    Example:
        >>> import torch
        >>> optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(2))], lr=0.3)
        >>> schedule = WarmupCosineLR(optimizer, warmup_steps=2, total_steps=5)
        >>> for _ in range(5):
        ...     print(f"{schedule.get_last_lr()[0]:.3f}")
        ...     optimizer.step()
        ...     schedule.step()
        0.100
        0.200
        0.300
        0.225
        0.075
    """

    def __init__(
        self,
        optimizer: Optimizer,
        warmup_steps: int | float,
        total_steps: int | None = None,
        *,
        final_fraction: float = 0.0,
        num_steps_per_call: int = 1,
        last_epoch: int = -1,
    ) -> None:
        is_fraction = 0 < warmup_steps < 1
        is_count = warmup_steps >= 0 and warmup_steps % 1 == 0
        expect(
            is_fraction or is_count,
            "warmup_steps",
            "a number of steps, or a fraction below 1",
            warmup_steps,
            "Try 100, or 0.05 for the first 5% of the steps.",
        )
        expect(
            total_steps is not None and total_steps >= 1,
            "total_steps",
            "a positive number of optimizer steps",
            total_steps,
            "Give the length of the run. Only `lightning-sgd` and `ParamGroupsMixin` fill it in.",
        )
        assert total_steps is not None
        expect(
            warmup_steps <= total_steps,
            "warmup_steps",
            f"at most total_steps = {total_steps}",
            warmup_steps,
            "`total_steps` includes the warm-up.",
        )
        expect(
            0 <= final_fraction <= 1,
            "final_fraction",
            "between 0 and 1",
            final_fraction,
            "Use 0.1 to end at a tenth of the peak.",
        )
        self.warmup_steps = warmup_steps
        self.total_steps = total_steps
        self.final_fraction = final_fraction
        super().__init__(optimizer, num_steps_per_call, last_epoch)

    def extend(self, total_steps: int) -> None:
        """Stretch the schedule to ``total_steps``, unless it is that long already."""
        if total_steps > self.total_steps:
            self.total_steps = total_steps
            self._plan_again()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the scheduler's state, and keep a larger ``total_steps``."""
        total_steps = self.total_steps
        super().load_state_dict(state_dict)
        # A run that is resumed for longer would otherwise go on at the final learning rate.
        self.extend(total_steps)

    def plan(self) -> float:
        """Return the fraction of each group's learning rate for the next step."""
        step = self.last_epoch * self.num_steps_per_call
        # One without a decay is yet to be extended: the Tuner's trials precede that.
        has_decay = self.total_steps > max(self.warmup_steps, 1)
        if has_decay and step == self.total_steps + 1 and self.final_fraction == 0:
            warn_no_effect(
                f"WarmupCosineLR has ended after {self.total_steps} steps, so training goes on at a learning rate "
                "of 0. Raise `total_steps` or `final_fraction`."
            )
        warmup_steps = self.warmup_steps
        if warmup_steps < 1:
            warmup_steps *= self.total_steps
        return warmup_cosine_factor(
            step, round(warmup_steps), self.total_steps, self.final_fraction
        )

    def _scales(self) -> list[float]:
        return [float(lr) for lr in self.base_lrs]
