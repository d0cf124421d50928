"""Claims about what is seen in gradients, weights and outputs."""

from __future__ import annotations

from statistics import fmean
from typing import Any

from lightning_sgd._claims.record import Claim, Finding, Query, at, over

DECAY = {"weight_decay": 0.005}


def rank(**setting: float) -> Query:
    """Find the effective rank of the hidden matrices, the mean of all and of the seeds."""
    return over(fmean, "effective_rank", of="runs", **setting)


def width(field: str, **where: Any) -> Query:
    """Find how far a number varies."""
    return over(max, field, **where) - over(min, field, **where)


def named(probes: str) -> Query:
    """Find the share of models with a trigger that stand out and name its target."""

    def compute(rows: list[dict[str, Any]]) -> float:
        found = [
            row["stands_out"] and row["top_class"] == row["target"]
            for row in rows
            if (row["kind"], row["probes"]) == ("trigger", probes)
        ]
        return fmean(map(bool, found))

    return Query(compute)


def distance(num_neurons: str) -> Query:
    """Find how far a network of this width is from the expected error after 100 steps, at most over the targets."""

    def compute(rows: list[dict[str, Any]]) -> float:
        late = [row for row in rows if row["steps"] == 100]
        return max(abs(float(row["found"][num_neurons] - row["expected"])) for row in late)

    return Query(compute)


def kernel_error(steps: int) -> Query:
    """Find the error over the one that the first kernel lets expect."""
    setting: dict[str, Any] = {"training": "mean squared error", "steps": steps}
    return over(fmean, "found", **setting) / over(fmean, "high", **setting)


CLAIMS = (
    Claim(
        "rank_collapse",
        "Smaller batches, larger steps and more weight decay lower the rank of the weights.",
        "rank_collapse_sweep",
        (
            Finding(
                "effective rank {:+.1f} with batches of 4 in place of 64",
                rank(batch_size=4, lr=0.05, **DECAY) - rank(batch_size=64, lr=0.05, **DECAY),
                high=-5,
                otherwise="batches do not matter",
            ),
            Finding(
                "{:+.1f} with four times the step size",
                rank(batch_size=16, lr=0.2, **DECAY) - rank(batch_size=16, lr=0.05, **DECAY),
                high=-5,
                otherwise="the step size does not matter",
            ),
            Finding(
                "{:+.1f} with 20 times the decay",
                rank(batch_size=16, lr=0.05, weight_decay=0.02)
                - rank(batch_size=16, lr=0.05, weight_decay=0.001),
                high=-5,
                otherwise="decay does not matter",
            ),
            Finding(
                "{:+.1f} with batches of 4 in place of 64 after as many steps",
                rank(batch_size=4, lr=0.2, num_steps=2025, **DECAY)
                - rank(batch_size=64, lr=0.2, num_steps=2025, **DECAY),
                high=-5,
                otherwise="small batches only make more steps in an epoch",
            ),
        ),
    ),
    Claim(
        "rank_collapse",
        "Low rank has only a marginal effect on test accuracy.",
        "rank_collapse_sweep",
        (
            Finding(
                "test accuracy {:+.1f} points by the decay",
                100
                * (
                    over(fmean, "accuracy", of="runs", batch_size=16, lr=0.2, **DECAY)
                    - over(fmean, "accuracy", of="runs", batch_size=16, lr=0.2, weight_decay=0.0)
                ),
                low=-2,
                high=2,
                otherwise="the effect is large",
            ),
            Finding(
                "that lowers the effective rank by {:.1f}",
                rank(batch_size=16, lr=0.2, weight_decay=0.0)
                - rank(batch_size=16, lr=0.2, **DECAY),
            ),
        ),
    ),
    Claim(
        "tail_index",
        "The noise of gradients has heavy tails: its index is far below 2.",
        "tail_index_digits",
        (
            Finding(
                "index at most {:.2f}",
                over(max, "pooled"),
                high=1.5,
                otherwise="it is not",
            ),
            Finding(
                "at least {:.2f} for Gaussian noise of the same covariance",
                over(min, "control"),
                low=1.8,
                otherwise="Gaussian noise has the same index",
            ),
        ),
    ),
    Claim(
        "tail_index",
        "The tail index hardly depends on the batch size.",
        "tail_index_digits",
        (
            Finding(
                "it varies by {:.2f} late in training",
                width("pooled", step=3000),
                high=0.2,
                otherwise="it does",
            ),
            Finding(
                "by {:.2f} where each coordinate is looked at alone",
                width("coordinate", step=3000),
                high=0.3,
                otherwise="that of single coordinates does",
            ),
        ),
    ),
    Claim(
        "tail_index",
        "The tail index depends on the width and the depth of the network.",
        "gradient_noise_sweep",
        (
            Finding(
                "it varies by {:.2f} over twelve networks",
                width("pooled", step=2000),
                low=0.5,
                otherwise="it is about 1 for each of them",
            ),
        ),
    ),
    Claim(
        "gradient_gaussianity",
        "Early in training the noise of batches of 256 and more is Gaussian.",
        "gradient_gaussianity_digits",
        (
            Finding(
                "smallest p-value {:.2f} on random directions",
                over(min, "p_value", step=(0, 200), batch_size=(256, 512)),
                low=0.05,
                otherwise="it is not",
            ),
            Finding(
                "at least {:.0%} of the single coordinates are rejected",
                over(min, "coordinate", step=(0, 200), batch_size=(256, 512)),
                high=0.1,
                otherwise="single coordinates are not Gaussian",
            ),
        ),
    ),
    Claim(
        "gradient_gaussianity",
        "The noise of small batches is not Gaussian.",
        "gradient_gaussianity_digits",
        (
            Finding(
                "largest p-value {:.3f} for batches of 4",
                over(max, "p_value", batch_size=4),
                high=0.01,
                otherwise="it is",
            ),
        ),
    ),
    Claim(
        "gradient_gaussianity",
        "Tests on random directions tell Gaussian noise from other noise.",
        "gradient_gaussianity_calibration",
        (
            Finding(
                "{:.0%} of heavy-tailed samples are found",
                over(min, "random", law="multivariate t(3)"),
                low=0.95,
                otherwise="heavy tails are missed",
            ),
            Finding(
                "{:.1%} of Gaussian ones are rejected",
                over(max, "random", law="Gaussian, flat spectrum"),
                high=0.05,
                otherwise="Gaussian noise is rejected",
            ),
            Finding(
                "{:.0%} of samples whose coordinates are exponential are found",
                over(min, "random", law="exponential by coordinate"),
                low=0.95,
                otherwise="many independent coordinates look Gaussian on a random direction",
            ),
        ),
    ),
    Claim(
        "critical_batch_size",
        "Up to the critical size, batches of b come to the same risk in b times fewer steps.",
        "critical_batch_size_digits",
        (
            Finding(
                "risk {:.2f} times that of single samples with batches of 8",
                over(fmean, "tail", of="recursion", batch_size=8)
                / over(fmean, "tail", of="recursion", batch_size=1),
                high=1.05,
                otherwise="single samples are better",
            ),
            Finding(
                "{:.1f} times with 50, far above the critical size",
                over(fmean, "tail", of="recursion", batch_size=50)
                / over(fmean, "tail", of="recursion", batch_size=1),
                low=2,
                otherwise="larger batches are as good",
            ),
        ),
    ),
    Claim(
        "critical_batch_size",
        "The noise scale of one run says which batches still save steps (McCandlish et al., 2018).",
        "critical_batch_size_digits",
        (
            Finding(
                "{:.2f} times the steps that it expects with batches of 1024",
                over(fmean, "steps", of="digits", batch_size=1024)
                / over(fmean, "predicted", of="digits", batch_size=1024),
                low=0.67,
                high=1.5,
                otherwise="steps are others",
            ),
            Finding(
                "the scale is {:.2f} times that of the whole sweep",
                at("noise_scale", "value") / at("fitted_scale"),
                low=0.67,
                high=1.5,
                otherwise="the number itself is too small",
            ),
        ),
    ),
    Claim(
        "noise_titration",
        "The answers to noise tell that a network has a backdoor, and where it leads.",
        "noise_titration_digits",
        (
            Finding(
                "{:.0%} of the backdoors are found, with their targets",
                named("noise"),
                low=0.9,
                otherwise="many are missed",
            ),
            Finding(
                "{:.0%} of the controls without a backdoor are reported, too",
                over(fmean, "stands_out", kind=("wrong labels", "adversarial"), probes="noise"),
                high=0.1,
                otherwise="networks that were trained in another way cause false alarms",
            ),
        ),
    ),
    Claim(
        "tangent_kernel",
        "The error of a wide network falls as predicted by an operator that depends on the inputs alone.",
        "tangent_kernel_sphere",
        (
            Finding(
                "after 100 steps the error of a wide network is {:.3f} away from that",
                distance("4096"),
                high=0.01,
                otherwise="that is far",
            ),
            Finding("{:.3f} for a narrow one", distance("256")),
        ),
    ),
    Claim(
        "tangent_kernel",
        "The kernel before the first step says how the training error will fall (Jacot et al., 2018).",
        "tangent_kernel_digits",
        (
            Finding(
                "after 100 steps {:.2f} times the expected error",
                kernel_error(100),
                low=0.9,
                high=1.1,
                otherwise="it falls otherwise",
            ),
            Finding(
                "after 1000 steps {:.2f} times",
                kernel_error(1000),
                low=0.9,
                high=1.1,
                otherwise="later the network learns more, because its kernel changes",
            ),
        ),
    ),
    Claim(
        "teacher_student",
        "Near the teacher the loss falls at least like 1/t, and the students turn to its neurons.",
        "teacher_student",
        (
            Finding(
                "20 times the steps bring {:.0e} times the loss",
                over(fmean, "loss", experiment="plane", step=20000)
                / over(fmean, "loss", experiment="plane", step=1000),
                high=0.05,
                otherwise="it falls more slowly",
            ),
            Finding(
                "largest angle {:.3f}",
                over(fmean, "angle", experiment="plane", step=20000),
                high=0.02,
                otherwise="some do not turn",
            ),
        ),
    ),
)
