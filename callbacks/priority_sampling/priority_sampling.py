"""Draw hard samples more often in an existing run."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_info, rank_zero_warn
from torch import Tensor
from torch.utils.data import default_collate

from lightning_sgd._capture.batch_rows import BatchRows
from lightning_sgd._capture.loss_recorder import ScoreFunction, ScoreName
from lightning_sgd._capture.transfer import around_transfer, has_transfer_hooks
from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._lightning.checkpoints import make_state_key
from lightning_sgd._lightning.loops import discard_train_dataloader
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.finding import Finding, result
from lightning_sgd._run.length import num_training_epochs, num_training_steps, run_progress
from lightning_sgd._run.log import is_log_due, log_metrics
from lightning_sgd._run.observer import observe
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.reporter import HasFindings, Reporter
from lightning_sgd._tensors.distributed import gather_numbers
from lightning_sgd.callbacks._monitoring.figures import publish_if_possible
from lightning_sgd.callbacks.priority_sampling.borrowed import replace_train_dataloader
from lightning_sgd.callbacks.priority_sampling.fingerprint import differ, fingerprint_of
from lightning_sgd.callbacks.priority_sampling.messages import describe_start, warn_of_run_length
from lightning_sgd.callbacks.priority_sampling.report import STEM, draw_priorities
from lightning_sgd.callbacks.priority_sampling.rescore import refreshed_scores
from lightning_sgd.callbacks.priority_sampling.run import PriorityRun
from lightning_sgd.callbacks.priority_sampling.settings import (
    STORED_DEFAULTS,
    automatic_mix,
    check_group_size,
    check_settings,
    expect_equal_sizes,
    load_losses,
    may_save_on_one_rank,
    refuse_unsupported,
    warn_of_settings,
)
from lightning_sgd.functional.sampling.priority_sampling import (
    WeightNorm,
    annealed,
    effective_sample_size,
)
from lightning_sgd.sampling import PrioritySampler
from lightning_sgd.sampling.priority_loader import PriorityDataLoader, with_priorities
from lightning_sgd.sampling.priority_sampler import check_sampler_settings, draw_ahead
from lightning_sgd.sampling.priority_table import Order, Unseen
from lightning_sgd.sampling.selection import Selection

if TYPE_CHECKING:
    from matplotlib.figure import Figure


@check_arguments
class PrioritySampling(HasFindings, TrainerCallback):
    r"""Draw samples with a high score more often, and weight their losses (importance sampling).

    Sample i of N has a score :math:`s_i`, measured when it was last trained on. It is drawn with probability
    :math:`p_i = (1 - \lambda)\,v_i / \sum v + \lambda / N`, where :math:`v_i = (s_i + \epsilon)^\alpha`, and its loss
    is multiplied by :math:`w_i = (N p_i)^{-\beta}`. By default β is 1: the gradient is unbiased, however old the
    scores, and the statistics of batch normalization are weighted too. With less, hard samples take larger steps, which
    can shorten a run, but inflates the predicted probabilities of rare events.
    The first ``warmup_epochs`` are uniform and give every sample a score.

    The callback replaces the sampler of the training data loader, and needs no change to ``training_step``. Calls of
    torch's loss functions are weighted as they happen. Any other loss is weighted in the backward pass. The step is
    checked at intervals, and a term that cannot be weighted exactly causes a warning. Batches may have any structure,
    and sequences may be padded or packed.

    All ranks draw the same batches as one process would, and exchange the scores in one all-gather per batch of
    8 bytes per sample. Scores, generator and prefetched draws are in the checkpoint, so training resumes exactly in
    mid-epoch.

    Metrics are logged every ``log_every_n_steps``, the last two at the end of each epoch and of the run. The closing
    message lists the ten hardest samples.

    ================================== =================================================================================
    key                                meaning
    ================================== =================================================================================
    ``priority/effective_batch_share`` effective sample size of the weighted batch, as a fraction of its size
    ``priority/max_weight``            largest weight in the batch
    ``priority/gain``                  τ; a uniform batch would have to be τ² times as large for the same variance
    ``priority/lag``                   batches between the draw of this batch and its use
    ``priority/mean_age``              mean age of the scores in the batch, in batches
    ``priority/effective_share``       effective sample size of the probabilities, as a fraction of the data set
    ``priority/never_drawn``           fraction of the samples that were never drawn
    ================================== =================================================================================

    Args:
        score: ``grad_norm_bound``: norm of the gradient with respect to the outputs, for any loss. ``last_layer``:
            with respect to the last linear layer. ``loss``. ``loss_per_token``: mean over the labels that are not
            ignored; use it for text, where the other scores grow with length. ``grad_norm``: exact, with one backward
            pass per sample. ``rho``: loss minus ``irreducible_losses``. Or a function of batch and outputs.
        beta: 1 for an unbiased model, 0 for no weights [β]. By default 1, or the value in the checkpoint that a run
            resumes from.
        beta_end: Anneal β linearly from ``beta`` to this value over the run.
        uniform_mix: Fraction of draws that are uniform; weights are at most its −β-th power [λ]. By default 0.5 if β
            is 1 and otherwise 0.3, or the value in the checkpoint.
        alpha: Exponent of the scores [α]; 0.5 to 0.7 for losses.
        offset: Offset added to every score, relative to the mean score [ε].
        order: ``proportional`` to the score, by ``rank``, or the ``top`` scores alone; the latter two change once per
            epoch.
        pressure: With order ``rank``, the ratio of the highest to the lowest probability [s_e].
        pressure_end: Anneal ``pressure`` geometrically to this value over the epochs.
        top: With order ``top``, the fraction of samples to draw from.
        weight_norm: Divide weights by the ``mean`` of the batch or the ``max`` possible one; both make them biased.
        stratified: Use stratified sampling, which lowers the variance.
        warmup_epochs: Number of initial epochs with uniform sampling.
        half_life: Half-life in epochs with which stale scores decay towards the mean; ``null`` disables the decay.
        unseen: Score of samples not seen during the warm-up: the ``mean`` or the ``max`` of the others.
        refresh_every_n_epochs: Recompute all scores at this interval, with a pass over the data.
        selection: Score more samples than are trained on, and choose: a
            :class:`~lightning_sgd.Presampling` or an :class:`~lightning_sgd.InBatchSelection`. Batches are drawn
            uniformly then, and β, λ and the like have no effect.
        irreducible_losses: For ``rho``: path to a tensor of per-sample losses, saved with ``torch.save``, from a
            model trained on held-out data.
        seed: Random seed for sampling.
        save_figure: Save a figure to the run's folder and to loggers that support figures. Requires the ``report``
            extra.
        draw_every_n_batches: Draw this many batches at a time, and exchange and enter their scores together. This
            lowers the overhead per step; scores take effect that many batches later at most, or about twice that with
            data loader workers. Weights still match the probabilities of each draw. Not with ``selection``.

    Raises:
        ValueError: If an argument is out of range, or the data loader cannot be used.
        RuntimeError: If no term of the loss can be assigned to samples, or ``score`` does not suit the loss.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[PrioritySampling()], logger=False)

    Reference:
        Tian Zhou, Lixin Gao. Distributed Framework for Accelerating Training of Deep Learning Models through
        Prioritization. IC2E 2021.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        "priority/effective_batch_share",
        "priority/max_weight",
        "priority/gain",
        "priority/lag",
        "priority/mean_age",
        "priority/effective_share",
        "priority/never_drawn",
    )
    _message_name = "PrioritySampling"

    def __init__(
        self,
        score: ScoreName | ScoreFunction = "grad_norm_bound",
        beta: float | None = None,
        beta_end: float | None = None,
        uniform_mix: float | None = None,
        alpha: float = 1.0,
        offset: float = 1e-3,
        order: Order = "proportional",
        pressure: float = 100.0,
        pressure_end: float | None = None,
        top: float = 0.5,
        weight_norm: WeightNorm = "none",
        stratified: bool = True,
        warmup_epochs: int = 1,
        half_life: float | None = 2.0,
        unseen: Unseen = "mean",
        refresh_every_n_epochs: int | None = None,
        selection: Selection | None = None,
        irreducible_losses: str | None = None,
        seed: int = 0,
        save_figure: bool = True,
        draw_every_n_batches: int = 1,
    ) -> None:
        self.score = score
        self.weight_norm = weight_norm
        self.selection = selection
        self.beta_end = beta_end
        self.pressure_end = pressure_end
        given = {"beta": beta, "uniform_mix": uniform_mix}
        self._automatic = [name for name, value in given.items() if value is None]
        self.refresh_every_n_epochs = refresh_every_n_epochs
        self.irreducible_losses = irreducible_losses
        self.seed = seed
        self.save_figure = save_figure
        # Not in the state key, so that a run keeps its scores when it is resumed with another value.
        self.draw_every_n_batches = draw_every_n_batches
        # The order is part of the state key, which checkpoints know.
        self.settings: dict[str, Any] = {
            "order": order,
            "uniform_mix": uniform_mix,
            "alpha": alpha,
            "offset": offset,
            "stratified": stratified,
            "warmup_epochs": warmup_epochs,
            "half_life": half_life,
            "unseen": unseen,
            "pressure": pressure,
            "top": top,
        }
        self.beta: Any = beta
        self._choose({})
        checked = {name: value for name, value in self.settings.items() if name != "stratified"}
        check_sampler_settings(draw_every_n_batches=draw_every_n_batches, **checked)
        check_settings(self._everything())
        warn_of_settings(self._everything(), self._stated())
        name = score if isinstance(score, str) else score.__name__
        rule = None if selection is None else type(selection).__name__
        # Computed once, because Lightning asks for it in every hook.
        identity = {"score": name, "beta": beta, "selection": rule, "seed": seed}
        self._state_key = make_state_key(self, **identity | self.settings | self._stated())
        self.run: PriorityRun | None = None
        self._arrived: deque[BatchRows] = deque()
        self._patches = Patches()
        self._restored: dict[str, Any] | None = None
        self._preprocessing: set[str] = set()  # hooks that a refresh must call too
        self._is_passive = False
        self._warned = False
        self._is_data_checked = True  # stays so with the user's own sampler
        self._told_at = -1  # optimizer steps when the values of an epoch were logged
        self._reporter = Reporter(self)

    @property
    def state_key(self) -> str:
        """Tells instances with different settings apart in a checkpoint."""
        return self._state_key

    def first_effect(self, trainer: Trainer) -> tuple[float, str]:
        """Return the first step that is drawn by priority, and the argument that controls it."""
        if self._is_passive or self.selection is not None:
            return 0, "warmup_epochs"
        warmup = self.run.sampler.warmup_epochs if self.run else self.settings["warmup_epochs"]
        # This rounds up. Unlike `math.ceil`, it does not raise if the loader has no length.
        per_epoch = -(-trainer.num_training_batches // trainer.accumulate_grad_batches)
        first = warmup * per_epoch + 1
        if num_training_epochs(trainer) > warmup:
            # Warm-up does end, even if a growing batch size leaves fewer steps than estimated here.
            first = min(first, num_training_steps(trainer))
        return first, "warmup_epochs"

    # Set-up.

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Replace the training step and the data loader, before Lightning asks for either."""
        expect_supported(trainer, self)
        if stage != "fit":
            return
        self.run = None
        self._restored = None
        self._warned = False
        self._told_at = -1
        self._choose({})
        callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
        instances = [each for each in callbacks if isinstance(each, PrioritySampling)]
        self._is_passive = self is not instances[0]
        if self._is_passive:
            return
        refuse_unsupported(trainer, pl_module)
        self._install_patches(trainer, pl_module)

    def _install_patches(self, trainer: Trainer, pl_module: LightningModule) -> None:
        def replace(loader: object) -> object:
            if self._is_suspended(trainer):
                return loader
            return self._loader(trainer, pl_module, loader)

        def step(original: Any, *args: Any, **kwargs: Any) -> Any:
            if self._is_suspended(trainer):
                return original(*args, **kwargs)
            if _has_failed_loader(trainer):
                return self._running.unscored_step(original, *args, **kwargs)
            return self._running.training_step(original, *args, **kwargs)

        def begin_transfer(_: Any, batch: Any) -> None:
            if self._arrived and trainer.training and not self._is_suspended(trainer):
                self._running.begin_transfer(batch, self._arrived[0])

        replace_train_dataloader(trainer, self._patches, replace)
        # Not on the module, which stays as it is for everybody who copies it, saves it, or calls its step.
        self._patches.wrap(trainer.strategy, "training_step", step)
        if has_transfer_hooks(trainer):
            around_transfer(trainer, self._patches, begin_transfer, self._end_transfer)

    def _end_transfer(self, batch: Any = None) -> None:
        if self.run is not None:
            self.run.transfer.end(batch)

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Observe which hooks preprocess the batches, for the passes that refresh the scores."""
        self._reporter.begin_fit(trainer)
        if self.run is None and not self._is_passive:
            discard_train_dataloader(trainer)  # older releases keep that of LearningRateFinder
        if self.refresh_every_n_epochs is not None:
            self._preprocessing = observe(trainer, self._preprocessing).preprocessing

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Announce the settings, and reject ranks with different data sets."""
        preflight(trainer, self)
        if self._is_passive:
            rank_zero_info(
                "PrioritySampling: inactive, because an earlier instance is in `callbacks`."
            )
            return
        expect_equal_sizes(trainer, self._running.sampler.num_in_dataset)
        self._check_data(trainer)
        settings = self._everything()
        sampler = self._running.sampler
        warn_of_run_length(trainer, settings)
        self._reporter.announce_start(trainer, describe_start(trainer, sampler, settings))

    # Training.

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Discard the scores if a reloaded loader has other data."""
        if not self._is_passive:
            self._check_data(trainer)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Look up what was drawn for this batch."""
        if self._is_passive:
            return
        has_schedule = self.beta_end is not None or self.selection is not None
        progress = run_progress(trainer) if has_schedule else 0.0
        end = self.beta if self.beta_end is None else self.beta_end
        beta = annealed(self.beta, end, progress)
        if _has_failed_loader(trainer):  # all ranks must still make the same draws
            loader: Any = trainer.train_dataloader
            num_prefetched = loader.num_workers * (loader.prefetch_factor or 0)
            draw_ahead(self._running.sampler, 1 + num_prefetched)
        rows = self._arrived.popleft() if self._arrived else None
        self._running.begin_batch(beta, self.weight_norm, progress, rows)

    def on_train_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
    ) -> None:
        """Exchange the scores of the ranks, and enter them into the table."""
        if self._is_passive:
            return
        if batch is None:
            # A `collate_fn` had no samples left; Lightning skips the step of this rank, not those of the others.
            self.on_train_batch_start(trainer, pl_module, batch, batch_idx)
            self._running.leave_out()
        values = self._running.end_batch(is_log_due(trainer), trainer.is_last_batch)
        if trainer.is_last_batch:
            # Lightning leaves `on_train_epoch_end` out when it resumes from a checkpoint of the last batch.
            values |= self._values_of_epoch(trainer)
        if values:
            log_metrics(trainer, values, num_uncounted=1)
        divergence = self._running.find_divergence()
        if divergence is not None:
            self._reporter.store_warnings(trainer, [divergence])
        if self._running.sampler.num_not_finite and not self._warned:
            self._warned = True
            rank_zero_warn(
                "PrioritySampling found losses that are not finite; they count as the largest known score."
            )

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Announce the effective sample size and the hardest samples, and save the figure."""
        if self._is_passive:
            self._reporter.report(trainer, [result("see the earlier instance.")])
            return
        # The scores of an unfinished group stay out of the sampler, so that a later checkpoint resumes exactly.
        self._running.exchange_scores()
        if self._told_at != trainer.global_step:
            # The training ended within an epoch.
            log_metrics(trainer, self._shares(self._running.spread()))
        figure = self._save_figure(trainer)
        self._reporter.report(trainer, self._running.make_findings(), files=figure)

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        return self._running.make_findings()

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Add the scores that ranks have kept; leave out the loader, so that a run can resume without this callback."""
        if self.run is not None and self.run.unexchanged:
            self.run.exchange_scores()
            checkpoint["callbacks"][self.state_key] = self.state_dict()
        if not self._is_passive and "loops" in checkpoint:
            # Lightning refuses to restore a loader that has another class than the one that was saved.
            checkpoint["loops"]["fit_loop"]["state_dict"].pop("combined_loader", None)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Restore the training step and the data loader."""
        if self.run is not None and self.run.sampler.num_replicas > 1:
            self.run.unexchanged.clear()  # a checkpoint must not wait for ranks that may be gone
        self._release()

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Restore the training step and the data loader."""
        self._release()

    def plot(self) -> Figure:
        """Plot the spread of the probabilities over time, and the fraction of draws of the likeliest samples.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
            RuntimeError: Before the first epoch is over.
        """
        if self.run is None or not self.run.history.steps:
            raise RuntimeError("No measurements recorded. Call `plot()` after `Trainer.fit()`.")
        return draw_priorities(self.run.history, self.run.spread())

    # State.

    def state_dict(self) -> dict[str, Any]:
        """Return scores, prefetched draws, generators and history."""
        if self._is_passive:
            return {"is_passive": True}
        if self.run is None:
            state = dict(self._restored or {})
        else:
            state = {**self.run.state_dict(), "choices": self._choices()}
        if self._preprocessing:
            state["preprocessing"] = sorted(self._preprocessing)
        return state

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state, or keep it until the data loader is known."""
        self._restored = dict(state_dict) if "sampler" in state_dict else None
        self._preprocessing.update(state_dict.get("preprocessing", ()))
        if not self._restored:
            return
        self._choose(self._restored.get("choices", STORED_DEFAULTS))
        if self.run is not None:
            self.run.load_state_dict(self._restored)
            if self.run.has_made_sampler and self.selection is None:
                self.run.sampler.table.uniform_mix = self.settings["uniform_mix"]

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to one training."""
        of_training = {"run": None, "_patches": Patches(), "_restored": None}
        return {**self.__dict__, **of_training, "_arrived": deque()}

    # Small things.

    def _everything(self) -> dict[str, Any]:
        """Return all settings that depend on each other."""
        return {
            **self.settings,
            "score": self.score,
            "beta": self.beta,
            "beta_end": self.beta_end,
            "weight_norm": self.weight_norm,
            "pressure_end": self.pressure_end,
            "selection": self.selection,
            "refresh_every_n_epochs": self.refresh_every_n_epochs,
            "irreducible_losses": self.irreducible_losses,
            "draw_every_n_batches": self.draw_every_n_batches,
        }

    def _choose(self, stored: Mapping[str, float]) -> None:
        """Set the arguments that were omitted, to the choices of a checkpoint if there are any."""
        if "beta" in self._automatic:
            self.beta = stored.get("beta", 1.0)
        if "uniform_mix" in self._automatic:
            self.settings["uniform_mix"] = stored.get("uniform_mix", automatic_mix(self.beta))

    def _choices(self) -> dict[str, float]:
        return {"beta": self.beta, "uniform_mix": self.settings["uniform_mix"]}

    def _stated(self) -> dict[str, float]:
        """Return β and λ as the state key has them, where they do not depend on a checkpoint."""
        return self._choices() | {name: STORED_DEFAULTS[name] for name in self._automatic}

    def _release(self) -> None:
        self._patches.remove()
        self._end_transfer()

    def _is_suspended(self, trainer: Any) -> bool:
        """Return whether a learning rate or batch size search is running, which removes all callbacks."""
        return self not in trainer.callbacks

    def _check_data(self, trainer: Trainer) -> None:
        """Compare a new loader's data with those that were scored. Called on all ranks."""
        if self._is_data_checked:
            return
        run = self._running
        self._is_data_checked = True
        expect_equal_sizes(trainer, run.sampler.num_in_dataset)
        before = run.fingerprint
        run.fingerprint = fingerprint_of(trainer.train_dataloader, trainer.strategy.root_device)
        by_rank = gather_numbers(trainer, [float(differ(before, run.fingerprint))])
        # Rank 0 decides, because checkpoints hold its fingerprint and all ranks must keep equal scores.
        (has_changed,) = by_rank[0]
        if not has_changed:
            return
        if self.irreducible_losses is not None:
            rank_zero_warn(
                "PrioritySampling keeps `irreducible_losses` although the samples differ. They are valid only if just "
                "the preprocessing changed; otherwise recompute them."
            )
        run.forget()
        rank_zero_warn(
            "PrioritySampling starts with new scores, because the samples differ from those it has scored. If only "
            "their preprocessing changed, keep the scores by passing one PrioritySampler to every loader."
        )

    @property
    def _running(self) -> PriorityRun:
        assert self.run is not None
        return self.run

    def _loader(
        self, trainer: Trainer, pl_module: LightningModule, loader: object
    ) -> PriorityDataLoader:
        """Return the user's loader with a priority sampler; called again whenever Lightning reloads it."""
        ranks = trainer.distributed_sampler_kwargs or {"num_replicas": 1, "rank": 0}
        has_made_sampler = False

        def make(dataset: Any, batch_size: int, drop_last: bool) -> PrioritySampler:
            nonlocal has_made_sampler
            has_made_sampler = True
            run = self.run
            self._is_data_checked = False
            if run is not None and run.sampler.num_in_dataset == len(dataset):
                run.resize(batch_size, drop_last)
                return run.sampler
            if run is not None:
                rank_zero_warn(
                    f"PrioritySampling starts with new scores, because the data set has {len(dataset)} samples now and "
                    f"had {run.sampler.num_in_dataset} before."
                )
            settings = {**self.settings, **ranks, "seed": self.seed, "drop_last": drop_last}
            if self.selection is not None:
                warmup = 0 if self.selection.draws_uniformly else math.inf
                settings |= {"uniform_mix": 1.0, "warmup_epochs": warmup}
            settings["draw_every_n_batches"] = self.draw_every_n_batches
            return PrioritySampler(dataset, batch_size, **settings)

        found = with_priorities(loader, make, ranks["num_replicas"])
        every = found.priorities.draw_every_n_batches
        check_group_size(every, self.selection)
        if self.draw_every_n_batches not in (1, every):
            warn_no_effect(
                "`draw_every_n_batches` of PrioritySampling has no effect, because the loader has its own "
                "PrioritySampler. Pass it to that sampler."
            )
        self._arrived = found.arrived
        if self.run is None or found.priorities is not self.run.sampler:
            self.run = self._begin(trainer, pl_module, found.priorities)
        self.run.has_made_sampler = has_made_sampler
        self.run.is_ragged = found.collate_fn is not default_collate or has_transfer_hooks(trainer)
        return found

    def _begin(
        self, trainer: Trainer, pl_module: LightningModule, sampler: PrioritySampler
    ) -> PriorityRun:
        irreducible = None
        if self.irreducible_losses is not None:
            irreducible = load_losses(self.irreducible_losses, sampler.num_in_dataset)
        run = PriorityRun(sampler, pl_module, self.score, self.selection, irreducible, self.seed)
        run.exchanges_every_batch = sampler.num_replicas > 1 and may_save_on_one_rank(trainer)
        # Lightning leaves `on_train_epoch_start` out when it resumes from a checkpoint of the last batch.
        sampler.before_epoch = partial(self._prepare_epoch, trainer, pl_module)
        if self._restored:
            run.load_state_dict(self._restored)
            self._restored = None  # a data set that is loaded later has scores of its own
        return run

    def _prepare_epoch(self, trainer: Trainer, pl_module: LightningModule, epoch: int) -> None:
        """Anneal the pressure, and measure the scores of all samples every so many epochs."""
        if self._is_suspended(trainer):
            return
        self._running.apply_scores()  # of an epoch that a hook ended early
        self._check_data(trainer)
        self._running.transfer.take()  # of a batch that was loaded but not trained on
        every = self.refresh_every_n_epochs
        if self.pressure_end is not None:
            epochs = num_training_epochs(trainer)
            progress = 0.0
            if math.isfinite(epochs):
                last_epoch = math.ceil(epochs) - 1
                progress = epoch / max(1, last_epoch)
            start: float = self.settings["pressure"]
            pressure = annealed(start, self.pressure_end, progress, geometric=True)
            self._running.sampler.table.pressure = pressure
        if every is not None and epoch > 0 and epoch % every == 0:
            self._running.refresh(refreshed_scores(trainer, pl_module, self._running))

    def _values_of_epoch(self, trainer: Trainer) -> dict[str, float]:
        spread = self._running.spread()
        self._running.history.append(trainer.global_step, spread)
        self._told_at = trainer.global_step
        return self._shares(spread)

    def _shares(self, spread: Tensor) -> dict[str, float]:
        return {
            "priority/effective_share": effective_sample_size(spread) / len(spread),
            "priority/never_drawn": self._running.sampler.table.never_drawn,
        }

    def _save_figure(self, trainer: Trainer) -> str:
        """Publish the figure, and return the sentence that says where it is."""
        if not self.save_figure or not self._running.history.steps:
            return ""
        return publish_if_possible(trainer, self.plot, STEM, "priority/spread")


def _has_failed_loader(trainer: Trainer) -> bool:
    """Return whether a strategy repeats an earlier batch, in order to save after a signal."""
    return getattr(trainer.train_dataloader, "has_failed", False)
