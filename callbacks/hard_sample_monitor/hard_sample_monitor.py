"""The callback that ranks training samples by their mean loss."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from dataclasses import asdict
from typing import Any, ClassVar

from lightning.pytorch import LightningModule, Trainer
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._inputs.validation import warn_at_user_line, warn_no_effect
from lightning_sgd._lightning.signals import is_requeueing
from lightning_sgd._run.finding import Finding, with_caveat, with_details
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.run import Run
from lightning_sgd._tensors.batches import map_leaves
from lightning_sgd._tensors.distributed import gather_numbers
from lightning_sgd.callbacks._monitoring.messages import idle_finding
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.origins import assuming_random_labels
from lightning_sgd.callbacks.hard_sample_monitor.capture import LossCapture, capture_obstacle
from lightning_sgd.callbacks.hard_sample_monitor.findings import (
    find_failures,
    find_failures_of_rank,
    judge_scores,
)
from lightning_sgd.callbacks.hard_sample_monitor.outputs import publish
from lightning_sgd.callbacks.hard_sample_monitor.table import SampleTable, exchange
from lightning_sgd.callbacks.priority_sampling import PrioritySampling
from lightning_sgd.functional.sampling.relative_losses import RunningLoss

EXCHANGE_EVERY = 256
"""Most batches whose losses stay on the device."""


@check_arguments
class HardSampleMonitor(Monitor):
    """Find wrong labels and corrupt samples: rank the training samples by their loss, averaged over training.

    A model fits a mislabeled sample late or never, so its mean loss stays high. The losses are those of the real
    training steps: a sample's loss is the one that it would have in a batch of its own. That is checked on the step,
    and a loss for which it fails causes a warning; :func:`~lightning_sgd.priority_mean` then states the losses. With
    in-batch negatives, a pair's loss is its row. There is no extra forward pass, no sample is dropped, and training
    is bitwise identical, except that a compiled loss gets a graph break. The closing message names the samples to
    inspect, first those whose loss is not finite. It says if a class is hard as a whole, or the run too short to tell.

    :attr:`scores` has the mean loss for each index of the training data set, and :attr:`ranking_scores` what the
    samples are ranked by. These are equal for a loss over classes. Any other loss may fall by orders of magnitude, so
    it is taken relative to its running mean over about 256 samples.

    At the end, ``hard_samples.csv`` in the run's folder lists all samples, hardest first, ``hard_samples.pt`` holds the
    same as tensors, and ``lightning-sgd report`` shows the 32 hardest with their image or text, label and prediction.
    Trackers get only the indices and scores.
    The training data must come from one ``DataLoader`` over a map-style data set, with any sampler; otherwise the
    monitor warns and stays idle.

    Every rank keeps 16 or 20 bytes per sample on the host, up to 52 for a loss of several sums, and so does a
    checkpoint. Ranks exchange their losses every 256 batches, and at each measurement, epoch and checkpoint.

    =========================== ==========================================
    key                         meaning
    =========================== ==========================================
    ``hard_samples/scored``     fraction of the samples that have a score
    ``hard_samples/mean_score`` mean of their mean losses
    ``hard_samples/max_score``  largest mean loss of a sample
    =========================== ==========================================

    Args:
        every_n_steps: Interval of logging, in optimizer steps. Every batch is scored regardless.
        every_n_epochs: Interval of logging, in epochs; by default every epoch.
        max_overhead: Time budget of logging, as a fraction of the training time; ``null`` sets no limit.
        save_figure: Save the hardest images as a figure. Requires the ``report`` extra.

    Raises:
        ValueError: If an argument is out of range, or the run uses ``PrioritySampling``.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> monitor = HardSampleMonitor()
        >>> trainer = Trainer(callbacks=[monitor], logger=False)
        >>> monitor.ranking_scores  # after `fit`, its `nan_to_num().topk(100).indices` are the suspects
        tensor([])
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "hard_samples/scored",
        "hard_samples/mean_score",
        "hard_samples/max_score",
    )
    _measures_weights = False
    _failed_capture: LossCapture | None = None
    """From an exception until the findings are made, with the losses that were not exchanged."""
    _saves_measurements = False

    def __init__(
        self,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.02,
        save_figure: bool = True,
    ) -> None:
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        self.save_figure = save_figure
        self._table = SampleTable.empty(0)
        self._loss_history: dict[str, Any] = {}
        self._capture: LossCapture | None = None
        self._has_trained = False
        self._has_warned = False

    @property
    def scores(self) -> Tensor:
        """The mean loss of each sample, of shape ``(len(dataset),)``, as of the last exchange; NaN if it has none."""
        self._fetch_results()
        return self._table.scores

    @property
    def ranking_scores(self) -> Tensor:
        """What the samples are ranked by, which is the mean loss for a classifier, and else the mean relative loss."""
        self._fetch_results()
        return self._table.ranking_scores

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Begin to observe, before Lightning first iterates over the training data."""
        super().setup(trainer, pl_module, stage)
        if stage != "fit":
            return
        if any(isinstance(each, PrioritySampling) for each in trainer.callbacks):  # type: ignore[attr-defined]  # set by a connector
            raise deliberate(
                ValueError(
                    "Expected `callbacks` without PrioritySampling beside HardSampleMonitor, got both. Priority "
                    "sampling trains more on wrong labels, which hides them: check the labels in a run without it."
                )
            )
        self._release()
        self._capture = LossCapture(trainer, pl_module)
        self._failed_capture = None
        self._has_trained = False
        self._has_warned = False

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Check the data, and print the start message."""
        self._check_data(trainer)
        Run.of(trainer).share_folder()
        if self._capture is not None:
            self._capture.listener.checks.history = deepcopy(self._loss_history)
        super().on_train_start(trainer, pl_module)

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Check the data again, since Lightning may have reloaded them."""
        self._exchange(trainer)
        self._check_data(trainer)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Look up the samples of the batch."""
        if self._capture is not None and self._unsupported is None:
            self._capture.begin_batch()

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Keep the losses of the batch."""
        self._has_trained = True
        if (capture := self._capture) is not None:
            capture.end_batch()
            if capture.problem and not self._has_warned:
                self._has_warned = True
                warn_no_effect(
                    f"HardSampleMonitor cannot score a batch, because {capture.problem}."
                )
        if (trainer.fit_loop.total_batch_idx + 1) % EXCHANGE_EVERY == 0:
            self._exchange(trainer)
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)
        self._warn_of_findings(trainer, pl_module)  # a checkpoint exchanges losses, too

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Add the losses that are still on the devices, unless ranks may be at different batches."""
        if self._capture is not None and (trainer.world_size == 1 or not is_requeueing(trainer)):
            self._exchange(trainer)
            if "callbacks" in checkpoint:
                checkpoint["callbacks"][self.state_key] = self.state_dict()

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Remove the patches. A checkpoint must not wait for ranks that may be gone."""
        if trainer.world_size == 1:
            with suppress(Exception):  # the device may have failed, which the original error says
                self._exchange(trainer)
        if trainer.interrupted and self._reporter.is_running:
            self._failed_capture = self._capture
        self._release()

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Remove the patches."""
        self._release()

    def _can_measure(self, trainer: Trainer, pl_module: LightningModule) -> bool:
        """Return whether there has been a batch to score."""
        return self._has_trained and super()._can_measure(trainer, pl_module)

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Exchange the losses, and summarize the scores."""
        self._exchange(trainer)
        scores = self._table.scores[self._table.counts > 0]
        if not len(scores):
            return {}
        values = len(scores) / len(self._table.counts), float(scores.mean()), float(scores.max())
        return dict(zip(self.metric_keys, values, strict=True))

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Say how many samples are scored."""
        return f"scores {len(self._table.counts)} samples" + detail(
            " by their mean loss, summarized"
        )

    def _final_results(
        self, trainer: Trainer, pl_module: LightningModule
    ) -> tuple[list[Finding], str]:
        """Write the files first, so that a subclass can read them."""
        self._exchange(trainer)
        if not (self._table.counts.any() or self._table.failures):
            problem = self._unsupported or (self._capture and self._capture.problem)
            return [
                idle_finding(problem or "there was no finite loss", was_warned=bool(problem))
            ], ""
        files = ""
        if Run.of(trainer).saves_files and not self._unsupported:
            suffix = self._reporter.instance(trainer).suffix
            files = publish(trainer, self._table, self.save_figure, suffix)
        return self.compute_findings(trainer, pl_module), files

    @property
    def _hook_seconds(self) -> None:
        """The capture of the losses is not timed; the time budget covers logging only."""

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Say which samples to inspect, and what makes the ranking doubtful."""
        table = self._table
        capture = self._capture or self._failed_capture
        finding, *others = judge_scores(trainer, table)
        if (scored := int(table.counts.count_nonzero()) / len(table.counts)) < 0.995:
            add = with_details if table.failures else with_caveat
            finding = add(finding, f"{scored:.0%} of the samples were scored.")
        if num := table.num_not_finite:
            finding = with_details(finding, f"{num} losses were not finite, and are left out.")
        if capture is not None and capture.left_out:
            finding = with_details(finding, f"The scores leave out {capture.left_out}.")
        if capture is not None and capture.assumed_order:
            finding = with_caveat(finding, "Assumes `collate_fn` keeps the order.")
        if table.num_relabeled and not table.has_changing_classes:
            finding = assuming_random_labels(finding)
        return [finding, *others]

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        if not self._table.failures or self._reporter.has_warned_of("non_finite_loss"):
            return []
        return [find_failures(trainer, self._table)]

    def _interpret_so_far(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Judge the scores as of the last exchange."""
        if trainer.world_size == 1:  # a spawned rank has had no `on_exception`
            self._exchange(trainer)
        if not (self._table.counts.any() or self._table.failures):
            return []
        return self.compute_findings(trainer, pl_module)

    def _findings_of_rank(self, trainer: Trainer) -> list[Finding]:
        """Name the samples that have failed since the last exchange, also in a step that has raised."""
        capture = self._capture or self._failed_capture
        self._failed_capture = None
        if capture is None or self._unsupported or self._table.is_ruined:
            return []
        table = self._table.with_failures_of(capture.pending_losses())
        return [find_failures_of_rank(trainer, table)] if table.failures else []

    def reset(self) -> None:
        """Clear the scores."""
        self._table = SampleTable.empty(0)
        self._loss_history = {}

    def state_dict(self) -> dict[str, Any]:
        """Return the scores as of the last exchange."""
        own = {"table": asdict(self._table), "loss_history": self._loss_history}
        return {**super().state_dict(), **own}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the scores."""
        super().load_state_dict(state_dict)
        table = dict(map_leaves(_copy_to_host, state_dict["table"]))
        table["running"] = RunningLoss(**table.get("running", {}))
        self._table = SampleTable(**table)
        self._table.failures = dict(self._table.failures)
        self._loss_history = state_dict.get("loss_history", {})

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the patches of the running ``fit``."""
        return {**self.__dict__, "_capture": None, "_failed_capture": None}

    def _release(self) -> None:
        if self._capture is not None:
            self._capture.close()
        self._capture = None

    def _check_data(self, trainer: Trainer) -> None:
        """Agree on an obstacle, or fit the table to the data set. Called on all ranks."""
        obstacle = capture_obstacle(trainer)
        loader = trainer.train_dataloader
        size = -1 if obstacle else len(loader.dataset)  # type: ignore[union-attr]  # a DataLoader
        if any(other != [size] for other in gather_numbers(trainer, [size])):
            obstacle = (
                obstacle or "the ranks have different data sets; check the labels on one device"
            )
        if obstacle and not self._unsupported and self._has_trained:
            warn_no_effect(f"HardSampleMonitor is idle from now on, because {obstacle}.")
        self._unsupported = obstacle
        if obstacle is None and size != len(self._table.counts):
            if self._table.counts.any():
                warn_at_user_line(
                    f"HardSampleMonitor starts with new scores, because the data set has {size} samples now and had "
                    f"{len(self._table.counts)} before."
                )
            self._table = SampleTable.empty(size)

    def _exchange(self, trainer: Trainer) -> None:
        """Enter the losses of all ranks into the table. Called on all ranks."""
        if self._capture is None or self._unsupported is not None:
            return
        capture = self._capture
        was_consistent = not self._table.has_changing_classes
        visits = capture.visits
        corrections = capture.corrections
        capture.visits = {}
        capture.corrections = {}
        num = self._table.update(exchange(trainer, visits, corrections), trainer.world_size)
        self._loss_history = deepcopy(capture.listener.checks.history)
        if num and trainer.is_global_zero:
            warn_at_user_line(
                f"HardSampleMonitor discards {num} earlier losses, because a later batch showed that a factor or the "
                "padding of the loss depends on the batch in another way than it seemed."
            )
        if was_consistent and self._table.has_changing_classes and trainer.is_global_zero:
            warn_at_user_line(
                "HardSampleMonitor saw the label of a sample change. Unless labels are meant to vary, losses are going "
                "to the wrong samples: call `seed_everything` before the data are split. Data that change between "
                "epochs, and rows that are reordered outside of torch, are not supported."
            )


def _copy_to_host(leaf: Any) -> Any:
    return leaf.to("cpu", copy=True) if isinstance(leaf, Tensor) else leaf
