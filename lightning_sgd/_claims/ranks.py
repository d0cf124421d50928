"""Claims about distributed training: periodic averaging, gossip, staleness, sign compression and faulty workers."""

from __future__ import annotations

from statistics import fmean
from typing import Any

from lightning_sgd._claims.record import (
    Claim,
    Quantity,
    Query,
    at,
    gain,
    of_study,
    over,
    worst_attack,
)

COMPENSATED = "Overlap, γ × 1.45"
"""Overlap-Local-SGD with the learning rate that compensates for the pullback."""


def overlap(method: str, shards: str, period: int, field: str = "loss") -> Query:
    """Find a mean over the seeds."""
    return over(fmean, field, method=method, shards=shards, period=period)


def ring(field: str, method: str) -> Query:
    """Find a mean over the seeds, after the longer of the two runs."""
    return over(fmean, field, method=method, num_steps=440)


def transient(method: str) -> Query:
    """Find the squared distance of the mean model in steps 900 to 1000, on a ring of 50."""
    return over(fmean, "mean_model", 9, method=method, num_ranks=50)


def vote(method: str, num_attackers: int = 0, partition: str = "one label") -> Query:
    """Find the mean test accuracy at the authors' learning rate."""
    setting = {"partition": partition, "num_attackers": num_attackers}
    return over(fmean, "accuracy", of=None, method=method, lr=0.001, **setting)


def _attacked(num: int, partition: str = "one label", method: str = "stochastic signs") -> Query:
    """Find the change in test accuracy that ``num`` attackers cause, in points."""
    return 100 * (vote(method, num, partition) - vote(method, 0, partition))


def _private(epsilon: float, protected: str = "sample") -> Query:
    return over(fmean, "accuracy", epsilon=epsilon, protected=protected)


def _worst_case(rule: str) -> Query:
    return of_study(rule) + worst_attack(rule)


def delayed(delay: int, share: float) -> Query:
    """Find the error after the last epoch, for updates that write a fraction of their gradient."""

    def compute(rows: list[dict[str, Any]]) -> float:
        same = [row for row in rows if (row["delay"], row["share"]) == (delay, share)]
        return fmean(by_epoch[-1] for by_epoch in same[0]["errors"])

    return Query(compute)


CLAIMS = (
    Claim(
        "local_sgd",
        "Averaging models every few steps matches averaging gradients at every step.",
        "overlap_local_sgd_ranks",
        (
            Quantity(
                "loss {:.2f} times that of parallel SGD when averaging every 8 steps",
                overlap("Local SGD", "alike", 8) / overlap("Local SGD", "alike", 1),
                high=1.05,
                otherwise="parallel SGD is better",
            ),
            Quantity(
                "{:.2f} times with data partitioned by label",
                overlap("Local SGD", "sorted", 8) / overlap("Local SGD", "sorted", 1),
                high=1.05,
                otherwise="parallel SGD is better on non-IID data",
            ),
        ),
    ),
    Claim(
        "local_sgd",
        "For least squares, averaging once at the end does not increase the risk.",
        "local_sgd_digits",
        (
            Quantity(
                "risk with 8 machines {:.2f} times that of one",
                at("least_squares", "8") / at("least_squares", "1"),
                high=1.05,
                otherwise="one machine is better",
            ),
        ),
    ),
    Claim(
        "local_sgd",
        "With an outer optimizer, rare averaging matches DDP and beats plain averaging (DiLoCo).",
        "study_strategies",
        (
            Quantity(
                "test accuracy {:+.1f} points vs. DDP",
                gain("DiLoCo", "DDP"),
                low=-0.5,
                otherwise="DDP is more accurate",
            ),
            Quantity(
                "{:+.1f} vs. plain averaging with the same period, both tuned",
                gain("DiLoCo", "Local SGD every 32 steps"),
                low=0.5,
                otherwise="plain averaging is as good",
                is_control=True,
            ),
            Quantity(
                "{:+.1f} points on skewed data",
                gain("DiLoCo, skewed", "Local SGD every 32 steps, skewed"),
            ),
            Quantity(
                "{:+.1f} points on IID data with less outer momentum",
                gain("DiLoCo with less momentum", "Local SGD every 32 steps"),
            ),
        ),
    ),
    Claim(
        "overlap_local_sgd",
        "Overlapping communication with computation costs no accuracy.",
        "overlap_local_sgd_ranks",
        (
            Quantity(
                "loss {:.2f} times that of Local SGD",
                overlap(COMPENSATED, "alike", 2) / overlap("Local SGD", "alike", 2),
                high=1.05,
                otherwise="Local SGD is better",
            ),
            Quantity(
                "{:.2f} times with data partitioned by label",
                overlap(COMPENSATED, "sorted", 2) / overlap("Local SGD", "sorted", 2),
                high=1.05,
                otherwise="Local SGD is better on non-IID data",
            ),
        ),
    ),
    Claim(
        "overlap_local_sgd",
        "With long periods it is better than EASGD and CoCoD-SGD, which also overlap communication.",
        "overlap_local_sgd_ranks",
        (
            Quantity(
                "loss {:.2f} times that of EASGD",
                overlap(COMPENSATED, "sorted", 24) / overlap("EASGD", "sorted", 24),
                high=0.95,
                otherwise="EASGD is as good",
            ),
            Quantity(
                "{:.2f} times that of CoCoD-SGD, on four ranks with data partitioned by label",
                overlap(COMPENSATED, "sorted", 24) / overlap("CoCoD-SGD", "sorted", 24),
                high=0.95,
                otherwise="CoCoD-SGD is as good",
            ),
        ),
    ),
    Claim(
        "overlap_local_sgd",
        "Overlap costs no accuracy with long periods either (tested on simulated ranks).",
        "overlap_local_sgd_digits",
        (
            Quantity(
                "loss {:.2f} times that of Local SGD with a period of 24",
                overlap(COMPENSATED, "alike", 24) / overlap("Local SGD", "alike", 24),
                high=1.05,
                otherwise="Local SGD is better",
            ),
        ),
    ),
    Claim(
        "gossip_pga",
        "Periodic global averaging shortens the transient phase in which gossip SGD lags parallel SGD.",
        "gossip_pga_transient",
        (
            Quantity(
                "error {:.2f} times that of gossip when averaging every 4 steps",
                transient("Gossip-PGA, H = 4") / transient("gossip"),
                high=0.9,
                otherwise="gossip is as good",
            ),
            Quantity(
                "{:.2f} times that of Local SGD when both average every 16",
                transient("Gossip-PGA, H = 16") / transient("Local SGD, H = 16"),
                high=0.9,
                otherwise="Local SGD is as good",
            ),
        ),
    ),
    Claim(
        "gossip_pga",
        "Ranks stay closer together than with gossip and reach the accuracy of parallel SGD.",
        "gossip_pga_ring",
        (
            Quantity(
                "test accuracy {:+.1f} points vs. DDP",
                100 * (ring("accuracy", "Gossip-PGA, H = 6") - ring("accuracy", "DDP")),
                low=-1,
                otherwise="DDP is better",
            ),
            Quantity(
                "consensus distance {:.2f} times that of gossip, five steps after global averaging",
                ring("before", "Gossip-PGA, H = 6") / ring("before", "gossip"),
                high=0.9,
                otherwise="a ring of four ranks stays close without global averaging",
                is_control=True,
            ),
        ),
    ),
    Claim(
        "hogwild",
        "With a 1/t learning rate schedule, the error decays as 1/t and stays below the bound.",
        "hogwild_steps",
        (
            Quantity(
                "{:.2f} times the error after ten times as many steps",
                over(fmean, "errors", -1, schedule="theorem 2: 2/(μ(t + E))")
                / over(fmean, "errors", -2, schedule="theorem 2: 2/(μ(t + E))"),
                high=0.15,
                otherwise="it falls more slowly",
            ),
            Quantity(
                "{:.2f} of the bound",
                over(fmean, "errors", -1, schedule="theorem 2: 2/(μ(t + E))")
                / over(fmean, "bounds", -1, schedule="theorem 2: 2/(μ(t + E))"),
                high=1,
                otherwise="the bound is violated",
            ),
        ),
    ),
    Claim(
        "hogwild",
        "Gradient staleness of up to 100 updates barely affects the final error.",
        "hogwild_steps",
        (
            Quantity(
                "error {:.2f} times that without delay",
                over(fmean, "errors", -1, schedule="theorem 5, smooth", delay=100)
                / over(fmean, "errors", -1, schedule="theorem 5, smooth", delay=0),
                high=1.1,
                otherwise="delays cost accuracy",
            ),
        ),
    ),
    Claim(
        "hogwild",
        "Applying only a subset of each gradient's coordinates costs no accuracy.",
        "hogwild_delays",
        (
            Quantity(
                "with half of the coordinates, error {:.2f} times that of full updates",
                delayed(10, 0.5) / delayed(10, 1.0),
                high=1.15,
                otherwise="it costs accuracy",
            ),
            Quantity(
                "{:.2f} times with a quarter, for the same number of writes",
                delayed(10, 0.25) / delayed(10, 1.0),
                high=1.15,
                otherwise="applying only a quarter costs accuracy",
            ),
        ),
    ),
    Claim(
        "hogwild",
        "Lock-free updates from several processes match the accuracy of a single process.",
        "hogwild_processes",
        (
            Quantity(
                "test accuracy {:+.1f} points with four processes",
                100
                * (
                    over(fmean, "accuracies", of="processes", num_processes=4)
                    - over(fmean, "accuracies", of="processes", num_processes=1)
                ),
                low=-1,
                otherwise="a single process is better",
            ),
            Quantity(
                "{:.2%} of concurrent additions to the same 8 elements are preserved",
                at("races", "8"),
                low=0.99,
                otherwise="many updates are lost",
            ),
        ),
    ),
    Claim(
        "stochastic_sign",
        "On non-IID data, plain signs fail and stochastic signs do not.",
        "stochastic_sign_workers",
        (
            Quantity(
                "Fashion-MNIST test accuracy {:.1%} with stochastic signs",
                vote("stochastic signs"),
                low=0.7,
                otherwise="they fail, too",
            ),
            Quantity(
                "{:.1%} with plain signs",
                vote("plain signs"),
                high=0.5,
                otherwise="plain signs do not fail",
            ),
        ),
    ),
    Claim(
        "stochastic_sign",
        "Error feedback improves stochastic signs.",
        "stochastic_sign_workers",
        (
            Quantity(
                "test accuracy {:+.1f} points with the authors' rule",
                100 * (vote("+ vote feedback") - vote("stochastic signs")),
                low=0.5,
                otherwise="no gain",
            ),
            Quantity(
                "{:+.1f} with our scaled rule, whose steps are shorter at the same learning rate",
                100 * (vote("+ scaled feedback") - vote("stochastic signs")),
            ),
        ),
    ),
    Claim(
        "stochastic_sign",
        "A majority vote of stochastic signs tolerates Byzantine workers.",
        "stochastic_sign_workers",
        (
            Quantity(
                "test accuracy {:+.1f} points with 1 attacker and 31 honest workers of one label each",
                _attacked(1),
                low=-10,
                otherwise="one attacker flips the narrow votes of non-IID workers",
            ),
            Quantity("{:+.1f} with 2", _attacked(2), low=-10, otherwise="two ruin training"),
            Quantity("{:+.1f} with 4", _attacked(4), low=-10, otherwise="so do four"),
            Quantity(
                "{:+.1f} with 4 on IID data",
                _attacked(4, "IID"),
                low=-10,
                otherwise="four are too many on IID data",
            ),
            Quantity("where plain signs get {:+.1f}", _attacked(4, "IID", "plain signs")),
        ),
    ),
    Claim(
        "stochastic_sign",
        "Differentially private signs train a network, with an accuracy that grows with ε.",
        "stochastic_sign_workers",
        (
            Quantity(
                "test accuracy {:+.1f} points at ε = 5 vs. 0.2 per step, for each sample",
                100 * (_private(5.0) - _private(0.2)),
                low=10,
                otherwise="accuracy does not grow with ε",
            ),
            Quantity(
                "{:.1%} at the authors' ε = 0.2",
                _private(0.2),
                low=0.5,
                otherwise="near chance at a small ε, on only 1,000 images",
            ),
            Quantity("{:.1%} at ε = 5 for all data of a worker", _private(5.0, "worker")),
            Quantity("{:.1%} without privacy", over(fmean, "accuracy", lr=0.01, epsilon=None)),
        ),
    ),
    Claim(
        "byzantine",
        "With the spectral filter, SGD converges quickly to a small error (tested with 30 % Byzantine workers).",
        "byzantine_regression",
        (
            Quantity(
                "distance to the optimum {:.1f} times that without attackers",
                over(fmean, "distances", -1, of="regression", rule="filter", batch_size=16)
                / over(fmean, "distances", -1, of="regression", rule="honest mean"),
                high=3,
                otherwise="the error stays large",
            ),
            Quantity(
                "{:.0e} times with the mean",
                over(fmean, "distances", -1, of="regression", rule="mean")
                / over(fmean, "distances", -1, of="regression", rule="honest mean"),
                low=100,
                otherwise="the mean also tolerates the attack",
            ),
        ),
    ),
    Claim(
        "byzantine",
        "Networks train well under attack (tested with a third of the workers, beyond the theorem's limit).",
        "byzantine_digits",
        (
            Quantity(
                "test accuracy at least {:.1%} with the filter under two adaptive attacks",
                over(min, "accuracy", table="adaptive", rule="filter", momentum=0.9),
                low=0.9,
                otherwise="the attacks succeed",
            ),
            Quantity(
                "at most {:.1%} with the mean",
                over(max, "accuracy", table="adaptive", rule="mean", momentum=0.9),
                high=0.5,
                otherwise="the mean also tolerates the attack",
            ),
        ),
    ),
    Claim(
        "byzantine",
        "With one faulty worker of five, filtered SGD keeps its accuracy (tested on Fashion-MNIST).",
        "study_byzantine",
        (
            Quantity(
                "test accuracy {:+.1f} points under the worst of ten attacks",
                worst_attack("Filter"),
                low=-2,
                otherwise="an attack costs more than two points",
            ),
            Quantity("{:+.1f} with the mean", worst_attack("Mean")),
        ),
    ),
    Claim(
        "byzantine",
        "Filtered SGD keeps its accuracy under attack (tested on real ranks).",
        "byzantine_ranks",
        (
            Quantity(
                "test accuracy at least {:.1%} under nine attacks by one of four ranks",
                over(min, "accuracy", dealt="iid", rule="filter", num_wrong=1),
                low=0.9,
                otherwise="an attack succeeds",
            ),
            Quantity(
                "{:.1%} with no attack and data partitioned by label",
                over(fmean, "accuracy", dealt="sorted", attack="none", rule="filter"),
                low=0.9,
                otherwise="honest ranks with disjoint labels are filtered out",
            ),
        ),
    ),
    Claim(
        "byzantine",
        "Filtered SGD tolerates a Byzantine fraction strictly below a quarter, even on non-IID data.",
        "study_byzantine",
        (
            Quantity(
                "test accuracy {:+.1f} points under the worst of six attacks by two of ten Dirichlet(0.1) workers",
                worst_attack("Non-IID filter"),
                low=-10,
                otherwise="an attack costs more than ten points",
            ),
            Quantity("{:+.1f} vs. the mean without one", gain("Non-IID filter", "Non-IID mean")),
            Quantity("at worst {:.1f}%", _worst_case("Non-IID filter")),
            Quantity("{:.1f}% with `arc+nnm+trmean`", _worst_case("Non-IID arc+nnm+trmean")),
            Quantity("{:.1f}% with the mean", _worst_case("Non-IID mean")),
        ),
    ),
)
