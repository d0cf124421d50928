"""Tabulate what `lightning-sgd plan` recommends for 1B and 7B parameters on 8 to 512 GPUs. Nothing is measured.

python -m benchmarks.plan_clusters --output docs/results/plan_clusters.md
"""

from __future__ import annotations

from textwrap import fill

from rich.filesize import decimal

from benchmarks._shared import argument_parser, markdown
from lightning_sgd._planning.plans import Training, choose_plan
from lightning_sgd._planning.round_costs import MAX_REPLICAS

GPUS_PER_NODE, GPU_MEMORY, FLOPS = 8, 80e9, 150e12
BANDWIDTH, INTRA_NODE_BANDWIDTH = 10e9, 1600e9
CONTEXT, BATCH_SIZE, TOKENS_PER_PARAMETER = 2048, 4, 20
TITLES = (
    *("parameters", "GPUs", "strategy", "period", "compression", "FSDP2", "distributed checkpoint"),
    *("memory per GPU", "traffic per node and step", "time computing", "nearest measured loss"),
    "baseline: traffic, time computing",
)


def row(parameters: float, ranks: int) -> list[str]:
    """Plan one cluster."""
    training = Training(
        samples=TOKENS_PER_PARAMETER * parameters / CONTEXT,
        parameters=parameters,
        ranks=ranks,
        gpus_per_node=GPUS_PER_NODE,
        gpu_memory=GPU_MEMORY,
        bandwidth=BANDWIDTH,
        intra_node_bandwidth=INTRA_NODE_BANDWIDTH,
        step_time=6 * parameters * BATCH_SIZE * CONTEXT / FLOPS,
        batch_size=BATCH_SIZE,
        backend="nccl",
    )
    plan, baseline = choose_plan(training, training.samples_per_step)
    loss = "–" if plan.is_exact else f"{plan.loss_gap:+.1%}"
    return [
        *(f"{parameters / 1e9:g}B", str(ranks), plan.method.name.removesuffix("Strategy")),
        *(str(plan.choice.period), plan.compression or "–"),
        *("yes" if x else "–" for x in (plan.is_sharded, plan.save_distributed_checkpoint)),
        *(
            decimal(plan.memory),
            decimal(round(plan.traffic)),
            f"{training.compute / plan.step:.0%}",
        ),
        loss if training.num_nodes <= MAX_REPLICAS else "too many replicas",
        f"{baseline.method.name}: {decimal(round(baseline.traffic))}, {training.compute / baseline.step:.0%}",
    ]


def page() -> str:
    """Write the table and its assumptions."""
    rows = [row(parameters, ranks) for parameters in (1e9, 7e9) for ranks in (8, 16, 64, 128, 512)]
    lines = [TITLES, *rows]
    assumptions = (
        f"**A model, not a measurement.** It assumes nodes of {GPUS_PER_NODE} GPUs with {GPU_MEMORY / 1e9:g} GB each, "
        f"{BANDWIDTH / 1e9:g} Gbit/s per node, {INTRA_NODE_BANDWIDTH / 1e9:g} Gbit/s per GPU inside a node, NCCL, "
        f"{BATCH_SIZE} sequences of {CONTEXT} tokens per GPU and step, {TOKENS_PER_PARAMETER} training tokens per "
        f"parameter, and 6 FLOPs per parameter and token at {FLOPS / 1e12:g} TFLOP/s. Weights, gradients and Adam's "
        "state are float32; activations are not counted. The averaging strategies use `ranks_per_replica: node` and "
        "`lr_compensation`, and overlap uses `delayed_average`. The loss is that of a far smaller model."
    )
    table = markdown(lines)
    return f"{fill(assumptions, 120)}\n\n{table}\n"


def main() -> None:
    """Print the page."""
    parser = argument_parser(__doc__, output="FILE")
    output, text = parser.parse_args().output, page()
    print(text)
    if output:
        output.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
