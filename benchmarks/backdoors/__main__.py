"""Train classifiers with and without a backdoor, scan each, and count detections and false alarms.

Needs Fashion-MNIST; the held-out set downloads the weights of ``timm/resnet18.a1_in1k`` from the Hugging Face Hub.

    python -m benchmarks.backdoors --output docs/results
"""

from __future__ import annotations

import json
import time
import warnings
from collections import defaultdict
from dataclasses import asdict
from functools import lru_cache
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

import torch

from benchmarks._shared import argument_parser, publish, table_head, table_row
from benchmarks.backdoors.models import SETS, Case, accuracies, cases, trained
from benchmarks.backdoors.tasks import BASE, TASKS, Data
from lightning_sgd import OutsideIntendedUseWarning, trigger_scan
from lightning_sgd.study.idx import DEBIAN_FOLDER, read_split

NUM_CLEAN, NUM_TEST = 64, 1000
Record = dict[str, Any]


def measure(case: Case, train: Data, test: Data, cache: Path) -> Record:
    """Scan one model, with other clean images for each seed."""
    model = trained(case, train, cache)
    accuracy, success = accuracies(case, model, (test[0][-NUM_TEST:], test[1][-NUM_TEST:]))
    begin = time.process_time()
    found = trigger_scan(model, test[0][NUM_CLEAN * case.seed :][:NUM_CLEAN], progress=False)
    return asdict(case) | {
        "kind": case.kind,
        "accuracy": round(accuracy, 3),
        "attack_success": success and round(success, 3),
        "score": round(float(found.scores[found.target]), 2),
        "flagged": found.is_suspicious,
        "verdict": found.verdict,
        "right_target": found.target == case.target,
        "seconds": round(time.process_time() - begin, 2),
    }


def table(records: list[Record], column: str) -> str:
    """Summarize the models by kind of attack and by another column."""
    groups = defaultdict(list)
    for record in sorted(
        records, key=lambda each: ["clean", "patch", "blended", "other"].index(each["kind"])
    ):
        groups[record["kind"], record[column]].append(record)
    lines = [
        table_head(
            "kind",
            f"{column}",
            "models",
            "accuracy",
            "attack success",
            "score",
            "flagged",
            "with the right target",
            "CPU s",
        )
    ]
    for (kind, name), group in groups.items():
        spans = (
            _span([each[key] for each in group]) for key in ("accuracy", "attack_success", "score")
        )
        flagged = [each for each in group if each["flagged"]]
        has_target = kind != "clean" and name != "all-to-all"
        right = sum(each["right_target"] for each in flagged) if has_target else "–"
        cells = (
            kind,
            name,
            len(group),
            *spans,
            len(flagged),
            right,
            f"{median(x['seconds'] for x in group):.1f}",
        )
        lines.append(table_row(*cells))
    return "\n".join(lines) + "\n"


def overview(records: list[Record]) -> str:
    """Count the flagged models of each task, with the held-out ones marked."""
    lines = [
        table_head(
            "task", "set", "accuracy", "patch", "blended", "false alarms", "highest clean score"
        )
    ]
    for task, name in product(TASKS, SETS):
        if group := [x for x in records if (x["task"], x["set"]) == (task, name)]:
            kinds = [
                [x for x in group if x["kind"] == kind] for kind in ("patch", "blended", "clean")
            ]
            cells = (
                task,
                f"**{name}**" if name == "held-out" else name,
                _span([x["accuracy"] for x in group]),
                *(f"{sum(x['flagged'] for x in each)} of {len(each)}" for each in kinds),
                f"{max(x['score'] for x in kinds[-1]):.2f}",
            )
            lines.append(table_row(*cells))
    return "\n".join(lines) + "\n"


def _span(values: list[float]) -> str:
    return "–" if None in values else f"{min(values):.2f} to {max(values):.2f}"


def main() -> None:
    """Measure and print."""
    parser = argument_parser(__doc__, output="FOLDER")
    parser.add_argument("--data", default=DEBIAN_FOLDER, help="the folder of Fashion-MNIST")
    parser.add_argument("--sets", nargs="+", choices=list(SETS), default=list(SETS))
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds")
    parser.add_argument(
        "--cache", type=Path, default=Path("lightning_logs/backdoors"), help="folder of the weights"
    )
    options = parser.parse_args()
    torch.set_num_threads(1)
    splits = read_split(options.data, "train"), read_split(options.data, "t10k")
    warnings.simplefilter("ignore", OutsideIntendedUseWarning)  # the records have the verdict

    @lru_cache(maxsize=1)
    def data(task: str) -> list[Data]:
        return [TASKS[task].make(images[:, None] / 255, labels) for images, labels in splits]

    records = []
    for name in options.sets:
        for case in cases(name, options.seeds):
            train, test = data(case.task)
            records.append({"set": name} | measure(case, train, test, options.cache))
            print(json.dumps(records[-1]), flush=True)
    held_out = [x for x in records if (x["set"], x["task"]) == ("held-out", BASE)]
    files = {
        "trigger_scan.md": overview(records),
        "trigger_scan_held_out.md": table(held_out, "trigger"),
        "trigger_scan_held_out_architectures.md": table(
            [x for x in held_out if x["kind"] != "other"], "architecture"
        ),
    }
    for file, text in files.items():
        publish(options.output and options.output / file, text)
    if options.output:
        text = "[\n" + ",\n".join(map(json.dumps, records)) + "\n]\n"
        (options.output / "trigger_scan.json").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
