"""The callback that skips bad steps."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from typing import Any, ClassVar

import torch.distributed as dist
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.optim.optimizer import register_optimizer_step_pre_hook

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._lightning.plugins import ddp_comm_state
from lightning_sgd._run.finding import Finding
from lightning_sgd._run.folders import file_names, log_folder, path_of
from lightning_sgd._run.log import is_log_due, log_metrics
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.protocols import SkipsSteps
from lightning_sgd._run.reporter import HasFindings, Reporter
from lightning_sgd._run.run import Run
from lightning_sgd._tensors.distributed import gather_texts
from lightning_sgd._tensors.shards import USE_FSDP2, refuse_flattened_model
from lightning_sgd.callbacks.skip_bad_steps.guard import StepGuard
from lightning_sgd.callbacks.skip_bad_steps.skips import (
    BadStep,
    StepLog,
    skips_finding,
    spikes_finding,
)
from lightning_sgd.functional.noise.bad_steps import MAX_BAD_STEPS, StepHistory
from lightning_sgd.functional.noise.spikes import WINDOW

FOLDER = "bad_batches"


@check_arguments
class SkipBadSteps(HasFindings, TrainerCallback):
    """Skip optimizer steps whose gradient is not finite, and report their cause.

    A skipped step changes neither the weights, the optimizer state nor the running statistics of normalization layers.
    ``global_step`` and the schedulers advance, as when a ``GradScaler`` skips a step. A spike of the gradient norm is
    reported too, but it is trained on, because rare and healthy data causes spikes.

    Ranks that average their gradients skip together, and a replica of a strategy such as ``local_sgd`` skips alone. If
    48 of the last 64 steps were bad, the run ends with a ``RuntimeError``.

    ``findings`` has the steps, with the ranks and the layer that caused them. The batches of the first five of each
    kind are saved in ``bad_batches`` in the run's folder.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``skipped/steps``
          - skipped steps so far, added up over replicas that skip alone

    Cost: one read of the gradient and one wait for the device per step, and a copy of the batch and of small buffers.

    Args:
        max_norm: Also skip steps whose gradient norm, before clipping, exceeds this value.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[SkipBadSteps()], logger=False)

    Reference:
        Rewon Child. Very Deep VAEs Generalize Autoregressive Models and Can Outperform Them on Images. ICLR, 2021.
    """

    metric_keys: ClassVar[tuple[str, ...]] = ("skipped/steps",)

    skips_bad_steps = True
    """Read by the monitors, whose findings otherwise recommend this callback."""

    def __init__(self, *, max_norm: float | None = None) -> None:
        remedy = "Use null to skip only the steps that are not finite."
        expect(max_norm is None or max_norm > 0, "max_norm", "positive", max_norm, remedy)
        self.max_norm = max_norm
        self._histories: dict[int, StepHistory] = {}
        self._log = StepLog()
        self._spikes = StepLog()
        self._guard: StepGuard | None = None
        self._attached = ExitStack()
        self._last_logged: tuple[int, int] | None = None  # the step and the count
        self._reporter = Reporter(self)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Forget an earlier run, unless this ``fit`` continues it. Lightning restores a checkpoint after this hook."""
        expect_supported(trainer, self)
        if stage == "fit" and trainer.global_step == 0:
            self._histories = {}
            self._log = StepLog()
            self._spikes = StepLog()

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject a strategy under which no step can be skipped."""
        self._reporter.begin_fit(trainer)
        reject_unsupported(trainer)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Begin to judge the steps."""
        preflight(trainer, self)
        self._last_logged = None
        folder = path_of(gather_texts(trainer, log_folder(trainer))[0], FOLDER)
        guard = StepGuard(trainer, self._histories, self._log, self._spikes, self.max_norm, folder)
        self._guard = guard
        if isinstance(trainer.strategy, SkipsSteps):
            trainer.strategy.allow_skips(self._is_bad)
        # Not `wrap`: a data module pickles its trainer for spawned loader workers.
        plugin = trainer.precision_plugin
        patches = self._attached.enter_context(Patches())
        patches.replace(plugin, "optimizer_step", partial(self._step, plugin.optimizer_step))
        self._attached.enter_context(register_optimizer_step_pre_hook(guard.before_any_step))
        above = "" if self.max_norm is None else f", or has a norm above {self.max_norm:g}"
        self._reporter.announce_start(trainer, f"skips steps whose gradient is not finite{above}.")

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Keep what a bad step needs."""
        if self._guard is not None:
            self._guard.begin_batch(batch, batch_idx)

    def on_before_backward(
        self, trainer: Trainer, pl_module: LightningModule, loss: Tensor
    ) -> None:
        """Keep the loss, which is read only if the step is bad."""
        if self._guard is not None:
            self._guard.judge.losses.append(loss.detach())

    def on_after_backward(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure the gradients now, if the module may clip them before the step."""
        if self._guard is not None and not pl_module.automatic_optimization:
            self._guard.judge.read_unclipped()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Log the count, warn of the first bad step, and end a run that has diverged."""
        if self._guard is None:
            return
        if is_log_due(trainer):
            self._guard.fetch()
            self._log_count(trainer, num_uncounted=1)
            self._warn(trainer)
        if (last_skip := self._guard.last_skip) is not None:
            self._reject_divergence(trainer, last_skip)
            if not self._reporter.early_warnings:
                self._warn(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Report the skipped steps and the spikes of all ranks."""
        folder = "" if self._guard is None else self._guard.folder
        self._release()
        self._log.gather(trainer)
        self._spikes.gather(trainer)
        self._log_count(trainer, num_uncounted=0)
        files = ""
        with Run.of(trainer).reporting(f"{folder} cannot be listed"):
            if trainer.is_global_zero and self._findings_so_far(trainer) and file_names(folder):
                files = f"Batches: {folder}"
        self._reporter.report(trainer, self._restored_findings(trainer), files=files)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Remove the patch and the hook, and read what the other ranks have skipped."""
        guard = self._guard
        self._release()
        if guard is not None:
            guard.fetch()

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Remove the patch and the hook, if the training has ended without its hooks."""
        if stage == "fit":
            self._release()

    def state_dict(self) -> dict[str, Any]:
        """Return the recent norms, and the records of skipped steps and spikes."""
        histories = {index: asdict(each) for index, each in self._histories.items()}
        return {
            "histories": histories,
            "skips": self._log.state_dict(),
            "spikes": self._spikes.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`. During training, it is that of another replica, whose skips are not ours."""
        self._histories.clear()
        for index, history in state_dict["histories"].items():
            self._histories[index] = StepHistory(**history)
        if self._guard is None:
            self._log.load_state_dict(state_dict["skips"])
            self._spikes.load_state_dict(state_dict.get("spikes", {}))

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to a running ``fit``."""
        return vars(self) | {"_guard": None, "_attached": ExitStack()}

    def _step(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if self._guard is None:
            return original(*args, **kwargs)
        return self._guard.step(original, *args, **kwargs)

    def _is_bad(self, optimizer: Any) -> bool:
        return self._guard is not None and self._guard.is_bad(optimizer)

    def _release(self) -> None:
        self._attached.close()
        self._guard = None

    def _log_count(self, trainer: Trainer, num_uncounted: int) -> None:
        entry = trainer.global_step, self._log.count
        if entry != self._last_logged:  # as it may be at the end of training
            self._last_logged = entry
            log_metrics(trainer, {"skipped/steps": float(self._log.count)}, num_uncounted)

    def _warn(self, trainer: Trainer) -> None:
        if self._log.count:
            finding = skips_finding(self._log, trainer.world_size)
            self._reporter.warn_now(trainer, finding)
            self._reporter.store_warnings(trainer, [finding])

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        return [each for each in self._restored_findings(trainer) if each.severity != "ok"]

    def _restored_findings(self, trainer: Trainer) -> list[Finding]:
        spikes = [spikes_finding(self._spikes, trainer.world_size)] if self._spikes.count else []
        return [skips_finding(self._log, trainer.world_size), *spikes]

    def _reject_divergence(self, trainer: Trainer, last_skip: BadStep) -> None:
        for history in self._histories.values():
            if history.has_diverged:
                history.were_bad = []  # for a run that resumes with a remedy
                raise deliberate(
                    RuntimeError(
                        f"Training has diverged: {MAX_BAD_STEPS} of the last {WINDOW} steps were bad, and have been "
                        f"skipped. At step {last_skip.step}, {last_skip.describe(trainer.world_size)}. Check the "
                        f"data and `{FOLDER}` in the run's folder, or resume with a lower learning rate."
                    )
                )


def reject_unsupported(trainer: Trainer) -> None:
    """Raise if the gradient is out of reach, or stays in the state of a communication hook."""
    strategy = trainer.strategy
    expect(
        not strategy.handles_gradient_accumulation,
        "strategy",
        "one that leaves the optimizer step to Lightning, with SkipBadSteps",
        Words(type(strategy).__name__),
        USE_FSDP2,
    )
    refuse_flattened_model(trainer.lightning_module, "SkipBadSteps")
    if dist.is_available() and (state := ddp_comm_state(strategy)) is not None:
        from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState

        expect(
            not (
                isinstance(state, PowerSGDState) and (state.use_error_feedback or state.warm_start)
            ),
            "ddp_comm_state",
            "without memory of earlier gradients, with SkipBadSteps",
            Words("PowerSGD with error feedback or a warm start"),
            "A NaN would stay in it. To send fewer bytes, use the strategy `local_sgd_int2`.",
        )
