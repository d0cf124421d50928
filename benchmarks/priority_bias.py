"""Measure how priority sampling biases the probability of a rare event, and the statistics of batch normalization.

    python -m benchmarks.priority_bias --output docs/results

A network with one batch-normalized hidden layer learns an event with a rate of 5%. A planned run has twelve epochs and
a cosine schedule. A stopped run has no limit and a constant learning rate, and is ended after twelve epochs, as by
early stopping. Each figure is the mean of three seeds, with their range.
"""

from __future__ import annotations

from collections.abc import Callable
from statistics import fmean
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from benchmarks._shared import argument_parser, publish, silence
from lightning_sgd import PrioritySampling
from lightning_sgd.study.summary import as_markdown

NUM_SAMPLES = 8000
NUM_EPOCHS = 12
NUM_SEEDS = 3


class UniformEnd(PrioritySampling):
    """Draw uniformly in the last quarter of a run whose length is known."""

    def on_train_epoch_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Switch the priorities off when it is time."""
        super().on_train_epoch_start(trainer, pl_module)
        if self.run and 0 < 0.75 * (trainer.max_epochs or 0) <= trainer.current_epoch:
            self.run.sampler.table.uniform_mix = 1.0


SAMPLERS: dict[str, Callable[..., Callback]] = {
    "Shuffling": lambda **_: Callback(),
    "PrioritySampling": PrioritySampling,
    # Only a β of exactly 1 weights the statistics.
    "The same, with unweighted statistics": lambda **rest: PrioritySampling(
        beta=1 - 1e-9, uniform_mix=0.5, **rest
    ),
    "β = 0.5": lambda **rest: PrioritySampling(beta=0.5, **rest),
    "β = 0.5, rising to 1": lambda **rest: PrioritySampling(beta=0.5, beta_end=1.0, **rest),
    "β = 0.5, last quarter uniform": lambda **rest: UniformEnd(beta=0.5, **rest),
}


class RareEvent(LightningModule):
    """A small classifier, whose run is either planned or stopped."""

    def __init__(self, is_planned: bool) -> None:
        super().__init__()
        self.is_planned = is_planned
        self.first = nn.Linear(8, 16)
        self.norm = nn.BatchNorm1d(16)
        self.last = nn.Linear(16, 2)

    def forward(self, inputs: Tensor) -> Any:
        """Return logits."""
        return self.last(self.norm(self.first(inputs)).relu())

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the cross-entropy."""
        return functional.cross_entropy(self(batch[0]), batch[1])

    def on_train_epoch_end(self) -> None:
        """Stop after the last epoch."""
        self.trainer.should_stop = self.current_epoch + 1 == NUM_EPOCHS

    def configure_optimizers(self) -> Any:
        """Return the optimizer, and the schedule of a planned run."""
        sgd = torch.optim.SGD(self.parameters(), 0.05 if self.is_planned else 0.01, 0.9)
        if not self.is_planned:
            return sgd
        return [sgd], [torch.optim.lr_scheduler.CosineAnnealingLR(sgd, NUM_EPOCHS)]


def measure(sampler: str, is_planned: bool, seed: int) -> tuple[float, float]:
    """Return the predicted over the observed rate, and the error of the running means in standard deviations."""
    seed_everything(seed, verbose=False)
    inputs = torch.randn(NUM_SAMPLES, 8)
    events = torch.bernoulli(torch.sigmoid(1.5 * inputs[:, 0] - 3.9)).long()
    module = RareEvent(is_planned)
    trainer = Trainer(
        accelerator="cpu",
        max_epochs=NUM_EPOCHS if is_planned else -1,
        callbacks=[SAMPLERS[sampler](seed=seed, save_figure=False)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, DataLoader(TensorDataset(inputs, events), 160, shuffle=True))
    with torch.no_grad():
        predicted = module.eval()(inputs).softmax(1)[:, 1].mean()
        std, mean = torch.std_mean(module.first(inputs), 0)
        errors = (module.norm.get_buffer("running_mean") - mean) / std
    return float(predicted / events.float().mean()), float(errors.square().mean().sqrt())


def main() -> None:
    """Run all samplers, and print the table."""
    options = argument_parser(__doc__, output="FOLDER").parse_args()
    torch.set_num_threads(1)
    silence()
    table = [
        ["Sampler", "Planned: rate", "Planned: statistics", "Stopped: rate", "Stopped: statistics"]
    ]
    for sampler in SAMPLERS:
        row = [sampler]
        for is_planned in (True, False):
            results = [measure(sampler, is_planned, seed) for seed in range(NUM_SEEDS)]
            columns = zip(*results, strict=True)
            row += [f"{fmean(x):.2f} ({min(x):.2f} to {max(x):.2f})" for x in columns]
        table.append(row)
    publish(options.output and options.output / "priority_bias.md", as_markdown(table))


if __name__ == "__main__":
    main()
