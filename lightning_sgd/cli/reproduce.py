"""``lightning-sgd reproduce``: rerun the experiments that test the papers' claims and show the verdicts."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from contextlib import closing
from importlib.util import find_spec
from pathlib import Path

from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

from lightning_sgd._claims import CLAIMS, WITHOUT_CLAIM, Claim
from lightning_sgd._claims.quick import EXPECTED
from lightning_sgd._claims.record import result_file
from lightning_sgd._claims.tables import claims_table, quick_table
from lightning_sgd._system.commands import PROG
from lightning_sgd._system.terminal import console
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.jobs import QUICK_SECONDS, Job, Outcome, run_jobs
from lightning_sgd.cli.methods import named_method

SCRIPTS = Path(__file__).resolve().parents[1] / "reproductions"
UNFINISHED = "unfinished"
"""Folder for partial results, from which some scripts can resume."""


def reproduce(methods: Sequence[str], quick: bool, output: Path, jobs: int) -> None:
    """Run the scripts that have no result yet, then show the table and write it.

    Args:
        methods: Method names, as for ``explain``. Empty selects all.
        quick: Run short experiments and compare the results with their expected ranges.
        output: Folder of the results.
        jobs: How many scripts run at a time.

    Raises:
        UsageError: If a method is unknown, a library is missing, or the folder cannot be made.
        SystemExit: With code 1 if a script fails, or a number is missing or not as expected; with 130 after Ctrl-C.
    """
    if jobs < 1:
        raise UsageError(f"expected `--jobs` to be at least 1, got {jobs}")
    claims = _claims_of(methods)
    _check_libraries(quick)
    folder = output / "quick" if quick else output
    try:
        (folder / UNFINISHED).mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"cannot write to '{folder}' ({error.strerror}): set `--output`") from None
    scripts = list(dict.fromkeys(claim.script for claim in claims))
    try:
        failed = _run_missing(scripts, folder, quick, jobs)
    except KeyboardInterrupt:
        sys.stderr.write(f"Stopped. Results so far are in {folder}; the same command resumes.\n")
        raise SystemExit(130) from None
    table = quick_table(scripts, folder) if quick else claims_table(claims, folder)
    console().print(table.for_terminal())
    (folder / "claims.md").write_text(table.as_markdown(), encoding="utf-8")
    (folder / "claims.html").write_text(table.as_html(), encoding="utf-8")
    sys.stdout.write(f"Written to {folder}: claims.md, claims.html and the scripts' results\n")
    if failed:
        sys.stderr.write(f"{PROG}: failed: {', '.join(failed)}\n")
        raise SystemExit(1)


def _claims_of(names: Sequence[str]) -> list[Claim]:
    keys = [named_method(name).key for name in names]
    for key in keys:
        if key in WITHOUT_CLAIM:
            raise UsageError(f"'{key}' has no experiment to reproduce: {WITHOUT_CLAIM[key]}")
    return [claim for claim in CLAIMS if not keys or claim.method in keys]


def _check_libraries(quick: bool) -> None:
    """Check dependencies up front: a script imports matplotlib only at the end, to plot."""
    needed = {"sklearn": "scikit-learn"} | ({} if quick else {"matplotlib": "matplotlib"})
    missing = " and ".join(name for module, name in needed.items() if find_spec(module) is None)
    if missing:
        raise UsageError(f"the experiments need {missing}: pip install '{PROG}[examples,report]'")


def _run_missing(scripts: Sequence[str], folder: Path, quick: bool, at_a_time: int) -> list[str]:
    """Run the scripts without a sound result, and name those that fail."""
    left = [script for script in scripts if _fault(script, folder, quick)]
    jobs = [_job(script, folder, quick) for script in left]
    out, num_kept, failed = console(), len(scripts) - len(left), []
    if num_kept:
        kept = f"Reusing {num_kept} of {len(scripts)} results"
        out.out(f"{kept}; to rerun one, delete its JSON file in {folder}.", highlight=False)
    with (
        Progress(
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TextColumn("{task.description}"),
            console=out,
            auto_refresh=False,
            transient=True,
        ) as progress,
        closing(run_jobs(jobs, at_a_time, QUICK_SECONDS if quick else math.inf)) as rounds,
    ):
        task = progress.add_task("", total=len(scripts), completed=num_kept)
        for outcomes in rounds:
            for outcome in outcomes:
                script = outcome.job.name
                problem = _collect(outcome, folder) or _fault(script, folder, quick)
                line = f"{'FAILED' if problem else 'done':6} {outcome.seconds:6.0f} s  {script}"
                out.out(f"{line}\n{problem}".rstrip(), highlight=False)
                left.remove(script)
                if problem:
                    failed.append(script)
            running = ", ".join(left[:at_a_time])
            progress.update(task, advance=len(outcomes), description=running, refresh=True)
    return failed


def _job(script: str, folder: Path, quick: bool) -> Job:
    partial = (folder / UNFINISHED / script).resolve()
    arguments = [str(SCRIPTS / f"{script}.py"), "--output", str(partial), *["--quick"] * quick]
    return Job(script, arguments, partial / "log.txt")


def _collect(outcome: Outcome, folder: Path) -> str:
    """Move what a script has written into the folder if it has ended well; otherwise say what went wrong."""
    log = outcome.job.log
    if outcome.problem:
        return f"{outcome.problem}; full log: {log}"
    try:
        numbers = result_file(log.parent, outcome.job.name)
    except LookupError:
        return f"no results were written; full log: {log}"
    log.unlink()
    # The numbers come last, because they are what makes a result complete.
    for path in sorted(log.parent.iterdir(), key=lambda path: path == numbers):
        path.replace(folder / path.name)
    log.parent.rmdir()
    return ""


def _fault(script: str, folder: Path, quick: bool) -> str:
    """Say what is wrong with the result of a script, if anything; a claim that is not reproduced is no fault."""
    if quick:
        found = ((one, one.value(folder, script)) for one in EXPECTED[script])
        return "\n".join(
            f"{one.text}: expected {one.band}, got {value:.5g}"
            for one, value in found
            if not one.holds(value)
        )
    judged = (claim.judge_results(folder) for claim in CLAIMS if claim.script == script)
    return next((x.reason for x in judged if x.verdict == "no verdict"), "")
