"""Adversarial training: time the attack against other libraries, and a step against a plain PyTorch loop.

    python -m benchmarks.adversarial_training

Times are CPU times of one thread, in turns, for a small convolutional network on images of 3×32×32 pixels. The other
libraries are measured if they can be imported; they need no place in the environment:

    pip install --no-deps --target peers torchattacks adversarial-robustness-toolbox
    PYTHONPATH=peers python -m benchmarks.adversarial_training
"""

from __future__ import annotations

import gc
import importlib
import time
from collections.abc import Callable
from statistics import fmean, median
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from benchmarks._shared import argument_parser, publish, silence
from lightning_sgd import AdversarialTraining, LpAttack

EPS, STEPS, BATCH = 8 / 255, 10, 32
STEP_SIZE = 2 / 255

Batch = tuple[Tensor, Tensor]


def network() -> nn.Sequential:
    """Two convolutions, with batch normalisation."""
    torch.manual_seed(0)
    return nn.Sequential(
        *(nn.Conv2d(3, 16, 3, padding=1), nn.BatchNorm2d(16), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(32 * 64, 10)),
    )


def samples(num: int) -> Batch:
    """Make images of ten patterns with noise, always the same first ones."""
    generator = torch.Generator().manual_seed(0)
    patterns = torch.rand(10, 3, 32, 32, generator=generator)
    labels = torch.arange(num) % 10
    noise = torch.stack([torch.randn(3, 32, 32, generator=generator) for _ in range(num)])
    return (0.5 + 0.1 * (patterns[labels] - 0.5) + 0.1 * noise).clamp(0, 1), labels


def trained() -> nn.Sequential:
    """Fit the network, so that its gradients have some structure."""
    net, (images, labels) = network(), samples(16 * BATCH)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.002, momentum=0.9)
    for rows in torch.arange(len(images)).repeat(3).split(BATCH):
        optimizer.zero_grad()
        cross_entropy(net(images[rows]), labels[rows]).backward()
        optimizer.step()
    return net


# The attack.


def attacks(net: nn.Module) -> dict[str, Callable[[Tensor, Tensor], Tensor]]:
    """Make every attack that is there, with the same steps."""
    ours = LpAttack("linf", EPS, steps=STEPS, step_size=STEP_SIZE)
    generator = torch.Generator().manual_seed(0)
    found: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
        "LpAttack, last point": lambda x, y: ours(net, x, y, generator=generator, keep_best=False),
        "LpAttack, best point": lambda x, y: ours(net, x, y, generator=generator),
    }
    if (peer := _optional("torchattacks")) is not None:
        found["torchattacks PGD"] = peer.PGD(net, eps=EPS, alpha=STEP_SIZE, steps=STEPS)
    if (evasion := _optional("art.attacks.evasion")) is not None:
        classifier = importlib.import_module("art.estimators.classification").PyTorchClassifier(
            net, nn.CrossEntropyLoss(), (3, 32, 32), 10, clip_values=(0.0, 1.0), device_type="cpu"
        )
        settings = {"eps": EPS, "eps_step": STEP_SIZE, "max_iter": STEPS, "num_random_init": 1}
        art = evasion.ProjectedGradientDescent(
            classifier, batch_size=BATCH, verbose=False, **settings
        )
        found["ART ProjectedGradientDescent"] = lambda x, y: torch.from_numpy(
            art.generate(x.numpy(), y.numpy())
        )
    return found


def _optional(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except ImportError:
        return None


def attack_table(num_rounds: int) -> Table:
    """Time every attack in turns, and compare the losses that they find."""
    net, (images, labels) = trained().eval(), samples(BATCH)
    peers = attacks(net)
    times: dict[str, list[float]] = {name: [] for name in peers}
    losses: dict[str, list[float]] = {name: [] for name in peers}
    for _ in range(num_rounds + 1):
        for name, attack in peers.items():
            begin = time.process_time()
            points = attack(images, labels)
            times[name].append(time.process_time() - begin)
            with torch.no_grad():
                losses[name].append(float(cross_entropy(net.eval()(points), labels)))
    reference = "torchattacks PGD" if "torchattacks PGD" in peers else "LpAttack, last point"
    table = Table(
        "attack, 10 steps", "ms", f"ratio to {reference}", "quartiles", "adversarial loss"
    )
    for name in peers:
        row = _ratios(times[name][1:], times[reference][1:])
        table.add_row(name, *row, f"{fmean(losses[name]):.4f}")
    return table


# The step.


class Module(LightningModule):
    """Trains the network."""

    def __init__(self) -> None:
        super().__init__()
        self.net = network()

    def forward(self, images: Tensor) -> Tensor:
        """Compute the logits."""
        logits: Tensor = self.net(images)
        return logits

    def training_step(self, batch: Batch) -> Tensor:
        """Compute the loss."""
        return cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """As in the loop by hand."""
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)


class Turns(Callback):
    """Makes a step of the loop by hand before each step of the Trainer, on the same batch, and times both."""

    def __init__(self) -> None:
        self.hand, self.trainer = list[float](), list[float]()
        self.bytes: list[int] = []
        self.step = step_by_hand()
        self._begin = 0.0

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """End the last step, and make one by hand."""
        if batch_idx > 0:
            self.trainer.append(time.process_time() - self._begin)
        if batch_idx in (4, 8):
            self.bytes.append(live_bytes())
        begin = time.process_time()
        self.step(*batch)
        self.hand.append(time.process_time() - begin)
        self._begin = time.process_time()


def live_bytes() -> int:
    """Add up the memory of all tensors that are still held."""
    gc.collect()
    found = {
        each.untyped_storage().data_ptr(): each.untyped_storage().nbytes()
        for each in gc.get_objects()
        if isinstance(each, Tensor) and each.layout == torch.strided
    }
    return sum(found.values())


def step_by_hand() -> Callable[[Tensor, Tensor], None]:
    """Madry's step as one writes it."""
    net = network()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9)

    def step(images: Tensor, labels: Tensor) -> None:
        net.eval()
        delta = torch.empty_like(images).uniform_(-EPS, EPS)
        for _ in range(STEPS):
            delta = ((images + delta).clamp(0, 1) - images).detach().requires_grad_()
            loss = cross_entropy(net(images + delta), labels)
            (gradient,) = torch.autograd.grad(loss, delta)
            delta = (delta.detach() + STEP_SIZE * gradient.sign()).clamp(-EPS, EPS)
        net.train()
        points = (images + delta).clamp(0, 1)
        optimizer.zero_grad()
        cross_entropy(net(points), labels).backward()
        optimizer.step()

    return step


def train(batches: DataLoader[Any], objective: Any) -> Turns:
    """Train one epoch by the Trainer, with the callback unless there is no objective."""
    turns = Turns()
    attack = LpAttack("linf", EPS, steps=STEPS, step_size=STEP_SIZE)
    callbacks: list[Callback] = [turns]
    if objective is not None:
        callbacks.append(AdversarialTraining(attack, objective=objective, warmup=0.0))
    Trainer(
        max_epochs=1,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=callbacks,
    ).fit(Module(), batches)
    return turns


def step_table(num_batches: int) -> Table:
    """Time the steps of each objective."""
    batches = DataLoader(TensorDataset(*samples(num_batches * BATCH)), batch_size=BATCH)
    ways = {
        "Trainer without a callback": None,
        "AdversarialTraining, madry": "madry",
        "AdversarialTraining, trades": "trades",
        "AdversarialTraining, fast": "fast",
    }
    table = Table("step", "ms", "ratio to a plain loop", "quartiles", "memory growth, 4 steps")
    for name, objective in ways.items():
        turns = train(batches, objective)
        # Without the first steps, in which memory is allocated.
        row = _ratios(turns.trainer[2:], turns.hand[2:-1])
        table.add_row(name, *row, f"{turns.bytes[1] - turns.bytes[0]:+d} B")
    return table


def _ratios(times: list[float], reference: list[float]) -> tuple[str, str, str]:
    ratios = sorted(a / b for a, b in zip(times, reference, strict=True))
    low, high = ratios[len(ratios) // 4], ratios[3 * len(ratios) // 4]
    return f"{1e3 * median(times):.1f}", f"{median(ratios):.2f}", f"{low:.2f}–{high:.2f}"


def main() -> None:
    """Measure, print, and keep the tables."""
    parser = argument_parser(__doc__, output="FOLDER", quick="two rounds (smoke test)")
    options = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    num_attacks, num_batches = (2, 10) if options.quick else (25, 50)
    tables = {"attack": attack_table(num_attacks), "step": step_table(num_batches)}
    for name, table in tables.items():
        publish(options.output and options.output / f"adversarial_training_{name}.md", table)


if __name__ == "__main__":
    main()
