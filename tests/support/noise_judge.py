"""Judge the noise monitors on generated programs: ``PYTHONPATH=tests python -m support.noise_judge``.

Even seeds run at fixed weights, odd ones train. The reference takes the gradients of whole batches, drawn independently
from the program's loader, at weights from the steps that the monitor's finding names. Seeds of 2 and 3 modulo 4 get
their batches as a stream, from which extra passes cannot draw.
"""

from __future__ import annotations

import argparse
import math
import random
import re
import sys
import time
from collections import Counter
from typing import NamedTuple
from unittest import mock

import torch
from lightning.pytorch import Callback, Trainer
from torch.utils._pytree import tree_map_only

from lightning_sgd import CriticalBatchSizeMonitor, TailIndexMonitor
from lightning_sgd._run.finding import full_text
from lightning_sgd.functional.noise.gradient_sample import GradientSample
from lightning_sgd.functional.noise.gradient_tail_index import gradient_tail_index
from support.programs import generate
from support.programs.judge import DECLINED, PACKAGE, RIGHT, WRONG, our_warnings

UNBOUNDED = "right, without an upper bound"
NUM_STEPS, NUM_SAMPLES = 500, 2048
NUM_POINTS, NUM_GRADIENTS = 24, 20
TAIL_TOLERANCE = 0.3
"""Beyond two standard errors; the monitor calls 1.8 nearly Gaussian and 1.5 heavy."""


class Verdict(NamedTuple):
    outcome: str
    details: str
    source: str = ""


class Stream:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        yield from self.loader


class Snapshots(Callback):
    def __init__(self):
        self.weights = {}

    def on_train_batch_end(self, trainer, module, *_):
        if trainer.global_step % 3 == NUM_STEPS % 3:
            self.weights[trainer.global_step] = [p.detach().clone() for p in module.parameters()]

    def between(self, first, last, num):
        steps = [step for step in self.weights if first - 2 <= step <= last + 2]
        return [self.weights[steps[(2 * i + 1) * len(steps) // (2 * num)]] for i in range(num)]


class BruteForce:
    def __init__(self, trainer, module, loader, batch_size):
        self.plugin, self.module, self.batch_size = trainer.precision_plugin, module, batch_size
        module.log = lambda *args, **kwargs: None
        self.batches = [batch for _ in range(2) for batch in list(loader)[:-1]]  # complete ones
        self.random = random.Random(0)

    def gradients(self, weights, num):
        for param, weight in zip(self.module.parameters(), weights, strict=True):
            param.data.copy_(weight)
        params, rows = [p for p in self.module.parameters() if p.requires_grad], []
        for batch in self.random.choices(self.batches, k=num):
            self.module.zero_grad()
            inputs = self.plugin.convert_input(tree_map_only(torch.Tensor, torch.clone, batch))
            with self.plugin.train_step_context():
                loss = self.module.training_step(inputs, 0)
            (loss["loss"] if isinstance(loss, dict) else loss).backward()
            rows.append(
                torch.cat([(p * 0 if p.grad is None else p.grad).flatten() for p in params])
            )
        return torch.stack(rows).detach().double()

    def noise_scale(self, points, num):
        noise = signal = 0.0
        for weights in points:
            rows = self.gradients(weights, num)
            noise += float(rows.var(0).sum())
            signal += float(rows.mean(0).square().sum() - rows.var(0).sum() / len(rows))
        return self.batch_size * noise / signal if signal > 0 else math.inf

    def tail_index(self, points):
        """Apply the estimator, which is tested against SciPy elsewhere, to independent gradients."""
        samples = (GradientSample(self.gradients(each, 64), 1, {}, 0) for each in points)
        found = [gradient_tail_index(x, torch.Generator(), sparse=True) for x in samples]
        return sum(each.coordinate.alpha for each in found) / len(found)


def judge(seed, **settings):
    """Return the verdicts on the noise scale and on the tail index."""
    program = generate(seed)
    module, loader, arguments = program.build(0.01 * (seed % 2), NUM_SAMPLES, NUM_STEPS)
    noise = CriticalBatchSizeMonitor(save_figure=False, **settings)
    tail, snapshots = TailIndexMonitor(save_figure=False, **settings), Snapshots()
    # The budgets count CPU time, so that other processes do not matter.
    with torch.random.fork_rng([]), mock.patch("time.perf_counter", time.process_time):
        torch.manual_seed(0)
        with our_warnings() as warned:
            trainer = Trainer(callbacks=[noise, tail, snapshots], **arguments)
            trainer.fit(module, Stream(loader) if seed % 4 >= 2 else loader)
        oracle = BruteForce(trainer, module, loader, program.load()["BATCH_SIZE"])
        verdicts = [
            Verdict(DECLINED, own[0])
            if (own := [text for text in warned if type(monitor).__name__ in text])
            else check(monitor, oracle, snapshots)
            for monitor, check in ((noise, judge_noise_scale), (tail, judge_tail_index))
        ]
    sources = noise.recorder.source if noise.recorder else "extra passes", "steps"
    return [x._replace(source=name) for x, name in zip(verdicts, sources, strict=True)]


def judge_noise_scale(monitor, oracle, snapshots):
    if (scale := monitor.noise_scale) is None:
        return Verdict(WRONG, "no result, and no warning")
    finding = full_text(monitor._interpret_history())
    steps = re.search(r"steps? (\d+)(?: to (\d+))?", finding)
    window = int(steps[1]), int(steps[2] or steps[1])
    expected = oracle.noise_scale(snapshots.between(*window, NUM_POINTS), NUM_GRADIENTS)
    # The first reference is no more precise than the monitor, so it decides clear cases only.
    if not scale.low / 1.4 <= expected <= 1.4 * scale.high:
        expected = oracle.noise_scale(snapshots.between(*window, 3 * NUM_POINTS), 2 * NUM_GRADIENTS)
    details = (
        f"brute force {expected:.3g}; {finding.partition('. ')[0]}; {monitor._recorder.reason}"
    )
    if not scale.low / 2 <= expected <= 2 * scale.high:
        return Verdict(WRONG, details)
    return Verdict(RIGHT if scale.high < math.inf else UNBOUNDED, details)


def judge_tail_index(monitor, oracle, snapshots):
    last = monitor.history.latest()
    alpha, error = last.get("coordinate", math.nan), last.get("coordinate_error", math.nan)
    if not 0 < alpha <= 3:  # logged as NaN
        return Verdict(DECLINED, "no index")
    expected = oracle.tail_index(snapshots.between(NUM_STEPS - 64, NUM_STEPS, 3))
    is_close = abs(min(alpha, 2) - min(expected, 2)) <= TAIL_TOLERANCE + 2 * error
    return Verdict(RIGHT if is_close else WRONG, f"{alpha:.2f} ± {error:.2f}, not {expected:.2f}")


def main():
    parser = argparse.ArgumentParser(prog="python -m support.noise_judge", description=__doc__)
    parser.add_argument("--first", type=int, default=time.time_ns() // 10**6 % 10**12)
    parser.add_argument("--count", type=int, default=100, help="number of programs")
    parser.add_argument("--verbose", action="store_true", help="also print the right ones")
    options, counts = parser.parse_args(), Counter()
    say = lambda text: print(text, flush=True)  # noqa: E731, T201  # the runner's output
    say(f"{options.count} seeds from {options.first}, with the package in {PACKAGE}")
    for seed in range(options.first, options.first + options.count):
        weights = "moving" if seed % 2 else "fixed"
        for name, verdict in zip(("noise scale", "tail index"), judge(seed), strict=True):
            counts[name, str(verdict.source), weights, verdict.outcome] += 1
            if options.verbose or verdict.outcome != RIGHT:
                say(
                    f"{seed} {name} from {verdict.source}, {weights}, {verdict.outcome}: {verdict.details}"
                )
    for (name, source, weights, outcome), count in sorted(counts.items()):
        say(f"{count:5} {name} from {source}, {weights} weights: {outcome}")
    return int(any(outcome == WRONG for *_, outcome in counts))


if __name__ == "__main__":
    sys.exit(main())
