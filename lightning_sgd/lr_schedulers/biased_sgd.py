"""Worst-case optimal learning rates for gradients with a known error."""

from __future__ import annotations

import math
from dataclasses import asdict
from typing import Any, Protocol

from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    is_finite_at_least,
    warn_no_effect,
    warn_outside_intended_use,
)
from lightning_sgd.functional.step_size.biased_sgd import (
    BiasedSGDProblem,
    biased_sgd_step_bound,
    check_error,
    expect_problem,
)
from lightning_sgd.functional.step_size.biased_sgd_plan import (
    LARGEST,
    biased_sgd_floor,
    closed_form_step,
    max_relative_error,
    optimal_step,
)
from lightning_sgd.lr_schedulers._plain_sgd import differences_from_plain_sgd
from lightning_sgd.lr_schedulers._planned import PlannedLR

REUSED_FOR = 1e-3
"""Relative change in the bound below which a searched learning rate is reused."""

PATIENCE = 200
"""Number of calls after which a monitor should have a measurement. By default it has one after 50 steps."""


class SupportsErrorModel(Protocol):
    """A source of measured errors of gradients: :class:`~lightning_sgd.GradientErrorMonitor`."""

    def error_model(self) -> tuple[float, float] | None:
        """Return the pair (δ, c); ``None`` before anything was measured."""


@check_arguments
class BiasedSGDLR(PlannedLR):
    r"""Worst-case optimal learning rate schedule for compressed, quantized or otherwise biased gradients.

    The gradient :math:`u_k` carries an error with :math:`\|e_k\|^2 \le \delta^2\|u_k\|^2 + c^2`, maybe an adversarial
    one. For the bound :math:`U_k` on the mean squared distance from the optimum, beginning with ``U0``,

    .. math::
        P = \tilde M U_k + 2G^2, \quad q^2 = \delta^2 P + c^2, \quad
        \alpha_k = \frac1P \Bigl(mU_k - q\sqrt{\frac{U_k(P - m^2U_k)}{P - q^2}}\Bigr), \quad
        U_{k+1} = (\sqrt A + \sqrt B)^2 ,

    where the closed form holds; otherwise :func:`~lightning_sgd.optimal_step` searches numerically. With exact
    gradients the learning rate decays like 1/(mk). With an error it decays to **zero** and warns once, because no
    progress is guaranteed below :func:`~lightning_sgd.biased_sgd_floor`. A constant rate often still helps there, since
    real errors are not adversarial.

    The learning rate is absolute. The optimizer's ``lr`` only determines the ratios between parameter groups: the group
    with the largest value gets the planned rate, which is used to update the bound. The bound assumes plain SGD. Put
    this scheduler first in a ``ChainedScheduler``, because it reads back the rate that was last used.

    Cost: microseconds per step, or milliseconds when a search is needed.

    Args:
        optimizer: The optimizer, plain SGD.
        problem: What is known about the objective: ``m``, ``L``, ``assumption`` and ``G2``.
        U0: Initial squared distance from the optimum. If in doubt, overestimate it.
        delta: Relative error of the gradients [δ].
        c: Absolute error of the gradients.
        min_lr: Minimum learning rate. A positive value lets training continue when progress is no longer
            guaranteed.
        max_lr: Maximum learning rate. Defaults to 1/(2·M21), or m/M̃ if the functions are only assumed to be
            smooth.
        monitor: Callback whose measurements replace ``delta`` and ``c`` during training. Can only be set from
            Python.
        num_steps_per_call: Optimizer steps between two calls of ``step``: 1 with ``interval: step``, the number of
            steps in an epoch with ``interval: epoch``.
        last_epoch: Index of the last scheduler step, as in ``torch.optim.lr_scheduler``.

    Attributes:
        U: Current bound on the mean squared distance from the optimum.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> import torch
        >>> from lightning_sgd import BiasedSGDProblem
        >>> optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(2))])
        >>> problem = BiasedSGDProblem(m=0.1, L=1.0, G2=0.01)
        >>> schedule = BiasedSGDLR(optimizer, problem, U0=1.0, delta=0.01)
        >>> for _ in range(3):
        ...     print(f"{schedule.get_last_lr()[0]:.4f} {schedule.U:.4f}")
        ...     optimizer.step()
        ...     schedule.step()
        0.4545 1.0000
        0.4545 0.9191
        0.4545 0.8451

    Reference:
        Bin Hu, Peter Seiler, Laurent Lessard. Analysis of Biased Stochastic Gradient Descent Using Sequential
        Semidefinite Programs. Mathematical Programming 187, 2021.
    """

    def __init__(
        self,
        optimizer: Optimizer,
        problem: BiasedSGDProblem,
        U0: float,
        delta: float = 0.0,
        c: float = 0.0,
        min_lr: float = 0.0,
        max_lr: float | None = None,
        monitor: SupportsErrorModel | None = None,
        num_steps_per_call: int = 1,
        last_epoch: int = -1,
    ) -> None:
        expect_problem(problem)
        measures = monitor is None or hasattr(monitor, "error_model")
        remedy = "Pass the same object to the Trainer as a callback."
        expect(measures, "monitor", "a GradientErrorMonitor", monitor, remedy)
        expect(
            math.isfinite(U0) and U0 > 0,
            "U0",
            "a positive number",
            U0,
            "Try slightly more than ‖x0‖².",
        )
        check_error(U0, delta, c)
        expect(is_finite_at_least(min_lr, 0), "min_lr", "a number ≥ 0", min_lr, "Try 0.")
        if max_lr is None:
            # Half of 1/M21, up to which the bound holds in closed form for exact gradients.
            max_lr = max(min_lr, 0.5 / problem.m21 if problem.m21 else problem.m / problem.m_tilde)
        expect(max_lr > 0, "max_lr", "a positive number", max_lr, "Omit it to use the default.")
        expect(max_lr >= min_lr, "max_lr", f"at least min_lr = {min_lr:g}", max_lr, "Increase it.")
        for sentence in differences_from_plain_sgd(optimizer):
            warn_outside_intended_use(sentence)
        # A dictionary, because a checkpoint takes no object of ours.
        self._problem = asdict(problem)
        self.U0 = U0
        self.U = U0
        self.delta = delta
        self.c = c
        self.min_lr = min_lr
        self.max_lr = max_lr
        self.monitor = monitor
        # A list of numbers, because a checkpoint takes no object of ours.
        self._searched: list[float] = []
        self._has_begun = False
        self._has_warned = False
        super().__init__(optimizer, num_steps_per_call, last_epoch)

    @property
    def problem(self) -> BiasedSGDProblem:
        """The assumptions about the objective."""
        return BiasedSGDProblem(**self._problem)

    def begin(self) -> None:
        """Reset the bound to ``U0`` and replay the schedule up to ``last_epoch``."""
        self.U = self.U0
        self._searched = []
        self._has_begun = False
        # The error that was measured on the way is not known any more; the present one stands for it.
        for _ in range(self.last_epoch):
            self._follow(self._choose())

    def plan(self) -> float:
        """Update the bound with the last learning rate, query the monitor and return the next rate."""
        if self._has_begun:
            # Read back, not remembered: a limit or a second schedule may have changed what was planned.
            used = max(float(group["lr"]) for group in self.optimizer.param_groups)
            for _ in range(self._num_calls_due):
                self._follow(used)
        self._has_begun = True
        measured = None if self.monitor is None else self.monitor.error_model()
        if self.monitor is not None and measured is None and self.last_epoch == PATIENCE:
            warn_no_effect(
                f"`monitor` has measured nothing in {PATIENCE} calls, so `delta` = {self.delta:g} is still in "
                "use. Pass the same object to the Trainer as a callback."
            )
        if measured is not None and measured != (self.delta, self.c):
            # The cached learning rate was optimal only for the previous error.
            (self.delta, self.c) = measured
            self._searched = []
        return self._choose()

    def state_dict(self) -> dict[str, Any]:
        """Return bound, error and settings; the monitor keeps its own state."""
        return {key: value for key, value in super().state_dict().items() if key != "monitor"}

    def _follow(self, used: float) -> None:
        for _ in range(self.num_steps_per_call):
            after = biased_sgd_step_bound(self.problem, used, self.U, self.delta, self.c).U_next
            # Finite, because an infinite bound would stay infinite after the error has fallen.
            self.U = min(after, LARGEST)

    def _choose(self) -> float:
        alpha = closed_form_step(self.problem, self.U, self.delta, self.c)
        if alpha is None:
            alpha = self._search()
        if alpha == 0:
            self._warn_once()
        return min(max(alpha, self.min_lr), self.max_lr)

    def _search(self) -> float:
        if not self._searched or abs(self.U / self._searched[0] - 1) > REUSED_FOR:
            best = optimal_step(self.problem, self.U, self.delta, self.c)
            self._searched = [self.U, best]
        return self._searched[1]

    def _warn_once(self) -> None:
        if self._has_warned:
            return
        self._has_warned = True
        floor = biased_sgd_floor(self.problem, self.delta, self.c)
        budget = max_relative_error(self.problem, self.U, self.c)
        rest = f"it stays at `min_lr` = {self.min_lr:g}" if self.min_lr else "it is 0"
        warn_outside_intended_use(
            "No learning rate is guaranteed to reduce the squared distance to the optimum below U = "
            f"{self.U:.4g}, so from now on {rest}. With delta = {self.delta:.4g} and c = {self.c:.4g} the floor "
            f"is {floor:.4g}, and further progress needs delta < {budget:.4g}. Compress less, or set `min_lr` to "
            "continue without a guarantee."
        )
