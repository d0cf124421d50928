"""Settings of adversarial training that cannot be meant, and runs that it cannot serve."""

from __future__ import annotations

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature

from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_whole,
    is_finite_at_least,
    warn_no_effect,
)
from lightning_sgd._tensors.shards import refuse_sharded_model
from lightning_sgd.callbacks.adversarial_training.adversarial_step import Objective
from lightning_sgd.functional.adversarial.lp_attack import LpAttack, expect_adversary

BETA = 6.0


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
