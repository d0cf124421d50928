"""Time, peak memory, bytes sent and checkpoint size of each plug-in, beside plain Lightning.

python -m benchmarks.pretrained --output docs/results
"""

from __future__ import annotations

import gc
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch

import lightning_sgd
from benchmarks._shared import argument_parser, command, publish, silence, table_head, table_row
from benchmarks.pretrained.measure import Cost, measure
from benchmarks.pretrained.noise import NUM_STEPS, overhead
from benchmarks.pretrained.workloads import WORKLOADS, FineTune
from lightning_sgd._system.processes import START_METHOD
from lightning_sgd.catalogue import Plugin, plugins

SETTINGS: dict[str, dict[str, Any]] = {
    "AdversarialTraining": {"attack": lightning_sgd.LpAttack("linf", 4 / 255, steps=1)},
    "BatchSizeDoubling": {"every_n_steps": 8},
    "BiasedSGDLR": {"problem": lightning_sgd.BiasedSGDProblem(m=1.0, L=1e3, G2=1.0), "U0": 1.0},
    "DiminishingLR": {"mu": 1.0, "L": 1e3},
    "MLBFGS": {"curvature_every_n_steps": 4},
    "PrioritySampling": {"warmup_epochs": 0},
    "WeightRescaling": {"every_n_steps": 8},
}
"""Required arguments, and what takes effect in so short a run. Everything else is at its default."""
COMPANIONS = {"CurvatureMonitor": "MLBFGS", "ByzantineMonitor": "ByzantineStrategy"}
"""Monitors that observe another plug-in, and are measured together with it."""
PLUGINS = {
    plugin.name: plugin
    for kind in ("optimizer", "lr_scheduler", "callback", "strategy")
    for plugin in plugins(kind)
    if plugin.name != "ElasticLocalSGDStrategy"  # needs separate jobs: see benchmarks.elastic
}
ON_TWO_RANKS = [*(p.name for p in plugins("strategy")), "ByzantineMonitor", "CommunicationMonitor"]


def configure(module: FineTune, strategy: str, *chosen: Plugin) -> dict[str, Any]:
    """Attach plug-ins to the module, and return the Trainer arguments for the others."""
    settings: dict[str, Any] = {"strategy": strategy}
    for plugin in chosen:
        build = partial(getattr(lightning_sgd, plugin.name), **SETTINGS.get(plugin.name, {}))
        if plugin.kind == "optimizer":
            module.make_optimizer = partial(build, lr=1e-4)
        elif plugin.kind == "lr_scheduler":
            module.make_optimizer = partial(scheduled_sgd, build)
        elif plugin.kind == "callback":
            settings["callbacks"] = [build()]
        else:
            settings["strategy"] = build()
    return settings


def scheduled_sgd(scheduler: Any, parameters: Any) -> dict[str, Any]:
    """Build plain SGD, which both schedulers require."""
    sgd = torch.optim.SGD(parameters)
    return {"optimizer": sgd, "lr_scheduler": {"scheduler": scheduler(sgd), "interval": "step"}}


def compare(module: FineTune, names: list[str], num_ranks: int, num_steps: int) -> Iterator[str]:
    """Yield the table of plug-ins beside their baseline, which runs again at the end to show the noise."""
    strategy, baseline = ("auto", "AdamW") if num_ranks == 1 else ("ddp", "DDP")

    def run(*chosen: str) -> Cost | str:
        build = partial(configure, module, strategy, *(PLUGINS[name] for name in chosen))
        return measure(module, build, num_ranks, num_steps)

    def sent(cost: Cost) -> list[str]:
        return [f"{cost.sent_bytes / 1e6:.3f}"] if num_ranks > 1 else []

    plain = run()
    assert isinstance(plain, Cost), plain
    titles = [f"Ranks: {num_ranks}", "Step", "Whole run", "Peak memory", "Checkpoint"]
    if num_ranks > 1:
        titles.append("MB sent per step")
    yield table_head(*titles)
    yield table_row(
        baseline,
        f"{1e3 * plain.step_seconds:.0f} ms",
        f"{plain.run_seconds:.1f} s",
        f"{plain.peak_bytes / 1e6:.0f} MB",
        f"{plain.checkpoint_bytes / 1e6:.0f} MB",
        *sent(plain),
    )
    for chosen in [*([COMPANIONS[n], n] if n in COMPANIONS else [n] for n in names), []]:
        label, cost = " + ".join(chosen) or f"{baseline}, repeated", run(*chosen)
        if isinstance(cost, str):
            print(f"{label}: {cost}")
            yield table_row(label, "not applicable", *[""] * (len(titles) - 2))
            continue
        yield table_row(
            label,
            f"{cost.step_seconds / plain.step_seconds:.2f}×",
            f"{cost.run_seconds / plain.run_seconds:.2f}×",
            f"{(cost.peak_bytes - plain.peak_bytes) / 1e6:+.0f} MB",
            f"{(cost.checkpoint_bytes - plain.checkpoint_bytes) / 1e6:+.1f} MB",
            *sent(cost),
        )


def main() -> None:
    """Print the tables of each model."""
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("--models", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--only", nargs="+", choices=PLUGINS, default=PLUGINS, metavar="PLUGIN")
    parser.add_argument(
        "--steps", type=int, default=8, help="timed steps; three times as many on two ranks"
    )
    parser.add_argument(
        "--overhead", action="store_true", help=f"monitors over {NUM_STEPS} steps instead"
    )
    parser.add_argument(
        "--fashion-mnist",
        type=Path,
        default="/usr/share/datasets/fashion-mnist",
        metavar="FOLDER",
        help="for --overhead",
    )
    parser.add_argument("--batch-size", type=int, help="per rank, instead of the model's own")
    args = parser.parse_args()
    if args.overhead and "minilm" in args.models:
        parser.error("--overhead has real data for `--models distilgpt2 resnet18` only")
    if START_METHOD != "fork":
        parser.error("this benchmark needs Linux: it forks, and reads memory use from /proc")
    torch.set_num_threads(1)
    silence()
    alone = [name for name in args.only if name not in ON_TWO_RANKS]
    paired = [name for name in ON_TWO_RANKS if name in args.only]
    groups = [(paired, 2, 3 * args.steps), (alone, 1, args.steps)]
    for model in args.models:
        torch.manual_seed(0)
        module = WORKLOADS[model]()
        module.batch_size = args.batch_size or module.batch_size
        gc.freeze()  # a full collection in a forked rank would copy the parent's pages
        tables = [compare(module, *group) for group in groups if group[0]]
        lines = []
        for table in [overhead(module, args.fashion_mnist)] if args.overhead else tables:
            print(f"\n{model}")
            for line in table:
                print(line, flush=True)
                lines.append(line)
            lines.append("")
        name = f"pretrained_{model}{'_overhead' if args.overhead else ''}.md"
        publish(args.output and args.output / name, command(), "\n".join(lines))
        gc.unfreeze()
        del module, tables
        gc.collect()  # or the next model's peak would include this one


if __name__ == "__main__":
    main()
