"""Time what a step and an exchange cost however small the model is, on two ranks over loopback.

python -m benchmarks.round_overhead
"""

import time
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.demos.boring_classes import BoringModel
from lightning.pytorch.strategies import DDPStrategy
from torch import tensor

from benchmarks._shared import silence
from lightning_sgd import LocalSGDStrategy, OverlapLocalSGDStrategy
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd._system.terminal import speak_to_any_terminal

NUM_STEPS = 1000


class Clock(Callback):
    """Leaves the milliseconds per step in the metrics, which return to the main process."""

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Start."""
        self.begin = time.perf_counter()

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Stop."""
        trainer.callback_metrics["ms"] = tensor(
            1e3 * (time.perf_counter() - self.begin) / NUM_STEPS
        )


def step_time(kind: Any, **settings: Any) -> float:
    """Return the milliseconds per step of a model with 66 weights."""
    trainer = Trainer(
        accelerator="cpu",
        devices=2,
        strategy=kind(start_method=START_METHOD, **settings),
        max_steps=NUM_STEPS,
        limit_val_batches=0,
        callbacks=[Clock()],
        barebones=True,
    )
    trainer.fit(BoringModel())
    return float(trainer.callback_metrics["ms"])


def main() -> None:
    """Print the time per step beside DDP's, and what an exchange in every step adds to a run without any."""
    silence()
    alone = step_time(LocalSGDStrategy, period=None)
    ddp = step_time(DDPStrategy)
    for period in 4, NUM_STEPS:
        ms = step_time(LocalSGDStrategy, period=period, compression="int2", lr_compensation=True)
        print(f"int2 every {period} steps: {ms:.2f} ms per step, {ms / ddp:.2f} times DDP's")
    for kind, outer in (LocalSGDStrategy, "average"), (OverlapLocalSGDStrategy, "delayed_average"):
        for name in (None, "int2"):
            ms = step_time(
                kind, period=1, outer_optimizer=outer, compression=name, lr_compensation=True
            )
            print(f"{kind.__name__}, {name or 'float32'}: {ms - alone:.1f} ms per exchange")


if __name__ == "__main__":
    speak_to_any_terminal()
    main()
