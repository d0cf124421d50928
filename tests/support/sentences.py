"""What end messages claim, and the logged values that must agree; by name of the plug-in.

A claim is a pattern, and a function that computes from the log what its groups must say: a value, or a pair of bounds.
Every plug-in of the catalogue that speaks has an entry; a message in which none of its patterns is found must say that
there was too little to see.
"""

from __future__ import annotations

import csv
import re
from collections.abc import Callable, Sequence
from functools import partial

import torch

import lightning_sgd
from lightning_sgd import LpAttack, SignFlip
from support.waiting import HANG_TIMEOUT

NUMBER = r"([-+\d.e]+)"
SIZE = r"([\d.]+ (?:bytes|kB|MB))"
UNITS = {"": 1, "bytes": 1, "kB": 1e3, "MB": 1e6}
NOTHING_TO_SAY = re.compile(
    r"too few|[Nn]o (?!collapse|weight matrix|verdict|hidden|gap)|nothing|before the first"
)


class Log:
    """The metrics of a run, by key in the order of steps."""

    def __init__(self, file, num_steps):
        self.num_steps, self.series = num_steps, {}
        for row in csv.DictReader(file.read_text().splitlines()):
            for key, value in row.items():
                if value:
                    self.series.setdefault(key, []).append(float(value))

    def first(self, key):
        return self.series[key][0]

    def last(self, key):
        return self.series[key][-1]

    def total(self, key):
        """Of what is logged per step, after every step."""
        return sum(self.series[key])


Claim = tuple[str, Callable[[Log], Sequence[float]]]


def lasts(*keys, scale=1.0):
    """Expect the last values of these metrics."""
    return lambda log: [scale * log.last(key) for key in keys]


def _stages(log):
    return [log.num_steps, -(-log.num_steps // 3)]


def _sent(log):
    # The average at the end of the training comes after the last values: a few messages with the model of 1 kB.
    num_bytes, num_messages = (log.total(f"comm/{name}_per_step") for name in ("bytes", "messages"))
    return [
        log.num_steps,
        (num_bytes, num_bytes + 3000),
        (num_messages, num_messages + 5),
    ]


def _rejected(log):
    # Logged is the share of the last steps at each look, and said that of all steps.
    shares = [
        100 * share for share in log.series["byzantine/rejected/micro_batch_3"] if share == share
    ]
    return [(min(shares), max(shares))]


def _doubled(log):
    # Sizes are multiples of the first one, of which a step of an epoch with 7 batches has at most 4.
    first, last = (
        log.first("batch_size_doubling/batch_size"),
        log.last("batch_size_doubling/batch_size"),
    )
    return [log.num_steps, (log.num_steps, 4 * log.num_steps), (first, last)]


def _outlook(log):
    low, high = (100 * log.last(f"tangent_kernel/prolonged_{end}") for end in ("low", "high"))
    return [log.num_steps, low, high]


TAIL = "tail_index/"
WEIGHT_NORM = "weight_rescaling/norm"
NOISE = "critical_batch_size/"
ALIGNMENT = "teacher_alignment/"
SPAN = "input_span/"
SIGN = "stochastic_sign/"
EXCHANGE = [(rf"^{NUMBER} steps at [^;]+ waiting; {SIZE} sent .* that in {NUMBER} messages", _sent)]
DELAYS = "hogwild/delay_mean", "hogwild/delay_max"  # the same in every step in lockstep
CLAIMS: dict[str, list[Claim]] = {
    "RankMonitor": [
        (
            rf"effective rank .*went from {NUMBER} .*?to {NUMBER}",
            lambda log: [log.first("rank/effective_rank"), log.last("rank/effective_rank")],
        ),
        (rf"effective rank .* was {NUMBER}[, ]", lasts("rank/effective_rank")),
    ],
    "TailIndexMonitor": [
        (
            rf": α = {NUMBER} ± {NUMBER}",
            lasts(f"{TAIL}coordinate", f"{TAIL}coordinate_error"),
        ),
        (rf"sparse \({NUMBER}% zeros", lasts(f"{TAIL}zero_fraction", scale=100)),
    ],
    "GaussianityMonitor": [
        (rf"{NUMBER}% of \d+ random directions", lasts("gaussianity/rejected", scale=100)),
        (rf"{NUMBER}% of \d+ coordinates", lasts("gaussianity/coordinate_rejected", scale=100)),
    ],
    "CriticalBatchSizeMonitor": [
        (rf"noise scale {NUMBER} samples", lasts(f"{NOISE}noise_scale")),
        (rf"scale at least {NUMBER} samples", lasts(f"{NOISE}low")),
        (r"with an unbounded confidence interval", lambda log: []),
        (rf"between {NUMBER} and {NUMBER}\)", lasts(f"{NOISE}low", f"{NOISE}high")),
    ],
    "TitrationMonitor": [
        (
            rf"{NUMBER}% of the confident predictions are class",
            lasts("titration/concentration", scale=100),
        ),
        (rf"class {NUMBER}", lasts("titration/top_class")),
        (rf"mean score {NUMBER}", lasts("titration/area")),
    ],
    "TangentKernelMonitor": [
        (rf"the residual is {NUMBER};", lasts("tangent_kernel/residual")),
        (rf"; {NUMBER} more steps would learn {NUMBER}% to {NUMBER}% of it", _outlook),
        (rf"; {NUMBER} more steps would learn {NUMBER}% of it", lambda log: _outlook(log)[:2]),
        (rf"largest curvature is {NUMBER};", lasts("tangent_kernel/stability")),
    ],
    "GradientErrorMonitor": [
        (rf"relative error of {NUMBER}", lasts("gradient_error/delta")),
        (rf"cosine {NUMBER}", lasts("gradient_error/cosine")),
    ],
    "CommunicationMonitor": [
        (
            rf"(?:^|\. ){NUMBER} steps, per rank and step {NUMBER} kB, {NUMBER} messages",
            lambda log: [
                log.num_steps,
                log.total("comm/bytes_per_step") / log.num_steps / 1e3,
                log.total("comm/messages_per_step") / log.num_steps,
            ],
        ),
    ],
    "ByzantineMonitor": [
        (rf": micro-batch 3 was rejected in {NUMBER} %", _rejected),
        (rf": micro-batch 3 sent .* biased in {NUMBER} steps?", lambda log: [(1, log.num_steps)]),
    ],
    "CurvatureMonitor": [
        (rf"was {NUMBER} times as long as the gradient", lasts("ml_bfgs/norm_ratio")),
        (r"^\d+ pairs, \d+ of negative curvature", lambda log: []),
    ],
    "TeacherAlignmentMonitor": [
        (
            rf"went from {NUMBER} to {NUMBER} rad",
            lambda log: [log.first(f"{ALIGNMENT}max_angle"), log.last(f"{ALIGNMENT}max_angle")],
        ),
        (rf"; {NUMBER}% of its", lasts(f"{ALIGNMENT}covered", scale=100)),
    ],
    "InputSpanMonitor": [
        (
            rf"^the inputs of net\.1\.weight span {NUMBER} of 8 .* {NUMBER} at step 0 and {NUMBER} at",
            lambda log: [
                log.last(f"{SPAN}rank/net.1.weight"),
                log.first(f"{SPAN}orthogonal_norm/net.1.weight"),
                log.last(f"{SPAN}orthogonal_norm/net.1.weight"),
            ],
        ),
        (rf"{NUMBER}% of the whole", lasts(f"{SPAN}orthogonal_ratio/net.1.weight", scale=100)),
    ],
    "PrioritySampling": [
        (rf"effective sample size {NUMBER}%", lasts("priority/effective_share", scale=100)),
        (rf"{NUMBER}% never drawn", lasts("priority/never_drawn", scale=100)),
    ],
    "HardSampleMonitor": [
        (
            rf"up to {NUMBER} against {NUMBER} on",
            lasts("hard_samples/max_score", "hard_samples/mean_score"),
        ),
        (rf"{NUMBER}% of the samples were", lasts("hard_samples/scored", scale=100)),
    ],
    "TailAveraging": [
        (rf"^average of {NUMBER} iterates?", lambda log: [log.num_steps - log.num_steps // 2])
    ],
    "BatchSizeDoubling": [
        (rf"^{NUMBER} steps instead of {NUMBER} .* had {NUMBER} samples", _doubled),
    ],
    "SkipBadSteps": [(r"^no step was skipped", lambda log: [])],
    "TrajectoryRegularization": [(rf"^{NUMBER} steps in {NUMBER} stages", _stages)],
    "AdversarialTraining": [
        (rf"{NUMBER} training batches", lambda log: [log.num_steps]),
        (
            rf"robust accuracy {NUMBER}% and loss {NUMBER} in the last validation",
            lambda log: [100 * log.last("robust/val_accuracy"), log.last("robust/val_loss")],
        ),
    ],
    "WeightRescaling": [
        (
            rf"^the norm of the weights went from {NUMBER} to {NUMBER} and",
            # The first norm is that before any step, and the log begins after the first one.
            lambda log: [
                (0.95 * log.first(WEIGHT_NORM), 1.05 * log.first(WEIGHT_NORM)),
                log.last(WEIGHT_NORM),
            ],
        ),
        (rf" was rescaled {NUMBER} times", lambda log: [log.num_steps // 2]),
    ],
    "LocalSGDStrategy": EXCHANGE,
    "HogwildStrategy": [
        *EXCHANGE,
        (rf"staleness was {NUMBER} updates on average, {NUMBER} at most", lasts(*DELAYS)),
    ],
    "GossipPGAStrategy": EXCHANGE,
    "OverlapLocalSGDStrategy": EXCHANGE,
    "ElasticLocalSGDStrategy": [
        (
            rf"^{NUMBER} steps at [^;]+ waiting; .* had {NUMBER} rounds?\b",
            lambda log: [log.num_steps, log.num_steps // 3],
        ),
    ],
    "ShardedStepStrategy": EXCHANGE,
    "ByzantineStrategy": EXCHANGE,
    "StochasticSignStrategy": [
        *EXCHANGE,
        (rf"step, {NUMBER}% of the votes were tied", lasts(f"{SIGN}tied", scale=100)),
        (rf"and {NUMBER}% of the signs differed", lasts(f"{SIGN}flipped", scale=100)),
        (rf"; {NUMBER}% of the gradients were beyond", lasts(f"{SIGN}certain", scale=100)),
    ],
}


def check_sentence(name, said, log):
    """Compare every number that a message claims with the log."""
    # This setting is advised in so many words, if the time budget has left steps unread.
    assert not re.search(r"\b(nan|inf|None)\b", said.replace("`max_overhead=None`", "")), said
    found = 0
    for pattern, expected in CLAIMS[name]:
        match = re.search(pattern, said)
        if match is None:
            continue
        found += 1
        for text, value in zip(match.groups(), expected(log), strict=True):
            low, high = value if isinstance(value, tuple) else (value, value)
            digits, _, unit = text.partition(" ")
            slack = half_a_unit(digits) * UNITS[unit]
            assert low - slack <= float(digits) * UNITS[unit] <= high + slack, (
                pattern,
                value,
                said,
            )
    assert found or NOTHING_TO_SAY.search(said), said


def half_a_unit(text):
    """How far a number may be from one that was rounded to it, and a little for the rounding of the log itself."""
    digits, _, exponent = text.partition("e")
    places = len(digits.partition(".")[2])
    return 0.501 * 10.0 ** (int(exponent or 0) - places) + 1e-9


def trainings():
    """Settings of Trainers in which each plug-in has something to do, with default intervals, and who is in them.

    With ``optimizer`` where it has to be another than SGD. Two monitors count in every step, and have no budget here,
    so that the last of it is logged.
    """
    processes = {"start_method": "fork", "timeout": HANG_TIMEOUT}
    alone = {
        "RankMonitor": {},
        "TailIndexMonitor": {},
        "GaussianityMonitor": {"num_batches": 32, "num_directions": 32},
        "CriticalBatchSizeMonitor": {},
        "TitrationMonitor": {},
        "TangentKernelMonitor": {},
        "GradientErrorMonitor": {},
        "InputSpanMonitor": {},
        "PrioritySampling": {},
        "TeacherAlignmentMonitor": {},
        "TailAveraging": {},
        "TrajectoryRegularization": {"inner_steps": 3},
    }
    figures = {
        "GradientErrorMonitor",
        "InputSpanMonitor",
        "TailAveraging",
        "TrajectoryRegularization",
    }
    callbacks = [
        getattr(lightning_sgd, name)(
            **settings, **({} if name in figures else {"save_figure": False})
        )
        for name, settings in alone.items()
    ]
    return {
        tuple(alone): {"callbacks": callbacks},
        ("HardSampleMonitor",): {"callbacks": [lightning_sgd.HardSampleMonitor(save_figure=False)]},
        ("SkipBadSteps",): {"callbacks": [lightning_sgd.SkipBadSteps()]},
        ("BatchSizeDoubling",): {"callbacks": [lightning_sgd.BatchSizeDoubling(every_n_steps=3)]},
        ("CurvatureMonitor",): {
            "callbacks": [lightning_sgd.CurvatureMonitor(max_overhead=None)],
            "optimizer": partial(lightning_sgd.MLBFGS, lr=0.01, curvature_every_n_steps=2),
        },
        ("AdversarialTraining",): {
            "callbacks": [
                lightning_sgd.AdversarialTraining(
                    LpAttack("linf", 0.1, bounds=None, loss_fn=torch.nn.functional.mse_loss),
                    forward_fn=lambda module, inputs: module.net(inputs),
                )
            ],
        },
        ("WeightRescaling",): {"callbacks": [lightning_sgd.WeightRescaling(every_n_steps=2)]},
        ("CommunicationMonitor", "LocalSGDStrategy"): {
            "callbacks": [lightning_sgd.CommunicationMonitor()],
            "strategy": lightning_sgd.LocalSGDStrategy(period=3, **processes),
            "devices": 2,
        },
        # The workers are micro-batches: four processes would take half a minute for a thousand steps.
        ("ByzantineMonitor",): {
            "callbacks": [lightning_sgd.ByzantineMonitor(alarm_share=None, max_overhead=None)],
            "strategy": lightning_sgd.ByzantineStrategy(
                "filter", 1, workers="micro_batch", attack=SignFlip(), byzantine_ranks=[3]
            ),
            "accumulate_grad_batches": 4,
            "limit_train_batches": 4,
        },
        ("ByzantineStrategy",): {
            "strategy": lightning_sgd.ByzantineStrategy("filter", **processes),
            "devices": 2,
        },
        ("HogwildStrategy",): {
            "strategy": lightning_sgd.HogwildStrategy(lockstep=True, **processes),
            "devices": 2,
        },
        ("ShardedStepStrategy",): {
            "strategy": lightning_sgd.ShardedStepStrategy(**processes),
            "devices": 2,
        },
        ("StochasticSignStrategy",): {
            "strategy": lightning_sgd.StochasticSignStrategy(**processes),
            "devices": 2,
        },
        ("ElasticLocalSGDStrategy",): {
            "strategy": lightning_sgd.ElasticLocalSGDStrategy(3, num_replicas=1, **processes),
            "devices": 2,
        },
        ("GossipPGAStrategy",): {
            "strategy": lightning_sgd.GossipPGAStrategy(period=3, **processes),
            "devices": 2,
        },
        ("OverlapLocalSGDStrategy",): {
            "strategy": lightning_sgd.OverlapLocalSGDStrategy(period=3, **processes),
            "devices": 2,
        },
    }
