"""Time a tangent kernel measurement against the full Jacobian and its eigenvalues, from one run each.

The peer is what PyTorch's tutorial on tangent kernels does: `vmap(jacrev)`, a product of matrices, `eigh`.

    python -m benchmarks.tangent_kernel
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from typing import TypeVar

import torch
from rich.table import Table
from torch import Tensor, nn
from torch.func import functional_call, jacrev, vmap

from benchmarks._shared import argument_parser, machine, publish
from lightning_sgd import DescentStep, ErrorCurve, TangentKernelOperator, lanczos_topk

T = TypeVar("T")
NUM_OUTPUTS, TIMES = 10, (0, 10, 19, 30)


@dataclass(frozen=True, slots=True)
class Result:
    """What one candidate takes.

    Attributes:
        task: What it computes.
        seconds: CPU time, the median over rounds.
        faster: The dense way's time relative to it.
        error: Largest relative difference from the dense way in float64.
    """

    task: str
    seconds: float
    faster: float
    error: float


def timed(call: Callable[[], T], rounds: int) -> tuple[float, T]:
    """CPU time, which other processes disturb less than wall time, and the result."""
    times = []
    for _ in range(rounds):
        start = time.process_time()
        found = call()
        times.append(time.process_time() - start)
    return median(times), found


def dense_kernel(net: nn.Module, x: Tensor) -> Tensor:
    """The kernel by its Jacobian."""
    params = {name: p.detach() for name, p in net.named_parameters()}

    def outputs(params: dict[str, Tensor], row: Tensor) -> Tensor:
        found: Tensor = functional_call(net, params, (row[None],))
        return found[0]

    parts = vmap(jacrev(outputs), (None, 0))(params, x)
    jacobian = torch.cat([part.flatten(0, 1).flatten(1) for part in parts.values()], dim=1)
    return jacobian @ jacobian.T / len(x)


def compare(num_inputs: int, rounds: int) -> list[Result]:
    """All candidates on one network."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, NUM_OUTPUTS))
    x = torch.rand(num_inputs, 64)
    residual = torch.randn(num_inputs * NUM_OUTPUTS, dtype=torch.float64)
    dense, (values, _) = timed(lambda: torch.linalg.eigh(dense_kernel(net, x)), rounds)
    exact, basis = torch.linalg.eigh(dense_kernel(net.double(), x.double()))
    net.float()
    step = DescentStep(0.5 / float(exact[-1]))
    energies = (basis.T @ residual) ** 2
    known = torch.stack([(energies * step.factors(exact) ** (2 * t)).sum() for t in TIMES])

    def curve() -> ErrorCurve:
        return ErrorCurve.measure(TangentKernelOperator(net, x), residual)

    seconds, found = timed(curve, rounds)
    bounds = torch.stack(found.bounds(TIMES, step))
    results = [
        Result("error curve, 20 products", seconds, dense / seconds, _error(bounds, known)),
    ]
    seconds, (top, _) = timed(lambda: lanczos_topk(TangentKernelOperator(net, x), 20), rounds)
    known = exact.flip(0)[:20]
    results.append(Result("20 eigenpairs", seconds, dense / seconds, _error(top, known)))
    error = _error(values.double().flip(0)[:20], known)
    return [Result("Jacobian and eigh", dense, 1.0, error), *results]


def _error(found: Tensor, exact: Tensor) -> float:
    return float(((found - exact) / exact).abs().max())


def as_table(results: Sequence[Result]) -> Table:
    """The results, one line each."""
    table = Table("task")
    for header in ("seconds", "× faster", "relative error"):
        table.add_column(header, justify="right")
    for r in results:
        table.add_row(r.task, f"{r.seconds:.3f}", f"{r.faster:.0f}", f"{r.error:.0e}")
    return table


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the comparison."""
    parser = argument_parser(__doc__, quick="an eighth of the samples, one round")
    parser.add_argument("--inputs", type=int, default=256, help="samples (default: 256)")
    parser.add_argument("--rounds", type=int, default=3, help="timing rounds (default: 3)")
    parser.add_argument("--json", type=Path, metavar="PATH", help="also write the numbers there")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    inputs, rounds = (options.inputs // 8, 1) if options.quick else (options.inputs, options.rounds)
    results = compare(inputs, rounds)
    on = f"One thread, {inputs} × {NUM_OUTPUTS}"
    publish(None, as_table(results), f"{on}. CPU times, medians over {rounds} rounds.")
    if options.json:
        record = {"on": f"{on}. {machine()}", "results": [asdict(r) for r in results]}
        options.json.write_text(json.dumps(record, indent=1) + "\n", encoding="utf-8")


if __name__ == "__main__":
    main()
