"""Train on worst-case inputs, in an existing run."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_info, rank_zero_warn
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_whole,
    is_finite_at_least,
    warn_no_effect,
)
from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._lightning.checkpoints import make_state_key
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.finding import Finding, result, with_advice
from lightning_sgd._run.log import logger_names
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.reporter import HasFindings, Reporter
from lightning_sgd._tensors.shards import refuse_sharded_model
from lightning_sgd.callbacks._monitoring.figures import publish_if_possible
from lightning_sgd.callbacks.adversarial_training.adversarial_step import (
    AdversarialStep,
    ForwardFunction,
    Objective,
)
from lightning_sgd.callbacks.adversarial_training.eps_schedule import WARMUP, EpsSchedule
from lightning_sgd.callbacks.adversarial_training.evaluation import (
    STEM,
    RobustEvaluation,
    draw_curve,
)
from lightning_sgd.functional.adversarial.lp_attack import LpAttack, expect_adversary
from lightning_sgd.functional.adversarial.robustness import RobustCurve

if TYPE_CHECKING:
    from matplotlib.figure import Figure

BETA = 6.0


@check_arguments
class AdversarialTraining(HasFindings, TrainerCallback):
    r"""Train and evaluate on adversarial examples, without changes to the module.

    In every step, the attack finds a high-loss point :math:`\tilde x` near each sample x, and the model is trained on
    it:

    ============== =============================================================== =====================================
    ``objective``  minimises                                                       cost of a batch, beside its own step
    ============== =============================================================== =====================================
    ``madry``      :math:`\ell(f(\tilde x), y)`                                    ``attack.steps`` passes
    ``trades``     :math:`\ell(f(x), y) + \beta\,\mathrm{KL}(f(x)\|f(\tilde x))`   ``attack.steps`` + 2 passes
    ``fast``       as ``madry``, after one long step                               one pass
    ``free``       as ``madry``, ``attack.steps`` times on each batch              no pass, but as many optimizer steps
    ============== =============================================================== =====================================

    The model is ``module(x)``, and its loss that of the attack, cross-entropy by default. ``training_step`` gets a
    batch of the same structure with :math:`\tilde x` in place of x; other callbacks see the batch as it was.

    After training, one batch of the last validation is attacked at several radii. A warning is issued if the results
    suggest gradient masking, where the attack fails although the model is not robust.

    ===================== ==============================================================================================
    key                   meaning
    ===================== ==============================================================================================
    ``robust/eps``        radius in training
    ``robust/*_accuracy`` accuracy on worst-case inputs in the validation (``val``) or the test (``test``)
    ``robust/*_loss``     loss on worst-case inputs; the best epoch has the lowest ``robust/val_loss``
    ===================== ==============================================================================================

    Args:
        attack: The attack used in training.
        objective: Training objective: ``madry``, ``trades``, ``fast`` or ``free``.
        ratio: Fraction of the samples to perturb; the others stay clean.
        warmup: Fraction of the run over which ε rises linearly from 0.
        eps_schedule: Function that maps training progress in [0, 1] to a multiplier of ε. Replaces ``warmup``.
        beta: Weight of the second term of ``trades`` [β].
        eval_attack: The attack used in validation and testing. Defaults to ``attack``, keeping its strongest
            iterate.
        num_eval_batches: Number of batches to attack per evaluation; all by default, 0 for none.
        input_key: Index, key or attribute of the inputs in a batch, as ``image`` or ``0.x``, if they cannot be found.
        target_key: The same for the targets.
        forward_fn: Function of module and inputs that returns the outputs, if ``forward`` does not.
        save_figure: Save the robustness curve to the run's folder and to loggers that support figures. Requires
            the ``report`` extra.

    Raises:
        ValueError: If an argument is out of range, the inputs cannot be found, or the training setup is
            unsupported.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> from lightning_sgd import LpAttack
        >>> adversary = LpAttack("linf", eps=0.1)
        >>> trainer = Trainer(callbacks=[AdversarialTraining(adversary)], logger=False)

    Reference:
        Yi Zhang, Orestis Plevrakis, Simon S. Du, Xingguo Li, Zhao Song, Sanjeev Arora. Over-parameterized Adversarial
        Training: An Analysis Overcoming the Curse of Dimensionality. NeurIPS 2020.
    """

    metric_keys: ClassVar[tuple[str, ...]] = ("robust/eps", "robust/*_accuracy", "robust/*_loss")
    _message_name = "AdversarialTraining"

    def __init__(
        self,
        attack: LpAttack,
        objective: Objective = "madry",
        ratio: float = 1.0,
        warmup: float = WARMUP,
        eps_schedule: Callable[[float], float] | None = None,
        beta: float = BETA,
        eval_attack: LpAttack | None = None,
        num_eval_batches: int | None = None,
        input_key: str | int | None = None,
        target_key: str | int | None = None,
        forward_fn: ForwardFunction | None = None,
        save_figure: bool = True,
    ) -> None:
        self.attack = attack
        self.objective = objective
        self.ratio = ratio
        self.eval_attack = attack if eval_attack is None else eval_attack
        self.beta = beta
        self.schedule = EpsSchedule(warmup, eps_schedule)
        self.num_eval_batches = num_eval_batches
        self.save_figure = save_figure
        self.keys = (input_key, target_key)
        self.forward_fn = forward_fn
        check_settings(attack, self.eval_attack, objective, ratio, beta, num_eval_batches)
        # Computed once, because Lightning asks for it in every hook.
        self._state_key = make_state_key(
            self,
            norm=attack.norm,
            eps=attack.eps,
            steps=attack.steps,
            objective=objective,
            ratio=ratio,
        )
        self._is_passive = False
        self._restored = False
        self.num_batches = 0
        self.validations: list[list[float]] = []
        """Optimizer step, robust loss and robust accuracy of each validation; no accuracy without classes."""
        self.curve: RobustCurve | None = None
        self._step: AdversarialStep | None = None
        self._evaluation: RobustEvaluation | None = None
        self._patches = Patches()
        self._reporter = Reporter(self)

    @property
    def state_key(self) -> str:
        """Tells instances with different settings apart in a checkpoint."""
        return self._state_key

    @property
    def steps_per_batch(self) -> int:
        """The number of optimizer steps on each batch; only the ``free`` objective makes several."""
        replays = self.objective == "free" and self.ratio * self.attack.eps > 0
        return self.attack.steps if replays and not self._is_passive else 1

    # Training.

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Prepare the step; Lightning restores callbacks after this hook."""
        expect_supported(trainer, self)
        callbacks: list[Callback] = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
        self._is_passive = self is not next(
            each for each in callbacks if isinstance(each, AdversarialTraining)
        )
        self._restored = False
        self._evaluation = None
        self._step = AdversarialStep(
            pl_module,
            self.attack,
            self.objective,
            self.ratio,
            self.beta,
            self.keys,
            self.forward_fn,
        )

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Reject runs that cannot be served, and forget an earlier one unless this one resumes it."""
        self._reporter.begin_fit(trainer)
        self._reporter.store.leave_state(trainer, {})
        refuse_unsupported(trainer, pl_module, self.objective)
        if not self._restored:
            self.num_batches = 0
            self.validations = []
            self.curve = None

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Replace the step of the training loop, and announce the settings."""
        preflight(trainer, self)
        if self._is_passive:
            rank_zero_info(
                "AdversarialTraining: inactive, because an earlier instance is in `callbacks`."
            )
            return
        self.schedule.begin(trainer)
        loop = trainer.fit_loop.epoch_loop
        run = partial(self._run, trainer)
        # Not `training_step`, which others replace too, and which an optimizer may call several times for one batch.
        self._patches.wrap(loop.automatic_optimization, "run", run)
        self._patches.wrap(loop.manual_optimization, "run", run)
        self._reporter.announce_start(trainer, self._announcement(trainer))

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Log the radius."""
        if not self._is_passive:
            eps = float(self.schedule.factor(trainer) * self.attack.eps)
            # Lightning would copy a number to the device, and wait for that.
            pl_module.log("robust/eps", torch.full((), eps, device=pl_module.device))

    def _run(self, trainer: Trainer, original: Callable[..., Any], *args: Any) -> Any:
        assert self._step is not None
        # From the number of the batch, so that a resumed training draws the same starts on every rank.
        number = self.num_batches * trainer.world_size + trainer.global_rank
        seed = self.attack.seed + 1_000_003 * number
        output = self._step.run(original, args, self.schedule.factor(trainer), seed)
        self.num_batches += 1
        return output

    # Evaluation.

    def on_validation_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Begin to count."""
        self._begin(pl_module)

    def on_test_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Begin to count."""
        self._begin(pl_module)

    def on_validation_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        """Attack the batch."""
        self._evaluate(batch, batch_idx)

    def on_test_batch_end(
        self,
        trainer: Trainer,
        pl_module: LightningModule,
        outputs: Any,
        batch: Any,
        batch_idx: int,
        dataloader_idx: int = 0,
    ) -> None:
        """Attack the batch."""
        self._evaluate(batch, batch_idx)

    def on_validation_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Log loss and accuracy, so that ModelCheckpoint can monitor them."""
        found = self._log(trainer, pl_module, "val")
        if found and trainer.state.fn == TrainerFn.FITTING and not trainer.sanity_checking:
            self.validations.append([float(trainer.global_step), *found.values()])

    def on_test_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Log loss and accuracy."""
        self._log(trainer, pl_module, "test")

    def _begin(self, pl_module: LightningModule) -> None:
        if self._step is not None and not self._is_passive and self.num_eval_batches != 0:
            self._evaluation = RobustEvaluation(self._step, self.eval_attack, pl_module.device)

    def _evaluate(self, batch: Any, batch_idx: int) -> None:
        limit = math.inf if self.num_eval_batches is None else self.num_eval_batches
        if self._evaluation is not None and batch_idx < limit:
            self._evaluation.add(batch)

    def _log(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> dict[str, float]:
        if self._evaluation is None:
            return {}
        found = self._evaluation.result(trainer)
        for name, value in found.items():
            # Equal on all ranks already; Lightning warns without `sync_dist`.
            pl_module.log(f"robust/{stage}_{name}", value, sync_dist=True)
        return found

    # The end.

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Release the loop, draw the robust curve, and announce what was found."""
        self._patches.remove()
        if self._is_passive:
            self._reporter.report(trainer, [result("see the earlier instance.")])
            return
        figure = ""
        if self.validations and self._evaluation is not None:
            self.curve = self._evaluation.curve(trainer)
            signs = [] if self.curve is None else self.curve.signs_of_masking()
            if signs:
                rank_zero_warn(
                    f"Gradient masking is likely: {'; '.join(signs)}. Robustness may be overestimated: try "
                    "AutoAttack on `attack.exported(module)`."
                )
            if self.save_figure:
                figure = publish_if_possible(trainer, self.plot, STEM, "robust/curve")
        self._reporter.report(trainer, [self._conclusion()], files=figure)

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Release the loop."""
        self._patches.remove()

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Release the loop and the module."""
        self._patches.remove()
        self._step = None
        self._evaluation = None

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Leave the curve to the process that started this one, where Lightning forked."""
        if self.curve is not None:
            state = {**self.state_dict(), "curve": asdict(self.curve)}
            self._reporter.store.leave_state(trainer, state)

    def plot(self) -> Figure:
        """Plot robust accuracy and robust loss against the radius of the attack.

        Raises:
            ModuleNotFoundError: If matplotlib is not installed.
            RuntimeError: Before a run with a validation has ended.
        """
        results = self._reporter.store.state.take()
        if results:
            self.curve = RobustCurve(**results["curve"])
            self.load_state_dict(results)
        elif results is not None:  # that fit had no curve, or it is lost
            self.curve = None
        if self.curve is None:
            raise RuntimeError(
                "No measurements recorded. Call `plot()` after `Trainer.fit()` with validation."
            )
        return draw_curve(self.curve, self.attack.eps)

    # State.

    def state_dict(self) -> dict[str, Any]:
        """Return the number of batches, on which random starts depend, and the validations."""
        return {
            "num_batches": self.num_batches,
            "validations": [list(each) for each in self.validations],
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state."""
        self._restored = True
        self.num_batches = state_dict["num_batches"]
        self.validations = [list(each) for each in state_dict["validations"]]

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to one training."""
        of_training = {"_step": None, "_evaluation": None, "_patches": Patches()}
        return {**self.__dict__, **of_training}

    # Messages.

    def _announcement(self, trainer: Trainer) -> MessageLike:
        attack = self.attack
        passes = self.attack.steps
        part = "" if self.ratio == 1 else f" of {self.ratio:.0%} of the samples"
        cost = {
            "madry": f"{passes} extra forward and backward passes per batch",
            "trades": f"{passes + 2} extra forward and backward passes per batch",
            "fast": "one extra forward and backward pass per batch",
            "free": f"{passes} optimizer steps on each batch",
        }[self.objective]
        if not self.ratio:
            cost = "no sample is perturbed in training"
        settings = f"objective {self.objective}" + detail(f", {attack}{part}{self.schedule}")
        notes = (
            f"; other callbacks see the clean batches; robust/... goes to {logger_names(trainer)}"
        )
        return settings + f"; {cost}" + detail(notes) + "."

    def _findings_so_far(self, trainer: Trainer) -> list[Finding]:
        return [self._conclusion()] if self.validations else []

    def _conclusion(self) -> Finding:
        if not self.validations:
            return result(
                f"robustness was not measured: no validation batch was attacked after {self.num_batches} training "
                "batches.",
                action="It needs a validation loader and `num_eval_batches` above 0.",
            )
        step, loss, *accuracy = self.validations[-1]
        said = f"robust accuracy {accuracy[0]:.1%} and loss" if accuracy else "robust loss"
        finding = result(
            f"{said} {loss:.3g} in the last validation.",
            details=f"That was at step {step:.0f}; the run had {self.num_batches} training batches.",
        )
        best_step, best_loss, *_ = min(self.validations, key=lambda each: each[1])
        if best_loss < loss:
            return with_advice(
                finding,
                f"The robust loss was lowest at step {best_step:.0f} ({best_loss:.3g}); to keep that model, "
                "monitor `robust/val_loss` with ModelCheckpoint.",
            )
        return finding


def check_settings(
    attack: LpAttack,
    eval_attack: LpAttack,
    objective: Objective,
    ratio: float,
    beta: float,
    num_eval_batches: int | None,
) -> None:
    """Reject values that are out of range or contradict each other, and warn of those without effect."""
    expect_one_of(objective, Objective, "objective")
    for name, given in (("attack", attack), ("eval_attack", eval_attack)):
        expect_adversary(given, name)
    expect(0 <= ratio <= 1, "ratio", "in [0, 1]", ratio, "It is a fraction of the samples.")
    expect(is_finite_at_least(beta, 0), "beta", "a number ≥ 0", beta, "6 is usual.")
    if num_eval_batches is not None:
        expect_whole(num_eval_batches, 0, "num_eval_batches", "Omit it for all.")
    if objective == "trades":
        remedy = "The KL term has zero gradient at the clean inputs."
        expect(attack.random_start, "random_start", "True for `trades`", False, remedy)
    elif beta != BETA:
        warn_no_effect(f"`beta` has no effect on objective={objective!r}.")


def refuse_unsupported(trainer: Trainer, pl_module: LightningModule, objective: Objective) -> None:
    """Reject runs in which the step cannot be replaced."""
    remedy = "Use a strategy that replicates parameters, such as `ddp`."
    refuse_sharded_model(pl_module, "AdversarialTraining", remedy)
    if is_param_in_hook_signature(pl_module.training_step, "dataloader_iter", explicit=True):
        raise ValueError(
            "Expected `training_step` to take a batch for AdversarialTraining, got one that takes an iterator. Write "
            "training_step(self, batch, batch_idx)."
        )
    if objective in ("trades", "free"):
        is_automatic = pl_module.automatic_optimization
        expected = f"True for `{objective}`"
        remedy = "Use `madry` or `fast`."
        expect(is_automatic, "automatic_optimization", expected, is_automatic, remedy)
    if objective == "free":
        num = trainer.accumulate_grad_batches
        remedy = "`free` takes several steps per batch: use larger batches, or another objective."
        expect(num == 1, "accumulate_grad_batches", "1 for `free`", num, remedy)
