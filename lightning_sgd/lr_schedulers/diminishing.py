"""A 1/t learning rate schedule from the analysis of SGD without bounded gradients."""

from __future__ import annotations

from dataclasses import asdict

from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import warn_outside_intended_use
from lightning_sgd.functional.step_size.diminishing import (
    DiminishingSteps,
    StepForm,
    Theorem,
    diminishing_steps,
)
from lightning_sgd.lr_schedulers._plain_sgd import differences_from_plain_sgd
from lightning_sgd.lr_schedulers._planned import PlannedLR


@check_arguments
class DiminishingLR(PlannedLR):
    r"""A 1/t learning rate decay with convergence guarantees for strongly convex objectives.

    For an objective that is ``mu``-strongly convex [μ] and whose samples are ``L``-smooth [L], after :math:`t` updates,

    .. math::
        \eta_t = \frac{\alpha}{\mu\,(t + E)} \quad\text{(smooth)}, \qquad
        \eta_t = \frac{\alpha}{2\mu\,2^h},\ 2^h \le t + E < 2^{h+1} \quad\text{(doubling)},

    with ``alpha`` [α] and ``offset`` [E] chosen by ``theorem`` unless they are given:

    ==================== === ============================ ========================================================
    ``theorem``          α   E                            covers
    ==================== === ============================ ========================================================
    serial               2   2αL/μ                        Theorem 2: SGD, error ≤ 16N/μ² / t; the first step is 1/(2L)
    hogwild              4   max(2τ, 4LαD/μ)              Theorem 5: reads that miss up to τ updates, convex samples
    hogwild_nonconvex    4   max(2τ, 4LκαD/μ), κ = L/μ    Theorem 6: the same, samples need not be convex
    ==================== === ============================ ========================================================

    The doubling form has α = 8 and halves the learning rate when t + E reaches a power of two, so processes need no
    shared counter. A warning is issued if a condition of the theorem is violated.

    The learning rate is absolute. The optimizer's ``lr`` only determines the ratios between parameter groups: the group
    with the largest value gets :math:`\eta_t`. Factors from other schedulers in a ``ChainedScheduler`` are preserved.

    Cost: none.

    Args:
        optimizer: The optimizer. The theorems assume plain SGD.
        mu: Strong convexity of the objective [μ]; the weight decay is a safe value for a convex loss.
        L: Smoothness of the objective for each sample [L], weight decay included.
        alpha: Numerator [α]; by default the smallest that the theorem covers.
        form: ``smooth``, or ``doubling`` for a learning rate that is constant between powers of two.
        theorem: ``serial``, ``hogwild`` or ``hogwild_nonconvex``, see above.
        max_delay: Maximum staleness of the parameters that a process reads, in updates [τ].
        num_filters: Parts into which the support of a gradient is split, one of which is written [D].
        num_processes: Processes that update the same parameters; each counts its own steps [P].
        offset: Offset added to the update count [E]; by default the smallest that the theorem covers.
        num_steps_per_call: Optimizer steps between two calls of ``step``: 1 with ``interval: step``, the number of
            steps in an epoch with ``interval: epoch``.
        last_epoch: Index of the last scheduler step, as in ``torch.optim.lr_scheduler``.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> import torch
        >>> optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(2))])
        >>> schedule = DiminishingLR(optimizer, mu=0.5, L=1.0)
        >>> for _ in range(4):
        ...     print(f"{schedule.get_last_lr()[0]:.3f}")
        ...     optimizer.step()
        ...     schedule.step()
        0.500
        0.444
        0.400
        0.364

    Reference:
        Lam M. Nguyen, Phuong Ha Nguyen, Marten van Dijk, Peter Richtárik, Katya Scheinberg, Martin Takáč. SGD and
        Hogwild! Convergence Without the Bounded Gradients Assumption. ICML 2018.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        mu: float,
        L: float,
        alpha: float | None = None,
        form: StepForm = "smooth",
        theorem: Theorem = "serial",
        max_delay: int = 0,
        num_filters: int = 1,
        num_processes: int = 1,
        offset: float | None = None,
        num_steps_per_call: int = 1,
        last_epoch: int = -1,
    ) -> None:
        steps = diminishing_steps(
            mu,
            L,
            alpha=alpha,
            offset=offset,
            form=form,
            theorem=theorem,
            num_filters=num_filters,
            max_delay=max_delay,
            num_processes=num_processes,
        )
        # A dictionary, because a checkpoint takes no object of ours.
        self._settings = asdict(steps)
        violations = [*steps.violations(), *differences_from_plain_sgd(optimizer)]
        if violations:
            warn_outside_intended_use(" ".join(violations))
        super().__init__(optimizer, num_steps_per_call, last_epoch)

    @property
    def steps(self) -> DiminishingSteps:
        """The learning rate sequence, with the resolved α and E."""
        return DiminishingSteps(**self._settings)

    def plan(self) -> float:
        """Return the learning rate for the total number of updates across all processes."""
        steps = self.steps
        # Each process counts its own updates and takes the others to be as fast.
        return steps.at(self.last_epoch * self.num_steps_per_call * steps.num_processes)
