"""``lightning-sgd study``: tune methods and their controls, repeat them with several seeds, and compare."""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import yaml
from rich.table import Column, Table
from rich.text import Text

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._run.earlier_results import new_numbered_folder, numbered_folders
from lightning_sgd._system.commands import PROG
from lightning_sgd._system.files import write_text
from lightning_sgd._system.terminal import console, printable
from lightning_sgd.cli.errors import UsageError, did_you_mean
from lightning_sgd.cli.jobs import Job, run_jobs
from lightning_sgd.study import summary
from lightning_sgd.study.configs import parse
from lightning_sgd.study.design import Study, built_in, read_study
from lightning_sgd.study.idx import find_files
from lightning_sgd.study.inputs import Changes
from lightning_sgd.study.runs import CONFIG, RESULT, TASK, Run, progress_of


def study(studies: Sequence[str], data: Path | None, output: Path, jobs: int) -> None:
    """Train the runs that have no result yet, then show each study's table and write it.

    Args:
        studies: Study files, or names of built-in studies. Empty selects all built-in ones.
        data: Folder of the IDX files, in place of the one in a config.
        output: Folder of the results.
        jobs: How many runs train at a time.

    Raises:
        UsageError: If a study or one of its configs is invalid, or its data is missing.
        SystemExit: With code 1 if a run fails or misses its study's threshold; with 130 after Ctrl-C.
    """
    if jobs < 1:
        raise UsageError(f"expected `--jobs` to be at least 1, got {jobs}")
    output = output.resolve()
    changes = Changes()
    try:
        chosen = [read_study(_file(name), data) for name in studies or built_in()]
        for each in chosen:
            _check(each, chosen, output, changes)
        output.mkdir(parents=True, exist_ok=True)
    except InputError as error:
        raise UsageError(str(error)) from error
    except OSError as error:
        raise UsageError(f"cannot write to '{output}' ({error.strerror}): set `--output`") from None
    try:
        problems = [
            problem for each in chosen for problem in run_study(each, output, jobs, changes)
        ]
    except KeyboardInterrupt:
        sys.stderr.write(f"Stopped. Finished runs are in {output}; the same command resumes.\n")
        raise SystemExit(130) from None
    if problems:
        sys.stderr.write("".join(f"{PROG}: {printable(problem)}\n" for problem in problems))
        raise SystemExit(1)


def _file(name: str) -> Path:
    known = built_in()
    if Path(name).is_file() or name in known:
        return Path(name) if Path(name).is_file() else known[name]
    hint = did_you_mean(name, known, f"the built-in ones are {', '.join(known)}")
    raise UsageError(f"'{name}' is neither a file nor a built-in study: {hint}")


def _check(study: Study, chosen: Sequence[Study], output: Path, changes: Changes) -> None:
    """Find mistakes before hours of training: missing data, and configs that do not parse."""
    if sum(other.name == study.name for other in chosen) > 1:
        raise UsageError(f"two studies are named '{study.name}', and would share a result file")
    progress = progress_of(study, output, changes)
    first = {name: method.candidates[0] for name, method in study.methods.items()}
    left = [
        name
        for name in study.methods
        if name not in progress.finals or not all(run.is_done for run in progress.finals[name])
    ]
    if left and study.idx_folder is not None:
        for split in ("train", "t10k"):
            find_files(study.idx_folder, split)
    for name, settings in ((x, y) for x in left for y in study.methods[x].candidates):
        config = study.config_of(name, first | {name: settings})
        try:
            parse(config)
        except UsageError as error:
            raise UsageError(f"method '{name}' of study '{study.name}': {error}") from error


def run_study(study: Study, output: Path, at_a_time: int, changes: Changes) -> list[str]:
    """Finish a study, write its results to ``output``, and return what went wrong."""
    metric = study.validation_metric
    best = "highest" if study.sign > 0 else "lowest"
    _say(f"{study.name}: the {best} {metric} is best (mode: {study.mode}).")
    runs_so_far = progress_of(study, output, changes).runs
    kept = {run.folder: run for run in runs_so_far if run.is_done}
    if kept:
        _say(f"{study.name}: reusing {len(kept)} finished runs.")
    if any(run.may_mix_stages for run in kept.values()):
        _say(
            f"Delete {output / 'runs'} if test_step logs {metric}: older runs then hold the test value."
        )
    for change in sorted({run.change for run in runs_so_far} - {""}):
        _say(f"{study.name}: {change} has changed, so the runs that used it are repeated.")
    try:
        failed = _train(study, output, at_a_time, changes)
    except _NeverLoggedError as error:
        return [str(error)]
    if failed:
        return [f"failed: {run.label}" for run in failed]
    results = summary.results_of(study, progress_of(study, output, changes))
    runs = results["runs"]
    stem = f"study_{study.name}"
    table = summary.table_of(study, runs)
    _print_table(study, table)
    files = {f"{stem}.md": summary.as_markdown(table), f"{stem}.json": summary.as_json(results)}
    for name, text in files.items():
        write_text(output / name, text)
    figures = _plot(study, runs, output / f"{stem}.svg")
    _say(f"Written to {output}: {', '.join([*files, *figures])}")
    return [
        f"{study.name}: {name} diverged or missed the threshold of {study.threshold:g}"
        for name in summary.beyond_threshold(study, runs)
    ]


def _print_table(study: Study, table: Sequence[Sequence[str]]) -> None:
    header, *rows = table
    columns = (Column(Text(printable(title)), overflow="fold") for title in header)
    caption = ""
    if study.num_seeds > 1:
        caption = f"{study.num_seeds} seeds: mean ± standard deviation, or median"
    shown = Table(*columns, title=Text(printable(study.name)), caption=caption)
    for row in rows:
        shown.add_row(*(Text(printable(cell)) for cell in row))
    console().print(shown)


def _plot(study: Study, runs: Sequence[dict[str, Any]], file: Path) -> list[str]:
    """Plot the traffic if there is any, and return the names of the files."""
    if not any(row.get("bytes_per_step") for row in runs):
        return []
    if find_spec("matplotlib") is None:
        _say("The plot of the traffic needs matplotlib.")
        return []
    from lightning_sgd.study.plot import plot_traffic

    plot_traffic(study, runs, file)
    return [file.name]


def _train(study: Study, output: Path, at_a_time: int, changes: Changes) -> list[Run]:
    """Train what is missing, in rounds, because tuning decides the later runs. Return the runs that failed."""
    failed: dict[Path, Run] = {}
    while True:
        runs = progress_of(study, output, changes).runs
        for run in runs:
            _check_metrics(study, run)
        left = {run.folder: run for run in runs if not run.is_done and run.folder not in failed}
        if not left:
            return list(failed.values())
        jobs = [_job(study, run, changes.started) for run in left.values()]
        with closing(run_jobs(jobs, at_a_time)) as rounds:
            for outcome in (outcome for outcomes in rounds for outcome in outcomes):
                run = replace(left[outcome.job.log.parent], change="")
                if run.is_done:
                    _check_metrics(study, run)
                    value = f"{study.validation_metric} {run.validation:.4g}"
                    _say(f"{outcome.seconds:5.0f} s  {run.label}: {value}")
                else:
                    failed[run.folder] = run
                    _say(f"FAILED {run.label}\n{outcome.problem}; full log: {outcome.job.log}")


class _NeverLoggedError(Exception):
    """Ends a study at its first run, rather than tuning on a metric that does not exist."""


def _check_metrics(study: Study, run: Run) -> None:
    if not run.is_done:
        return
    for key, logged, when in (
        (study.validation_metric, run.before_test(), " before the test"),
        (study.test_metric, run.read()["metrics"], ""),
    ):
        if key not in logged:
            remedy = f"use one of {', '.join(logged)}" if logged else "the module logs nothing"
            raise _NeverLoggedError(f"{run.label}: '{key}' was never logged{when}: {remedy}")


def _job(study: Study, run: Run, study_started: float) -> Job:
    _clear(run.folder)
    (run.folder / CONFIG).write_text(yaml.safe_dump(run.config), encoding="utf-8")
    task = {
        "directory": str(Path.cwd()),
        "validation_metric": study.validation_metric,
        "study_started": study_started,
    }
    (run.folder / TASK).write_text(json.dumps(task), encoding="utf-8")
    arguments = ["-m", "lightning_sgd.study.worker", str(run.folder)]
    return Job(run.label, arguments, run.folder / "log.txt")


def _clear(folder: Path) -> None:
    """Move a finished run to a numbered folder, and delete what an interrupted one has left."""
    folder.mkdir(parents=True, exist_ok=True)
    entries = set(folder.iterdir()) - set(map(Path, numbered_folders(str(folder))))
    is_finished = (folder / RESULT).exists()
    target = Path(new_numbered_folder(str(folder)))
    # The result first: without it, the rest is no finished run.
    for entry in sorted(entries, key=lambda entry: entry.name != RESULT):
        entry.rename(target / entry.name)
    if is_finished:
        _say(f"Moved the results of an earlier run to {target}")
    else:
        shutil.rmtree(target)


def _say(text: str) -> None:
    console().out("\n".join(map(printable, text.splitlines())), highlight=False)
