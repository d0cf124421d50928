"""Settings of priority sampling that cannot be meant, and runs that it cannot serve."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
from torch import Tensor

from lightning_sgd._capture.loss_recorder import ScoreName
from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    warn_no_effect,
    warn_outside_intended_use,
)
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._tensors.distributed import gather_numbers
from lightning_sgd.functional.sampling.priority_sampling import WeightNorm

STORED_DEFAULTS = {"beta": 0.5, "uniform_mix": 0.3}
"""Stand for omitted arguments in a state key, and in a checkpoint of 0.7.0 or earlier, which stores no choice."""
_SAFE_MIX = 0.3
_AT_LEAST_ONE = {
    "refresh_every_n_epochs": "Omit it for the default.",
    "pressure_end": "1 ends with uniform draws.",
}
_WITHOUT_SELECTION = {
    "beta_end": None,
    "alpha": 1.0,
    "order": "proportional",
    "pressure_end": None,
    "weight_norm": "none",
}
"""Settings that a selection overrides, with their defaults."""


def automatic_mix(beta: float) -> float:
    """Return the default of ``uniform_mix``. Unbiased weights reach its inverse, so they need a larger one."""
    return 0.5 if beta == 1 else _SAFE_MIX


def check_settings(given: Mapping[str, Any]) -> None:
    """Reject values that are out of range or contradict each other; the sampler knows its own conditions."""
    score = given["score"]
    if not callable(score):
        remedy = "Pass one of these or a function; the default is 'grad_norm_bound'."
        expect_one_of(score, ScoreName, "score", remedy)
    for name in ("beta", "beta_end"):
        value = given[name]
        remedy = "Use 1 for an unbiased gradient, or 0 for no weights."
        expect(value is None or 0 <= value <= 1, name, "in [0, 1]", value, remedy)
    expect_one_of(given["weight_norm"], WeightNorm, "weight_norm")
    for name, remedy in _AT_LEAST_ONE.items():
        value = given[name]
        expect(value is None or value >= 1, name, "at least 1", value, remedy)
    losses = given["irreducible_losses"]
    expect(
        (score == "rho") == (losses is not None),
        "irreducible_losses",
        "given with score='rho', and only then",
        losses,
        "Write them with torch.save.",
    )
    check_group_size(given["draw_every_n_batches"], given["selection"])


def check_group_size(draw_every_n_batches: int, selection: object) -> None:
    """Reject groups of batches with a selection, which needs the scores of each batch at once."""
    expect(
        draw_every_n_batches == 1 or selection is None,
        "draw_every_n_batches",
        "1 with `selection`",
        draw_every_n_batches,
        "A selection needs the scores of every batch at once; remove one of the two.",
    )


def may_save_on_one_rank(trainer: Trainer) -> bool:
    """Return whether an exception or a SLURM signal writes a checkpoint, while ranks may be at different batches."""
    callbacks = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    environment = getattr(trainer.strategy, "cluster_environment", None)
    return getattr(environment, "auto_requeue", False) or any(
        is_instance(each, OnExceptionCheckpoint) or getattr(each, "save_on_exception", False)
        for each in callbacks
    )


def warn_of_settings(given: Mapping[str, Any], stated: Mapping[str, float]) -> None:
    """Warn of settings that change nothing, and of such that may diverge.

    Args:
        given: All arguments, with the choices for omitted ones.
        stated: β and λ, with ``STORED_DEFAULTS`` in place of omitted ones.
    """
    mix = given["uniform_mix"]
    beta = max(given["beta"], given["beta_end"] or 0.0)
    if given["selection"] is not None:
        idle = [name for name, default in _WITHOUT_SELECTION.items() if given[name] != default]
        idle += [name for name, default in STORED_DEFAULTS.items() if stated[name] != default]
        if idle:
            warn_no_effect(f"`selection` draws uniformly, so {', '.join(idle)} has no effect.")
    elif mix == 1 or (given["alpha"] == 0 and given["order"] == "proportional"):
        warn_no_effect("Priorities have no effect with `uniform_mix` 1 or `alpha` 0.")
    elif beta == 1 and mix < _SAFE_MIX:
        largest_weight = 1 / mix if mix else math.inf
        warn_outside_intended_use(
            f"With beta=1 and uniform_mix={mix:g} a sample that is drawn rarely takes steps up to "
            f"{largest_weight:g} times as large, which may diverge. Set uniform_mix to 0.5."
        )


def refuse_unsupported(trainer: Trainer, pl_module: LightningModule) -> None:
    """Reject runs whose batches cannot be drawn here."""
    expect(
        trainer.overfit_batches == 0,  # type: ignore[attr-defined]  # set by a connector
        "overfit_batches",
        "0 with PrioritySampling",
        trainer.overfit_batches,  # type: ignore[attr-defined]  # set by a connector
        "Lightning replaces the sampler for it; pass `fit` a DataLoader over a torch.utils.data.Subset instead.",
    )
    ranks = (trainer.distributed_sampler_kwargs or {"num_replicas": 1})["num_replicas"]
    expect(
        ranks == trainer.world_size,
        "strategy",
        "one that splits the data among all ranks of one job",
        type(trainer.strategy).__name__,
        "Use one GPU, or a strategy such as ddp.",
    )
    if is_param_in_hook_signature(pl_module.training_step, "dataloader_iter", explicit=True):
        raise ValueError(
            "Expected `training_step` to take a batch for PrioritySampling, got one that takes an iterator. Override "
            "it in a subclass as training_step(self, batch, batch_idx)."
        )


def load_losses(path: str, num_samples: int) -> Tensor:
    """Read one number for each sample."""
    losses = torch.load(path, weights_only=True)
    shape = tuple(getattr(losses, "shape", ()))
    expect(
        shape == (num_samples,),
        "irreducible_losses",
        f"a tensor of shape ({num_samples},), one for each sample",
        shape,
        "Write it with torch.save.",
    )
    table: Tensor = losses.float()
    return table


def expect_equal_sizes(trainer: Trainer, num_samples: int) -> None:
    """Raise on all ranks if their data sets differ in length, before they run different numbers of steps."""
    sizes = [int(size) for (size,) in gather_numbers(trainer, [num_samples])]
    remedy = "Priority sampling splits one data set among all ranks."
    expect(len(set(sizes)) == 1, "dataset", "the same on all ranks", sizes, remedy)
