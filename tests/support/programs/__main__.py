"""Judge the callbacks on generated programs: ``PYTHONPATH=tests python -m support.programs``."""

from __future__ import annotations

import argparse
import multiprocessing
import re
import sys
import time
from collections import Counter, defaultdict
from functools import partial

from support import programs
from support.programs.judge import (
    CALLBACKS,
    DECLINED,
    PACKAGE,
    RIGHT,
    UNDECIDABLE,
    WRONG,
    judge,
    script_of,
)
from support.programs.unowned import FAMILIES

generate = partial(programs.generate, has_divisors=True)


def say(text=""):
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def judge_seed(job):
    seed, name, family = job
    try:
        return judge(generate(seed, family=family), name)
    except Exception as error:
        raise RuntimeError(f"The judge itself failed on seed {seed} with {name}.") from error


def report_counts(name, results):
    counts = Counter(verdict.outcome for _, verdict in results)
    crashes = sum(verdict.is_crash for _, verdict in results)
    separable = [verdict.outcome for program, verdict in results if program.is_separable]
    say(
        f"\n{name}: {counts[RIGHT]} right, {counts[DECLINED]} declined, {counts[UNDECIDABLE]} undecidable, "
        f"{counts[WRONG]} silently wrong ({crashes} of them crashes)"
    )
    say(
        f"  Of {len(separable)} separable programs, {separable.count(RIGHT)} are answered and right "
        f"({separable.count(RIGHT) / max(1, len(separable)):.1%}), "
        f"{separable.count(DECLINED)} declined, {separable.count(WRONG)} silently wrong."
    )


def report_groups(results, limit):
    """List what went wrong, and what was declined although it is separable."""
    by_trait, by_message = defaultdict(Counter), defaultdict(list)
    for program, verdict in results:
        is_miss = verdict.outcome == WRONG or (verdict.outcome == DECLINED and program.is_separable)
        for trait in program.traits:
            by_trait[trait][verdict.outcome if is_miss else RIGHT] += 1
        if is_miss:
            message = re.sub(r"\d+(\.\d+)?(e-?\d+)?", "#", " ".join(verdict.reason.split()))
            by_message[verdict.outcome, message[:150]].append(program.seed)
    if not by_message:
        return
    say(f"\n  {'trait':36} programs   wrong  needlessly declined")
    # The added constant keeps rare traits from filling the table.
    ranked = sorted(
        by_trait.items(), key=lambda x: (x[1][RIGHT] - x[1].total()) / (x[1].total() + 3)
    )
    for trait, counts in ranked[:limit]:
        if counts[WRONG] or counts[DECLINED]:
            say(f"  {trait:36} {counts.total():8} {counts[WRONG]:7} {counts[DECLINED]:9}")
    say()
    for (outcome, message), seeds in sorted(by_message.items(), key=lambda x: -len(x[1]))[:limit]:
        say(f"  {len(seeds):4} {outcome}: {message}\n       seeds {' '.join(map(str, seeds[:12]))}")


def report_script(name, program, verdict):
    say(f"\n# ---- seed {program.seed}, {name}: {verdict.outcome}")
    for line in f"{verdict.reason}\n{verdict.details}".strip().splitlines():
        say(f"# {line}")
    say(script_of(program, name))


def main(arguments=None):
    parser = argparse.ArgumentParser(prog="python -m support.programs", description=__doc__)
    parser.add_argument("--first", type=int, help="first seed; by default from the clock")
    parser.add_argument("--count", type=int, default=200, help="number of programs")
    parser.add_argument("--callback", choices=CALLBACKS, help="by default both")
    parser.add_argument("--family", choices=FAMILIES, help="write only programs of this kind")
    parser.add_argument("--jobs", type=int, default=1, help="number of processes")
    parser.add_argument(
        "--scripts", type=int, default=3, help="wrong programs to print per callback"
    )
    parser.add_argument("--rows", type=int, default=20, help="rows per table")
    parser.add_argument(
        "--show", type=int, metavar="SEED", help="print one program and its verdict"
    )
    options = parser.parse_args(arguments)
    names = [options.callback] if options.callback else CALLBACKS
    program_of = partial(generate, family=options.family)
    if options.show is not None:
        for name in names:
            verdict = judge_seed((options.show, name, options.family))
            report_script(name, program_of(options.show), verdict)
        return 0
    first = time.time_ns() // 10**6 % 10**12 if options.first is None else options.first
    seeds = range(first, first + options.count)
    say(f"Seeds {seeds[0]} to {seeds[-1]}, with the package in {PACKAGE}")
    failed = False
    for name in names:
        jobs = [(seed, name, options.family) for seed in seeds]
        if options.jobs > 1:
            with multiprocessing.Pool(options.jobs) as pool:
                verdicts = pool.map(judge_seed, jobs)
        else:
            verdicts = map(judge_seed, jobs)
        results = list(zip(map(program_of, seeds), verdicts, strict=True))
        report_counts(name, results)
        report_groups(results, options.rows)
        wrong = [result for result in results if result[1].outcome == WRONG]
        for program, verdict in wrong[: options.scripts]:
            report_script(name, program, verdict)
        failed |= bool(wrong)
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
