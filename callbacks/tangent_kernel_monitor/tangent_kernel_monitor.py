"""Monitor how fast the tangent kernel of a network learns what is left to learn."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_switch,
    expect_whole,
    is_finite_at_least,
)
from lightning_sgd._run.finding import Finding, diverged, result, sentences, with_details
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.preflight import steps_left
from lightning_sgd._tensors.distributed import gather_numbers, reduce_max
from lightning_sgd._tensors.shards import refuse_sharded_model
from lightning_sgd.callbacks._monitoring.extra_batches import side_effect_free
from lightning_sgd.callbacks._monitoring.messages import not_measured, with_progress
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.too_few import describe_too_few, with_too_few
from lightning_sgd.callbacks.tangent_kernel_monitor.cost import (
    WithProgress,
    affordable_samples,
    product_seconds,
)
from lightning_sgd.callbacks.tangent_kernel_monitor.figure import draw_outlooks
from lightning_sgd.callbacks.tangent_kernel_monitor.optimizer_step import descent_step
from lightning_sgd.callbacks.tangent_kernel_monitor.outlook import (
    Outlook,
    flat,
    from_flat,
)
from lightning_sgd.callbacks.tangent_kernel_monitor.samples import (
    MAX_OUTPUTS,
    Problem,
    load_batch,
    obstacle_to_samples,
    pose_problem,
)
from lightning_sgd.functional.classification import expect_layout
from lightning_sgd.functional.tangent_kernel.error_curve import ErrorCurve
from lightning_sgd.functional.tangent_kernel.kernel_change import KernelSketch
from lightning_sgd.functional.tangent_kernel.losses import LossName, remaining, residual_of
from lightning_sgd.functional.tangent_kernel.operator import TangentKernelOperator

if TYPE_CHECKING:
    from matplotlib.figure import Figure

KEY = "tangent_kernel"
_SKETCH_PRODUCTS = 80  # roughly what `log_change` adds


@check_arguments
class TangentKernelMonitor(Monitor):
    r"""Forecast from the neural tangent kernel (NTK) how much of the remaining error training can remove, and how soon.

    Near the current weights, a step of gradient descent multiplies the residual r of some training samples by
    :math:`I - \eta K`, with learning rate η and tangent kernel :math:`K = JJ^\top/N` of the network. Directions of
    r with large eigenvalues of K are learned soon, others late or never. A few products with K, started at r, bound
    what is left after any number of steps from both sides, without the Jacobian J.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``tangent_kernel/residual``
          - mean squared error of the samples; with cross-entropy the mean of 1/p − 1, for the probability p of the
            right class
        * - ``tangent_kernel/learnable_low``, ``…_high``
          - bounds on the fraction of the residual that the remaining steps remove
        * - ``tangent_kernel/prolonged_low``, ``…_high``
          - the same bounds for another full run, starting from the current weights
        * - ``tangent_kernel/left``
          - fraction of the previous residual that remains
        * - ``tangent_kernel/left_low``, ``…_high``
          - forecast of ``left``; a lower outcome means that the network learned by changing its kernel
        * - ``tangent_kernel/lambda_max``
          - largest eigenvalue of K, in units of the loss: the largest curvature of the Gauss–Newton matrix
        * - ``tangent_kernel/stability``
          - learning rate times ``lambda_max``; unstable above 2, or above 2 (1 + μ) with momentum μ
        * - ``tangent_kernel/drift``
          - with ``log_change``, the relative change of K since the first measurement
        * - ``tangent_kernel/overlap``
          - with ``log_change``, the overlap of the top eigenspace of K with that of the first measurement

    The bounds are proved for the mean squared error, a constant learning rate, no momentum and a fixed K. With
    cross-entropy they hold to first order and underestimate early progress; with momentum they are estimates. K covers
    the trainable parameters, weighted by their learning rates. With optimizers other than ``torch.optim.SGD``, only the
    residual and the eigenvalue are logged, unless ``lr`` is given.

    A measurement costs about 2 × ``num_products`` training passes over ``num_samples`` samples, and five times that
    with ``log_change``. Training stays bitwise identical.

    Args:
        num_samples: Training samples [N]. Use all if possible: a subset is memorized faster, so its forecast is
            optimistic. Lowered if a measurement would take over a minute, unless ``max_overhead`` is null.
        num_products: Kernel-vector products [k]. More tighten the long-range bounds.
        loss: ``cross_entropy`` or ``mse``, averaged over the batch; by default cross-entropy if the targets are
            integers, or 0 and 1 for a single output.
        lr: Learning rate of plain gradient descent for the forecast [η]; by default the optimizer's.
        log_change: Also log ``drift`` and ``overlap``.
        forward_fn: Function of the module and the inputs that returns the outputs; by default ``forward``.
        input_key: Index, key or attribute of the inputs, such as ``image`` or ``0.x``, if the batch is ambiguous.
        target_key: The same for the targets.
        batch_size: Inputs per pass; lowered if their activations would exceed 1 GiB.
        seed: Random seed for choosing the samples.
        every_n_steps: Interval in optimizer steps; give this or ``every_n_epochs``.
        every_n_epochs: Interval in epochs; 1 by default.
        max_overhead: Time budget as a fraction of the training time; null measures in full at every interval.
        save_figure: Save a figure to the run's folder and to loggers that support figures. Requires the ``report``
            extra.
        class_dim: Class dimension of per-token or per-pixel logits, 1 or -1; inferred from the shapes by default.

    Raises:
        ValueError: If an argument is out of range, parameters are sharded, or outputs and targets do not fit.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[TangentKernelMonitor(every_n_epochs=5)], logger=False)

    Reference:
        Lili Su, Pengkun Yang. On Learning Over-parameterized Neural Networks: A Functional Approximation Perspective.
        NeurIPS 2019.
    """

    metric_keys: ClassVar[tuple[str, ...]] = tuple(
        f"{KEY}/{name}"
        for name in (
            "residual",
            "learnable_low",
            "learnable_high",
            "prolonged_low",
            "prolonged_high",
            "left",
            "left_low",
            "left_high",
            "lambda_max",
            "stability",
            "drift",
            "overlap",
        )
    )
    _has_history = True
    _takes_passes = True

    def __init__(
        self,
        num_samples: int = 1024,
        num_products: int = 20,
        loss: LossName | None = None,
        lr: float | None = None,
        log_change: bool = False,
        forward_fn: Callable[[LightningModule, Any], Tensor] | None = None,
        input_key: str | int | None = None,
        target_key: str | int | None = None,
        batch_size: int = 256,
        seed: int = 0,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.02,
        save_figure: bool = True,
        class_dim: int | None = None,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        expect_layout(class_dim)
        self.class_dim = class_dim
        expect_whole(num_samples, 1, "num_samples", "The default is 1024.")
        expect_whole(num_products, 2, "num_products", "The default is 20.")
        expect_whole(batch_size, 1, "batch_size", "The default is 256.")
        expect_whole(seed, 0, "seed", "The default is 0.")
        expect_one_of(loss, LossName | None, "loss")
        is_size = lr is None or is_finite_at_least(lr, 0)
        expect(is_size, "lr", "a learning rate", lr, "By default it is that of the optimizer.")
        expect_switch(log_change, "log_change")
        self.num_samples = num_samples
        self.num_products = num_products
        self.batch_size = batch_size
        self.loss = loss
        self.lr = lr
        self.log_change = log_change
        self.forward_fn = forward_fn
        self.keys = (input_key, target_key)
        self.seed = seed
        self.save_figure = save_figure
        self.reset()

    def reset(self) -> None:
        """Clear the results."""
        self.first: Outlook | None = None
        self.last: Outlook | None = None
        self.outcomes: list[list[float]] = []
        """Optimizer step, remaining fraction of the residual, and the bounds of its forecast."""
        self.kernel: KernelSketch | None = None
        """The kernel of the first measurement."""
        self._num_looks = 0
        self._num_used: int | None = None
        """Samples of a measurement; ``None`` before the first one."""

    def _identity(self) -> dict[str, Any]:
        """Return the settings of the measurement, and the interval."""
        names = ("num_samples", "num_products", "loss", "lr", "log_change", "keys", "seed")
        forward_fn = getattr(self.forward_fn, "__name__", None)
        own = {name: getattr(self, name) for name in names}
        return {**own, "forward_fn": forward_fn, **super()._identity()}

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject sharded parameters."""
        super().on_fit_start(trainer, pl_module)
        remedy = "Use a strategy that replicates parameters, such as `ddp`."
        refuse_sharded_model(pl_module, "TangentKernelMonitor", remedy)

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Measure the residual and forecast its decay. Runs on every rank; the values of rank 0 are used."""
        step, scales = descent_step(trainer, pl_module, self.lr)
        with (
            side_effect_free(pl_module, train_mode=True, loader=trainer.train_dataloader),
            torch.compiler.set_stance("force_eager"),  # compiled parts have no second derivative
        ):
            batch = load_batch(trainer, self.num_samples, self.seed)
            with self._inferring(*self.keys, self.forward_fn, self.loss, self.class_dim):
                problem = pose_problem(
                    pl_module, batch, self.keys, self.forward_fn, self.loss, self.class_dim
                )
            if self._unsupported:
                return {}
            seconds = self._choose_samples(trainer, problem) if self._num_used is None else 0.0
            if not self._num_used:
                return {}
            problem = problem.first(self._num_used)
            kernel = problem.kernel(self.batch_size, scales)
            self._expect_cost(
                trainer, seconds, kernel.num_bytes + 8 * self.num_products * kernel.shape[0]
            )
            matrix, residual = residual_of(kernel, problem.targets, self.loss)
            ticks = with_progress(
                self, range(self.num_products), self.num_products, "kernel products"
            )
            curve = ErrorCurve.measure(WithProgress(matrix, ticks), residual, self.num_products)
            change = self._compare_kernel(kernel) if self.log_change else {}
        left = math.nan
        if self.last is not None:
            left = remaining(matrix, residual, self.last.probabilities) / self.last.residual
        # Replicas may differ between two averages: the first rank's numbers count.
        numbers = [left, *change.values(), *flat(curve, self.num_products)]
        left, *others = gather_numbers(trainer, numbers)[0]
        change = dict(zip(change, others, strict=False))
        curve = from_flat(others[len(change) :])
        # Several optimizers move their parts of the parameters together, and Lightning counts the step of each.
        num_optimizers = len(trainer.optimizers)
        time = trainer.global_step // num_optimizers
        num_left = max(steps_left(trainer), 0) / num_optimizers
        # Of a run without a planned end, the steps so far.
        num_steps = max(time, 1) if math.isinf(num_left) else time + int(num_left)
        now = Outlook(time, num_steps, curve, step, matrix.probabilities)
        values = {**self._values(now, num_left), **self._outcome(now, left), **change}
        if self.first is None:
            self.first = replace(now, probabilities=None)
        self.last = now
        self._num_looks += 1
        return {f"{KEY}/{name}": value for name, value in values.items()}

    def _choose_samples(self, trainer: Trainer, problem: Problem) -> float:
        """Fix the number of samples for the whole run, and return the expected seconds of a measurement."""
        self._num_used = len(problem.targets)
        if not self._num_used:
            return 0.0
        with trainer.precision_plugin.val_step_context():
            (seconds,) = reduce_max(trainer, [product_seconds(problem, self.batch_size)])
        seconds *= self.num_products + (_SKETCH_PRODUCTS if self.log_change else 0)
        if self._schedule.budget.max_overhead is not None and self.last is None:
            self._num_used = affordable_samples(self._num_used, seconds)
        return seconds * self._num_used

    def _compare_kernel(self, kernel: TangentKernelOperator) -> dict[str, float]:
        """Return how the kernel has changed since the first measurement."""
        sketch = KernelSketch.measure(kernel, self.seed)
        self.kernel = self.kernel or sketch
        return {
            "drift": sketch.drift_from(self.kernel),
            "overlap": sketch.overlap_with(self.kernel),
        }

    def _values(self, now: Outlook, num_left: float) -> dict[str, float]:
        """Return the metrics that need no earlier measurement."""
        values = {"residual": now.residual, "lambda_max": now.curve.largest_eigenvalue}
        if now.step is None:
            return values
        values["stability"] = now.step.lr * values["lambda_max"]
        horizons = {"learnable": num_left, "prolonged": now.num_steps}
        for name, num_steps in horizons.items():
            if math.isfinite(num_steps):
                values[f"{name}_low"], values[f"{name}_high"] = now.learned(num_steps)
        return values

    def _outcome(self, now: Outlook, left: float) -> dict[str, float]:
        """Compare what is left with what the last measurement had expected."""
        last = self.last
        if last is None or last.step is None or last.time == now.time:
            return {}
        low, high = last.learned(now.time - last.time)
        found = {"left": left, "left_low": 1 - high, "left_high": 1 - low}
        self.outcomes.append([now.time, *found.values()])
        return found

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return what is measured."""
        step, _ = descent_step(trainer, pl_module, self.lr)
        only = "" if step else f", without a forecast, because {self._no_step(trainer)}"
        samples = f"{self._num_used or f'up to {self.num_samples}'} training samples"
        loss = "error"
        if self.last is not None:
            loss = "mean squared error" if self.last.probabilities is None else "cross-entropy"
        how = detail(f", by {self.num_products} products with it{only}")
        return f"how fast the tangent kernel reduces the {loss} of {samples}" + how

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Describe what further steps would learn, and whether the learning rate is too high."""
        few = describe_too_few(trainer, self._schedule, self._num_looks).strip()
        now = self.last
        if now is None:
            finding = not_measured("no error was measured.")
            return [with_too_few(finding, trainer, self._schedule, self._num_looks)]
        warnings = self._find_warnings(trainer, pl_module)
        if warnings:
            return [with_details(each, few) for each in warnings]
        begin = f"at step {now.time} the residual is {now.residual:.3g}"
        if not now.residual:
            return [result(f"at step {now.time} nothing is left to learn.", details=few)]
        if now.step is None:
            top = f"; the top curvature eigenvalue is {now.curve.largest_eigenvalue:.3g}."
            remedy = f"There is no forecast, because {self._no_step(trainer)}: set `lr` to forecast plain SGD."
            return [result(begin + top, action=remedy, details=few)]
        forecast = self._describe_forecast(trainer, now)
        stability = now.step.lr * now.curve.largest_eigenvalue
        limit = f"Learning rate times largest curvature is {stability:.3g}; above {now.step.limit:.3g} the error"
        if stability > now.step.limit:
            finding = result(f"{begin}. {limit} grows.", action="Lower the learning rate.")
            return [with_details(finding, forecast, few)]
        return [result(f"{begin}; {forecast}", details=sentences(f"{limit} would grow.", few))]

    def _describe_forecast(self, trainer: Trainer, now: Outlook) -> str:
        low, high = (f"{fraction:.1%}" for fraction in now.learned(now.num_steps))
        learned = low if low == high else f"{low} to {high}"
        steps = "step" if now.num_steps == 1 else "steps"
        text = f"{now.num_steps} more {steps} would learn {learned} of it"
        if now.probabilities is not None:
            # Probabilities change on the way, and with them how fast each sample is learned.
            text += " to first order"
        num_rows = len(trainer.train_dataloader.dataset)  # type: ignore[union-attr]  # measured, so it exists
        num_used = self._num_used or self.num_samples
        if num_used < num_rows:
            text += f", if there were only these {num_used} of {num_rows} samples"
        return f"{text}."

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        now = self.last
        if now is None or math.isfinite(now.residual):
            return []
        summary = (
            f"training diverged: at step {now.time} the outputs of the network were not finite."
        )
        return [diverged(summary, step=now.time)]

    def _obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return the reason why nothing can be measured; ``None`` if there is none."""
        if self._num_used == 0:
            return f"a single sample has more than {MAX_OUTPUTS} outputs; use shorter sequences"
        return self._unsupported or obstacle_to_samples(trainer)

    @staticmethod
    def _no_step(trainer: Trainer) -> str:
        names = {type(optimizer).__name__ for optimizer in trainer.optimizers}
        return f"the step of {' and '.join(sorted(names))} is not along the gradient"

    def _publish(self, trainer: Trainer) -> str:
        """Publish the figure, if there is a forecast."""
        if not self.save_figure or self.last is None or self.last.step is None:
            return ""
        return self._publish_figure(trainer, self.plot, KEY, f"{KEY}/outlook")

    def plot(self) -> Figure:
        """Plot the first and the last forecast, and compare all forecasts with their outcomes.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
            RuntimeError: If no forecast was made.
        """
        self._fetch_results()
        outlooks = [each for each in (self.first, self.last) if each is not None and each.step]
        if not outlooks:
            raise RuntimeError(
                "No measurements recorded. Call `plot()` after `Trainer.fit()` with SGD or `lr`."
            )
        return draw_outlooks(outlooks, self.outcomes)

    def state_dict(self) -> dict[str, Any]:
        """Return what was found, and the state of the schedule."""
        return {
            **super().state_dict(),
            "first": self.first and self.first.state_dict(),
            "last": self.last and self.last.state_dict(),
            "outcomes": copy.deepcopy(self.outcomes),
            "kernel": self.kernel and self.kernel.state_dict(),
            "num_looks": self._num_looks,
            "num_used": self._num_used,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self.first, self.last = (Outlook.from_state(state_dict[name]) for name in ("first", "last"))
        self.outcomes = copy.deepcopy(state_dict["outcomes"])
        kernel = state_dict["kernel"]
        self.kernel = None if kernel is None else KernelSketch.from_state(kernel)
        self._num_looks = state_dict["num_looks"]
        self._num_used = state_dict.get("num_used")
