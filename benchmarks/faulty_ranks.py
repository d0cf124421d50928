"""Plant faults on one of four real ranks: is it named, when, and what becomes of the loss? Clean runs are the controls.

Each run trains a 64-32-10 network on digits, with `ByzantineMonitor` at its defaults, or with DDP. A rank counts as
named if a warning or a closing message says to check it, and as listed if the closing message or an error gives its
faults without that verdict. The full tables take about 25 CPU minutes.

    python -m benchmarks.faulty_ranks --output docs/results
"""

from __future__ import annotations

import json
import logging
import math
import os
import re
import tempfile
import warnings
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from datetime import timedelta
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

os.environ.setdefault("OMP_NUM_THREADS", "1")

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset

from benchmarks._shared import argument_parser, markdown, publish, silence
from lightning_sgd import ByzantineMonitor, ByzantineStrategy
from lightning_sgd._system.processes import START_METHOD

NUM_RANKS, FAULTY, BATCH_SIZE, NUM_TRAIN, NUM_STEPS = 4, 2, 32, 1437, 400
FACTORS = {"flipped sign": -1.0, "scaled × 10": 10.0, "scaled × 1000": 1000.0}
CORRUPTIONS = "NaN", "highest exponent bit", "random exponent bit"
FAULTS = (*CORRUPTIONS, *FACTORS, "wrong labels")
STRATEGIES = "ddp", "default", "filter"
RATES = 0.01, 0.1, 1.0
CONDITIONS = "float16", "hard batches", "skewed shards"
CONTROLS = ((), *((each,) for each in CONDITIONS), CONDITIONS)


@dataclass(frozen=True)
class Setting:
    """One run.

    Attributes:
        strategy: One of ``STRATEGIES``.
        rate: Fraction of the steps, drawn at random, in which the fault occurs.
    """

    strategy: str
    fault: str = ""
    rate: float = 0.0
    conditions: tuple[str, ...] = ()
    seed: int = 0
    num_steps: int = NUM_STEPS


@cache
def digits() -> tuple[Tensor, Tensor]:
    """Return the shuffled images and their labels; those after ``NUM_TRAIN`` are held out."""
    pixels, labels = map(torch.from_numpy, load_digits(return_X_y=True))
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    return pixels[order].float() / 16, labels[order]


class Batches(IterableDataset[tuple[Tensor, Tensor]]):
    """The batches of this rank, drawn with replacement."""

    def __init__(self, setting: Setting) -> None:
        self.setting = setting

    def __iter__(self) -> Iterator[tuple[Tensor, Tensor]]:
        setting, rank = self.setting, torch.distributed.get_rank()
        x, y = (each[:NUM_TRAIN] for each in digits())
        generator = torch.Generator().manual_seed(NUM_RANKS * setting.seed + rank)
        weights = torch.ones(NUM_TRAIN)
        if "skewed shards" in setting.conditions:  # disjoint, and some classes twice as often
            is_mine = torch.arange(NUM_TRAIN) % NUM_RANKS == rank
            weights = is_mine * (1.0 + (y % NUM_RANKS == rank))
        order = torch.multinomial(
            weights, BATCH_SIZE * setting.num_steps, True, generator=generator
        )
        for chosen in order.split(BATCH_SIZE):
            images = x[chosen]
            if "hard batches" in setting.conditions and torch.rand((), generator=generator) < 0.01:
                images = images + torch.randn(images.shape, generator=generator)
            yield images, y[chosen]


class Classifier(LightningModule):
    """A network whose gradient is sometimes wrong on one rank. Rank 0 appends what is said to a file."""

    num_started = 0

    def __init__(self, setting: Setting, file: Path) -> None:
        super().__init__()
        self.setting, self.file, self.is_faulty = setting, file, False
        with torch.random.fork_rng():
            torch.manual_seed(setting.seed)
            self.net = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
            count = round(setting.rate * setting.num_steps)
            self.faulty_steps = set(torch.randperm(setting.num_steps)[:count].tolist())

    def on_fit_start(self) -> None:
        """Corrupt gradients before DDP sees them."""
        self.generator = torch.Generator().manual_seed(self.setting.seed)
        self.net.get_parameter("2.weight").register_hook(self._corrupt)
        warnings.simplefilter("always")
        warnings.showwarning = lambda message, *_: self._write(str(message))
        logger = logging.getLogger("lightning.pytorch")
        logger.handlers = [Handler(self._write)]
        logger.setLevel(logging.INFO)

    def _write(self, message: str) -> None:
        if self.global_rank == 0:
            with self.file.open("a", encoding="utf-8") as file:
                print(json.dumps([self.num_started, " ".join(message.split())]), file=file)

    def _corrupt(self, gradient: Tensor) -> Tensor:
        fault = self.setting.fault
        if not (self.is_faulty and fault in CORRUPTIONS):
            return gradient
        values = gradient.flatten().clone()
        place, bit = (int(torch.randint(n, (), generator=self.generator)) for n in (len(values), 8))
        if fault == "NaN":
            values[place] = math.nan
        else:
            values.view(torch.int32)[place] ^= 1 << 23 + (7 if "highest" in fault else bit)
        return values.view_as(gradient)

    def training_step(self, batch: list[Tensor]) -> Tensor:
        """Return the cross-entropy, or a wrong one."""
        self.is_faulty = self.global_rank == FAULTY and self.num_started in self.faulty_steps
        self.num_started += 1
        (images, labels), fault = batch, self.setting.fault if self.is_faulty else ""
        labels = (labels + 1) % 10 if fault == "wrong labels" else labels
        return FACTORS.get(fault, 1.0) * cross_entropy(self.net(images), labels)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return SGD with momentum."""
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)


class Handler(logging.Handler):
    """Passes each message to a function."""

    def __init__(self, write: Callable[[str], None]) -> None:
        super().__init__()
        self.write = write

    def emit(self, record: logging.LogRecord) -> None:
        """Pass it on."""
        self.write(record.getMessage())


def make_strategy(name: str) -> DDPStrategy:
    """Return DDP, the robust strategy at its defaults, or the paper's filter for one faulty rank."""
    processes: dict[str, Any] = {"start_method": START_METHOD, "timeout": timedelta(seconds=120)}
    if name == "ddp":
        return DDPStrategy(**processes)
    if name == "filter":
        return ByzantineStrategy("filter", 1, **processes)
    return ByzantineStrategy(**processes)


def run(setting: Setting) -> dict[str, Any]:
    """Return the held-out loss, the step after which each rank was named, and the ranks that were only listed."""
    plugins = None
    if "float16" in setting.conditions:  # the scale grows often, so that there are overflows
        plugins = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", growth_interval=25))
    trainer = Trainer(
        accelerator="cpu",
        devices=NUM_RANKS,
        strategy=make_strategy(setting.strategy),
        callbacks=[] if setting.strategy == "ddp" else [ByzantineMonitor()],
        plugins=plugins,
        max_steps=setting.num_steps,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    x, y = (each[NUM_TRAIN:] for each in digits())
    with tempfile.TemporaryDirectory() as folder:
        module, error = Classifier(setting, Path(folder, "said")), ""
        module.file.touch()
        try:
            trainer.fit(module, DataLoader(Batches(setting), batch_size=None))
        except Exception as failure:  # as the first rank that failed raised it
            if "non-finite gradients, but" not in (error := str(failure)):
                raise
        said = [json.loads(line) for line in module.file.read_text(encoding="utf-8").splitlines()]
    named: dict[str, int] = {}
    for step, message in said:
        for rank in _ranks_in(message) if re.search("Check (its|the) data", message) else ():
            named.setdefault(rank, step)
    loss = math.nan if error else cross_entropy(module.net(x), y).item()
    return {
        "loss": float(f"{loss:.4g}") if math.isfinite(loss) else None,
        "named": named,
        "listed": _ranks_in(" ".join([error, *(text for _, text in said if "too rare" in text)])),
    }


def _ranks_in(message: str) -> list[str]:
    return sorted(set(re.findall(r"rank (\d+) on host", message)))


def settings() -> list[Setting]:
    """Return all runs of the tables."""
    faults = [
        Setting(name, fault, rate) for fault, rate, name in product(FAULTS, RATES, STRATEGIES)
    ]
    clean = [
        Setting(name, "", 0.0, each, seed)
        for each, name, seed in product(CONTROLS, STRATEGIES[1:], (0, 1))
    ]
    return [Setting("ddp"), *faults, *clean]


def _verdict(result: dict[str, Any]) -> str:
    named, faulty = result["named"], str(FAULTY)
    others = "".join(f"; **rank {rank}**" for rank in named if rank != faulty)
    if faulty in named:
        return f"{named[faulty]}{others}"
    return ("listed" if faulty in result["listed"] else "no") + others


def tables(results: dict[Setting, dict[str, Any]]) -> dict[str, str]:
    """Return the table of faults and that of the controls. Losses are multiples of that of clean DDP."""
    clean = next(x["loss"] for s, x in results.items() if s.strategy == "ddp" and not s.fault)

    def loss(result: dict[str, Any]) -> str:
        return "diverged" if result["loss"] is None else f"{result['loss'] / clean:.3g}×"

    faults = [["Fault", "Steps", "DDP: loss", "Defaults: named after", "loss"]]
    faults[0] += ["`filter`: named after", "loss"]
    for fault, rate in dict.fromkeys((s.fault, s.rate) for s in results if s.fault):
        ddp, *ours = (x for s, x in results.items() if (s.fault, s.rate) == (fault, rate))
        cells = [cell for each in ours for cell in (_verdict(each), loss(each))]
        faults.append([fault, f"{rate:.0%}", loss(ddp), *cells])
    controls = [["Clean runs", "Runs", "Runs that name a rank"]]
    runs = {s: x for s, x in results.items() if not s.fault and s.strategy != "ddp"}
    for conditions in dict.fromkeys(s.conditions for s in runs):
        named = [bool(x["named"]) for s, x in runs.items() if s.conditions == conditions]
        controls.append([", ".join(conditions) or "plain", str(len(named)), str(sum(named))])
    return {"faulty_ranks": markdown(faults), "faulty_ranks_controls": markdown(controls)}


def main() -> None:
    """Train, print the tables, and write them where asked."""
    parser = argument_parser(__doc__, output="FOLDER", quick="one fault, and short runs")
    args = parser.parse_args()
    silence()
    chosen = settings()
    if args.quick:
        chosen = [Setting(name, "NaN", 0.1, num_steps=60) for name in STRATEGIES]
        chosen += [Setting(name, num_steps=60) for name in STRATEGIES[:2]]
    results = {}
    for setting in chosen:
        results[setting] = run(setting)
        print(*asdict(setting).values(), results[setting], flush=True)
    for name, text in tables(results).items():
        publish(args.output and args.output / f"{name}.md", text)
    if args.output:
        lines = [json.dumps(asdict(s) | x, ensure_ascii=False) for s, x in results.items()]
        text = "[\n" + ",\n".join(lines) + "\n]\n"
        (args.output / "faulty_ranks.json").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
