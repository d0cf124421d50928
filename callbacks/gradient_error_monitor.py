"""Monitor the error that compressing the gradients would make."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from typing import Any, ClassVar

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.nn.parameter import is_lazy

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.errors import foreign_code
from lightning_sgd._inputs.validation import expect, warn_outside_intended_use
from lightning_sgd._run.finding import Finding, result, with_caveat
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.preflight import ENOUGH_MEASUREMENTS
from lightning_sgd._run.protocols import GivesVotes, refuse_cut_gradients
from lightning_sgd._tensors.distributed import reduce_mean
from lightning_sgd._tensors.shards import full_tensor, refuse_flattened_model
from lightning_sgd.callbacks._monitoring.messages import not_measured
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.too_few import with_too_few
from lightning_sgd.functional.step_size.biased_sgd import BiasedSGDProblem, expect_problem
from lightning_sgd.functional.step_size.biased_sgd_plan import biased_sgd_floor
from lightning_sgd.functional.step_size.compression import (
    CompressorName,
    compression_sums,
    cosine,
    fit_error_model,
    relative_error,
)
from lightning_sgd.functional.step_size.compression import (
    compressor as find_compressor,
)


@check_arguments
class GradientErrorMonitor(Monitor):
    r"""Log the error that gradient compression would cause in this run, and fit an error model to it.

    After an optimizer step, the gradient :math:`u` that it used, reduced over ranks, accumulated, unscaled and clipped,
    is compressed to :math:`C(u)`. The error is :math:`e = C(u) - u`.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``gradient_error/relative``
          - ‖e‖/‖u‖
        * - ``gradient_error/cosine``
          - cosine of the angle between u and C(u)
        * - ``gradient_error/delta``, ``gradient_error/c``
          - δ and c of a model ‖e‖² ≤ δ²‖u‖² + c² of the last measurements
        * - ``gradient_error/floor``
          - with ``problem``, the smallest squared distance to the optimum that any learning rate guarantees

    Every parameter's gradient is compressed on its own. Training uses the exact gradients: the monitor shows whether
    one could compress, and which errors :class:`~lightning_sgd.BiasedSGDLR` should allow for. Nothing is logged before
    the first step, nor in manual optimization that zeroes gradients right after a step.

    Cost: one copy of the largest gradient, a few passes over all gradients, and an all-reduce of three numbers. The
    last step's gradients stay in memory during validation. Training stays bitwise identical.

    Args:
        compressor: ``bf16``, ``int8``, ``int4``, ``sign`` (times mean magnitude), ``topk``, or a function that returns
            the compressed gradient of one parameter.
        topk_fraction: Fraction of the numbers that ``topk`` keeps.
        problem: Known constants of the objective, used for the error floor and for the best trade-off between δ and
            c.
        quantile: Fraction of the recent measurements that the error model must cover.
        window: Number of recent measurements to fit the error model to.
        every_n_steps: Interval in optimizer steps; by default 50, or a quarter of the run if that is shorter.
        every_n_epochs: Interval in epochs, instead of ``every_n_steps``.
        max_overhead: Time budget as a fraction of the training time. The first and the final measurement are made
            even if they exceed it. Null measures in full at every interval.

    Raises:
        ValueError: If an argument is out of range.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[GradientErrorMonitor("int8")], logger=False)

    Reference:
        Bin Hu, Peter Seiler, Laurent Lessard. Analysis of Biased Stochastic Gradient Descent Using Sequential
        Semidefinite Programs. Mathematical Programming 187, 2021.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "gradient_error/relative",
        "gradient_error/cosine",
        "gradient_error/delta",
        "gradient_error/c",
        "gradient_error/floor",
    )
    _measures_weights = False
    _default_every_n_steps = 50
    _saves_measurements = False

    def __init__(
        self,
        compressor: CompressorName | Callable[[Tensor], Tensor] = "bf16",
        topk_fraction: float = 0.01,
        problem: BiasedSGDProblem | None = None,
        quantile: float = 1.0,
        window: int = 100,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.01,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        expect(0 < quantile <= 1, "quantile", "in (0, 1]", quantile, "Use 1 to cover all.")
        expect(window >= 1, "window", "at least 1", window, "Try 100.")
        if problem is not None:
            expect_problem(problem)
        if not callable(compressor):
            find_compressor(compressor, topk_fraction)
        self.compressor = compressor
        self.topk_fraction = topk_fraction
        self.problem = problem
        self.quantile = quantile
        self.window = window
        self.reset()

    def reset(self) -> None:
        """Clear the measurements."""
        self.grad_sq: list[float] = []
        self.err_sq: list[float] = []
        self.last_cosine = 1.0
        self.num_overflows = 0
        self._held: dict[Tensor, Tensor | None] = {}

    def _identity(self) -> dict[str, Any]:
        """Return the compressor and the interval."""
        compressor = {"compressor": self._name, "topk_fraction": self.topk_fraction}
        return {**compressor, **super()._identity()}

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject gradients that are no longer those of layers."""
        super().on_fit_start(trainer, pl_module)
        refuse_flattened_model(pl_module, "GradientErrorMonitor")
        refuse_cut_gradients(trainer, "GradientErrorMonitor", "Measure in a run with `ddp`.")
        if isinstance(trainer.strategy, GivesVotes) and trainer.strategy.gives_votes:
            warn_outside_intended_use(
                f"GradientErrorMonitor measures what the optimizer gets, and {type(trainer.strategy).__name__} gives "
                "it the outcome of a vote. Measure in a run with `ddp`."
            )

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Keep references to the gradients: Lightning drops them before validation, after which training may end."""
        groups = (group for optimizer in trainer.optimizers for group in optimizer.param_groups)
        self._held = {param: param.grad for group in groups for param in group["params"]}
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Release the gradients of the previous step."""
        self._held = {}

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Release the gradients of the last step."""
        self._held = {}

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Compress copies of the gradients, and fit the model."""
        if callable(self.compressor):
            compress = foreign_code(self.compressor)
        else:
            compress = find_compressor(self.compressor, self.topk_fraction)
        found = compression_sums(_gradients(pl_module, self._held), compress)
        if trainer.world_size > 1:  # else it stays on the CPU: MPS has no float64
            found = found.to(trainer.strategy.root_device)
        # Replicas may differ, as in Local SGD; sharded gradients were gathered and are the same on all ranks.
        sums = reduce_mean(found, trainer.world_size).tolist()
        if sums[0] == 0:
            return {}
        if not all(map(math.isfinite, sums)):
            self.num_overflows += 1
            return {}
        self.grad_sq = [*self.grad_sq, sums[0]][-self.window :]
        self.err_sq = [*self.err_sq, sums[1]][-self.window :]
        self.last_cosine = cosine(sums)
        values = {"relative": relative_error(sums), "cosine": self.last_cosine, **self._model()}
        return {f"gradient_error/{name}": value for name, value in values.items()}

    def error_model(self) -> tuple[float, float] | None:
        """Return the pair (δ, c) that covers the last measurements; ``None`` before the first."""
        if not self.grad_sq:
            return None
        return fit_error_model(self.grad_sq, self.err_sq, self.problem, self.quantile)

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return the compressor and the number of parameters."""
        params = [param for param in pl_module.parameters() if param.requires_grad]
        what = f"error of {self._name} on the gradients of"
        if any(map(is_lazy, params)):
            return f"{what} {len(params)} tensors" + detail(
                ", some without a shape before the first batch"
            )
        return f"{what} {sum(param.numel() for param in params)} parameters"

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return the error model, and what follows from it."""
        model = self.error_model()
        overflows = (
            f" {self.num_overflows} gradients were not finite." if self.num_overflows else ""
        )
        num = len(self.grad_sq)
        if model is None:
            finding = not_measured(f"no gradient was measured.{overflows}")
            return [finding if overflows else with_too_few(finding, trainer, self._schedule, num)]
        kinds = zip(("a relative", "an absolute"), model, strict=True)
        errors = [f"{kind} error of {error:.4g}" for kind, error in kinds if error]
        gradients = f"last {num} gradients" if num > 1 else "only gradient"
        found = (
            f"{self._name} leaves {' and '.join(errors) or 'no error'} on the {gradients} measured"
        )
        details = f"The last one has cosine {self.last_cosine:.6f} with its compressed form."
        finding = result(f"{found}.{overflows}", details=details)
        if num < min(self.window, ENOUGH_MEASUREMENTS):
            return [with_too_few(finding, trainer, self._schedule, num)]
        if self.problem is None:
            return [finding]
        floor = biased_sgd_floor(self.problem, *model)
        bound = f"Plain SGD is guaranteed to come within a squared distance of {floor:.4g}."
        return [with_caveat(finding, bound)]

    def state_dict(self) -> dict[str, Any]:
        """Return the last measurements, and the state of the schedule."""
        return {
            **super().state_dict(),
            "grad_sq": list(self.grad_sq),
            "err_sq": list(self.err_sq),
            "last_cosine": self.last_cosine,
            "num_overflows": self.num_overflows,
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self.grad_sq = list(state_dict["grad_sq"])
        self.err_sq = list(state_dict["err_sq"])
        self.last_cosine = state_dict["last_cosine"]
        self.num_overflows = state_dict["num_overflows"]

    @property
    def _name(self) -> str:
        if not callable(self.compressor):
            return str(self.compressor)
        return getattr(self.compressor, "__qualname__", type(self.compressor).__qualname__)

    def _model(self) -> dict[str, float]:
        model = self.error_model()
        assert model is not None
        values = {"delta": model[0], "c": model[1]}
        if self.problem is not None:
            values["floor"] = biased_sgd_floor(self.problem, *model)
        return values


def _gradients(module: LightningModule, held: Mapping[Tensor, Tensor | None]) -> Iterator[Tensor]:
    for param in module.parameters():
        grad = held.get(param, param.grad)
        if param.requires_grad and grad is not None and grad.numel():
            # Whole, because a compressor treats a layer at a time: another scale or other largest values would come
            # of its parts. All ranks gather in the order of the parameters.
            grad = full_tensor(grad)
            # The real and the imaginary part are two numbers, as optimizers take them.
            yield torch.view_as_real(grad) if grad.is_complex() else grad
