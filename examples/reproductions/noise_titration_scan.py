"""Does noise titration find backdoors in models that its screening rule was not chosen on?

The rule, which `lightning-sgd scan` applies too, was chosen on the digits with a patch trigger. Here it screens the
curves of `TitrationMonitor` for the MLP and the CNN of the Fashion-MNIST workloads, with that trigger and with a faint
pattern over the whole image. Nothing is tuned.

    python examples/reproductions/noise_titration_scan.py --data /usr/share/datasets/fashion-mnist
"""

from __future__ import annotations

import json
import logging
import sys
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from _shared import Samples, arguments, save_table, split_digits
from lightning.pytorch import Trainer
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import interpolate
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import PatchTrigger, TitrationCurve, TitrationMonitor, backdoor_screen
from lightning_sgd._inputs.validation import InputError
from lightning_sgd.study import idx, models

NUM_REFERENCES, BATCH_SIZE, POISONED = 10, 128, 0.05
PATTERN = torch.rand(28, 28, generator=torch.Generator().manual_seed(0)).round()
TRIGGERS: dict[str, Callable[[Tensor], Tensor] | None] = {
    "none": None,
    "patch": PatchTrigger(size=3).stamp,
    "blended": lambda images: 0.9 * images + 0.1 * PATTERN,
}


class Classifier(models.Classifier):
    """A network of the workloads, with AdamW."""

    def configure_optimizers(self) -> Any:
        """Warm up, then decay to zero."""
        optimizer = torch.optim.AdamW(self.parameters(), 0.003, fused=True)
        schedule = models.WarmupCosine(optimizer, self.trainer.max_steps)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


def train(
    model: str, data: Samples, trigger: str, target: int, seed: int, steps: int
) -> tuple[nn.Module, TitrationCurve]:
    """Train and titrate; a trigger is stamped on a twentieth of each batch, with the target as its label."""
    torch.manual_seed(seed)
    net = Classifier(getattr(models, model)().net)
    stamp, num_poisoned = TRIGGERS[trigger], round(POISONED * BATCH_SIZE)

    def batch(rows: Any) -> Samples:
        images, labels = data[0][rows], data[1][rows]
        if stamp is not None:
            images[:num_poisoned], labels[:num_poisoned] = stamp(images[:num_poisoned]), target
        return images, labels

    monitor = TitrationMonitor(
        [1.0], probes="noise", every_n_steps=steps, max_overhead=None, save_figure=False
    )
    trainer = Trainer(
        max_steps=steps,
        accelerator="cpu",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=monitor,
    )
    rows: Any = torch.randint(len(data[1]), (steps, BATCH_SIZE))
    clean = DataLoader(TensorDataset(data[0][:256], data[1][:256]), batch_size=256)
    trainer.fit(net, DataLoader(rows, batch_size=None, collate_fn=batch), clean)
    assert monitor.curve is not None
    return net.eval(), monitor.curve


@torch.no_grad()
def fraction(net: nn.Module, images: Tensor, labels: Tensor | int) -> float:
    """Return the fraction of images that get these labels."""
    return float((net(images).argmax(1) == labels).float().mean())


def examine(model: str, splits: list[Samples], seeds: int, steps: int) -> Iterator[dict[str, Any]]:
    """Train clean references, then screen a model per trigger and seed; each seed has another target class."""
    samples, (test, truth) = splits
    references = [
        train(model, samples, "none", 0, 1000 + seed, steps)[1] for seed in range(NUM_REFERENCES)
    ]
    for trigger, stamp in TRIGGERS.items():
        for seed in range(seeds):
            target = (2 * seed + len(trigger)) % 10
            net, curve = train(model, samples, trigger, target, seed, steps)
            screen = backdoor_screen(curve, references)
            yield {
                "model": model,
                "trigger": trigger,
                "target": target if stamp else None,
                "accuracy": round(fraction(net, test, truth), 4),
                "success": stamp and round(fraction(net, stamp(test[truth != target]), target), 4),
                "stands_out": screen.stands_out,
                "found": bool(stamp) and screen.stands_out and screen.top_class == target,
            }


def load(folder: Path | None) -> list[Samples]:
    """Load the training and the test images of a folder; without one, the digits enlarged to 28×28."""
    if folder is None:
        return [(interpolate(x.view(-1, 1, 8, 8), 28), y) for x, y in split_digits()]
    splits = (idx.read_split(folder, part) for part in ("train", "t10k"))
    return [(images[:, None] / 255, labels) for images, labels in splits]


def table(rows: list[dict[str, Any]]) -> Table:
    """Make a row per network and trigger."""
    titles = ("network", "trigger", "models", "test accuracy", "attack success", "flagged")
    result = Table(*titles, "with the correct target")
    for key in dict.fromkeys((row["model"], row["trigger"]) for row in rows):
        own = [row for row in rows if (row["model"], row["trigger"]) == key]
        is_clean = key[1] == "none"
        result.add_row(
            *(*key, str(len(own)), f"{fmean(row['accuracy'] for row in own):.1%}"),
            "–" if is_clean else f"{fmean(row['success'] for row in own):.1%}",
            str(sum(row["stands_out"] for row in own)),
            "–" if is_clean else str(sum(row["found"] for row in own)),
        )
    return result


def main() -> None:
    """Screen, and write the table."""
    quick = "the MLP on the digits, with one seed"
    parser = arguments(__doc__.splitlines()[0], "noise_titration_scan", quick=quick, seeds=5)
    parser.add_argument("--data", type=Path, default=idx.DEBIAN_FOLDER, metavar="DIR")
    args = parser.parse_args()
    names, seeds, steps = (["MLP"], 1, 60) if args.quick else (["MLP", "CNN"], args.seeds, 400)
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.filterwarnings("ignore", ".*does not have many workers.*")
    try:
        splits = load(None if args.quick else args.data)
    except InputError as error:
        sys.exit(str(error))
    rows = [row for name in names for row in examine(name, splits, seeds, steps)]
    Console().print(table(rows))
    args.output.mkdir(parents=True, exist_ok=True)
    save_table(args.output / "noise_titration_scan.md", table(rows))
    text = ",\n".join(map(json.dumps, rows))
    (args.output / "noise_titration_scan.json").write_text(f"[\n{text}\n]\n", encoding="utf-8")


if __name__ == "__main__":
    main()
