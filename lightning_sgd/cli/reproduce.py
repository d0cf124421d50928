"""``lightning-sgd reproduce``: rerun the experiments that test the papers' claims and show the verdicts."""

from __future__ import annotations

import math
import shutil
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
from lightning_sgd._inputs.validation import InputError
from lightning_sgd._system.commands import PROG
from lightning_sgd._system.files import write_text
from lightning_sgd._system.terminal import console
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.jobs import QUICK_SECONDS, Job, Outcome, run_jobs
from lightning_sgd.cli.methods import named_method
from lightning_sgd.study.design import built_in, read_study
from lightning_sgd.study.idx import DEBIAN_FOLDER, find_files

SCRIPTS = Path(__file__).resolve().parents[1] / "reproductions"
UNFINISHED = "unfinished"
"""Folder for partial results, from which some scripts can resume."""
STUDY = "study_"
"""Prefix of the experiments that are built-in studies, not scripts."""
QUICK_STUDY = "study_digits"
SCRIPTS_WITH_DATA = ("noise_titration_scan", "stochastic_sign_workers")
"""Scripts that read Fashion-MNIST, except in their quick form."""
_PEERS = {"grownet_ranking": "lightgbm"}
"""Libraries that scripts compare with, except in their quick form."""


def reproduce(
    methods: Sequence[str], quick: bool, output: Path, jobs: int, data: Path | None = None
) -> None:
    """Run the scripts that have no result yet, then show the table and write it.

    Args:
        methods: Method names, as for ``explain``. Empty selects all.
        quick: Run short experiments and compare the results with their expected ranges.
        output: Folder of the results.
        jobs: How many scripts run at a time.
        data: Folder of Fashion-MNIST. If Debian's is missing too, the experiments that need it are skipped.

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
    scripts = experiments_of(claims, quick)
    try:
        possible = scripts if quick else _with_peers(_with_data(scripts, folder, data), folder)
        failed = _run_missing(possible, folder, quick, jobs, data)
    except KeyboardInterrupt:
        sys.stderr.write(f"Stopped. Results so far are in {folder}; the same command resumes.\n")
        raise SystemExit(130) from None
    table = quick_table(scripts, folder) if quick else claims_table(claims, folder)
    console().print(table.for_terminal())
    write_text(folder / "claims.md", table.as_markdown())
    write_text(folder / "claims.html", table.as_html())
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


def experiments_of(claims: Sequence[Claim], quick: bool) -> list[str]:
    """Name the experiments behind some claims. All studies share one quick form, which needs no data."""
    names = (QUICK_STUDY if quick and x.script.startswith(STUDY) else x.script for x in claims)
    return list(dict.fromkeys(names))


def _needs_data(script: str) -> bool:
    if script.startswith(STUDY):
        return read_study(built_in()[script.removeprefix(STUDY)]).idx_folder is not None
    return script in SCRIPTS_WITH_DATA


def _with_data(scripts: Sequence[str], folder: Path, data: Path | None) -> Sequence[str]:
    """Leave out the unfinished experiments whose data is missing, and say so."""
    needy = [x for x in scripts if _needs_data(x) and _fault(x, folder, quick=False)]
    try:
        for split in ("train", "t10k") if needy else ():
            find_files(data or DEBIAN_FOLDER, split)
    except InputError as error:
        if data is not None:
            raise UsageError(str(error)) from error
        sys.stderr.write(f"{PROG}: skipping {', '.join(needy)}. {error}\n")
        return [script for script in scripts if script not in needy]
    return scripts


def _with_peers(scripts: Sequence[str], folder: Path) -> list[str]:
    """Leave out the unfinished experiments whose control is not installed, and say so."""
    missing = {x: _PEERS[x] for x in scripts if x in _PEERS and find_spec(_PEERS[x]) is None}
    for script, library in missing.items():
        if _fault(script, folder, quick=False):
            sys.stderr.write(f"{PROG}: skipping {script}, which needs `pip install {library}`.\n")
    return [script for script in scripts if script not in missing]


def _check_libraries(quick: bool) -> None:
    """Check dependencies up front: a script imports matplotlib only at the end, to plot."""
    needed = {"sklearn": "scikit-learn"} | ({} if quick else {"matplotlib": "matplotlib"})
    missing = " and ".join(name for module, name in needed.items() if find_spec(module) is None)
    if missing:
        raise UsageError(f"the experiments need {missing}: pip install '{PROG}[examples,report]'")


def _run_missing(
    scripts: Sequence[str], folder: Path, quick: bool, at_a_time: int, data: Path | None
) -> list[str]:
    """Run the scripts without a sound result, and name those that fail."""
    left = [script for script in scripts if _fault(script, folder, quick)]
    jobs = [_job(script, folder, quick, data) for script in left]
    out = console()
    num_kept = len(scripts) - len(left)
    failed = []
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


def _job(script: str, folder: Path, quick: bool, data: Path | None) -> Job:
    partial = (folder / UNFINISHED / script).resolve()
    if script.startswith(STUDY):
        arguments = ["-m", "lightning_sgd", "study", script.removeprefix(STUDY)]
        arguments += ["--output", str(partial)]
    else:
        arguments = [str(SCRIPTS / f"{script}.py"), "--output", str(partial), *["--quick"] * quick]
    if data is not None and not quick and _needs_data(script):
        arguments += ["--data", str(data.resolve())]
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
    shutil.rmtree(log.parent / "runs", ignore_errors=True)  # what a study resumes from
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
