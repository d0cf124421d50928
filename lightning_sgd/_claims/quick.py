"""What the quick run of each script gives if the code works.

A quick run is too short to judge a paper, but its seeds are fixed. So a band lies around a value of theory, or around
what the run gave, and ends before what a control run gives. It is narrow for smooth runs, and wide where another
processor's rounding grows (large steps, signs, draws by priority) or where processes race.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import fmean
from typing import Any

from lightning_sgd._claims.monitors import kernel_error, named
from lightning_sgd._claims.ranks import COMPENSATED, delayed
from lightning_sgd._claims.record import Expected, Query, at, over
from lightning_sgd._claims.training import ablation, robust


def mean(
    low: float, high: float, *path: str | int, of: str | None = None, **where: Any
) -> Expected:
    """Expect the mean of a field over some records, and name it by the keys of the file."""
    field = " ".join({"0": "at first", "-1": "at the end"}.get(x, x) for x in map(str, path))
    setting = ", ".join(x if isinstance(x, str) else f"{key} {x}" for key, x in where.items())
    text = f"{field} ({setting})" if setting else field
    return Expected(text.replace("_", " "), over(fmean, *path, of=of, **where), low, high)


def deviation(suffix: str) -> Query:
    """Compute by how many standard errors a trained risk is above the exact one."""
    return (at(0, f"trained{suffix}") - at(0, f"exact{suffix}")) / at(0, f"error{suffix}")


EXPECTED: Mapping[str, tuple[Expected, ...]] = {
    "mass_rates": (
        Expected("convergence rate of MaSS", at("rates", "MaSS, closed form", 0), 0.98812, 0.98813),
        Expected("speedup over SGD", at("speedups", "2^13", 1), 78.8, 79),
    ),
    "study_digits": (
        *(
            mean(0.93, 0.99, "test", of="runs", method=method)
            for method in ("MaSS", "NovoGrad", "TailAveraging", "PrioritySampling")
        ),
        mean(0.87, 0.92, "test", of="runs", method="TRSGD"),
        mean(28, 31, "effective rank", of="runs", method="SGD"),
        mean(10, 13, "effective rank", of="runs", method="SGD, weight decay"),
    ),
    "ml_bfgs_softmax": (
        mean(0.174, 0.193, "loss", method="mL-BFGS"),
        mean(0.2, 0.212, "loss", method="SGD, momentum 0.9"),
    ),
    "signprox_phase_retrieval": (
        mean(30, 40, "snr", method="SignProx"),
        mean(42, 49, "snr", method="SignProx, 8 operators per step"),
        mean(1.46, 1.49, "objective", method="full precision"),
    ),
    "tail_averaging_least_squares": (
        Expected("exact risk of the average", at(0, "exact"), 5.662e-4, 5.672e-4),
        Expected("measured minus exact, in standard errors", deviation(""), -4, 4),
        Expected("exact risk of the last iterate", at(0, "exact_last"), 3.206e-4, 3.212e-4),
        Expected("measured minus exact, in standard errors", deviation("_last"), -4, 4),
    ),
    "biased_sgd_bits": (
        mean(0.053, 0.06, "error", schedule="planned", bits=8),
        mean(0.13, 0.146, "bound", schedule="planned", bits=8),
        mean(0, 0, "first_step", schedule="planned", bits=4),
    ),
    "adversarial_training_digits": (
        Expected("robust accuracy", robust("robust", "madry", 64), 0.63, 0.71),
        Expected("after standard training", robust("robust", "standard", 64), 0.54, 0.62),
        mean(0.9, 1.05, "test", "loss", objective="madry", norm="l2", width=64),
    ),
    "grownet_ablation": (
        mean(0.28, 0.42, "metric", data="friedman1", variant="full"),
        mean(0.86, 0.96, "metric", data="hastie", variant="full"),
        Expected(
            "loss ratio, without / with corrective steps",
            ablation("friedman1", "train_loss", "no corrective step"),
            1.15,
            2.5,
        ),
    ),
    "grownet_ranking": (mean(0.89, 0.93, "test", method="GrowNet"),),
    "weight_rescaling_digits": (
        mean(0.999, 1.001, "norm", method="unit"),
        mean(0.6, 0.9, "accuracy", method="unit"),
    ),
    "input_span_digits": (
        mean(0, 1e-5, "deviations", -1, method="SGD, momentum 0.9"),
        mean(0, 1e-5, "deviations", -1, method="SGD, rows rescaled"),
        mean(0.15, 0.25, "deviations", -1, method="Adam"),
    ),
    "local_sgd_digits": (
        mean(1.76, 1.8, "loss", of="digits", method="Local SGD, H = 8", dealt="sorted by label"),
        mean(2.2, 2.26, "loss", of="digits", method="no exchange", dealt="sorted by label"),
        Expected(
            "risk after one-shot averaging of 8 ranks", at("least_squares", "8"), 7.2e-6, 7.3e-6
        ),
    ),
    "overlap_local_sgd_digits": (
        mean(0.335, 0.352, "loss", method=COMPENSATED, shards="alike", period=2),
        mean(0.73, 0.78, "loss", method=COMPENSATED, shards="sorted", period=8),
    ),
    "overlap_local_sgd_ranks": (
        mean(2.074, 2.094, "loss", method=COMPENSATED, shards="sorted"),
        Expected(
            "largest difference between ranks and their simulation",
            Query(lambda rows: max(abs(x["loss"] - x["simulated_loss"]) for x in rows)),
            0,
            1e-3,
        ),
    ),
    "gossip_pga_transient": (
        mean(0.122, 0.142, "mean_model", -1, method="Gossip-PGA, H = 4"),
        mean(0.16, 0.183, "mean_model", -1, method="gossip"),
    ),
    "gossip_pga_ring": (
        mean(2.03, 2.05, "loss", method="Gossip-PGA, H = 6"),
        Expected(
            "consensus distance before global averaging",
            over(max, "before", method="Gossip-PGA, H = 6"),
            0.14,
            0.165,
        ),
        Expected("after it", over(max, "after", method="Gossip-PGA, H = 6"), 0, 1e-6),
    ),
    "hogwild_steps": (
        mean(0.81, 0.87, "errors", -1, schedule="theorem 2: 2/(μ(t + E))"),
        mean(1.15, 1.23, "errors", -1, schedule="theorem 5, smooth", delay=10),
        mean(1.07, 1.14, "errors", -1, schedule="theorem 5, doubling", delay=10),
    ),
    "hogwild_delays": (
        Expected("error with a delay of 100", delayed(100, 1.0), 0.0263, 0.028),
        Expected("with a quarter of the coordinates", delayed(10, 0.25), 0.029, 0.032),
    ),
    "hogwild_processes": (
        mean(0.79, 0.83, "accuracies", of="processes", lockstep=True),
        mean(0.49, 0.51, "delay", of="processes", lockstep=True),
        mean(0.55, 0.95, "accuracies", of="processes", num_processes=4),  # they race
    ),
    "stochastic_sign_workers": (
        mean(0.65, 0.78, "accuracy", method="stochastic signs", num_attackers=0),
        mean(0.85, 0.94, "accuracy", method="+ vote feedback", num_attackers=0),
        mean(0.05, 0.45, "accuracy", method="plain signs", num_attackers=0),
    ),
    "byzantine_regression": (
        mean(1.2, 2, "distances", -1, of="regression", rule="filter", batch_size=16),
        mean(1e5, 1e6, "distances", -1, of="regression", rule="mean"),
        mean(0, 0.01, "error", of="estimates", rule="filter", strength=10),
    ),
    "byzantine_digits": (
        mean(0.8, 0.93, "accuracy", rule="nnm+median", attack="IPM, ε = 5"),
        mean(0, 0.2, "accuracy", rule="mean", attack="IPM, ε = 5"),
    ),
    "byzantine_ranks": (
        mean(0.68, 0.8, "accuracy", rule="filter", attack="NaN"),
        mean(0, 0.2, "accuracy", rule="DDP", attack="NaN"),
    ),
    "tail_index_digits": (
        Expected("pooled index", over(fmean, "pooled"), 1.07, 1.17),
        Expected("of Gaussian noise, per coordinate", over(fmean, "control_coordinate"), 1.8, 2.1),
    ),
    "gradient_gaussianity_digits": (
        mean(0, 0.02, "p_value", batch_size=4),
        mean(0.05, 1, "p_value", batch_size=256),
        Expected("rejection rate for Gaussian noise", over(fmean, "control"), 0.03, 0.07),
    ),
    "gradient_gaussianity_calibration": (
        mean(0.03, 0.08, "mean_rejected", law="Gaussian, flat spectrum"),
        mean(0.95, 1, "mean_rejected", law="multivariate t(3)"),
        mean(1, 1, "coordinate", law="exponential by coordinate"),
    ),
    "critical_batch_size_digits": (
        Expected("noise scale", at("noise_scale", "value"), 18, 23.5),
        Expected("critical batch size of least squares", at("critical_batch_size"), 7.49, 7.51),
    ),
    "noise_titration_digits": (
        Expected("fraction of backdoors detected with the correct target", named("noise"), 1, 1),
        mean(6, 16, "score", kind="trigger", probes="noise"),
        mean(0, 0, "stands_out", kind="clean", probes="noise"),
    ),
    "noise_titration_scan": (
        mean(0.9, 1, "success", trigger="blended"),
        mean(1, 1, "found", trigger="blended"),
        mean(0, 0, "stands_out", trigger="none"),
    ),
    "tangent_kernel_sphere": (
        mean(0.163, 0.17, "expected", target="3 x₁x₂", steps=100),
        mean(0.155, 0.175, "found", "256", target="3 x₁x₂", steps=100),
        mean(0.155, 0.175, "monitor", "256", target="3 x₁x₂", steps=100),
    ),
    "tangent_kernel_digits": (
        Expected("measured / predicted error after 50 steps", kernel_error(50), 0.97, 1.01),
        mean(0.39, 0.42, "found", training="mean squared error", steps=50),
    ),
    "teacher_student": (
        mean(3.5e-6, 5.5e-6, "loss", experiment="plane", step=2000),
        mean(0.045, 0.056, "angle", experiment="plane", step=2000),
    ),
}
"""By the names of the scripts."""
