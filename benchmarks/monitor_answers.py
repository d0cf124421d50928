"""What four monitors say at their defaults on healthy runs of twelve common architectures.

The models need the ``huggingface`` extra. The table shows the first seed, and the totals count all of them.

    python -m benchmarks.monitor_answers --output docs/results
"""

from __future__ import annotations

import warnings
from collections import Counter
from collections.abc import Sequence
from tempfile import TemporaryDirectory
from typing import NamedTuple

import torch
from lightning.pytorch import Trainer

from benchmarks._architectures import ARCHITECTURES, Task
from benchmarks._shared import argument_parser, markdown, publish, silence
from lightning_sgd import (
    CriticalBatchSizeMonitor,
    Finding,
    HardSampleMonitor,
    RankMonitor,
    TailIndexMonitor,
)

MONITORS = RankMonitor, TailIndexMonitor, CriticalBatchSizeMonitor, HardSampleMonitor
ANSWERS = {
    "no_collapse": "no collapse",
    "heavy_tails": "heavy",
    "moderate_tails": "at most moderate",
    "light_tails": "light",
    "batch_size_fits": "fine",
    "batch_size_not_too_large": "not too large",
    "batch_size_not_too_small": "not too small",
    "larger_batch": "larger saves steps",
    "smaller_batch": "smaller saves samples",
    "hardest_samples": "no group stands out",
}
"""The codes that answer a monitor's question. Any other counts as no answer."""
NUM_REFERENCE_BATCHES = 256


class Said(NamedTuple):
    """The findings of one monitor in one run, and the number of its Python warnings."""

    findings: Sequence[Finding]
    num_raised: int

    @property
    def answer(self) -> str | None:
        """The answer to its question, if it gave one."""
        return next((ANSWERS[each.code] for each in self.findings if each.code in ANSWERS), None)

    @property
    def warning(self) -> str | None:
        """The code of its first warning finding, or else that it has issued a Python warning."""
        codes = (f"`{each.code}`" for each in self.findings if each.severity == "warning")
        return next(codes, "Python warning" if self.num_raised else None)

    def describe(self) -> str:
        """Return the answer with its numbers, then any spikes and warnings."""
        values = {key: x for each in self.findings for key, x in each.values.items()}
        is_idle = self.findings[0].code == "not_measured"
        text = self.answer or ("*not measured*" if is_idle else "*no answer*")
        if values.get("standard_error") is not None:
            text += f": {values['alpha']:.2f} ± {values['standard_error']:.2f}"
        if "low" in values:
            high = "∞" if values["high"] is None else f"{values['high']:.3g}"
            text = f"{values['batch_size']}, {text}: {values['low']:.3g} to {high}"
        if "num_spikes" in values:
            text += "; spikes"
        return f"{text}; **{self.warning}**" if self.warning else text


def run(task: Task) -> list[Said]:
    """Train under all monitors, with a validation after each epoch."""
    monitors = [kind(save_figure=False) for kind in MONITORS]
    with TemporaryDirectory() as folder, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        trainer = Trainer(
            accelerator="cpu",
            max_epochs=task.epochs,
            callbacks=list(monitors),
            default_root_dir=folder,
            logger=False,
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(task)
    messages = [str(each.message) for each in caught]
    return [
        Said(monitor.findings, sum(type(monitor).__name__ in text for text in messages))
        for monitor in monitors
    ]


def final_noise_scale(task: Task) -> str:
    """Return Tr(Σ)/‖G‖² at the final weights, from whole gradients of independent batches."""
    if not task.automatic_optimization:
        return "–"
    params = [param for param in task.train().parameters() if param.requires_grad]
    rows = []
    for index in torch.randint(len(task.samples), (NUM_REFERENCE_BATCHES, task.batch_size)):
        loss = task.training_step(list(task.samples[index]))
        gradients = torch.autograd.grad(loss, params, materialize_grads=True)
        rows.append(torch.cat([each.flatten() for each in gradients]))
    stacked = torch.stack(rows).double()
    variance = stacked.var(0).sum()
    signal = stacked.mean(0).square().sum() - variance / NUM_REFERENCE_BATCHES
    return f"{task.batch_size * variance / signal:.3g}"


def main() -> None:
    """Measure and print."""
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("--seeds", type=int, nargs="+", default=[8, 9, 10, 11], help="of the runs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    silence()
    titles = "Rank", "Tails: α", "Batch size: noise scale", "Hard samples"
    rows = [["Model", *titles, "Final noise scale"]]
    by_seed = []
    warned = Counter[str]()
    for seed in options.seeds:
        runs = []
        for name, make in ARCHITECTURES.items():
            torch.manual_seed(seed)
            task = make()
            runs.append(run(task))
            pairs = zip(MONITORS, runs[-1], strict=True)
            warned.update(
                f"{name}, `{kind.__name__}`, {x.warning}" for kind, x in pairs if x.warning
            )
            if seed == options.seeds[0]:
                rows.append(
                    [name, *(said.describe() for said in runs[-1]), final_noise_scale(task)]
                )
        by_seed.append(runs)

    for title, field in (("Answers", "answer"), ("Warnings", "warning")):
        cells = (
            ", ".join(
                str(sum(bool(getattr(said[column], field)) for said in runs)) for runs in by_seed
            )
            for column in range(len(MONITORS))
        )
        rows.append([f"**{title}**, by seed", *cells, ""])
    file = options.output and options.output / "monitor_answers.md"
    listed = "; ".join(f"{what} ({count})" for what, count in sorted(warned.items()))
    all_warnings = f"Warnings, with their number of seeds: {listed or 'none'}."
    publish(file, "`python -m benchmarks.monitor_answers`", markdown(rows), all_warnings)


if __name__ == "__main__":
    main()
