"""Count the kernel launches and the memory traffic that each strategy adds to a step, on a simulated CUDA device.

python -m benchmarks.strategy_kernels --output docs/results/strategy_kernels.md
"""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from importlib import import_module
from pathlib import Path
from textwrap import fill
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

if __name__ == "__main__":  # the simulation must precede Lightning; the tests have installed it
    os.environ.update(TEST_DEVICE="cuda", CUDA_VISIBLE_DEVICES="", OMP_NUM_THREADS="1")
    sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))
    import_module("support.devices")

import torch
import torch._dynamo  # optimizers import it; once for all ranks
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from benchmarks._shared import argument_parser, command, publish, silence, table_head
from benchmarks._strategies import DEFAULTS, VARIANTS
from lightning_sgd import LocalSGDStrategy
from lightning_sgd._tensors import devices
from lightning_sgd.functional.distributed import lr_compensation, quantization, skew
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._comm.in_flight import Pending, ThreadedWork
from lightning_sgd.strategies._comm.replica_groups import Slices
from lightning_sgd.strategies._guards import few_bits_check, reload_watch
from lightning_sgd.strategies._guards.reload_history import Sampler
from lightning_sgd.strategies._weights.parameters import OptimizerParameters

simulation: Any = import_module("support.devices.training")
memory: Any = import_module("support.devices.kernels").memory

FULL_WIDTH, WIDTH, CPU_WIDTH, NUM_LAYERS, VOCABULARY = 1792, 56, 304, 24, 32768
NO_KERNEL = (
    "empty",
    "new_empty",
    "detach",
    "set_",
    "lift_fresh",
    "_unsafe_view",
    "resize_",
    "record_stream",
    "is_",
    "_has_",
)
ONLY_WRITE = (
    "copy_",
    "_foreach_copy_",
    "fill_",
    "zero_",
    "_foreach_zero_",
    "uniform_",
    "normal_",
    "random_",
)
NOT_COUNTED = (
    "support.devices.nccl",
    "support.devices.kernels",
    "support.devices.stream",
    __name__,
)

THREADS: list[tuple[ThreadedWork, Counter[str]]] = []
"""The background exchanges whose counts have not been read."""


class Setting(NamedTuple):
    """A strategy, and a number of steps after which its work repeats."""

    make: Callable[[], Any] | None
    cycle: int = 1


CYCLES = {
    "`gossip_pga`": 18,
    "`byzantine`": 1,
    "`stochastic_sign`": 1,
    "`sharded_step`": 1,
    "Stochastic-Sign, error feedback": 1,
}
"""Other strategies match their second moments every 16 steps."""
FORMATS: dict[str, Callable[[], Any]] = {
    f"Local SGD, `{name}`": partial(LocalSGDStrategy, compression=name) for name in ("int4", "int1")
}
STRATEGIES = DEFAULTS | FORMATS | VARIANTS
SETTINGS = {
    "DDP": Setting(simulation.DDP),
    **{name: Setting(make, CYCLES.get(name, 16)) for name, make in STRATEGIES.items()},
}


class Counts(NamedTuple):
    """Launches per step; then bytes per step and the peak of device memory, in model sizes."""

    launches: float
    on_device: float
    on_host: float
    peak: float


class Counting(TorchDispatchMode):
    """Takes each operator that is no view for one launch, which reads each input and writes each output once."""

    def __init__(self, totals: Counter[str]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # not annotated in torch
        self.totals = totals

    def __torch_dispatch__(self, op: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result, name = op(*args, **(kwargs or {})), op._schema.name.partition("::")[2]
        if op.namespace != "aten" or op.is_view or name.startswith(NO_KERNEL) or is_scaffolding():
            return result
        arguments = op._schema.arguments
        given = dict(zip((x.name for x in arguments), args, strict=False)) | (kwargs or {})
        written = [given[x.name] for x in arguments if x.is_write and x.name in given]
        is_blind = name in ONLY_WRITE or name.endswith("_like") or name.startswith("new_")
        unread = ("out", "self") if is_blind else ("out",)
        if name == "index":  # reads only what it returns
            given["self"] = result
        read = {id(x): x for x in tensors_in([x for key, x in given.items() if key not in unread])}
        moved = [*read.values(), *tensors_in(written or result)]
        self.totals["launches"] += not all(x.is_cpu for x in moved)
        for x in moved:  # an expanded tensor is read once
            self.totals["on_host" if x.is_cpu else "on_device"] += min(
                x.nbytes, x.untyped_storage().nbytes()
            )
        return result


def tensors_in(tree: object) -> list[Tensor]:
    """List the tensors among arguments or results."""
    return [x for x in tree_leaves(tree) if isinstance(x, Tensor)]


def is_scaffolding() -> bool:
    """Tell whether the caller of an operator is the simulation or the model, rather than a strategy."""
    frame: Any = sys._getframe(2)
    while (module := frame.f_globals.get("__name__", "")).startswith("torch"):
        frame = frame.f_back
    return module in NOT_COUNTED


def gpt_weights(width: int) -> list[Tensor]:
    """Return random tensors with the 293 shapes of a GPT."""
    d, words = width, VOCABULARY * width // FULL_WIDTH
    attention = [(d,), (d,), (3 * d, d), (3 * d,), (d, d), (d,)]
    mlp = [(d,), (d,), (4 * d, d), (4 * d,), (d, 4 * d), (d,)]
    shapes = [(words, d), (d, d), *(attention + mlp) * NUM_LAYERS, (d,), (d,), (words, d)]
    return [torch.nn.Parameter(torch.randn(shape)) for shape in shapes]


class RandomGradients(torch.autograd.Function):
    """A loss of zero with random gradients."""

    @staticmethod
    def forward(ctx: Any, *params: Tensor) -> Tensor:
        """Return zero."""
        ctx.params = params
        return params[0].new_zeros(())

    @staticmethod
    def backward(ctx: Any, *_: Tensor) -> tuple[Tensor, ...]:
        """Draw the gradients."""
        return tuple(map(torch.randn_like, ctx.params))


class Model(LightningModule):
    """Counts one cycle of steps, after two that prepare it."""

    def __init__(self, cycle: int) -> None:
        super().__init__()
        self.weights, self.cycle = torch.nn.ParameterList(gpt_weights(WIDTH)), cycle
        self.totals: Counter[str] = Counter()
        self.marks: list[Counter[str]] = []

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Read the counts at both ends of the cycle, once the rounds in the background have ended."""
        if batch_idx in (2 * self.cycle, 3 * self.cycle):
            while THREADS:
                thread, totals = THREADS.pop()
                thread.wait()
                self.totals.update(totals)
            self.marks.append(Counter({**self.totals, "peak": memory.peak}))

    def training_step(self, batch: Any) -> Any:
        """Return a loss."""
        return RandomGradients.apply(*self.weights)  # type: ignore[no-untyped-call]  # not annotated in torch

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Use AdamW, as on a GPU."""
        return torch.optim.AdamW(self.parameters(), foreach=True)


@contextmanager
def counting(totals: Counter[str]) -> Iterator[None]:
    """Count in this thread and in those of the exchanges, with as many chunks as the full width has."""

    class CountedWork(ThreadedWork):
        def __init__(self, run: Callable[[], None], after: Any) -> None:
            THREADS.append((self, own := Counter[str]()))

            def counted() -> None:
                with Counting(own):
                    run()

            super().__init__(counted, after)

    with (
        mock.patch("lightning_sgd.strategies._comm.replica_groups.ThreadedWork", CountedWork),
        mock.patch.object(devices, "CHUNK", devices.CHUNK * WIDTH**2 // FULL_WIDTH**2),
        # Samples of the weights do not shrink with the width, and only here would be a visible fraction of the model.
        mock.patch.object(reload_watch, "Sampler", lambda params: Sampler(list(params)[:1])),
        mock.patch.object(lr_compensation, "SAMPLE_SIZE", 256),
        mock.patch.object(skew, "SAMPLE_SIZE", 64),
        mock.patch.object(few_bits_check, "WIDTH", 1),
        Counting(totals),
    ):
        yield


def run_rank(setting: Setting, num_ranks: int) -> list[float]:
    """Train on this rank, and return its counts."""
    torch.manual_seed(0)
    model, before = Model(setting.cycle), memory.allocated
    torch.manual_seed(int(os.environ["RANK"]))
    trainer = Trainer(
        accelerator=simulation.Accelerator(),
        strategy=setting.make() if setting.make else SingleDeviceStrategy(simulation.DEVICE),
        devices=num_ranks,
        max_steps=3 * setting.cycle + 1,
        use_distributed_sampler=False,
        log_every_n_steps=1000,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    memory.peak = before
    with counting(model.totals):
        trainer.fit(model, range(1000))
    (first, last), size = model.marks, sum(x.nbytes for x in model.parameters())
    launches, *moved = ((last[key] - first[key]) / setting.cycle for key in Counts._fields[:3])
    return [launches, *(num_bytes / size for num_bytes in (*moved, last["peak"] - before))]


@cache
def run(setting: Setting, num_ranks: int) -> Counts:
    """Return the counts of rank 0, which are the same in every run."""
    with tempfile.TemporaryDirectory() as folder:
        work = partial(run_rank, setting, num_ranks)
        outcomes = simulation.on_ranks(work, num_ranks, Path(folder))
    if errors := [outcome.error for outcome in outcomes if outcome.error]:
        raise RuntimeError(errors[0])
    return Counts(*outcomes[0].result)


def count(setting: Setting, num_ranks: int = 2) -> Counts:
    """Return what a strategy adds to the step of a single device, on rank 0."""
    pairs = zip(run(setting, num_ranks), run(Setting(None), 1), strict=True)
    return Counts(*(ours - plain for ours, plain in pairs))


def time_round(compression: quantization.Compression) -> tuple[int, float, float]:
    """Return the weights of a model on the CPU, and the seconds of its round and of ``x.add_(y)``."""
    params = gpt_weights(CPU_WIDTH)
    # Two ranks that hold the same bytes, without a network.
    peers: Any = SimpleNamespace(
        rank=0,
        num_ranks=2,
        slices=Slices(None),
        means_are_finite=True,
        start_packed=lambda packed, combine, *_: Pending(result=combine(packed).repeat(2, 1, 1)),
    )
    settings = RoundSettings(peers=peers, compression=compression)
    ours = Round(OptimizerParameters(0, torch.optim.SGD(params)), settings)
    ours.begin_step()
    x, y = torch.randn(2, sum(param.numel() for param in params))
    rounds, additions = [], []
    for _ in range(8):
        for param in params:
            param.detach().add_(torch.randn_like(param), alpha=1e-3)
        rounds.append(seconds_of(partial(ours.synchronize, 0)))
        additions.append(seconds_of(partial(x.add_, y)))
    return len(x), statistics.median(rounds[1:]), statistics.median(additions[1:])


def seconds_of(function: Callable[[], object]) -> float:
    """Return the CPU time of a call."""
    begin = time.process_time()
    function()
    return time.process_time() - begin


def main() -> None:
    """Count, and print the page."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--num-ranks", type=int, default=2)
    args = parser.parse_args()
    silence()
    rows = [table_head("strategy", "launches", "model sizes moved", "on the host")]
    for name, setting in SETTINGS.items():
        counts = count(setting, args.num_ranks)
        cells = f"{counts.launches:,.0f} | {counts.on_device:.1f} | {abs(counts.on_host):.2f}"
        rows.append(f"| {name} | {cells} |")
    num_weights, ours, addition = time_round("int4")
    int2, int1 = time_round("int2")[1] / ours, time_round("int1")[1] / ours
    conditions = (
        f"Counted, not timed: what rank 0 of {args.num_ranks} adds to an AdamW step of a single simulated CUDA device, "
        "without logging, and averaged over the steps between two matchings of the second moments. "
        "The model has the 293 tensors of a GPT with 24 layers, in float32. It "
        "has a million weights, and is cut into as many chunks as one with a billion. Each operator that is no view is "
        "one launch, which reads its inputs and writes its outputs once, although CUDA splits a `_foreach` operator "
        "into several. Background threads are included, and the collectives' own kernels and copies are not. "
        "The samples that detect a rollback cover only the first tensor here, those of `lr_compensation` 256 "
        "weights, and those for skew and for the warnings of few bits one per tensor, "
        "since they do not scale with the model. "
        "Whole blocks add 3.7% to these narrow tensors."
    )
    timed = (
        f"Timed on one CPU thread, without a network: an int4 round of {num_weights / 1e6:.0f}M weights on 2 ranks "
        f"takes {1e3 * ours:.0f} ms, {ours / addition:.0f} times as long as `x.add_(y)` of that size (median of 7). "
        f"An int2 round takes {int2:.2f} times as long as that, and an int1 round "
        f"{int1:.2f} times."
    )
    publish(args.output, command(), "\n".join(rows), fill(conditions, 120), fill(timed, 120))


if __name__ == "__main__":
    main()
