"""Judge the strategies on generated modules: ``PYTHONPATH=tests python -m support.user_code``."""

from __future__ import annotations

import argparse
import logging
import sys
from collections import Counter
from pathlib import Path
from pprint import pformat
from tempfile import TemporaryDirectory

import torch

from support.user_code import LIKE_DDP, LIKE_LOOP, generate
from support.user_code.judge import CRASHED, OUTCOMES, RIGHT, WRONG, judge
from support.user_code.uneven import unevenness


def table(verdicts):
    counts = Counter()
    for seed, (outcome, _) in verdicts.items():
        program = generate(seed)
        row = "Compressed rounds" if program.settings.get("compression") else program.name
        counts.update([(row, outcome), ("All", outcome)])
    oracles = dict.fromkeys(LIKE_DDP, "DDP") | dict.fromkeys(LIKE_LOOP, "plain loop")
    oracles |= {"Compressed rounds": "plain loop, within rounding", "All": ""}
    rows = [["strategy", "oracle", *OUTCOMES], ["---", "---", *["---:"] * len(OUTCOMES)]]
    rows += [
        [row, oracle, *(str(counts[row, x]) for x in OUTCOMES)] for row, oracle in oracles.items()
    ]
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=300, help="the number of seeds")
    parser.add_argument("--show", type=int, help="print the program of a seed")
    parser.add_argument("--output", type=Path, help="write the table to this file")
    options = parser.parse_args()
    if options.show is not None:
        program = generate(options.show)
        sys.stdout.write(f"{pformat(program)}\n{pformat(unevenness(program))}\n")
        return 0
    torch.set_num_threads(1)
    logging.disable(logging.WARNING)
    with TemporaryDirectory() as folder:
        verdicts = judge(range(options.first, options.first + options.count), Path(folder))
    for seed, (outcome, reason) in verdicts.items():
        if outcome != RIGHT:
            sys.stdout.write(f"{seed}, {generate(seed).name}: {outcome}: {reason}\n")
    sys.stdout.write(table(verdicts))
    if options.output:
        settings = f"--first {options.first} --count {options.count} --output {options.output}"
        options.output.write_text(f'`make fuzz-strategies FUZZ="{settings}"`\n\n{table(verdicts)}')
    return any(outcome in (CRASHED, WRONG) for outcome, _ in verdicts.values())


if __name__ == "__main__":
    sys.exit(main())
