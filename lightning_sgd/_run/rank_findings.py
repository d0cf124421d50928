"""What single ranks have found when a run failed. They cannot send it, so each leaves a file in the run's folder."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING

from lightning_sgd._run.finding import Finding
from lightning_sgd._system.files import write_text
from lightning_sgd._system.run_files import RANK_FINDINGS

if TYPE_CHECKING:
    from pathlib import Path


def rank_files(folder: Path) -> list[Path]:
    """Return the files of the ranks in a folder."""
    return sorted(folder.glob(RANK_FINDINGS.format(rank="[0-9]*")))


def leave_findings(folder: Path, rank: int, findings: Mapping[str, Sequence[Finding]]) -> None:
    """Write the file of a rank, with its findings by plug-in as in ``findings.json``."""
    record = {"findings": {name: list(map(asdict, each)) for name, each in findings.items()}}
    folder.mkdir(parents=True, exist_ok=True)  # another node may have a disk of its own
    write_text(folder / RANK_FINDINGS.format(rank=rank), json.dumps(record, indent=1) + "\n")


def left_findings(folder: Path, name: str) -> list[Finding]:
    """Return the findings of a plug-in that other ranks of this run have left so far."""
    records = (json.loads(file.read_bytes()) for file in rank_files(folder))
    return [Finding(**fields) for each in records for fields in each["findings"].get(name, ())]


def merged(findings: Iterable[Finding]) -> list[Finding]:
    """Drop repetitions, and each divergence of a rank that follows the first failure: a NaN spreads to all ranks."""
    unique = list(dict.fromkeys(findings))
    of_ranks = [each for each in unique if {"rank", "batch"} <= each.values.keys()]
    later = sorted(of_ranks, key=_time)[1:]
    return [each for each in unique if not (each.code == "diverged" and each in later)]


def _time(finding: Finding) -> tuple[float, bool]:
    batch = finding.values["batch"]
    return batch if isinstance(batch, int) else math.inf, finding.code == "diverged"
