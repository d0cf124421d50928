"""Check the advice of CriticalBatchSizeMonitor against sweeps over batch size and learning rate.

python -m benchmarks.batch_size_advice /usr/share/datasets/fashion-mnist --output docs/results
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from scipy.optimize import least_squares
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d, cross_entropy
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

from benchmarks._shared import argument_parser, publish, silence, table_head, table_row
from lightning_sgd import CriticalBatchSizeMonitor, Finding
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split

NUM_SEEDS, NUM_EVALUATED, WARM_UP, MAX_STEPS = 3, 2048, 10, 4000
COLUMNS = "Workload", "Critical", "Batch", "Noise scale", "Advice"
RATIOS = "Steps, predicted", "measured", "Learning rate, advised", "tuned"


class Rows(TensorDataset):
    """Load a batch in one call."""

    def __getitems__(self, indices: list[int]) -> Any:
        """Return the batch."""
        return self[torch.tensor(indices)]


class Classifier(LightningModule):
    """An MLP with two hidden layers of 64, at a constant learning rate after a warm-up."""

    def __init__(self, width: int, optimizer: str, lr: float, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        hidden = nn.Linear(width, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU()
        self.net, self.kind, self.lr = nn.Sequential(*hidden, nn.Linear(64, 10)), optimizer, lr

    def training_step(self, batch: tuple[Tensor, ...]) -> Tensor:
        """Return the loss."""
        return cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self) -> Any:
        """Return the optimizer and its warm-up."""
        optimizer = getattr(torch.optim, self.kind)(self.parameters(), self.lr, fused=True)
        warm_up = torch.optim.lr_scheduler.LinearLR(optimizer, 1 / WARM_UP, total_iters=WARM_UP)
        return [optimizer], [{"scheduler": warm_up, "interval": "step"}]


@dataclass
class Sweep:
    """Steps to a training loss, by batch size; ``lr`` is where the search starts."""

    name: str
    data: Rows
    target: float
    optimizer: str
    lr: float
    sizes: tuple[int, ...]
    num_monitored: int = 5
    found: dict[int, tuple[float, float]] = field(default_factory=dict)

    def model(self, lr: float, seed: int) -> Classifier:
        """Create a model."""
        return Classifier(self.data.tensors[0].shape[1], self.optimizer, lr, seed)

    def steps(self, size: int, lr: float, seed: int, limit: float) -> float:
        """Train until the target, which is checked after every 5% more steps."""
        model, check = self.model(lr, seed), 1.0
        (optimizer,), (warm_up,) = model.configure_optimizers()
        for step in range(1, int(min(limit, MAX_STEPS)) + 1):
            optimizer.zero_grad()
            model.training_step(self.data[torch.randint(len(self.data), (size,))]).backward()
            optimizer.step()
            warm_up["scheduler"].step()
            if step >= check:
                with torch.no_grad():
                    check, loss = 1.05 * step, model.training_step(self.data[:NUM_EVALUATED])
                if not self.target < loss < 100:
                    return step if loss < 100 else math.inf
        return math.inf

    def best(self, size: int) -> tuple[float, float]:
        """Return the best learning rate, by factors of 2, and its median number of steps."""
        if size not in self.found:
            nearest = min(self.found, key=lambda x: abs(math.log(x / size)), default=0)
            lr, tried = self.found.get(nearest, (self.lr,))[0], dict[float, float]()
            while todo := [each for each in (lr, 2 * lr, lr / 2) if each not in tried]:
                limit = min(tried.values(), default=math.inf)
                runs = [self.steps(size, todo[0], seed, limit) for seed in range(NUM_SEEDS)]
                tried[todo[0]] = statistics.median(runs)
                lr = min(tried, key=tried.__getitem__)
            self.found[size] = lr, tried[lr]
        return self.found[size]

    def finding(self, size: int) -> Finding:
        """Return the monitor's finding on the tuned run."""
        (lr, steps), monitor = self.best(size), CriticalBatchSizeMonitor(save_figure=False)
        sampler = RandomSampler(self.data, replacement=True, num_samples=size * MAX_STEPS)
        loader = DataLoader(self.data, size, sampler=sampler, collate_fn=lambda batch: batch)
        quiet: Any = dict.fromkeys(
            ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
        )
        Trainer(max_steps=int(steps), callbacks=[monitor], **quiet).fit(self.model(lr, 0), loader)
        return monitor.findings[0]

    def rows(self) -> Iterator[list[str]]:
        """Yield the advice at each batch size, beside what the sweep found."""
        sizes = torch.tensor(self.sizes).double()
        steps = torch.tensor([self.best(size)[1] for size in self.sizes]).log()
        fit = least_squares(lambda x: x[0] + (math.exp(x[1]) / sizes).log1p() - steps, [3, 3])
        for size in self.sizes[: self.num_monitored]:
            finding = self.finding(size)
            values = finding.values
            row = [f"{self.name}, {self.optimizer}", f"{math.exp(fit.x[1]):.0f}", str(size)]
            if values.get("high") is not None:
                row.append(f"{values['noise_scale']:.3g}")
            elif values.get("low"):
                row.append(f"at least {values['low']:.3g} samples")
            else:
                row.append("unbounded")
            if advised := values.get("advised_batch_size"):
                lr, num = (a / b for a, b in zip(self.best(advised), self.best(size), strict=True))
                factors = values["steps_factor"], num, values["lr_factor"], lr
                yield [*row, str(advised), *(f"{factor:.2g}" for factor in factors)]
            else:
                yield [*row, "keep" if finding.severity == "ok" else "none", "", "", "", ""]


def main() -> None:
    """Run the sweeps, and print the table."""
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument(
        "fashion_mnist", type=Path, nargs="?", default=DEBIAN_FOLDER, help="folder of the IDX files"
    )
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    silence()
    images, labels = read_split(arguments.fashion_mnist, "train")
    pixels = avg_pool2d(images[:, None].float(), 2).flatten(1)
    fashion = Rows((pixels - pixels.mean()) / pixels.std(), labels)
    pixels, labels = map(torch.tensor, load_digits(return_X_y=True))
    digits = Rows(pixels.float() / 16, labels)
    sweeps = [
        Sweep("Digits", digits, 0.2, "SGD", 0.1, (4, 16, 64, 256, 4096)),
        Sweep("Digits", digits, 0.2, "AdamW", 0.008, (4, 16, 64, 256, 1024)),
        Sweep("Fashion-MNIST", fashion, 0.55, "SGD", 0.05, (8, 32, 128, 512, 16384)),
        Sweep(
            "Fashion-MNIST", fashion, 0.55, "AdamW", 0.002, (8, 32, 128, 512, 2048), num_monitored=1
        ),
    ]
    lines = [table_head(*COLUMNS, *RATIOS)]
    for row in (row for sweep in sweeps for row in sweep.rows()):
        lines.append(table_row(*row))
        print(lines[-1], flush=True)
    publish(arguments.output and arguments.output / "batch_size_advice.md", "\n".join(lines))


if __name__ == "__main__":
    main()
