"""Monitor the rank of weight matrices, and of the features that enter them, during training."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from statistics import fmean
from typing import TYPE_CHECKING, Any, ClassVar, Literal

import torch
from lightning.pytorch import LightningModule, Trainer
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._inputs.validation import (
    NoEffectWarning,
    expect,
    expect_switch,
    warn_outside_intended_use,
)
from lightning_sgd._lightning.loops import is_accumulating
from lightning_sgd._run.finding import Finding, with_caveat, with_details
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.preflight import ENOUGH_MEASUREMENTS
from lightning_sgd._tensors.distributed import reduce_sum
from lightning_sgd._tensors.shards import free_gathered_weights, is_sharded, refuse_flattened_model
from lightning_sgd.callbacks._monitoring.budget import Sizes
from lightning_sgd.callbacks._monitoring.messages import with_progress
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.too_few import with_too_few
from lightning_sgd.callbacks.rank_monitor.adapters import AdapterRank, judge_adapters
from lightning_sgd.callbacks.rank_monitor.bound import BoundTracker
from lightning_sgd.callbacks.rank_monitor.feature_findings import (
    describe_extremes,
    find_feature_problems,
    rule_out_collapse,
)
from lightning_sgd.callbacks.rank_monitor.feature_monitor import FeatureMonitor
from lightning_sgd.callbacks.rank_monitor.findings import (
    MIN_STEPS,
    find_dead_matrices,
    find_diverged_matrices,
    with_trend,
)
from lightning_sgd.callbacks.rank_monitor.heat_map import STEM, draw_heat_map
from lightning_sgd.callbacks.rank_monitor.history import RankHistory, mean_over_alive
from lightning_sgd.callbacks.rank_monitor.rotation import Rotation, estimate_cost
from lightning_sgd.functional.spectra.rank_measures import SpectralNorm
from lightning_sgd.functional.spectra.spectral_stats import (
    CHEAPEST,
    Measure,
    SpectralMeasures,
    StatsMethod,
)
from lightning_sgd.functional.spectra.weight_matrices import (
    LoRAUpdate,
    WeightMatrix,
    search_matrices,
    without_frozen,
    without_unreadable,
)

if TYPE_CHECKING:
    from matplotlib.figure import Figure

NORM: Literal["frobenius_norm"] = "frobenius_norm"
MIN_SIDE = 8
SIZES = Sizes(full=16, smallest=4, final=16)
"""In sixteenths of the work. With less than a quarter, a mean would consist almost entirely of old values."""


@check_arguments
class RankMonitor(Monitor):
    r"""Log the rank of weight matrices and of their input features, and warn of a collapse.

    Mini-batch SGD with weight decay moves weight matrices towards low rank, the more so the larger learning rate and
    decay. For each matrix, the singular values :math:`\sigma_1 \ge \sigma_2 \ge \dots` give

    .. math::
        \mathrm{rank}_\tau = \#\{i : \sigma_i / \|W\|_F > \tau\}, \quad
        \text{stable rank} = \frac{\sum\sigma^2}{\sigma_1^2}, \quad
        \text{effective rank} = e^{-\sum p \log p},\ p = \frac{\sigma}{\sum\sigma},

    and more, see ``measures``. Low rank is no sign of quality: the authors find a marginal effect on test performance.

    A LoRA adapter counts as one matrix, its update B·A, whose singular values are computed from the factors. Frozen
    matrices are left out until a measurement finds them trainable; a matrix that is frozen later keeps its last values.

    The features that enter each layer, and the outputs of the model, are read on rank 0, in the training steps before a
    measurement and in the first batch of each validation. A warning says if the model, or one of its networks, gives
    the same output for every input, or if a layer has no live unit. Wide outputs of a low rank get a finding too.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``rank/<measure>``
          - mean over the matrices that are not dead, such as ``rank/stable_rank``, ``rank/effective_rank``, or
            ``rank/rank_0.01`` for ``rank`` with the threshold 0.01
        * - ``rank/frobenius_norm``
          - mean Frobenius norm, always logged: the other measures do not depend on the scale
        * - ``rank/num_dead``
          - matrices that are not finite or have shrunk to a millionth of their first norm
        * - ``rank/rank_utilization``
          - effective rank of B·A divided by r, averaged over the LoRA adapters
        * - ``rank/feature_rank``
          - RankMe of at most 256 rows of one batch's features, averaged over the layers
        * - ``rank/feature_variation``
          - fraction of the squared norm of these rows that varies between them, averaged over the layers
        * - ``rank/dead_fraction``
          - fraction of the input units that are zero in all rows (at least 32), averaged over the layers
        * - ``rank/num_collapsed``
          - layers whose input or output has certainly collapsed or died
        * - ``rank/output_rank/<layer>``, ``rank/output_width/<layer>``
          - RankMe of at most 256 rows of a last layer's output, and the number of its units
        * - ``rank/<measure>/<matrix>``
          - the measure of one matrix, or of its layer's features, with ``log_layers``
        * - ``rank/bound_<eps>``, ``rank/bound_vacuous_<eps>``
          - with ``log_bound``, the theoretical bound on the relative rank, and the fraction of matrices for which it
            is vacuous

    ``findings`` says whether anything collapsed, how much of r the adapters use, and which rank fell most. A heat map
    shows all matrices.

    Cost: about m²n + 4/3·m³ operations per m × n matrix with m ≤ n, or 2(m + n)r² per adapter, divided among the ranks,
    and a few small collectives. The first and the final measurement cover all matrices. Those in between take them in
    rotation if ``max_overhead`` requires it; the means then use the latest value of each matrix. Training is bitwise
    identical with and without the monitor.

    Args:
        measures: Which measures to take: ``rank``, ``hard_rank``, ``energy_rank``, ``stable_rank``,
            ``effective_rank``, ``participation_ratio``, ``nuclear_ratio``, ``intrinsic_dimension``, ``spectral_norm``.
        tol: Thresholds of ``rank`` [τ]; the number means nothing without its threshold.
        tol_norm: Norm that the thresholds refer to: ``fro`` as in the paper, or ``spectral``.
        include: Patterns such as ``encoder.*`` that select the matrices to measure; all by default.
        exclude: Patterns of names to exclude.
        min_side: Minimum number of rows and of columns of a matrix; an adapter's r may be smaller.
        every_n_steps: Measurement interval in optimizer steps, instead of ``every_n_epochs``.
        every_n_epochs: Measurement interval in epochs; by default 1, or a quarter of a short run.
        full_every_n_looks: Take all measures at every n-th interval and every quarter of the run, and only stable rank
            and norms in between. Applies only if taking all measures takes more than 0.1 s.
        method: How to get the singular values: ``auto`` for the cheapest way that is accurate enough, ``gram``,
            ``svd``, ``sketch`` for lower bounds, or ``cheap`` for stable rank and participation ratio without any.
        log_layers: Log every matrix, not only the mean.
        log_bound: Also log what batch size, learning rate and decay imply: ``rank/bound_<eps>``, the bound on
            ``rank`` relative to the short side, mean over matrices for which it is below one, and
            ``rank/bound_vacuous_<eps>``, the fraction of matrices for which it says nothing. For SGD and MaSS
            without a GradScaler.
        bound_eps: Thresholds of the bound [ε].
        max_overhead: Time budget, as a fraction of the training time; null measures everything at every interval.
            The features of training steps have a second budget of this size.
        save_figure: Save a heat map to the run's folder and to loggers that support figures. Requires the
            ``report`` extra.
        include_frozen: Also measure frozen matrices, and include them in the means.
        measure_features: Also measure the inputs of layers and the model's outputs, in no further forward pass.

    Raises:
        ValueError: If an argument is out of range, or the selection that was set leaves no matrix.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[RankMonitor(every_n_steps=100)], logger=False)

    Reference:
        Tomer Galanti, Zachary S. Siegel, Aparna Gupte, Tomaso Poggio. SGD and Weight Decay Secretly Minimize the Rank
        of Your Neural Network. CPAL 2025.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "rank/rank_*",
        "rank/stable_rank",
        "rank/effective_rank",
        "rank/frobenius_norm",
        "rank/num_dead",
        "rank/feature_rank",
        "rank/feature_variation",
        "rank/dead_fraction",
        "rank/num_collapsed",
        "rank/output_rank/*",
        "rank/output_width/*",
        "rank/bound_*",
        "rank/*/*",
    )

    _has_history = True

    def __init__(
        self,
        measures: Sequence[Measure] = ("rank", "stable_rank", "effective_rank"),
        tol: Sequence[float] = (1e-3, 1e-2, 5e-2),
        tol_norm: SpectralNorm = "fro",
        include: Sequence[str] | None = None,
        exclude: Sequence[str] | None = None,
        min_side: int = MIN_SIDE,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        full_every_n_looks: int = 10,
        method: StatsMethod = "auto",
        log_layers: bool = False,
        log_bound: bool = False,
        bound_eps: Sequence[float] = (0.1, 0.01),
        max_overhead: float | None = 0.01,
        save_figure: bool = True,
        include_frozen: bool = False,
        *,
        measure_features: bool = True,
    ) -> None:
        expect_switch(measure_features, "measure_features")
        expect_switch(include_frozen, "include_frozen")
        expect(
            full_every_n_looks >= 1,
            "full_every_n_looks",
            "at least 1",
            full_every_n_looks,
            "With 1 every measurement includes all measures.",
        )
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        self._schedule.budget.full_every = full_every_n_looks
        wanted: tuple[Measure, ...] = tuple(dict.fromkeys((*measures, NORM)))
        self.spectra = SpectralMeasures(measures=wanted, tol=tol, tol_norm=tol_norm, method=method)
        cheap = tuple(measure for measure in wanted if measure in CHEAPEST)
        self.norms = SpectralMeasures(measures=cheap, method="cheap")
        self._schedule.budget.has_cheap_measurement = cheap != wanted
        if not log_bound:  # the bound needs the current norm of every matrix
            self._schedule.budget.sizes = SIZES
        self.include = include
        self.exclude = exclude
        self.min_side = min_side
        self.log_layers = log_layers
        self.log_bound = log_bound
        self.bound_eps = bound_eps
        self.save_figure = save_figure
        self.include_frozen = include_frozen
        self.measure_features = measure_features
        self._feature_monitor = FeatureMonitor()
        self.matrices: list[WeightMatrix] = []
        self._selected: list[WeightMatrix] = []  # frozen ones included
        self._max_ranks: list[int] = []
        self._names: list[str] = []  # of the columns of the history
        self._rotation = Rotation()
        self._is_sharded = False
        self.history = RankHistory(self.spectra.keys, self.norms.keys)
        self.bound: BoundTracker | None = None
        self._bound_state: dict[str, Any] | None = None

    def reset(self) -> None:
        """Clear history and bound."""
        self.history.clear()
        self._feature_monitor.tracker.load_state_dict({})
        self._bound_state = None
        self._names = []
        self._rotation = Rotation()

    def _identity(self) -> dict[str, Any]:
        """Return the measures, the selection of matrices, and the interval."""
        identity: dict[str, Any] = {
            "keys": list(self.spectra.keys),
            "include": self.include,
            "exclude": self.exclude,
            "min_side": self.min_side,
            "every": self._schedule.budget.every,
            "unit": self._schedule.unit,
        }
        # Only if set: existing checkpoints have keys without it.
        if self.include_frozen:
            identity["include_frozen"] = True
        return identity

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Find the weight matrices."""
        super().on_fit_start(trainer, pl_module)
        refuse_flattened_model(pl_module, "RankMonitor")
        self._is_sharded = any(map(is_sharded, pl_module.parameters()))
        self._selected = search_matrices(pl_module, self.include, self.exclude, self.min_side)
        self.matrices = self._wanted()
        self._feature_monitor.tracker.observer.failure = None
        self._feature_monitor.tracker.track(self.matrices)  # for the sanity check
        given_min_side = None if self.min_side == MIN_SIDE else self.min_side
        with self._inferring(self.include, self.exclude, given_min_side):
            self._expect_matrices(pl_module)

    def _expect_matrices(self, pl_module: LightningModule) -> None:
        if self.matrices:
            return
        settings = f"`min_side`={self.min_side}"
        remedy = "Lower `min_side`"
        if self.include is not None:
            settings += f", `include`={self.include!r}"
        if self.exclude is not None:
            settings += f", `exclude`={self.exclude!r}"
        if self.include is not None or self.exclude is not None:
            remedy += " or widen the patterns"
        raise deliberate(
            ValueError(
                "Expected RankMonitor to find a weight matrix with at least `min_side` rows and columns "
                f"({settings}), got none in {type(pl_module).__name__}. {remedy}."
            )
        )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Choose the matrices, prepare the bound and take the first measurement."""
        if self._unsupported:
            super().on_train_start(trainer, pl_module)
            return
        free_gathered_weights(pl_module)  # the bound looks for the parameters of the optimizers
        self._track(self._restored_matrices(pl_module) or self._wanted())
        if not self.include_frozen and not any(matrix.is_trainable for matrix in self._selected):
            warn_outside_intended_use(
                "All matrices that RankMonitor measures are frozen. Lower `min_side` or widen the patterns to reach "
                "trainable ones, or set `include_frozen=True` if this is intended."
            )
        if self.log_bound:
            self.bound = BoundTracker(self.matrices, trainer, self._guard.attempt)
            self.bound.attach_hooks()
            if self._bound_state is not None:
                self.bound.load_state_dict(self._bound_state)
        else:
            self.bound = None
        self._feature_monitor.start(trainer)
        super().on_train_start(trainer, pl_module)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Observe the features of this batch, if it belongs to the first step or a measurement is near."""
        if self._reads_features:
            self._feature_monitor.begin_batch(trainer, batch, batch_idx, self._schedule)

    def on_validation_batch_start(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        """Observe the features of the first batch of a validation within ``fit``."""
        if self._reads_features and trainer.state.fn == "fit" and not dataloader_idx:
            self._feature_monitor.begin_validation_batch(trainer, batch, batch_idx)

    def on_validation_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Judge the features, if they were observed."""
        self._feature_monitor.end_validation_batch(trainer)

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Report a collapse, before ``EarlyStopping`` reads the metrics."""
        self._feature_monitor.tracker.end_validation()
        if self._reads_features and trainer.state.fn == "fit" and not trainer.sanity_checking:
            self._warn_of_collapse(trainer, pl_module)
            # Lightning counts the batch before a validation only after it.
            num_uncounted = 0 if is_accumulating(trainer) else 1
            self._log_changed_count(trainer, num_uncounted)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Measure if it is due, and report a collapse that was confirmed since the last measurement."""
        super().on_train_epoch_end(trainer, pl_module)
        if self._reads_features:
            self._log_changed_count(trainer, num_uncounted=0)

    def on_before_optimizer_step(
        self, trainer: Trainer, pl_module: LightningModule, optimizer: Optimizer
    ) -> None:
        """Record learning rate and decay for the bound."""
        if self.bound is not None:
            self.bound.before_step(optimizer)

    def on_train_batch_end(
        self, trainer: Trainer, pl_module: LightningModule, *args: Any, **kwargs: Any
    ) -> None:
        """Measure if a measurement is due."""
        self._rotation.resume_unfrozen(self.matrices)
        if self.bound is not None:
            self.bound.after_batch()
        self._feature_monitor.end_batch(trainer)
        super().on_train_batch_end(trainer, pl_module, *args, **kwargs)
        # The first measurement of the weights came before any forward pass.
        if self._reads_features and self._feature_monitor.ends_first_step(trainer):
            values = self._record_features(trainer)
            if values:
                self._log_measurement(trainer, values, num_uncounted=1)
        self._warn_of_collapse(trainer, pl_module)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Remove hooks from the modules."""
        self._feature_monitor.tracker.observer.cancel()
        self._feature_monitor.tracker.end_validation()
        if self.bound is not None:
            self.bound.remove_hooks()

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Take all measures, of as many matrices as the budget allows."""
        has_new = self._track_unfrozen(pl_module)
        if self._schedule.budget.begin is None:
            seconds, num_bytes = estimate_cost(self.matrices, self.spectra)
            if self.measure_features:
                num_bytes += self._feature_monitor.tracker.num_bytes
            self._expect_cost(trainer, seconds / trainer.world_size, num_bytes)
        if has_new or not self.history.times:  # every matrix needs a first value
            self._schedule.size = self._schedule.budget.sizes.full
        fraction = self._schedule.size / self._schedule.budget.sizes.full
        chosen = self._rotation.take(self.matrices, fraction)
        table = self._measure(trainer, pl_module, self.spectra, chosen)
        # Frozen matrices that were asked for may change without gradients, as a moving average does.
        if not self.include_frozen and any(matrix.is_trainable for matrix in self.matrices):
            self._rotation.skip_frozen(self.matrices, chosen)
        return self._record(trainer, table, chosen, full=True) | self._record_features(trainer)

    def _measure_cheaply(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Take only the measures that need no singular values but the largest."""
        chosen = self._rotation.take(self.matrices)
        table = self._measure(trainer, pl_module, self.norms, chosen)
        return self._record(trainer, table, chosen, full=False) | self._record_features(trainer)

    def _wanted(self) -> list[WeightMatrix]:
        if self.include_frozen:
            return self._readable(self._selected)
        return self._readable(without_frozen(self._selected))

    def _readable(self, matrices: list[WeightMatrix]) -> list[WeightMatrix]:
        """Return those that can be read, and forget the others."""
        kept = without_unreadable(matrices)
        dropped = {each.name for each in matrices} - {each.name for each in kept}
        self._selected = [each for each in self._selected if each.name not in dropped]
        return kept

    def _restored_matrices(self, pl_module: LightningModule) -> list[WeightMatrix]:
        """Return the matrices of a restored history; empty if there is none, or it belongs to another model."""
        known = {matrix.name: matrix for matrix in self._selected}
        missing = [name for name in self._names if name not in known]
        if missing:
            # Older checkpoints track the factors of adapters separately.
            with warnings.catch_warnings():
                # These are not the user's patterns, and another warning follows.
                warnings.simplefilter("ignore", NoEffectWarning)
                factors = search_matrices(pl_module, missing, None, 1, lora_updates=False)
            known |= {matrix.name: matrix for matrix in factors}
        restored = self._readable([known[name] for name in self._names if name in known])
        if len(restored) < len(self._names):
            warn_outside_intended_use(
                "RankMonitor starts a new history: the checkpoint has other layers."
            )
            self.reset()
            self._schedule.budget.reset()
            return []
        return restored

    def _track(self, matrices: list[WeightMatrix]) -> None:
        self.matrices = matrices
        self._names = [matrix.name for matrix in matrices]
        self._max_ranks = [matrix.max_rank for matrix in matrices]
        self.history.widen(len(matrices))
        self._feature_monitor.tracker.track(matrices)

    def _track_unfrozen(self, pl_module: LightningModule) -> bool:
        """Start tracking the matrices that have become trainable, and return whether there were any."""
        free_gathered_weights(pl_module)
        tracked = set(self._names)
        new = [each for each in self._selected if each.name not in tracked and each.is_trainable]
        new = self._readable(new)
        if new:
            self._track([*self.matrices, *new])
        if self.bound is not None:
            for matrix in new:
                self.bound.append(matrix)
        return bool(new)

    def _record(
        self, trainer: Trainer, table: Tensor, chosen: list[int], full: bool
    ) -> dict[str, float]:
        """Append a table to the history, and return the values to log."""
        is_repeat = self.history.add(trainer.global_step, table, full)
        alive = self.history.alive(table)
        # Adapters are initialised to zero: they have rank 0, but are not dead.
        is_adapter = torch.tensor([isinstance(matrix, LoRAUpdate) for matrix in self.matrices])
        untrained = is_adapter & (self.history.first_norms() == 0)
        averaged = alive if alive.any() else untrained
        means = mean_over_alive(table, averaged).tolist()
        values = {"rank/num_dead": float((~alive & ~untrained).sum())}
        for key, mean, row in zip(self.spectra.keys, means, table.tolist(), strict=True):
            if full or key in self.norms.keys:
                name = metric_key(key)
                values[name] = mean
                if self.log_layers:
                    values |= {f"{name}/{self._names[index]}": row[index] for index in chosen}
        adapters = self._adapters() if full else {}
        if adapters:
            values["rank/rank_utilization"] = fmean(each.utilization for each in adapters.values())
        if not is_repeat:
            values |= self._bounds(table)
        return values

    def _record_features(self, trainer: Trainer) -> dict[str, float]:
        """Measure what was observed, and return the values to log."""
        if not self.measure_features:
            return {}
        return self._feature_monitor.measure(
            trainer, is_final=self._schedule.is_final, log_layers=self.log_layers
        )

    def _warn_of_collapse(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Warn of a collapse as soon as it is certain, also between measurements."""
        if self._feature_monitor.take_confirmation() and self.history.times:
            self._warn_of_findings(trainer, pl_module)

    def _log_changed_count(self, trainer: Trainer, num_uncounted: int) -> None:
        """Log the number of collapsed layers, if batches between measurements have changed it; a collective."""
        tracker = self._feature_monitor.tracker
        end = trainer.global_step if self._schedule.is_final else None
        tracker.share_count(trainer, end)
        if tracker.num_collapsed != self._last_values.get("rank/num_collapsed", 0):
            self._log_measurement(
                trainer, {"rank/num_collapsed": float(tracker.num_collapsed)}, num_uncounted
            )

    @property
    def _reads_features(self) -> bool:
        return self.measure_features and not self._unsupported

    def _measure_if_affordable(self, trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        super()._measure_if_affordable(trainer, *args, **kwargs)
        self._feature_monitor.end_window()
        if kwargs.get("last") and self._reads_features:
            # A validation may have followed the final measurement.
            self._feature_monitor.tracker.share_verdict(trainer, trainer.global_step)
            self._log_changed_count(trainer, num_uncounted=0)

    @property
    def _hook_seconds(self) -> float:
        return self._feature_monitor.seconds

    def _adapters(self) -> dict[int, AdapterRank]:
        """Return the latest effective rank of each adapter, by column."""
        table = self.history.latest()
        if table is None or "effective_rank" not in self.spectra.keys:
            return {}
        used = table[self.spectra.keys.index("effective_rank")].tolist()
        return {
            index: AdapterRank(matrix.name, used[index], matrix.max_rank)
            for index, matrix in enumerate(self.matrices)
            if isinstance(matrix, LoRAUpdate)
        }

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return the measures and the number of matrices."""
        names = ", ".join(key for key in self.spectra.keys if key != NORM)
        text = detail(names, "rank") + f" of {len(self.matrices)} weight matrices"
        num_adapters = sum(isinstance(matrix, LoRAUpdate) for matrix in self.matrices)
        if num_adapters:
            text += f", {num_adapters} of them LoRA updates"
        num_frozen = len({matrix.name for matrix in self._selected} - set(self._names))
        if num_frozen:
            text += f", excluding {num_frozen} frozen"
        if self._schedule.budget.alternates:
            cheap = ", ".join(key for key in self.norms.keys if key != NORM) or "norms"
            text += detail(f", at some intervals only {cheap}")
        if self.bound is None:
            return text
        num_bounded = sum(owner is not None for owner in self.bound.owners)
        if num_bounded:
            return text + f", with a bound for {num_bounded} of them"
        return text + ", the bound is not applicable" + detail(" to this optimizer or precision")

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return whether anything has collapsed or died, and how much of r the adapters use."""
        end = trainer.global_step
        adapters = self._adapters()
        others = [index for index in range(len(self._names)) if index not in adapters]
        names = [self._names[index] for index in others]
        history = self.history.select(others)
        latest = self._feature_monitor.tracker.latest()
        step = max(self._feature_monitor.tracker.times, default=end)

        # The weights come first, as the likely cause of a collapse.
        problems = [
            find_diverged_matrices(history, names),
            find_dead_matrices(history, names),
            *find_feature_problems(self._feature_monitor.tracker, end),
        ]
        adapter_finding = self._judge_adapters(adapters, end)
        findings = [each for each in (*problems, adapter_finding) if each]
        if not any(problems) and all(each.severity != "warning" for each in findings):
            findings += rule_out_collapse(self._feature_monitor.tracker, end)

        # The numbers follow the first verdict.
        verdict = findings.pop(0)
        num_measurements = len(self.history.headline().times)
        if num_measurements >= ENOUGH_MEASUREMENTS and not (any(problems) or adapters):
            verdict = with_trend(verdict, history, names)
        elif others:
            where = "other layers" if adapters else "weights"
            verdict = with_details(verdict, f"In the {where}, {history.describe(names, end)}.")
        verdict = with_details(verdict, describe_extremes(latest, step, end))
        return [with_too_few(verdict, trainer, self._schedule, num_measurements), *findings]

    def _find_warnings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Return a divergence or a collapse. Vanished matrices may yet grow."""
        problems = (
            find_diverged_matrices(self.history, self._names),
            *find_feature_problems(self._feature_monitor.tracker, end=None),
        )
        return [each for each in problems if each]

    def _judge_adapters(self, adapters: dict[int, AdapterRank], step: int) -> Finding | None:
        if not adapters:
            return None
        finding = judge_adapters(list(adapters.values()), is_early=step < MIN_STEPS)
        first_norms = self.history.tables[0][self.spectra.keys.index(NORM)]
        num = sum(bool(first_norms[index] > 0) for index in adapters)
        if num:
            caveat = f"{num} did not start at zero, so their rank is not that of their change in this run."
            return with_caveat(finding, caveat)
        return finding

    def _publish(self, trainer: Trainer) -> str:
        """Publish the heat map."""
        if not self.save_figure:
            return ""
        return self._publish_figure(trainer, self._heat_map, STEM, "rank/heat_map", "heat map")

    def state_dict(self) -> dict[str, Any]:
        """Return the history, and the state of the schedule."""
        return {
            **super().state_dict(),
            **self.history.state_dict(),
            "names": list(self._names),
            "rotation": self._rotation.state_dict(),
            "features": self._feature_monitor.tracker.state_dict(),
            "bound": None if self.bound is None else self.bound.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self.history.load_state_dict(state_dict)
        self._bound_state = state_dict["bound"]
        self._names = list(state_dict["names"])
        self._rotation = Rotation(**state_dict.get("rotation", {}))
        self._feature_monitor.tracker.load_state_dict(state_dict.get("features", {}), self._names)

    def _bounds(self, table: Tensor) -> dict[str, float]:
        if self.bound is None:
            return {}
        self.bound.measure(table[self.spectra.keys.index(NORM)].tolist())
        values = {}
        for eps in self.bound_eps:
            relative = self.bound.bounds(eps)
            values[f"rank/bound_vacuous_{eps:g}"] = 1 - len(relative) / len(self.matrices)
            if relative:
                values[f"rank/bound_{eps:g}"] = sum(relative) / len(relative)
        return values

    def _heat_map(self) -> Figure:
        quantity, times, values, _ = self.history.headline()
        final = zip(values[-1].tolist(), self._max_ranks, strict=True)
        notes = [f"{value:.1f} / {max_rank}" for value, max_rank in final]
        fractions = values.where(values > 0, torch.nan) / torch.tensor(self._max_ranks)
        title = f"{quantity.capitalize()} (right: final / maximum; blank: zero or no value)"
        panels = self._feature_monitor.tracker.panels(len(self._names))
        return draw_heat_map(title, self._names, times, fractions, notes, panels)

    def _results(self) -> dict[str, Any]:
        """Return the history, and the sizes of the matrices."""
        shapes = [list(matrix.shape) for matrix in self.matrices]
        return {**super()._results(), "shapes": shapes, "max_ranks": self._max_ranks}

    def _load_results(self, results: dict[str, Any]) -> None:
        """Restore :meth:`_results`."""
        super()._load_results(results)
        self._max_ranks = results["max_ranks"]
        names = results["state"]["names"]
        nowhere = nn.Module()
        # A figure needs no more than names and shapes; the next fit finds the weights.
        self.matrices = [
            WeightMatrix(name, (rows, columns), nowhere, "")
            for name, (rows, columns) in zip(names, results["shapes"], strict=True)
        ]

    def plot(self) -> Figure:
        """Draw a heat map of the rank, matrices by time.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
            RuntimeError: If nothing was measured.
        """
        self._fetch_results()
        if not self.history.times:
            raise RuntimeError("No measurements recorded. Call `plot()` after `Trainer.fit()`.")
        return self._heat_map()

    def _measure(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        measures: SpectralMeasures,
        chosen: list[int],
    ) -> Tensor:
        """Return a table of shape (measures, matrices) on the CPU, equal on all ranks.

        Matrices that are not chosen keep their latest values; measures that are not taken are NaN.
        """
        rank, world_size = trainer.global_rank, trainer.world_size
        free_gathered_weights(pl_module)
        stats = measures.of(self._read_own(chosen, rank, world_size))
        taken = torch.zeros(len(stats), len(chosen), device=pl_module.device)
        taken[:, rank::world_size] = torch.stack(list(stats.values())).to(taken)
        # Each rank has filled in its own columns, so that the sum is exact and one collective is enough.
        reduce_sum(taken, world_size)
        table = torch.full((len(self.spectra.keys), len(self.matrices)), torch.nan)
        rows = torch.tensor([self.spectra.keys.index(key) for key in stats])
        latest = self.history.latest()
        if latest is not None:
            table[rows] = latest[rows].to(table)
        table[rows[:, None], chosen] = taken.cpu()
        return table

    def _read_own(self, chosen: list[int], rank: int, world_size: int) -> Iterator[Tensor]:
        """Yield those of the chosen matrices that this rank measures."""
        for position, index in enumerate(with_progress(self, chosen, len(chosen), "matrices")):
            if position % world_size == rank:
                yield self.matrices[index].read_compact()
            elif self._is_sharded:
                # A collective: all ranks read every matrix, one at a time because the model may not fit on one rank.
                self.matrices[index].read_compact()


def metric_key(key: str) -> str:
    """Return the metric key of a measure of :func:`~lightning_sgd.spectral_stats`; TensorBoard takes no ``@``.

    Example:
        >>> metric_key("rank@0.001")
        'rank/rank_0.001'
    """
    return f"rank/{key.replace('@', '_')}"
