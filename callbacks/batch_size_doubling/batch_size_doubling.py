"""Double the batch size during a run, by accumulating batches or by larger ones."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeAlias

from lightning.fabric.utilities.data import sized_len
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_info
from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_whole,
    is_whole,
    warn_no_effect,
    warn_outside_intended_use,
)
from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._lightning.checkpoints import make_state_key
from lightning_sgd._run.finding import Finding, result
from lightning_sgd._run.length import count_steps
from lightning_sgd._run.log import log_metrics
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.reporter import HasFindings, Reporter
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd._tensors.samples import batch_size_of, loader_batch_size
from lightning_sgd.callbacks.batch_size_doubling.growth import (
    Growth,
    can_switch,
    describe_plan,
    first_length,
    multiples,
)
from lightning_sgd.callbacks.batch_size_doubling.reloaded_data import ReloadedData
from lightning_sgd.callbacks.batch_size_doubling.requirements import (
    Mode,
    monitor_of,
    refuse_missing_gradients,
    refuse_separate_jobs,
    refuse_unsupported,
)
from lightning_sgd.data.effective_batch import (
    effective_batch_size,
    only_train_loader,
    samples_per_step,
)
from lightning_sgd.functional.noise.noise_scale import steps_ratio
from lightning_sgd.optimizers.overrides import override, restore

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

When: TypeAlias = Literal["planned", "noise_scale"]
Remainder: TypeAlias = Literal["rescale", "drop"]
LearningRate: TypeAlias = Literal["keep", "scale"]

DEFAULT_EVERY = 1000


@check_arguments
class BatchSizeDoubling(HasFindings, TrainerCallback):
    r"""Double the batch size during training, so that a run takes fewer optimizer steps.

    Early in training, progress is limited by the distance to the solution, and small batches are most efficient. Later
    it is limited by gradient noise, which a larger batch reduces as much as a lower learning rate does, in fewer steps.

    All sizes are effective batch sizes, summed over ranks and accumulated batches. The size changes only at the start
    of a step that can be filled. The last step of an epoch may be smaller, and averages the batches it has.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``batch_size_doubling/batch_size``
          - effective batch size, logged at the start and whenever it changes
        * - ``batch_size_doubling/lr_factor``
          - multiplier of the scheduled learning rate

    With ``lr="scale"`` the learning rate is proportional to :math:`b / (b + b^* - 2)` for batch size b and critical
    batch size :math:`b^*`, like the largest stable learning rate on least squares. Schedulers and loggers see the
    unscaled rate. A scheduler with a fixed length needs the reduced number of steps, which the preflight check prints.

    Args:
        every_n_steps: Doubling interval in optimizer steps; 1000 by default.
        every_n_epochs: Doubling interval in epochs, instead of ``every_n_steps``.
        plan: Explicit schedule that replaces doubling: a mapping from start step to batch size, such as
            ``{0: 64, 1000: 128, 3000: 512}``. With ``every_n_epochs``, the keys are epochs.
        when: ``planned`` follows the interval. ``noise_scale`` doubles when the gradient noise scale from
            CriticalBatchSizeMonitor favors a larger batch, at most once per ``every_n_steps``.
        max_batch_size: Maximum effective batch size; defaults to one epoch.
        mode: ``accumulate`` gradients, or ``reload`` the data between epochs with a larger ``batch_size`` on the
            data module, which needs more memory.
        remainder: What happens to the last step of an epoch if it has fewer batches than the others: ``rescale`` its
            gradient to their mean, or ``drop`` it.
        lr: ``keep`` the learning rate, or ``scale`` it with the batch size.
        critical_batch_size: Batch size up to which the learning rate scales almost linearly. Defaults to the
            estimate of CriticalBatchSizeMonitor, with linear scaling until its first measurement.

    Raises:
        ValueError: If arguments are out of range or conflict, something else controls gradient accumulation, or a
            reloaded loader ignores ``batch_size``.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[BatchSizeDoubling(every_n_steps=500)], logger=False)

    Reference:
        Prateek Jain, Sham M. Kakade, Rahul Kidambi, Praneeth Netrapalli, Aaron Sidford. Parallelizing Stochastic
        Gradient Descent for Least Squares Regression. JMLR 18, 2018.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "batch_size_doubling/batch_size",
        "batch_size_doubling/lr_factor",
    )
    _message_name = "BatchSizeDoubling"

    def __init__(
        self,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        plan: dict[int, int] | None = None,
        when: When = "planned",
        max_batch_size: int | None = None,
        mode: Mode = "accumulate",
        remainder: Remainder = "rescale",
        lr: LearningRate = "keep",
        critical_batch_size: float | None = None,
    ) -> None:
        both = every_n_steps is not None and every_n_epochs is not None
        remedy = "Choose one interval."
        expect(
            not both, "every_n_epochs", "unset when `every_n_steps` is set", every_n_epochs, remedy
        )
        self.unit: Literal["step", "epoch"] = "step" if every_n_epochs is None else "epoch"
        self.every = every_n_steps or every_n_epochs or DEFAULT_EVERY
        for name, number in (
            ("every_n_steps", every_n_steps),
            ("every_n_epochs", every_n_epochs),
            ("max_batch_size", max_batch_size),
        ):
            if number is not None:
                expect_whole(number, 1, name, "Omit it for the default.")
        expect_one_of(when, When, "when", "The default is 'planned'.")
        if when == "noise_scale":
            expected = "unset with when='noise_scale'"
            remedy = "Use `every_n_steps` instead."
            expect(every_n_epochs is None, "every_n_epochs", expected, every_n_epochs, remedy)
        expect_one_of(mode, Mode, "mode", "The default is 'accumulate'.")
        expect_one_of(remainder, Remainder, "remainder", "The default is 'rescale'.")
        expect_one_of(lr, LearningRate, "lr", "The default is 'keep'.")
        is_size = critical_batch_size is None or 1 <= critical_batch_size < math.inf
        remedy = "`critical_batch_size` computes it for least squares."
        expect(is_size, "critical_batch_size", "at least 1", critical_batch_size, remedy)
        if plan is not None:
            valid = 0 in plan and all(is_whole(k) and is_whole(v, 1) for k, v in plan.items())
            remedy = "Map start steps to batch sizes, such as {0: 64, 1000: 128}."
            expect(valid, "plan", "batch sizes from step 0 on", plan, remedy)
            expect(when == "planned", "when", "'planned' with a plan", when, "Remove one of them.")
            for name, number in (
                ("every_n_steps", every_n_steps),
                ("max_batch_size", max_batch_size),
            ):
                if number is not None:
                    warn_no_effect(f"`{name}` has no effect when `plan` is set.")
        if lr == "keep" and critical_batch_size is not None:
            warn_no_effect("`critical_batch_size` has no effect with lr='keep': set lr='scale'.")
        self.plan = plan
        self.max_batch_size = max_batch_size
        self.critical = critical_batch_size
        self.when: When = when
        self.mode: Mode = mode
        self.remainder: Remainder = remainder
        self.lr: LearningRate = lr
        self._handles: list[RemovableHandle] = []
        self._data: ReloadedData | None = None
        self._growth: Growth | None = None
        self._accumulated = 1  # batches of a step without this callback
        self._batch_size = 0  # samples of such a step
        self._num_batches = 0  # of the step that is being made
        self._num_planned: float | None = None
        self._num_unlimited = math.inf  # `_num_loaded` without `limit_train_batches`
        self._is_resumed = False
        self._is_counted = False
        self._reset()
        self._reporter = Reporter(self)

    def _reset(self) -> None:
        self._counted = 1  # samples of a batch, where the loader wrongly declares 1
        self._factor = 1
        self._lr_factor = 1.0
        self._loaded_factor = 1  # asked of the loader; becomes `_factor` when such a batch arrives
        self._last_switch = 0
        self._last_step = 0
        self._num_steps = 0
        self._num_plain = 0
        self._num_loaded: float = 0  # batches of an epoch at the first batch size

    @property
    def state_key(self) -> str:
        """Tells instances with different settings apart in a checkpoint."""
        names = "every", "unit", "plan", "when", "mode"
        return make_state_key(self, **{name: getattr(self, name) for name in names})

    @property
    def batch_size(self) -> int:
        """The current effective batch size over all ranks; 0 before the first run."""
        return self._batch_size * self._factor

    @property
    def is_plan_exact(self) -> bool:
        """Whether the number of steps is known in advance."""
        return self.when == "planned"

    def steps_by_epoch(self, trainer: Trainer) -> Iterable[int]:
        """Return the optimizer steps of each epoch of a sized loader; the last value holds for all later ones."""
        growth = self._prepare(trainer)
        first = math.ceil(self._num_loaded / self._accumulated)
        if not self.is_plan_exact:
            return [first]
        return growth.steps_by_epoch(first, self._reloaded_steps(trainer))

    def num_planned_steps(self, trainer: Trainer) -> float:
        """Return the total number of optimizer steps; an upper bound with ``when="noise_scale"``."""
        self._prepare(trainer)
        if self._num_planned is None:  # schedules ask in every step
            self._num_planned = count_steps(trainer, trainer.max_steps)
        return self._num_planned

    def first_effect(self, trainer: Trainer) -> tuple[float, str]:
        """Return the step at which the batch size first changes, and the argument that controls it."""
        self._prepare(trainer)
        if self.plan is None:
            setting = f"every_n_{self.unit}s"
            position = self.every
        else:
            setting = "plan"
            changes = sorted(self.plan)[1:]  # the first entry is the initial size
            position = min(changes, default=0)
        if self.unit == "step":
            return position + 1, setting
        steps_per_epoch = self._num_loaded / self._accumulated
        return position * steps_per_epoch + 1, setting

    # Hooks of Lightning.

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Expect a checkpoint after this hook."""
        expect_supported(trainer, self)
        self._is_resumed = False

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject runs that accumulate in a way of their own, and prepare the data."""
        self._reporter.begin_fit(trainer)
        refuse_unsupported(trainer, pl_module, self.mode)
        refuse_separate_jobs(trainer, self.mode, self.when)
        if self.remainder == "drop":
            refuse_missing_gradients(trainer)
        if self.when == "noise_scale" or (self.lr == "scale" and self.critical is None):
            monitor_of(trainer)
        goes_on = 0 < trainer.global_step == self._last_step
        if not (self._is_resumed or goes_on):
            self._reset()
        self._growth = None
        self._accumulated = trainer.accumulate_grad_batches
        if self.mode == "reload":
            # Before Lightning asks for the first loader.
            self._data = ReloadedData(trainer, self._loaded_factor)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Continue with the batch size of the checkpoint, and announce what will happen to it."""
        preflight(trainer, self)
        growth = self._prepare(trainer)
        if trainer.global_step == 0:
            self._factor = growth.factor(0, 0)
        self._last_step = trainer.global_step
        self._num_batches = 0
        if self.mode == "accumulate":
            trainer.accumulate_grad_batches = self._accumulated * self._factor
        for optimizer in trainer.optimizers if self.lr == "scale" else ():
            self._handles += [
                optimizer.register_step_pre_hook(self._scale_lr),
                optimizer.register_step_post_hook(_restore_lr),
            ]
        self._reporter.announce_start(trainer, self._introduction() + ".")
        if self._is_counted:
            self._log(trainer)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Switch to another batch size if it is due and a step begins."""
        if self.mode == "accumulate":
            if trainer.global_step == batch_idx == 0:
                self._count_samples(trainer, batch)
            factor = self._wanted(trainer, trainer.current_epoch)
            old, new = trainer.accumulate_grad_batches, self._accumulated * factor
            if old != new and can_switch(batch_idx, old, new):
                trainer.accumulate_grad_batches = new
                self._switch(trainer, factor)
        elif self._data is not None and self._loaded_factor != self._factor:
            self._data.verify(self._batch_size * self._loaded_factor)
            self._switch(trainer, self._loaded_factor)

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Count the batches of this step."""
        self._num_batches += 1

    def on_before_optimizer_step(
        self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer
    ) -> None:
        """Turn the gradient of a step with fewer batches into their mean, before it is clipped."""
        num = self._num_batches
        full = trainer.accumulate_grad_batches
        if pl_module.automatic_optimization and 0 < num < full:
            for param in (p for group in optimizer.param_groups for p in group["params"]):
                if param.grad is not None and self.remainder == "rescale":
                    param.grad.mul_(full / num)  # Lightning has divided by the full number
                elif self.remainder == "drop":
                    param.grad = None

    def on_train_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
    ) -> None:
        """Count steps, and prepare larger batches for the next epoch."""
        if trainer.global_step != self._last_step:
            self._last_step = trainer.global_step
            self._num_steps += 1
            # What it takes at the first batch size; a short last step would have been shorter there, too.
            num_batches = self._num_batches if pl_module.automatic_optimization else 1
            ends = (batch_idx + 1 - num_batches, batch_idx + 1)
            begin, end = (min(each * self._loaded_factor, self._num_loaded) for each in ends)
            self._num_plain += math.ceil(end / self._accumulated) - math.ceil(
                begin / self._accumulated
            )
            self._num_batches = 0
        # Not at the end of the epoch, which Lightning leaves out after some interruptions.
        if self._data is not None and trainer.is_last_batch:
            self._loaded_factor = self._wanted(trainer, trainer.current_epoch + 1)
            self._data.multiply(self._loaded_factor)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Restore the settings of the trainer, and announce how many steps were saved."""
        self._release(trainer)
        advice = None
        if self._factor == 1 and self.when == "planned" and self.plan is None:
            advice = (
                f"The batch size never grew: check `every_n_{self.unit}s` and `max_batch_size`."
            )
        self._reporter.report(trainer, [result(self._describe_steps(), action=advice)])

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        return [result(self._describe_steps())]

    def _report_from_checkpoint(self, trainer: Trainer) -> None:
        self._prepare(trainer)
        super()._report_from_checkpoint(trainer)

    def _describe_steps(self) -> str:
        steps = f"{self._num_steps} steps instead of {self._num_plain} at the initial batch size"
        return f"{steps}; the final batch had {self.batch_size} samples."

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Restore the settings of the trainer."""
        self._release(trainer)

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Restore the data if no step was left to train, in which case ``on_train_end`` is skipped."""
        if self._data is not None:
            self._release(trainer)

    def state_dict(self) -> dict[str, Any]:
        """Return the batch size and the counts."""
        return {
            "factor": self._factor,
            "lr_factor": self._lr_factor,
            "last_switch": self._last_switch,
            "num_steps": self._num_steps,
            "num_plain": self._num_plain,
            "num_loaded": self._num_loaded,
            "loaded_factor": self._loaded_factor,
            **({"counted": self._counted} if self._counted > 1 else {}),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self._is_resumed = True
        self._factor = state_dict["factor"]
        self._lr_factor = state_dict["lr_factor"]
        self._last_switch = state_dict["last_switch"]
        self._last_step = 0
        self._num_steps = state_dict["num_steps"]
        self._num_plain = state_dict["num_plain"]
        self._num_loaded = state_dict.get("num_loaded", 0)
        self._counted = state_dict.get("counted", 1)
        if self.mode == "reload":
            self._loaded_factor = state_dict.get("loaded_factor", self._factor)

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to one training."""
        return {**self.__dict__, "_handles": [], "_data": None}

    # Mechanism.

    def _prepare(self, trainer: Trainer) -> Growth:
        """Compute the batch sizes, once per training; another callback may ask for them first."""
        if self._growth is None:
            # Until the first batch is counted, a loader that declares no size has batches of one sample.
            is_declared = self.mode == "reload" or loader_batch_size(only_train_loader(trainer))
            self._is_counted = bool(is_declared) or self._counted > 1 or trainer.global_step > 0
            size = effective_batch_size(trainer) if is_declared else samples_per_step(trainer, 1)
            self._batch_size = self._counted * size // self._loaded_factor
            length = first_length(
                trainer.num_training_batches, self._loaded_factor, self._num_loaded
            )
            self._num_loaded = min(length, _batch_limit(trainer))
            self._num_unlimited = self._num_loaded
            if self._num_loaded == _batch_limit(trainer):
                length = sized_len(trainer.train_dataloader) or math.inf
                self._num_unlimited = length * self._loaded_factor
            self._num_planned = None
            num_batches = self._num_loaded / self._accumulated
            largest = 2**31 if math.isinf(num_batches) else max(1, int(num_batches))
            plan = self.plan and multiples(
                self.plan, self._batch_size, largest if self._is_counted else 2**31
            )
            if self.max_batch_size is not None:
                size = self._batch_size
                given = self.max_batch_size
                remedy = f"The initial effective batch size is {size}."
                expect(given >= size, "max_batch_size", f"at least {size}", given, remedy)
                largest = min(largest, given // size)
            if plan and self.mode == "reload":
                remedy = "The first epoch uses the data module's batch size."
                size = self._batch_size
                expect(plan[0] == 1, "plan", f"one that begins with {size}", self.plan, remedy)
            self._growth = Growth(self.every, self.unit, largest, plan)
        return self._growth

    def _count_samples(self, trainer: Trainer, batch: Any) -> None:
        """Plan again if the loader declares no batch size, or the 1 that a subclass of ``DataLoader`` inherits."""
        loader = trainer.train_dataloader
        declared = loader_batch_size(loader)
        size = batch_size_of(batch, loader)
        if declared in (1, None):  # ranks must plan alike
            size = int(reduce_max(trainer, [size or 0])[0]) or None
        if size and (declared is None or (declared == 1 and size != self._counted)):
            trainer.accumulate_grad_batches = self._accumulated
            self._counted = size
            self._growth = None
            self._factor = self._prepare(trainer).factor(0, 0)
            trainer.accumulate_grad_batches *= self._factor
            rank_zero_info(
                f"BatchSizeDoubling: a batch has {size} samples; its loader declares {declared or 'no size'}."
            )
            self._log(trainer)
        elif declared is size is None:
            warn_outside_intended_use(
                "BatchSizeDoubling cannot count the samples of a batch, so its sizes are numbers of batches."
            )
        elif declared and size is None:
            warn_outside_intended_use(
                f"BatchSizeDoubling cannot confirm the loader's batch size of {declared}, on which its sizes in "
                "samples depend. Set `batch_size` on the loader or its batch sampler."
            )

    def _reloaded_steps(self, trainer: Trainer) -> Callable[[int], int] | None:
        if self.mode != "reload":
            return None
        rounded = math.floor if getattr(trainer.train_dataloader, "drop_last", False) else math.ceil

        def steps(factor: int) -> int:
            num_batches = rounded(min(self._num_unlimited / factor, _batch_limit(trainer)))
            return math.ceil(num_batches / self._accumulated)

        return steps

    def _wanted(self, trainer: Trainer, epoch: int) -> int:
        """Return the multiple of the first batch size for the next step."""
        growth = self._prepare(trainer)
        step = trainer.global_step
        if self.when == "planned":
            return growth.factor(step, epoch)
        scale = monitor_of(trainer).noise_scale
        is_due = step - self._last_switch >= self.every and 2 * self._factor <= growth.largest
        pays = scale is not None and scale.low > self.batch_size
        return 2 * self._factor if is_due and pays else self._factor

    def _switch(self, trainer: Trainer, factor: int) -> None:
        before = self.batch_size
        self._factor = factor
        self._last_switch = trainer.global_step
        if self.lr == "scale":
            scale = math.inf if self.critical is None else max(self.critical - 2, 0.0)
            if self.critical is None and (found := monitor_of(trainer).noise_scale) is not None:
                scale = found.low if math.isinf(found.high) else max(found.value, 0.0)
            self._lr_factor /= steps_ratio(scale, before, self.batch_size)
        self._log(trainer)

    def _scale_lr(self, optimizer: Optimizer, *_: Any) -> None:
        override(optimizer, [{"lr": x["lr"] * self._lr_factor} for x in optimizer.param_groups])

    def _log(self, trainer: Trainer) -> None:
        values = dict(zip(self.metric_keys, (self.batch_size, self._lr_factor), strict=True))
        renamed = self._reporter.under_own_keys(trainer, values)
        log_metrics(trainer, renamed, num_uncounted=1)  # beside the loss of the next step

    def _release(self, trainer: Trainer) -> None:
        for handle in self._handles:
            handle.remove()
        self._handles = []
        for optimizer in trainer.optimizers:
            restore(optimizer)
        if self._growth is not None:
            trainer.accumulate_grad_batches = self._accumulated
        if self._data is not None:
            self._data.restore()
        self._growth = None
        self._data = None

    def _introduction(self) -> MessageLike:
        every = self.unit if self.every == 1 else f"{self.every} {self.unit}s"
        if self.plan is not None:
            how = describe_plan(self.plan, self.unit)
        elif self.when == "noise_scale":
            how = f"doubled when the noise scale exceeds it, at most once every {every}"
        else:
            how = f"doubled after every {every}"
        by = "by accumulating batches" if self.mode == "accumulate" else "by loading larger batches"
        lr = "learning rate as scheduled" if self.lr == "keep" else "learning rate scaled with it"
        size = "the loader's batch size"
        if self._is_counted:
            size = f"{self.batch_size} samples per step"
        return f"{size}, {how}" + detail(f", {by}") + f"; {lr}"


def _restore_lr(optimizer: Optimizer, *_: Any) -> None:
    restore(optimizer)


def _batch_limit(trainer: Trainer) -> float:
    limit = trainer.limit_train_batches
    return limit if isinstance(limit, int) else math.inf
