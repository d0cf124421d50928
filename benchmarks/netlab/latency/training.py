"""The workload, its stragglers and the strategies that are compared."""

import random
import time
from collections.abc import Callable
from functools import cache, partial
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from lightning.pytorch.strategies import DDPStrategy, Strategy, StrategyRegistry
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.netlab.training import COMPUTE, SLOW_STEPS, SLOWER
from benchmarks.studies.other_models import MLP
from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split
from lightning_sgd.study.models import WarmupCosine

NUM_HOSTS = 8
GLOBAL_BATCH_SIZE = 128
NUM_VALIDATION = 5000
WARM_UP = 12
"""Steps that are not timed: a multiple of all periods."""
GOSSIP = "`gossip_pga`"
LOCAL_SGD = "`local_sgd_int2`"
CONTENDERS: dict[str, Callable[[], Strategy]] = {
    "No communication": partial(LocalSGDStrategy, period=None),
    "DDP": DDPStrategy,
    GOSSIP: partial(StrategyRegistry.get, "gossip_pga"),
    "The same with `order: overlap`": partial(GossipPGAStrategy, order="overlap"),
    LOCAL_SGD: partial(StrategyRegistry.get, "local_sgd_int2"),
    "`overlap_local_sgd_int2`": partial(StrategyRegistry.get, "overlap_local_sgd_int2"),
}
STRAGGLERS = {
    "No straggler": [0.0] * NUM_HOSTS,
    "Random stragglers": [SLOW_STEPS] * NUM_HOSTS,
    "One slow host": [0.0] * (NUM_HOSTS - 1) + [1.0],
}
"""The probability that a step is slow, by rank."""


@cache
def fashion_mnist() -> dict[str, TensorDataset]:
    """Return the training, validation and test sets, with one byte per pixel, since all hosts share the memory."""
    images, labels = read_split(DEBIAN_FOLDER, "train")
    return {
        "train": TensorDataset(images[:-NUM_VALIDATION], labels[:-NUM_VALIDATION]),
        "validation": TensorDataset(images[-NUM_VALIDATION:], labels[-NUM_VALIDATION:]),
        "test": TensorDataset(*read_split(DEBIAN_FOLDER, "t10k")),
    }


class Model(MLP):
    """The MLP of the studies, with AdamW and a cosine schedule."""

    def __init__(self, lr: float) -> None:
        super().__init__()
        self.lr = lr

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """Classify images of bytes."""
        return super().forward(inputs.unsqueeze(1) / 255)

    def configure_optimizers(self) -> Any:
        """Return the optimizer and its schedule."""
        optimizer = torch.optim.AdamW(self.parameters(), self.lr, fused=True)
        schedule = WarmupCosine(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]

    @torch.no_grad()
    def loss_on(self, split: str) -> float:
        """Return the mean loss over the validation or the test set."""
        images, labels = fashion_mnist()[split].tensors
        return float(cross_entropy(self(images), labels))


class SimulatedComputation(Callback):
    """Sleeps in each step, so that eight hosts can share two cores, and times the steps after the warm-up."""

    def __init__(self, probabilities: list[float]) -> None:
        self.probabilities = probabilities
        self.ends: list[float] = []

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Draw the same slow steps with every strategy."""
        self.draws = random.Random(trainer.global_rank)

    def on_before_backward(self, trainer: Trainer, *_: Any) -> None:
        """Sleep for as long as the computation takes."""
        is_slow = self.draws.random() < self.probabilities[trainer.global_rank]
        time.sleep(SLOWER * COMPUTE if is_slow else COMPUTE)

    def on_train_batch_end(self, *_: Any) -> None:
        """Read the clock after the step and its exchange."""
        self.ends.append(time.perf_counter())

    @property
    def step_seconds(self) -> float:
        """The mean time of a step after the warm-up."""
        timed = self.ends[WARM_UP - 1 :]
        return (timed[-1] - timed[0]) / (len(timed) - 1)


def train(
    lr: float, seed: int, num_steps: int, num_nodes: int = 1, devices: int = 1, **settings: Any
) -> Model:
    """Train with the Trainer's ``settings``, at the same global batch size on any number of ranks."""
    seed_everything(seed)
    model = Model(lr)
    batch_size = GLOBAL_BATCH_SIZE // (num_nodes * devices)
    loader = DataLoader(fashion_mnist()["train"], batch_size, shuffle=True)
    trainer = Trainer(
        accelerator="cpu",
        devices=devices,
        num_nodes=num_nodes,
        max_steps=num_steps,
        limit_val_batches=0,
        barebones=True,
        **settings,
    )
    trainer.fit(model, loader)
    return model
