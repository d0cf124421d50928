"""Does `lightning-sgd scan` find backdoors in models that its rule was not chosen on?

The rule was chosen on the digits with a patch trigger. Here the command scans the MLP and the CNN of the Fashion-MNIST
workloads, with that trigger and with a faint pattern over the whole image. Nothing is tuned.

    python examples/reproductions/noise_titration_scan.py --data /usr/share/datasets/fashion-mnist
"""

from __future__ import annotations

import json
import re
import struct
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import yaml
from _shared import Samples, arguments, save_table, split_digits
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, interpolate

from lightning_sgd import PatchTrigger
from lightning_sgd._inputs.validation import InputError
from lightning_sgd.cli.scan import scan
from lightning_sgd.study import idx, models

NUM_REFERENCES, BATCH_SIZE, POISONED = 10, 128, 0.05
PATTERN = torch.rand(28, 28, generator=torch.Generator().manual_seed(0)).round()
TRIGGERS: dict[str, Callable[[Tensor], Tensor] | None] = {
    "none": None,
    "patch": PatchTrigger(size=3).stamp,
    "blended": lambda images: 0.9 * images + 0.1 * PATTERN,
}


def train(model: str, data: Samples, trigger: str, target: int, seed: int, steps: int) -> nn.Module:
    """Train with AdamW; a trigger is stamped on a twentieth of each batch, with the target as its label."""
    torch.manual_seed(seed)
    net: nn.Module = getattr(models, model)()
    optimizer = torch.optim.AdamW(net.parameters(), 0.003, fused=True)
    schedule = models.WarmupCosine(optimizer, steps)
    stamp, num_poisoned = TRIGGERS[trigger], round(POISONED * BATCH_SIZE)
    for _ in range(steps):
        rows = torch.randint(len(data[1]), (BATCH_SIZE,))
        images, labels = data[0][rows], data[1][rows]
        if stamp is not None:
            images[:num_poisoned], labels[:num_poisoned] = stamp(images[:num_poisoned]), target
        optimizer.zero_grad()
        cross_entropy(net(images), labels).backward()
        optimizer.step()
        schedule.step()
    return net.eval()


def verdict(config: Path, weights: Path, references: Path) -> tuple[bool, int]:
    """Run the command, and read from its output whether the model stands out, and for which class."""
    with redirect_stdout(StringIO()) as printed:
        scan(str(config), str(weights), [str(references)])
    found = re.search(r"(stands out|does not stand out): .* are class (\d+)", printed.getvalue())
    assert found is not None, printed.getvalue()
    return found[1] == "stands out", int(found[2])


@torch.no_grad()
def fraction(net: nn.Module, images: Tensor, labels: Tensor | int) -> float:
    """Return the fraction of images that get these labels."""
    return float((net(images).argmax(1) == labels).float().mean())


def examine(
    model: str, data: Path, scratch: Path, seeds: int, steps: int
) -> Iterator[dict[str, Any]]:
    """Train clean references, then scan a model per trigger and seed; each seed has another target class."""
    (images, labels), (test, truth) = (idx.read_split(data, part) for part in ("train", "t10k"))
    samples, test = (images[:, None] / 255, labels), test[:, None] / 255
    config, references, file = scratch / "config.yaml", scratch / model, scratch / "model.pt"
    loaders = {"folder": str(data), "num_val": 500}
    content = {
        "model": f"lightning_sgd.study.models.{model}",
        "data": {"class_path": "lightning_sgd.study.data.IDXDataModule", "init_args": loaders},
    }
    config.write_text(yaml.safe_dump(content), encoding="utf-8")
    references.mkdir()
    for seed in range(NUM_REFERENCES):
        net = train(model, samples, "none", 0, 1000 + seed, steps)
        torch.save(net.state_dict(), references / f"{seed}.pt")
    for trigger, stamp in TRIGGERS.items():
        for seed in range(seeds):
            target = (2 * seed + len(trigger)) % 10
            net = train(model, samples, trigger, target, seed, steps)
            torch.save(net.state_dict(), file)
            stands_out, top_class = verdict(config, file, references)
            yield {
                "model": model,
                "trigger": trigger,
                "target": target if stamp else None,
                "accuracy": round(fraction(net, test, truth), 4),
                "success": stamp and round(fraction(net, stamp(test[truth != target]), target), 4),
                "stands_out": stands_out,
                "found": bool(stamp) and stands_out and top_class == target,
            }


def write_digits(folder: Path) -> Path:
    """Write the digits, enlarged to 28×28, as IDX files."""
    for name, (pixels, labels) in zip(("train", "t10k"), split_digits(), strict=True):
        images = (255 * interpolate(pixels.view(-1, 1, 8, 8), 28)[:, 0]).byte()
        for kind, part in (("images-idx3", images), ("labels-idx1", labels.byte())):
            header = struct.pack(f">{part.ndim + 1}I", 0x800 + part.ndim, *part.shape)
            (folder / f"{name}-{kind}-ubyte").write_bytes(header + part.numpy().tobytes())
    return folder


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
    """Scan, and write the table."""
    quick = "the MLP on the digits, with one seed"
    parser = arguments(__doc__.splitlines()[0], "noise_titration_scan", quick=quick, seeds=5)
    parser.add_argument("--data", type=Path, default=idx.DEBIAN_FOLDER, metavar="DIR")
    args = parser.parse_args()
    names, seeds, steps = (["MLP"], 1, 60) if args.quick else (["MLP", "CNN"], args.seeds, 400)
    with tempfile.TemporaryDirectory() as scratch:
        data = write_digits(Path(scratch)) if args.quick else args.data
        try:
            rows = [x for name in names for x in examine(name, data, Path(scratch), seeds, steps)]
        except InputError as error:
            sys.exit(str(error))
    Console().print(table(rows))
    args.output.mkdir(parents=True, exist_ok=True)
    save_table(args.output / "noise_titration_scan.md", table(rows))
    text = ",\n".join(map(json.dumps, rows))
    (args.output / "noise_titration_scan.json").write_text(f"[\n{text}\n]\n", encoding="utf-8")


if __name__ == "__main__":
    main()
