"""The hooks that advance a run through its phases and restore the phase on resume."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.cli import OptimizerCallable
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import Words, expect, warn_at_user_line
from lightning_sgd._lightning.checkpoints import save_last_epoch_again
from lightning_sgd._lightning.modules import attached_trainer, is_compiled
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.plugins import syncs_batchnorm
from lightning_sgd._run.finding import diverged, result
from lightning_sgd._run.instances import Instance
from lightning_sgd._run.length import num_training_epochs
from lightning_sgd._run.run import Run
from lightning_sgd.models.grownet.ensemble import Ensemble
from lightning_sgd.models.grownet.plan import Phase, StagePlan
from lightning_sgd.models.grownet.step_sizes import StepSizes

AVERAGES = {"StochasticWeightAveraging", "WeightAveraging", "TailAveraging"}
"""Callbacks that keep a copy of all parameters; by name, because models know no callbacks of this package."""


def expect_growth_possible(trainer: Trainer, module: LightningModule) -> None:
    """Reject Trainer configurations that assume a fixed set of parameters."""
    strategy = trainer.strategy
    # By the very class: subclasses shard parameters, keep them in a buffer, or exchange them in ways of their own.
    expect(
        is_instance(strategy, (SingleDeviceStrategy, DDPStrategy), exact=True),
        "strategy",
        "one device or `ddp`",
        Words(type(strategy).__name__),
        "GrowNet adds parameters during training, which other strategies do not support.",
    )
    expect(
        not syncs_batchnorm(strategy),
        "sync_batchnorm",
        "False",
        True,
        "Learners that are added later would have no synchronised layers. Set `norm` to `layer` instead.",
    )
    for callback in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
        expect(
            not AVERAGES & {kind.__name__ for kind in type(callback).__mro__},
            "callbacks",
            "without weight averaging",
            Words(type(callback).__name__),
            "The average would not include parameters added after the first epoch.",
        )
    expect(
        not is_compiled(module),
        "model",
        "without `torch.compile`",
        Words("a compiled one"),
        "Adding a learner would recompile the entire model.",
    )
    expect(
        "configure_optimizers" not in vars(module),
        "optimizer",
        "an argument of the model",
        Words("a top-level optimizer"),
        "Each phase creates its own optimizer: set `model.init_args.optimizer`.",
    )


def renew_optimizer(trainer: Trainer, module: LightningModule) -> None:
    """Rebuild the DDP wrapper and the optimizer for the currently trainable parameters, on every rank.

    ``DistributedDataParallel`` reduces the gradients of the parameters that it found when it was made. A later one
    would be trained on each rank alone, without an error.
    """
    strategy = trainer.strategy
    if is_instance(strategy, DDPStrategy):
        wrapper = strategy.model
        if isinstance(wrapper, DistributedDataParallel):
            # Otherwise it would go on reducing, beside the new one, until it is collected.
            wrapper._remove_autograd_hooks()
        strategy.model = module
        strategy.configure_ddp()
    strategy.setup_optimizers(trainer)


def count_learners(number: int) -> str:
    """Write a number of learners.

    Example:
        >>> count_learners(1), count_learners(2)
        ('1 learner', '2 learners')
    """
    return f"{number} learner{'' if number == 1 else 's'}"


def _replace_ensemble(checkpoint: dict[str, Any], weights: Mapping[str, Tensor]) -> None:
    """Put the weights of another stage into a checkpoint's ``state_dict``."""
    state = checkpoint["state_dict"]
    others = {name: x for name, x in state.items() if not name.startswith("ensemble.")}
    checkpoint["state_dict"] = others | {f"ensemble.{name}": x for name, x in weights.items()}


class PhasedModule(LightningModule):
    """A module whose ensemble grows according to an epoch schedule.

    Subclasses set ``ensemble``.

    Args:
        plan: The epochs of all stages.
        step_sizes: Learning rates and weight decay of each phase.
        optimizer: Builds the optimizer of a phase.
        patience: Stop after this many stages without an improvement in validation loss.
    """

    ensemble: Ensemble

    def __init__(
        self,
        plan: StagePlan,
        step_sizes: StepSizes,
        optimizer: OptimizerCallable | None,
        patience: int | None,
    ) -> None:
        super().__init__()
        self.plan = plan
        self.step_sizes = step_sizes
        self.make_optimizer = optimizer
        self.patience = patience
        self._phase = Phase(0, "learner", False)
        # The plan is followed from this stage on, which began in this epoch of the Trainer.
        self._first_stage = 0
        self._first_epoch = 0
        self._best: dict[str, Any] | None = None
        # Computes the scores of a best stage from before this `fit`, until a stage has been compared with it.
        self._earlier_best: Callable[[Tensor], Tensor] | None = None
        self._is_judged = False
        self._is_frozen = False

    def find_initial_score(self) -> None:
        """Fit the constant initial score. Called once, before the first step."""
        raise NotImplementedError

    def keep_if_best(self, loss: float, earlier_loss: float) -> None:
        """Keep a copy of the weights if a stage ends here, and none before had a smaller loss.

        Args:
            loss: The latest validation loss.
            earlier_loss: That of ``_earlier_best`` on the same rows, if there is one.
        """
        is_fit = self.trainer.state.fn == "fit" and not self.trainer.sanity_checking
        if not is_fit or not self._phase.is_last:
            return
        self._is_judged = True
        if self._earlier_best is not None and self._best is not None:
            self._best["loss"] = earlier_loss
            self._earlier_best = None
        # False for NaN, as of a stage that diverged.
        if loss < (math.inf if self._best is None else self._best["loss"]):
            self.keep_as_best(loss)

    def keep_as_best(self, loss: float) -> None:
        """Keep the weights as those of the best stage, which later stages must beat with a smaller ``loss``."""
        # A copy, because later corrective steps change all learners.
        state = self.ensemble.state_dict().items()
        weights = {name: value.detach().clone() for name, value in state}
        num_learners = len(self.ensemble.learners)
        self._best = {"loss": loss, "num_learners": num_learners, "weights": weights}

    def restore_best_stage(self) -> None:
        """Return to the weights after the stage with the smallest ``val/loss``, if there was validation data."""
        if self._best is not None:
            self.ensemble.load_state_dict(self._best["weights"])
            self._first_stage = self._best["num_learners"]
            self._begin(Phase(self._first_stage - 1, "corrective", True))
            self._is_judged = True

    def setup(self, stage: str) -> None:
        """Prepare the first phase; a checkpoint is read after this."""
        if stage != "fit":
            return
        Run.of(self.trainer)  # before the loop, in which the start message follows
        expect_growth_possible(self.trainer, self)
        self._unfreeze()
        self._first_stage = len(self.ensemble.learners)
        self._first_epoch = self.trainer.current_epoch
        phase = self.plan.at(0, self._first_stage)
        if phase is not None:
            self._begin(phase)

    def on_train_start(self) -> None:
        """Fit the initial score and log the start message."""
        if not self.ensemble.has_initial_score:
            self.find_initial_score()
        if not self.trainer.enable_validation:
            self._best = None  # of an earlier training: no new stage could beat it
        if self._best is not None:
            # Its loss may be one of other data. A method, because a module would become a part of this one.
            earlier = copy.deepcopy(self.ensemble).eval()
            earlier.load_state_dict(self._best["weights"])
            self._earlier_best = earlier.forward
        # Lightning does not say that an epoch begins where a run resumes within it, or after the last step before it.
        self.on_train_epoch_start()
        self._warn_of_half_a_stage()
        done = self._first_stage
        left = self.plan.num_epochs(self._first_stage)
        begin = f"continues from {count_learners(done)} and adds" if done else "adds"
        sentence = (
            f"{begin} up to {count_learners(self.plan.num_learners - done)} in {left} epochs."
        )
        if not left:
            sentence = f"already has {count_learners(done)}; increase `num_learners` to add more."
        Run.of(self.trainer).announce_start(Instance(type(self).__name__), sentence)

    def on_train_epoch_start(self) -> None:
        """Start the next phase if it is due."""
        self._judge_stage()
        phase = self._phase_of(self.trainer.current_epoch)
        if phase is None:
            self.trainer.should_stop = True
            return
        if phase[:2] != self._phase[:2]:
            self._begin(phase)
            renew_optimizer(self.trainer, self)
        self._phase = phase
        self._freeze()

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> int | None:  # noqa: ARG002
        """Skip the epoch if all stages are done, as after a checkpoint of the last one."""
        return -1 if self._phase_of(self.trainer.current_epoch) is None else None

    def on_train_epoch_end(self) -> None:
        """Stop after the last stage, or when ``patience`` runs out."""
        if self._phase_of(self.trainer.current_epoch + 1) is None:
            self.trainer.should_stop = True

    def on_train_end(self) -> None:
        """Restore the best stage if training is complete."""
        self._judge_stage()
        self._unfreeze()
        self._earlier_best = None
        number = count_learners(len(self.ensemble.learners))
        finding = result(f"{number}; no completed stage was validated.")
        if not all(param.isfinite().all() for param in self.parameters()):
            remedy = "Lower `lr`, or check the data for NaN and infinity."
            finding = diverged(
                f"training diverged: {number} with non-finite weights.", action=remedy
            )
        if self._best is not None:
            best = (
                f"{count_learners(self._best['num_learners'])}, `val/loss` {self._best['loss']:.4g}"
            )
            finding = result(f"stopped at {number}; the best stage had {best}.")
            if self._phase_of(self.trainer.current_epoch) is None:
                if self._ends_with_earlier_stage:
                    save_last_epoch_again(self.trainer)
                self.restore_best_stage()
                self._first_epoch = self.trainer.current_epoch
                # A checkpoint that is written from now on has the optimizer of these weights.
                renew_optimizer(self.trainer, self)
                finding = result(f"trained {number} and restored the best stage: {best}.")
        Run.of(self.trainer).announce_end(Instance(type(self).__name__), [finding])

    def configure_optimizers(self) -> Optimizer:
        """Build the optimizer of the phase."""
        groups = self.step_sizes.groups(self.parameters(), self._phase)
        if self.make_optimizer is not None:
            return self.make_optimizer(groups)
        # On a CPU, half of a step of many small layers is Adam, unless it is fused. Lightning does not clip gradients
        # for a fused optimizer in mixed precision.
        is_mixed = str(self.trainer.precision).endswith("mixed")
        is_fused = self.device.type == "cpu" and not is_mixed
        return torch.optim.Adam(groups, fused=True if is_fused else None)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Save the current phase and the best stage, which becomes the checkpoint's model once training is complete."""
        checkpoint["grownet"] = {
            "phase": list(self._phase),
            "first_stage": self._first_stage,
            "first_epoch": self._first_epoch,
            "best": self._best,
            "is_judged": self._is_judged,
        }
        if self._best is not None and self._ends_with_earlier_stage:
            checkpoint["grownet"]["last_stage"] = self.ensemble.state_dict()
            _replace_ensemble(checkpoint, self._best["weights"])

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Add the learners of the checkpoint, before their weights and their optimizer are loaded."""
        state = checkpoint["grownet"]
        self._first_stage = state["first_stage"]
        self._first_epoch = state["first_epoch"]
        self._begin(Phase(*state["phase"]))
        self._best = state["best"]
        self._is_judged = state["is_judged"]
        if "last_stage" not in state:
            return
        trainer = attached_trainer(self)
        if trainer is not None and trainer.state.fn == "fit" and not trainer.state.stopped:
            _replace_ensemble(checkpoint, state["last_stage"])  # to which the optimizer belongs
        else:
            self.restore_best_stage()
            self._first_epoch = checkpoint["epoch"]

    def train(self, mode: bool = True) -> PhasedModule:
        """Set the training mode. Frozen learners stay in evaluation mode."""
        super().train(mode)
        if mode and self._is_frozen:
            self.ensemble.learners[:-1].eval()
        return self

    @property
    def _ends_with_earlier_stage(self) -> bool:
        """Whether training is complete, and the module has yet to return to its best stage."""
        if self._best is None or not self._is_judged:
            return False
        is_complete = self._phase_of(self.trainer.current_epoch) is None
        return is_complete and self._best["num_learners"] < len(self.ensemble.learners)

    def _judge_stage(self) -> None:
        """Validate the finished stage if Lightning has not.

        Lightning validates less often with ``check_val_every_n_epoch``, and not at all where a run resumes from a
        checkpoint between the last step of an epoch and its validation.
        """
        epoch = self.trainer.current_epoch - 1
        has_ended = self._phase.is_last and self._phase_of(epoch) in (self._phase, None)
        if not has_ended or self._is_judged or not self.trainer.enable_validation:
            return
        loop = self.trainer.fit_loop.epoch_loop.val_loop
        # A loop that restarts leaves out as many batches as it had done before the checkpoint.
        loop.restarting = False
        # As Lightning's loop over the batches does it.
        self.trainer.validating = True
        loop.run()
        self.trainer.training = True

    def _phase_of(self, epoch: int) -> Phase | None:
        """Return what an epoch of the Trainer trains, or ``None`` if all stages are done."""
        phase = self.plan.at(epoch - self._first_epoch, self._first_stage)
        if phase is None or self._best is None or self.patience is None:
            return phase
        return None if phase.stage - self._best["num_learners"] >= self.patience else phase

    def _begin(self, phase: Phase) -> None:
        """Enable gradients for the parameters that the phase trains."""
        self._phase = phase
        self._is_judged = False
        self.ensemble.resize(phase.stage + 1)
        self.zero_grad()
        is_corrective = phase.part == "corrective"
        self.ensemble.learners.requires_grad_(is_corrective)
        self.ensemble.learners[-1].requires_grad_(True)
        self.ensemble.rates.requires_grad_(is_corrective and self.ensemble.is_learned)

    def _freeze(self) -> None:
        self._is_frozen = self._phase.part == "learner"
        self.train()

    def _unfreeze(self) -> None:
        if self._is_frozen:
            self._is_frozen = False
            self.train()

    def _warn_of_half_a_stage(self) -> None:
        trainer = self.trainer
        last = num_training_epochs(trainer)
        phase = self._phase_of(math.ceil(last) - 1) if 0 < last < math.inf else None
        if (
            phase is None
            or (phase.is_last and last % 1 == 0)
            or getattr(trainer, "fast_dev_run", False)
        ):
            return
        num_epochs = self._first_epoch + self.plan.num_epochs(self._first_stage)
        limit = "max_epochs" if last == trainer.max_epochs else "max_steps"
        warn_at_user_line(
            f"`{limit}={getattr(trainer, limit)}` ends training in the middle of stage {phase.stage}. Set it to -1: "
            f"the model stops training automatically, after {num_epochs} epochs."
        )
