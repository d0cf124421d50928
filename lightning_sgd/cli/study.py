"""``lightning-sgd study``: tune methods and their controls, repeat them with several seeds, and compare."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import yaml

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._system.commands import PROG
from lightning_sgd._system.terminal import console, printable
from lightning_sgd.cli.errors import UsageError, did_you_mean
from lightning_sgd.cli.jobs import Job, run_jobs
from lightning_sgd.study.design import Study, built_in, read_study
from lightning_sgd.study.idx import find_files
from lightning_sgd.study.runs import Run, progress_of
from lightning_sgd.study.worker import CONFIG, TASK


def study(studies: Sequence[str], data: Path | None, output: Path, jobs: int) -> None:
    for each in [read_study(built_in()[n], data) for n in studies]:
        _finish(each, output.resolve(), jobs)


def _finish(study: Study, output: Path, at_a_time: int) -> list[Run]:
    """Train what is missing, in rounds, because tuning decides the later runs. Return the runs that failed."""
    failed: dict[Path, Run] = {}
    while True:
        runs = progress_of(study, output).runs
        left = {x.folder: x for x in runs if not x.is_done and x.folder not in failed}
        if not left:
            return list(failed.values())
        jobs = [_job(study, run) for run in left.values()]
        with closing(run_jobs(jobs, at_a_time)) as rounds:
            for outcome in (outcome for outcomes in rounds for outcome in outcomes):
                run = left[outcome.job.log.parent]
                if outcome.problem or not run.is_done:
                    failed[run.folder] = run
                    _say(f"FAILED {run.label}\n{outcome.problem}; full log: {outcome.job.log}")
                else:
                    value = run.metric(study.validation_metric)
                    _say(f"{outcome.seconds:5.0f} s  {run.label}: {study.validation_metric} {value:.4g}")


def _job(study: Study, run: Run) -> Job:
    shutil.rmtree(run.folder, ignore_errors=True)  # what an interrupted run left
    run.folder.mkdir(parents=True)
    (run.folder / CONFIG).write_text(yaml.safe_dump(run.config), encoding="utf-8")
    task = {
        "directory": str(Path.cwd()),
        "validation_metric": study.validation_metric,
        "test_metric": study.test_metric,
    }
    (run.folder / TASK).write_text(json.dumps(task), encoding="utf-8")
    arguments = ["-m", "lightning_sgd.study.worker", str(run.folder)]
    return Job(run.label, arguments, run.folder / "log.txt")


def _say(text: str) -> None:
    console().out("\n".join(map(printable, text.splitlines())), highlight=False)
