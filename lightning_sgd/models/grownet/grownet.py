"""GrowNet as a LightningModule: it adds learners and trains them, phase after phase."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Literal, TypeAlias

import torch
from lightning.pytorch.cli import OptimizerCallable
from torch import Tensor

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_one_of,
    expect_switch,
    expect_whole,
    is_finite_at_least,
    is_whole,
    warn_no_effect,
)
from lightning_sgd._lightning.loops import should_update_logs
from lightning_sgd._tensors.distributed import reduce_mean, reduce_sum
from lightning_sgd.data.hyperparameters import DistinctHyperparameters
from lightning_sgd.functional.boosting import (
    BinaryLogistic,
    BoostingLoss,
    SoftmaxCrossEntropy,
    SquaredError,
    newton_objective,
)
from lightning_sgd.functional.boosting.names import read_loss, spell_loss
from lightning_sgd.functional.boosting.newton import total_weight
from lightning_sgd.functional.precision import widest_dtype
from lightning_sgd.models.grownet.batches import Batch, Labels, read_batch, read_rows, read_targets
from lightning_sgd.models.grownet.ensemble import BoostRate, Ensemble
from lightning_sgd.models.grownet.frozen_scores import FrozenScores, is_worth_keeping, read_inputs
from lightning_sgd.models.grownet.learner import LearnerFactory, Norm, Penultimate, WeakLearner
from lightning_sgd.models.grownet.phases import PhasedModule
from lightning_sgd.models.grownet.plan import Part, StagePlan
from lightning_sgd.models.grownet.step_sizes import StepSizes

Order: TypeAlias = Literal[1, 2]

COUNTS = {
    "in_features": 1,
    "out_features": 1,
    "num_learners": 1,
    "num_hidden_layers": 1,
    "num_learner_epochs": 1,
    "num_corrective_epochs": 0,
    "correct_every_n_learners": 0,
    "corrective_start": 0,
    "decay_every_n_learners": 1,
}
"""The smallest value of each."""

POSITIVE = ("lr", "corrective_lr_scale", "lr_decay")
NON_NEGATIVE = ("weight_decay", "hessian_floor")


@check_arguments
class GrowNet(DistinctHyperparameters, PhasedModule):
    r"""Gradient boosting with shallow networks, which are fine-tuned jointly after each new one is added.

    The scores are :math:`F(x) = c_0 + \sum_k \alpha_k o_k(x)`. Stage k adds a learner that sees the inputs and the
    hidden features of the learner before it, in two parts:

    1. The new learner alone minimises :math:`g \alpha o + \frac{1}{2} h (\alpha o)^2`, the expansion of the loss
       around the scores so far.
    2. In the corrective step, all learners and the boost rate α minimise the loss itself.

    Batches are ``(x, y)``, ``(x, y, weight)`` or ``(x, y, weight, group)``, or dictionaries with the keys ``features``,
    ``target``, ``weight`` and ``group``. The model stops the training by itself. With validation data it ends with
    the weights of the best stage. It logs ``train/loss`` at the Trainer's ``log_every_n_steps`` and at both ends of an
    epoch, ``val/loss``, and for classes ``val/accuracy``. ``predict_step`` returns scores.

    Training time is quadratic in ``num_learners``. Memory and prediction time are linear.

    Args:
        in_features: Number of input features [d].
        loss: ``squared_error``, ``binary_logistic``, ``softmax_cross_entropy``, or for ranking ``pairwise_logistic`` or
            ``generalized_i_divergence``; or a subclass of ``BoostingLoss`` from ``functional.boosting``.
        out_features: Number of outputs [O]. For ``softmax_cross_entropy``, the number of classes.
        num_learners: Maximum number of learners, one per stage [K].
        hidden_size: Width of each learner's hidden layers [m]. ``auto`` uses ``in_features``, clamped to [16, 128].
        num_hidden_layers: Number of hidden layers per learner.
        num_learner_epochs: Epochs for each new learner [E]. Use 2 for fewer than 10,000 rows.
        num_corrective_epochs: Epochs for each corrective step [T]. Use 2 for fewer than 10,000 rows.
        correct_every_n_learners: Number of learners added between corrective steps. 0 disables them.
        corrective_start: First stage with a corrective step; stages count from 0.
        lr: Learning rate for each new learner [η].
        corrective_lr_scale: Learning rate of the corrective step, as a multiple of ``lr``.
        decay_every_n_learners: Number of learners between decays of ``lr`` and ``weight_decay``.
        lr_decay: Multiplicative factor of each decay.
        weight_decay: L2 penalty of the weight matrices [μ].
        boost_rate: ``shared`` for one learned rate [α], ``per_learner`` for one each, or a constant.
        boost_rate_init: Initial value of the learned boost rates.
        order: 2 for the formula above, 1 for h = 1. No difference for ``squared_error``.
        hessian_floor: Lower bound on h. With 0, as in the paper, steps are unbounded where the loss is nearly
            linear.
        stack: Whether each learner also receives the hidden features of the previous one.
        norm: Normalisation in the learners; ``none`` is often better below a few thousand rows.
        penultimate: Activation of the features before a learner's output; the paper takes ``relu6`` for ranking.
        patience: Stop after this many stages without an improvement in ``val/loss``. ``None`` trains all stages.
        weak_learner: Factory for a custom learner, called with the input, hidden and output sizes. The learner must
            return features and scores.
        optimizer: Builds the optimizer of a phase from parameter groups; Adam by default.
        cache_features: Compute the frozen learners' scores and features once per stage instead of per batch.
            Applies to a single CPU process and up to 2²⁵ input values, when it saves time. Results differ only by
            rounding.
        seed: Random seed for weight initialization.

    Raises:
        ValueError: If an argument is out of range, or the strategy cannot train a growing model.

    Example:
        >>> model = GrowNet(in_features=4, loss="binary_logistic", num_learners=3)
        >>> model.total_epochs, model.num_fitted, model(torch.zeros(2, 4))
        (5, 0, tensor([[0.],
                [0.]]))

    Reference:
        Sarkhan Badirli, Xuanqing Liu, Zhengming Xing, Avradeep Bhowmik, Khoa Doan, Sathiya S. Keerthi. Gradient
        Boosting Neural Networks: GrowNet. 2020.
    """

    def __init__(
        self,
        in_features: int,
        loss: str | BoostingLoss,
        out_features: int = 1,
        num_learners: int = 40,
        hidden_size: int | Literal["auto"] = "auto",
        num_hidden_layers: int = 2,
        num_learner_epochs: int = 1,
        num_corrective_epochs: int = 1,
        correct_every_n_learners: int = 1,
        corrective_start: int = 1,
        lr: float = 5e-3,
        corrective_lr_scale: float = 0.5,
        decay_every_n_learners: int = 15,
        lr_decay: float = 0.5,
        weight_decay: float = 1e-4,
        boost_rate: float | BoostRate = "shared",
        boost_rate_init: float = 1.0,
        order: Order = 2,
        hessian_floor: float = 0.01,
        stack: bool = True,
        norm: Norm = "batch",
        penultimate: Penultimate = "relu",
        patience: int | None = 8,
        weak_learner: WeakLearner | None = None,
        optimizer: OptimizerCallable | None = None,
        cache_features: bool = True,
        seed: int = 0,
    ) -> None:
        super().__init__(
            StagePlan(
                num_learners,
                num_learner_epochs,
                num_corrective_epochs,
                correct_every_n_learners,
                corrective_start,
            ),
            StepSizes(lr, corrective_lr_scale, decay_every_n_learners, lr_decay, weight_decay),
            optimizer,
            patience,
        )
        self.loss = read_loss(loss)
        # As text, because a checkpoint holds no objects; a loss of the user must be given again.
        loss = spell_loss(self.loss) or ""
        self.save_hyperparameters(ignore=["weak_learner", "optimizer", *([] if loss else ["loss"])])
        check_settings(self.hparams)
        if isinstance(self.loss, SoftmaxCrossEntropy):
            remedy = "For two classes, `binary_logistic` also works."
            expect(out_features > 1, "out_features", "the number of classes", out_features, remedy)
            self.loss = SoftmaxCrossEntropy(out_features)
        if order == 1 and isinstance(self.loss, SquaredError):
            warn_no_effect("`order` has no effect with `squared_error`: the Hessian is constant.")
        self.order = order
        self.hessian_floor = hessian_floor if order == 2 else 0.0
        build = LearnerFactory(
            in_features,
            min(max(in_features, 16), 128) if hidden_size == "auto" else hidden_size,
            out_features,
            num_hidden_layers,
            norm,
            penultimate,
            stack,
            weak_learner,
        )
        self.ensemble = Ensemble(build, boost_rate, boost_rate_init, seed)
        # Of an evaluation: the loss, the rows or groups, those classified correctly, and the loss of `_earlier_best`.
        self._evaluated = torch.zeros(4)
        self.cache_features = cache_features
        self._frozen_scores: FrozenScores | None = None

    # What a user asks for

    @property
    def num_learners(self) -> int:
        """The maximum number of learners. Increase it to add learners to a fitted model."""
        return self.plan.num_learners

    @num_learners.setter
    def num_learners(self, num_learners: int) -> None:
        self.plan = replace(self.plan, num_learners=num_learners)
        self.hparams["num_learners"] = num_learners  # for checkpoints

    @property
    def total_epochs(self) -> int:
        """The total number of epochs over all stages, for ``max_epochs``."""
        return self.plan.num_epochs()

    @property
    def phase(self) -> Part:
        """The current phase, ``learner`` while the new learner is trained or ``corrective`` while all are."""
        return self._phase.part

    @property
    def num_fitted(self) -> int:
        """The number of learners in the model, including the one being trained."""
        return len(self.ensemble.learners)

    def forward(self, x: Tensor) -> Tensor:
        """Compute the scores, shape (b, O), for inputs of shape (b, d)."""
        scores: Tensor = self.ensemble(x)
        return scores

    def staged_forward(self, x: Tensor) -> Iterator[Tensor]:
        """Yield the cumulative scores after each learner.

        These differ from the model's scores at earlier stages, because corrective steps update all learners.
        """
        return self.ensemble.staged(x)

    def fit_initial_score(self, targets: Tensor, weights: Tensor | None = None) -> None:
        """Set the initial score to the best constant for these targets. ``fit`` calls this automatically."""
        is_finite = bool(targets.isfinite().all())
        remedy = "Remove the rows without a target."
        expect(is_finite, "targets", "finite numbers", Words("NaN or infinity"), remedy)
        score = self.loss.initial_score(targets, weights)
        num_outputs = self.hparams["out_features"]
        remedy = "Each target column needs one output."
        expect(len(score) in (1, num_outputs), "out_features", str(len(score)), num_outputs, remedy)
        self.ensemble.initial_score.copy_(score.expand_as(self.ensemble.initial_score))
        self.ensemble.has_initial_score.fill_(True)

    def find_initial_score(self) -> None:
        """Read the targets of the training data for :meth:`fit_initial_score`."""
        self.fit_initial_score(*read_targets(self.trainer.train_dataloader, self.device))

    def on_train_start(self) -> None:
        """Set up the feature cache, if applicable."""
        super().on_train_start()
        self._frozen_scores = None  # an interrupted run leaves its cache behind
        # Several ranks would each compute all rows; on a GPU, looking them up takes longer than computing them.
        is_alone = self.trainer.world_size == 1 and self.device.type == "cpu"
        loader = self.trainer.train_dataloader
        if self.cache_features and is_alone and is_worth_keeping(self.plan, loader):
            inputs = read_inputs(loader, self.device)
            self._frozen_scores = None if inputs is None else FrozenScores(inputs)

    def on_train_end(self) -> None:
        """Free the feature cache."""
        self._frozen_scores = None
        super().on_train_end()

    # Steps

    def training_step(self, batch: Batch, batch_idx: int) -> Tensor:
        """Compute the objective of the current phase and log the loss."""
        x, labels = read_rows(batch)
        if len(x) == 1:  # too few to normalise over: the last batch of an epoch may be so short
            self.ensemble.eval()
        if self.phase == "corrective":
            if self._frozen_scores is not None:
                self._frozen_scores.forget()
            scores = self(x)
            objective = self.loss.task_loss(scores, *labels)
        else:
            scores, objective = self._fit_learner(x, labels)
        if len(x) == 1:
            self.train()
        # Not in every step: `log` takes as long as the step of a small learner.
        is_first_or_last = batch_idx == 0 or self.trainer.is_last_batch
        if is_first_or_last or should_update_logs(self.trainer):
            loss = self.loss.task_loss(scores.detach(), *labels)
            self.log("train/loss", loss, prog_bar=True, batch_size=len(x))
        return self._weigh_rank(objective, labels)

    def _weigh_rank(self, objective: Tensor, labels: Labels) -> Tensor:
        """Scale the mean of one rank, so that DDP's mean over ranks is the mean over the rows of all of them."""
        target, weight, group = labels
        if self.trainer.world_size == 1 or (weight is None and group is None):
            return objective
        if self.phase == "corrective":
            size = self.loss.size(*labels)
        else:
            size = torch.tensor(len(target)) if weight is None else weight.sum()
        size = size.to(objective.device, torch.promote_types(objective.dtype, torch.float32))
        return objective * size / total_weight(reduce_mean(size.clone(), self.trainer.world_size))

    def _fit_learner(self, x: Tensor, labels: Labels) -> tuple[Tensor, Tensor]:
        """Compute the scores with the new learner, and what it minimises."""
        number = self._phase.stage
        with torch.no_grad():
            known = None
            if number > 0 and self._frozen_scores is not None:
                known = self._frozen_scores.look_up(self.ensemble, number, x)
            scores, features = known or self.ensemble.partial(x, number)
            first, second = self.loss.gradients(scores, *labels)
        weight = labels[1]
        if self.order == 1:
            second = torch.full_like(first, self.loss.first_order_hessian)
            if weight is not None:
                second = second * weight.to(first)[:, None]
        _, output = self.ensemble.learn(number, x, features)
        steps = self.ensemble.rate(number) * output
        objective = newton_objective(steps, first, second, weight, self.hessian_floor)
        return scores + steps.detach(), objective

    def validation_step(self, batch: Batch) -> None:
        """Accumulate the validation loss."""
        self._evaluate(batch)

    def test_step(self, batch: Batch) -> None:
        """Accumulate the test loss."""
        self._evaluate(batch)

    def predict_step(self, batch: Batch) -> Tensor:
        """Compute the scores, shape (b, O); targets are not needed."""
        scores: Tensor = self(read_batch(batch).features)
        return scores

    def _evaluate(self, batch: Batch) -> None:
        x, labels = read_rows(batch)
        scores = self(x)
        target, weight, _ = labels
        size = self.loss.size(*labels).to(scores)
        sums = [self.loss.task_loss(scores, *labels) * size, size]
        hits = self.loss.hits(scores, target)
        if hits is not None:
            sums.append(hits.sum() if weight is None else hits @ weight.to(hits))
        self._evaluated[: len(sums)] += torch.stack(sums).to(self._evaluated)
        if self._earlier_best is not None:
            self._evaluated[3] += self.loss.task_loss(self._earlier_best(x), *labels) * size

    # Losses of an evaluation, over all rows of all ranks

    def on_validation_epoch_start(self) -> None:
        """Reset the accumulated metrics."""
        self._evaluated = torch.zeros(4, dtype=widest_dtype(self.device), device=self.device)

    def on_test_epoch_start(self) -> None:
        """Reset the accumulated metrics."""
        self.on_validation_epoch_start()

    def on_validation_epoch_end(self) -> None:
        """Log the loss, and keep the weights if they are those of the best stage so far."""
        self.keep_if_best(*self._log_evaluated("val"))

    def on_test_epoch_end(self) -> None:
        """Log the loss."""
        self._log_evaluated("test")

    def _log_evaluated(self, stage: str) -> tuple[float, float]:
        total, size, hits, earlier = reduce_sum(self._evaluated, self.trainer.world_size)
        loss = total / size
        self.log(f"{stage}/loss", loss.float(), prog_bar=True, sync_dist=True)
        if isinstance(self.loss, (BinaryLogistic, SoftmaxCrossEntropy)):
            self.log(f"{stage}/accuracy", (hits / size).float(), prog_bar=True, sync_dist=True)
        return float(loss), float(earlier / size)


def check_settings(settings: Mapping[str, Any]) -> None:
    """Validate the settings."""
    for name, least in COUNTS.items():
        expect_whole(settings[name], least, name, "Omit it to use the default, if there is one.")
    for name in (*POSITIVE, *NON_NEGATIVE):
        value = settings[name]
        is_positive = name in POSITIVE
        fits = is_finite_at_least(value, 0) and (value > 0 or not is_positive)
        expected = "a finite number above 0" if is_positive else "a finite number of at least 0"
        expect(fits, name, expected, value, "Omit it to use the default.")
    for name, kind in (("norm", Norm), ("penultimate", Penultimate)):
        expect_one_of(settings[name], kind, name)
    expect_one_of(settings["order"], Order, "order", "The default is 2.")
    expect_switch(settings["stack"], "stack")
    expect_switch(settings["cache_features"], "cache_features")
    size = settings["hidden_size"]
    patience = settings["patience"]
    rate = settings["boost_rate"]
    remedy = "The default, `auto`, derives it from `in_features`."
    expect(size == "auto" or is_whole(size, 1), "hidden_size", "at least 1 or auto", size, remedy)
    remedy = "None trains all stages."
    expect(patience is None or is_whole(patience, 1), "patience", "at least 1", patience, remedy)
    if isinstance(rate, str):
        expect_one_of(rate, BoostRate, "boost_rate", "A constant such as 0.1 also works.")
        rate = settings["boost_rate_init"]
        name = "boost_rate_init"
    else:
        name = "boost_rate"
    fits = is_finite_at_least(rate, 0) and rate > 0
    expect(fits, name, "a finite number above 0", rate, "The paper starts at 1.")
