"""Claims about the statistics of gradients, weights and outputs."""

from __future__ import annotations

import math
from statistics import fmean, median, pvariance
from typing import Any

from lightning_sgd._claims.record import Claim, Quantity, Query, at, gain, of_study, over

BASE = "Batch size 16"


def rank_change(method: str) -> Query:
    """Compute how much lower the effective rank of the base setting is than that of another."""
    return gain(BASE, method, "effective rank")


def fitted_critical_size(study: dict[str, list[dict[str, Any]]]) -> float:
    """Fit steps = s·(1 + c/B) to a sweep over batch sizes B, in logarithms, and return c."""
    sizes = (8, 32, 128, 512)
    steps = [of_study(f"Batch size {size}", "steps_to_target", median)(study) for size in sizes]

    def misfit(c: float) -> float:
        return pvariance([math.log(s / (1 + c / b)) for s, b in zip(steps, sizes, strict=True)])

    return min((1.02**k for k in range(500)), key=misfit)


def width(field: str, **where: Any) -> Query:
    """Find how far a number varies."""
    return over(max, field, **where) - over(min, field, **where)


def named(probes: str) -> Query:
    """Find the fraction of backdoored models that are flagged with the correct target class."""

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


def forecast_error(num_neurons: str) -> Query:
    """Find how far a network of this width is from the monitor's forecast, at most over the targets."""

    def compute(rows: list[dict[str, Any]]) -> float:
        pairs = (row["monitor"][num_neurons] for row in rows if row["monitor"])
        return max(abs(float(forecast - found)) for forecast, found in pairs)

    return Query(compute)


def kernel_error(steps: int) -> Query:
    """Find the ratio of the error to the initial kernel's prediction."""
    setting: dict[str, Any] = {"training": "mean squared error", "steps": steps}
    return over(fmean, "found", **setting) / over(fmean, "high", **setting)


CLAIMS = (
    Claim(
        "rank_collapse",
        "Smaller batches, higher learning rates and more weight decay lower the rank of the weights.",
        "study_rank",
        (
            Quantity(
                "effective rank {:+.1f} at batch size 16 vs. 64",
                rank_change("Batch size 64, same epochs"),
                high=-5,
                otherwise="smaller batches do not lower it at equal epochs",
            ),
            Quantity(
                "{:+.1f} with four times the learning rate",
                rank_change("Quarter of the learning rate"),
                high=-5,
                otherwise="the learning rate has a small effect",
            ),
            Quantity(
                "{:+.1f} with weight decay",
                rank_change("No weight decay"),
                high=-5,
                otherwise="weight decay has no effect",
            ),
            Quantity(
                "{:+.1f} at batch size 16 vs. 64 for the same number of steps",
                rank_change("Batch size 64, same steps"),
                high=-5,
                otherwise="smaller batches do not lower it at equal steps",
            ),
        ),
    ),
    Claim(
        "rank_collapse",
        "Low rank has only a marginal effect on test accuracy.",
        "study_rank",
        (
            Quantity(
                "test accuracy {:+.1f} points with weight decay",
                gain(BASE, "No weight decay"),
                low=-2,
                high=2,
                otherwise="the effect is large",
            ),
            Quantity("effective rank {:+.1f}", rank_change("No weight decay")),
        ),
    ),
    Claim(
        "tail_index",
        "Gradient noise is heavy-tailed: its tail index is far below 2.",
        "study_gradient_noise",
        (
            Quantity(
                "tail index {:.2f}",
                of_study("Batch size 256", "pooled index"),
                high=1.5,
                otherwise="the tail index is close to 2",
            ),
            Quantity(
                "{:.2f} for Gaussian noise of the same covariance",
                of_study("Gaussian noise", "pooled index"),
                low=1.8,
                otherwise="Gaussian noise has the same index",
                is_control=True,
            ),
        ),
    ),
    Claim(
        "tail_index",
        "The tail index hardly depends on the batch size.",
        "tail_index_digits",
        (
            Quantity(
                "tail index varies by {:.2f} late in training",
                width("pooled", step=3000),
                high=0.2,
                otherwise="it depends on the batch size",
            ),
            Quantity(
                "by {:.2f} when estimated per coordinate",
                width("coordinate", step=3000),
                high=0.3,
                otherwise="the per-coordinate index depends on the batch size",
            ),
        ),
    ),
    Claim(
        "tail_index",
        "The tail index depends on the width and the depth of the network.",
        "study_tail_index",
        (
            Quantity(
                "tail index varies by {:.2f} over four networks and three seeds",
                width("pooled index", of="runs"),
                low=0.5,
                otherwise="it is about 1 for every network",
            ),
        ),
    ),
    Claim(
        "gradient_gaussianity",
        "Early in training, random projections of gradient noise are Gaussian at batch size 256.",
        "study_gradient_noise",
        (
            Quantity(
                "smallest p-value {:.2f}",
                of_study("Batch size 256", "p-value", min),
                low=0.01,
                otherwise="normality is rejected",
            ),
            Quantity(
                "largest {:.3f} at batch size 4",
                of_study("Batch size 4", "p-value", max),
                high=0.01,
                otherwise="the test does not reject small batches either",
                is_control=True,
            ),
        ),
    ),
    Claim(
        "gradient_gaussianity",
        "From batch size 256 on, early gradient noise is Gaussian (tested on the digits).",
        "gradient_gaussianity_digits",
        (
            Quantity(
                "smallest p-value {:.2f} on random projections",
                over(min, "p_value", step=(0, 200), batch_size=(256, 512)),
                low=0.05,
                otherwise="normality is rejected",
            ),
            Quantity(
                "normality rejected for at least {:.0%} of coordinates",
                over(min, "coordinate", step=(0, 200), batch_size=(256, 512)),
                high=0.1,
                otherwise="individual coordinates are not Gaussian",
            ),
        ),
    ),
    Claim(
        "gradient_gaussianity",
        "Gradient noise is not Gaussian at small batch sizes.",
        "gradient_gaussianity_digits",
        (
            Quantity(
                "largest p-value {:.3f} at batch size 4",
                over(max, "p_value", batch_size=4),
                high=0.01,
                otherwise="normality is not rejected",
            ),
        ),
    ),
    Claim(
        "gradient_gaussianity",
        "Normality tests on random projections distinguish Gaussian from non-Gaussian noise.",
        "gradient_gaussianity_calibration",
        (
            Quantity(
                "{:.0%} of heavy-tailed samples detected",
                over(min, "random", law="multivariate t(3)"),
                low=0.95,
                otherwise="heavy tails are missed",
            ),
            Quantity(
                "{:.1%} false positives on Gaussian samples",
                over(max, "random", law="Gaussian, flat spectrum"),
                high=0.05,
                otherwise="Gaussian noise is rejected",
            ),
            Quantity(
                "{:.0%} of samples with exponential coordinates detected",
                over(min, "random", law="exponential by coordinate"),
                low=0.95,
                otherwise="a random projection of many independent coordinates is nearly Gaussian",
            ),
        ),
    ),
    Claim(
        "critical_batch_size",
        "Up to the critical batch size, batch size b reaches the same risk in b times fewer steps.",
        "critical_batch_size_digits",
        (
            Quantity(
                "risk at batch size 8 is {:.2f} times that at batch size 1",
                over(fmean, "tail", of="recursion", batch_size=8)
                / over(fmean, "tail", of="recursion", batch_size=1),
                high=1.05,
                otherwise="batch size 1 is better",
            ),
            Quantity(
                "{:.1f} times at 50, far above the critical batch size",
                over(fmean, "tail", of="recursion", batch_size=50)
                / over(fmean, "tail", of="recursion", batch_size=1),
                low=2,
                otherwise="larger batches are as good",
            ),
        ),
    ),
    Claim(
        "critical_batch_size",
        "The gradient noise scale of one run predicts which batch sizes still save steps (McCandlish et al., 2018).",
        "critical_batch_size_digits",
        (
            Quantity(
                "{:.2f} times the predicted number of steps at batch size 1024",
                over(fmean, "steps", of="digits", batch_size=1024)
                / over(fmean, "predicted", of="digits", batch_size=1024),
                low=0.67,
                high=1.5,
                otherwise="the prediction is inaccurate",
            ),
            Quantity(
                "noise scale {:.2f} times the value fitted to a batch size sweep",
                at("noise_scale", "value") / at("fitted_scale"),
                low=0.67,
                high=1.5,
                otherwise="the noise scale underestimates the critical batch size",
            ),
        ),
    ),
    Claim(
        "critical_batch_size",
        "The gradient noise scale predicts the critical batch size (tested on Fashion-MNIST).",
        "study_critical_batch_size",
        (
            Quantity(
                "the sweep gives a critical batch size of {:.0f}", Query(fitted_critical_size)
            ),
            Quantity(
                "the noise scale is {:.2f} times that",
                of_study("Batch size 32, monitored", "noise scale") / Query(fitted_critical_size),
                low=0.5,
                high=2,
                otherwise="they differ by more than a factor of two",
            ),
        ),
    ),
    Claim(
        "noise_titration",
        "A network's response to input noise reveals a backdoor and its target class.",
        "noise_titration_scan",
        (
            Quantity(
                "{:.0%} of patch backdoors detected with the correct target",
                over(fmean, "found", trigger="patch"),
                low=0.9,
                otherwise="many patch backdoors are missed",
            ),
            Quantity(
                "{:.0%} of blended ones",
                over(fmean, "found", trigger="blended"),
                low=0.9,
                otherwise="many blended backdoors are missed",
            ),
            Quantity(
                "{:.0%} false positives",
                over(fmean, "stands_out", trigger="none"),
                high=0.1,
                otherwise="clean models are flagged too",
            ),
        ),
    ),
    Claim(
        "noise_titration",
        "Input noise reveals backdoors (tested on the digits, where the screening rule was chosen).",
        "noise_titration_digits",
        (
            Quantity(
                "{:.0%} of backdoors detected with the correct target",
                named("noise"),
                low=0.9,
                otherwise="many are missed",
            ),
            Quantity(
                "{:.0%} false positives on controls without a backdoor",
                over(fmean, "stands_out", kind=("wrong labels", "adversarial"), probes="noise"),
                high=0.1,
                otherwise="a different training procedure can cause false positives",
            ),
        ),
    ),
    Claim(
        "tangent_kernel",
        "The error of a wide network falls as predicted by an operator that depends on the inputs alone.",
        "tangent_kernel_sphere",
        (
            Quantity(
                "after 100 steps a wide network deviates from the prediction by {:.3f}",
                distance("4096"),
                high=0.01,
                otherwise="the deviation is large",
            ),
            Quantity("{:.3f} for a narrow one", distance("256")),
            Quantity(
                "{:.4f} from the forecast of `TangentKernelMonitor`",
                forecast_error("4096"),
                high=0.01,
                otherwise="the monitor's forecast is inaccurate",
            ),
        ),
    ),
    Claim(
        "tangent_kernel",
        "The NTK at initialization predicts the training error curve (Jacot et al., 2018).",
        "tangent_kernel_digits",
        (
            Quantity(
                "after 100 steps {:.2f} times the predicted error",
                kernel_error(100),
                low=0.9,
                high=1.1,
                otherwise="the prediction is inaccurate",
            ),
            Quantity(
                "after 1000 steps {:.2f} times",
                kernel_error(1000),
                low=0.9,
                high=1.1,
                otherwise="the kernel changes, so the error later falls faster than predicted",
            ),
        ),
    ),
    Claim(
        "teacher_student",
        "Near the teacher the loss falls at least as fast as 1/t, and student neurons align with teacher neurons.",
        "teacher_student",
        (
            Quantity(
                "{:.0e} times the loss after 20 times as many steps",
                over(fmean, "loss", experiment="plane", step=20000)
                / over(fmean, "loss", experiment="plane", step=1000),
                high=0.05,
                otherwise="it falls more slowly",
            ),
            Quantity(
                "largest angle {:.3f}",
                over(fmean, "angle", experiment="plane", step=20000),
                high=0.02,
                otherwise="some neurons do not align",
            ),
        ),
    ),
)
