"""What a run must have, or must not do, for its batch size to be changed."""

from __future__ import annotations

from typing import Literal, TypeAlias

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import GradientAccumulationScheduler

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.plugins import unscales_itself
from lightning_sgd._run.protocols import MeasuresNoiseScale

Mode: TypeAlias = Literal["accumulate", "reload"]


def monitor_of(trainer: Trainer) -> MeasuresNoiseScale:
    """Return the callback that measures the noise scale."""
    callbacks = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    found = next((each for each in callbacks if isinstance(each, MeasuresNoiseScale)), None)
    if found is None:
        raise ValueError(
            "Expected `callbacks` to include one that measures the noise scale, got none. Add "
            "CriticalBatchSizeMonitor, or give BatchSizeDoubling a plan and a `critical_batch_size`."
        )
    return found


def refuse_separate_jobs(trainer: Trainer, mode: Mode, when: str) -> None:
    """Raise if replicas in separate jobs could disagree on the batch size, or one that joins could not adopt it."""
    if (trainer.distributed_sampler_kwargs or {}).get("num_replicas", 1) > trainer.world_size:
        name = type(trainer.strategy).__name__
        remedy = "Use the default, or LocalSGDStrategy."
        expect(mode != "reload", "mode", f"'accumulate' with {name}", mode, remedy)
        expect(when == "planned", "when", f"'planned' with {name}", when, remedy)


def refuse_unsupported(trainer: Trainer, pl_module: LightningModule, mode: Mode) -> None:
    """Raise where nobody can change the number of accumulated batches.

    Raises:
        ValueError: If the module, another callback or the strategy accumulates batches itself.
    """
    if mode == "reload":
        return
    remedy = "Set mode='reload', or change the batch size yourself."
    got = Words("manual optimization")
    is_automatic = pl_module.automatic_optimization
    expect(is_automatic, "model", "one with automatic optimization", got, remedy)
    callbacks = trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    others = any(is_instance(each, GradientAccumulationScheduler) for each in callbacks)
    got = Words("both GradientAccumulationScheduler and BatchSizeDoubling")
    expect(
        not others,
        "callbacks",
        "limited to one that controls gradient accumulation",
        got,
        "Remove one of them.",
    )
    strategy = trainer.strategy
    # Micro-batches that are workers of a robust rule must be as many in every step.
    is_alone = (
        strategy.handles_gradient_accumulation or getattr(strategy, "workers", "rank") != "rank"
    )
    got = Words(f"{type(strategy).__name__}, which counts accumulated batches itself")
    expect(
        not is_alone,
        "strategy",
        "one that leaves gradient accumulation to the Trainer",
        got,
        remedy,
    )


def refuse_missing_gradients(trainer: Trainer) -> None:
    """Raise where a step without gradients fails.

    Raises:
        ValueError: If an optimizer looks for overflows itself, and so has to see a gradient in every step.
    """
    has_scaler = getattr(trainer.precision_plugin, "scaler", None) is not None
    # The attribute by which torch's GradScaler knows them.
    fused = [x for x in trainer.optimizers if unscales_itself(x)]
    remedy = "Set remainder='rescale', fused=False in the optimizer, or precision='bf16-mixed'."
    got = Words(f"'drop' with a fused {type(fused[0]).__name__} in float16" if fused else "'drop'")
    expect(not (has_scaler and fused), "remainder", "'rescale'", got, remedy)
