"""Train once per cell of the table, each time in a fork, and judge the result."""

from __future__ import annotations

import math
import multiprocessing
import os
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any, Literal

import torch
from lightning.pytorch import LightningModule, Trainer, seed_everything
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import lightning_sgd
from benchmarks.ecosystem.libraries import BATCH_SIZE, Additions, Library
from lightning_sgd._lightning.bases import TrainerCallback
from lightning_sgd._system.processes import START_METHOD

GOOD = "✓"
DDP = "ddp_fork_find_unused_parameters_true"
TIMEOUT = 600
# How this package words an error that names a remedy.
REJECTION = re.compile(r"^(?:Type|Value|Runtime)Error: (Expected .*)", re.MULTILINE)


class Probe(TrainerCallback):
    """Write each rank's result to a file, since libraries copy their callbacks and ranks are other processes."""

    def __init__(self) -> None:
        self.losses: list[float] = []

    def on_train_batch_end(self, trainer: Trainer, _: Any, outputs: Any, *__: Any) -> None:
        """Record the training loss."""
        self.losses.append(float(outputs["loss"]))

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Save weights, losses, metrics and the counts that callbacks expose."""
        found = {key: float(x) for key, x in trainer.callback_metrics.items() if x.numel() == 1}
        for callback in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
            for name in ("batch_of_step", "num_averaged"):
                if (value := getattr(callback, name, None)) is not None:
                    found[name] = float(value)
        if traffic := getattr(trainer.strategy, "traffic", None):
            found["sent"] = traffic.num_bytes
        weights = {name: x.detach() for name, x in pl_module.named_parameters()}
        state = {k: x for k, x in pl_module.state_dict().items() if isinstance(x, torch.Tensor)}
        result = {"weights": weights, "state": state, "losses": self.losses, "metrics": found}
        torch.save(result, f"rank{trainer.global_rank}.pt")


class MeanOfIterates(TrainerCallback):
    """The reference for ``keep_average``: record the parameters of every step, and load their mean after the last."""

    def __init__(self) -> None:
        self.iterates: list[torch.Tensor] = []

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Record, and load the mean before the last checkpoint is written."""
        self.iterates.append(parameters_to_vector(pl_module.parameters()).detach())
        if trainer.global_step == trainer.estimated_stepping_batches:
            vector_to_parameters(torch.stack(self.iterates).mean(0), pl_module.parameters())
            for param in pl_module.parameters():  # safetensors rejects shared memory
                param.data = param.data.clone()


@dataclass(frozen=True)
class Run:
    """The output of a run, and each rank's result; none if it failed. Where asked, the saved model's predictions."""

    output: str
    ranks: list[dict[str, Any]]
    predictions: torch.Tensor | None


def within(key: str, low: float, high: float) -> Callable[[dict[str, float]], bool]:
    """Return a check that a metric was logged and is in (low, high]."""
    return lambda metrics: low < metrics.get(key, math.nan) <= high


@dataclass(frozen=True)
class Cell:
    """A plug-in, how its weights compare with those of the run without it, and its plausible findings."""

    added: Additions
    weights: Literal["equal", "close", "different"] = "different"
    checks: tuple[Callable[[dict[str, float]], bool], ...] = ()
    ships_like: Additions | None = None
    """A run whose saved model must predict the same, unlike that of a run without a plug-in."""


def _callback(name: str, strategy: str = "auto", **settings: Any) -> Additions:
    return Additions({f"lightning_sgd.{name}": settings}, strategy)


def is_tail_index(metrics: dict[str, float]) -> bool:
    """Return whether the index is above 1, and at most two standard errors above 2."""
    error = metrics.get("tail_index/coordinate_error", math.nan)
    return within("tail_index/coordinate", 1, 2 + 2 * error)(metrics)


SENDS = within("sent", 0, math.inf)
CELLS = {
    "RankMonitor": Cell(_callback("RankMonitor"), "equal", (within("rank/stable_rank", 1, 32),)),
    "TailIndexMonitor": Cell(_callback("TailIndexMonitor"), "equal", (is_tail_index,)),
    "GaussianityMonitor": Cell(
        _callback("GaussianityMonitor"), "equal", (within("gaussianity/p_value", 0, 1),)
    ),
    "CriticalBatchSizeMonitor": Cell(
        _callback("CriticalBatchSizeMonitor"),
        "equal",
        (
            within("critical_batch_size/noise_scale", 0, 1e5),
            within("batch_of_step", BATCH_SIZE - 1, BATCH_SIZE),
        ),
    ),
    "CommunicationMonitor": Cell(
        _callback("CommunicationMonitor", DDP),
        "equal",
        (within("comm/bytes_per_step", 0, math.inf),),
    ),
    "HardSampleMonitor": Cell(
        _callback("HardSampleMonitor"), "equal", (within("hard_samples/scored", 0.9, 1),)
    ),
    "TailAveraging": Cell(
        _callback("TailAveraging", keep_average=False), "equal", (within("num_averaged", 1, 80),)
    ),
    "TailAveraging.keep_average": Cell(
        _callback("TailAveraging", start=0, batch_norm="keep", keep_average=True),
        ships_like=Additions({f"{__name__}.MeanOfIterates": {}}),
    ),
    "BatchSizeDoubling": Cell(
        _callback("BatchSizeDoubling", every_n_epochs=4),
        checks=(within("batch_size_doubling/batch_size", BATCH_SIZE, 8 * BATCH_SIZE),),
    ),
    "PrioritySampling": Cell(
        _callback("PrioritySampling"), checks=(within("priority/effective_share", 0, 1),)
    ),
    "TrajectoryRegularization": Cell(_callback("TrajectoryRegularization", lambda_w=0.01)),
    "NovoGrad": Cell(Additions(optimizer="NovoGrad")),
    "LocalSGDStrategy": Cell(Additions(strategy="local_sgd_fork"), checks=(SENDS,)),
    "ShardedStepStrategy": Cell(Additions(strategy="sharded_step_fork"), "close", (SENDS,)),
    "StochasticSignStrategy": Cell(Additions(strategy="stochastic_sign_fork"), checks=(SENDS,)),
}


def _train(library: Library, added: Additions, folder: Path, ships: bool) -> None:
    os.chdir(folder)
    with Path("output.txt").open("w", encoding="utf-8") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    del sys.argv[1:]  # LightningCLI would read them
    seed_everything(0)
    shipped = library.train(replace(added, callbacks={**added.callbacks, f"{__name__}.Probe": {}}))
    if ships:
        torch.save(torch.as_tensor(shipped()).detach(), "predictions.pt")


def run(library: Library, added: Additions, folder: Path, ships: bool = False) -> Run:
    """Train in a new folder."""
    folder.mkdir(parents=True)
    context: Any = multiprocessing.get_context(START_METHOD)
    process = context.Process(target=_train, args=(library, added, folder, ships))
    process.start()
    process.join(TIMEOUT)
    process.kill()
    files = sorted(folder.glob("rank*.pt")) if process.exitcode == 0 else []
    output = (folder / "output.txt").read_text(encoding="utf-8", errors="replace")
    predictions = torch.load(folder / "predictions.pt") if ships and files else None
    return Run(output, [torch.load(file, weights_only=True) for file in files], predictions)


@cache
def control(library: Library, strategy: str, folder: Path) -> Run:
    """Train without a plug-in."""
    return run(library, Additions(strategy=strategy), folder / f"control_{strategy}")


def _equal(first: dict[str, torch.Tensor], second: dict[str, torch.Tensor]) -> bool:
    return first.keys() == second.keys() and all(x.equal(second[k]) for k, x in first.items())


def judge(name: str, library: Library, folder: Path) -> str:
    """Return ``GOOD``, or ``rejected:`` or ``failed:`` with the reason."""
    cell = CELLS[name]
    found = run(library, cell.added, folder / name, ships=cell.ships_like is not None)
    name = name.partition(".")[0]
    if not found.ranks:
        if rejection := REJECTION.search(found.output):
            return f"rejected: {rejection[1]}"
        return f"failed: {found.output.strip().splitlines()[-1]}"
    if declined := re.search(rf"NoEffectWarning: ({name} .*)", found.output):
        return f"rejected: {declined[1]}"
    first, *others = found.ranks
    is_distributed = cell.added.strategy != "auto"
    plain = control(library, DDP if is_distributed else "auto", folder).ranks[0]
    losses, quarter = first["losses"], len(first["losses"]) // 4
    conditions = {
        "a rank is missing": len(others) == is_distributed,
        "ranks disagree": all(_equal(first["weights"], each["weights"]) for each in others),
        "the loss did not fall": sum(losses[-quarter:]) < sum(losses[:quarter]),
        f"weights not {cell.weights}": {
            "equal": _equal(first["state"], plain["state"]),
            # Only at first: a clipped norm rounds differently, and Adam amplifies that.
            "close": math.dist(losses[:4], plain["losses"][:4]) < 1e-5,
            "different": not _equal(first["weights"], plain["weights"]),
        }[cell.weights],
        "no finding": hasattr(lightning_sgd.optimizers, name) or f"{name}: " in found.output,
        "implausible finding": all(check(first["metrics"]) for check in cell.checks),
    }
    if cell.ships_like is not None:
        ours = found.predictions
        expected = run(library, cell.ships_like, folder / "reference", ships=True).predictions
        last = run(library, Additions(), folder / "last_weights", ships=True).predictions
        conditions["the saved model is not the average"] = (
            ours is not None
            and expected is not None
            and last is not None
            and bool((ours - expected).norm() < 1e-3 * (last - expected).norm())
        )
    problems = [problem for problem, holds in conditions.items() if not holds]
    return f"failed: {', '.join(problems)}" if problems else GOOD
