"""Claims about trainings on several ranks: seldom averages, neighbours, delays, signs and wrong workers."""

from __future__ import annotations

from statistics import fmean, median
from typing import Any

from lightning_sgd._claims.record import Claim, Finding, Query, at, over, tuned

COMPENSATED = "Overlap, γ × 1.45"
"""Overlap-Local-SGD with the step size that makes up for its pull."""


def local(method: str, dealt: str) -> Query:
    """Find a loss of the eight ranks."""
    return over(fmean, "loss", of="digits", method=method, dealt=dealt)


def overlap(method: str, shards: str, period: int, field: str = "loss") -> Query:
    """Find a mean over the seeds."""
    return over(fmean, field, method=method, shards=shards, period=period)


def ring(field: str, method: str) -> Query:
    """Find a mean over the seeds, after the longer of the two trainings."""
    return over(fmean, field, method=method, num_steps=440)


def transient(method: str) -> Query:
    """Find the squared distance of the mean model in steps 900 to 1000, on a ring of 50."""
    return over(fmean, "mean_model", 9, method=method, num_ranks=50)


def vote(method: str, data: str, num_attackers: int = 0) -> Query:
    """Find the test accuracy at the best step size."""
    return tuned(max, median, "accuracy", method=method, data=data, num_attackers=num_attackers)


def wrong_rank(dealt: str, attack: str, rule: str) -> Query:
    """Find the test accuracy of real ranks, of which one is wrong."""
    return over(fmean, "accuracy", dealt=dealt, attack=attack, rule=rule, num_wrong=1)


def delayed(delay: int, share: float) -> Query:
    """Find the error after the last epoch, for updates that write a share of their gradient."""

    def compute(rows: list[dict[str, Any]]) -> float:
        same = [row for row in rows if (row["delay"], row["share"]) == (delay, share)]
        return fmean(by_epoch[-1] for by_epoch in same[0]["errors"])

    return Query(compute)


CLAIMS = (
    Claim(
        "local_sgd",
        "Averages of the models every few steps give what averages of the gradients in every step give.",
        "local_sgd_digits",
        (
            Finding(
                "loss {:.2f} times that of parallel SGD with an average every 8 steps",
                local("Local SGD, H = 8", "evenly dealt") / local("parallel SGD", "evenly dealt"),
                high=1.05,
                otherwise="parallel SGD is better",
            ),
            Finding(
                "{:.2f} times where ranks have other labels",
                local("Local SGD, H = 8", "sorted by label")
                / local("parallel SGD", "sorted by label"),
                high=1.05,
                otherwise="not where the data of the ranks differ",
            ),
        ),
    ),
    Claim(
        "local_sgd",
        "One average at the end loses nothing in least squares.",
        "local_sgd_digits",
        (
            Finding(
                "risk {:.2f} times that of one machine, with 8 of them",
                at("least_squares", "8") / at("least_squares", "1"),
                high=1.05,
                otherwise="one machine is better",
            ),
        ),
    ),
    Claim(
        "local_sgd",
        "An outer optimizer with momentum is better than plain averages (DiLoCo, Douillard et al., 2023).",
        "outer_optimizers",
        (
            Finding(
                "training loss {:.2f} times that of plain averages at the smallest step size",
                over(fmean, "train", task="digits", method="Nesterov", factor=1)
                / over(fmean, "train", task="digits", method="Local SGD", factor=1),
                high=0.9,
                otherwise="plain averages are as good",
            ),
            Finding(
                "test loss {:.2f} times at the best step size of each",
                tuned(min, fmean, "test", by="factor", task="digits", method="Nesterov")
                / tuned(min, fmean, "test", by="factor", task="digits", method="Local SGD"),
                high=0.95,
                otherwise="plain averages with a larger step size are better",
            ),
        ),
    ),
    Claim(
        "overlap_local_sgd",
        "Exchanges in the background of the next steps cost no accuracy.",
        "overlap_local_sgd_digits",
        (
            Finding(
                "loss {:.2f} times that of Local SGD",
                overlap(COMPENSATED, "alike", 2) / overlap("Local SGD", "alike", 2),
                high=1.05,
                otherwise="Local SGD is better",
            ),
            Finding(
                "{:.2f} times where ranks have other labels",
                overlap(COMPENSATED, "sorted", 2) / overlap("Local SGD", "sorted", 2),
                high=1.05,
                otherwise="Local SGD is better where the data of the ranks differ",
            ),
        ),
    ),
    Claim(
        "overlap_local_sgd",
        "With long periods it is better than EASGD and CoCoD-SGD, which hide exchanges, too.",
        "overlap_local_sgd_ranks",
        (
            Finding(
                "loss {:.2f} times that of EASGD",
                overlap(COMPENSATED, "sorted", 24) / overlap("EASGD", "sorted", 24),
                high=0.95,
                otherwise="EASGD is as good",
            ),
            Finding(
                "{:.2f} times that of CoCoD-SGD, on four processes with other labels each",
                overlap(COMPENSATED, "sorted", 24) / overlap("CoCoD-SGD", "sorted", 24),
                high=0.95,
                otherwise="CoCoD-SGD is as good",
            ),
        ),
    ),
    Claim(
        "gossip_pga",
        "Averages of all ranks now and then shorten the time in which gossip is behind parallel SGD.",
        "gossip_pga_transient",
        (
            Finding(
                "error {:.2f} times that of gossip with an average every 4 steps",
                transient("Gossip-PGA, H = 4") / transient("gossip"),
                high=0.9,
                otherwise="gossip is as good",
            ),
            Finding(
                "{:.2f} times that of Local SGD with one every 16",
                transient("Gossip-PGA, H = 16") / transient("Local SGD, H = 16"),
                high=0.9,
                otherwise="Local SGD is as good",
            ),
        ),
    ),
    Claim(
        "gossip_pga",
        "Ranks stay closer together than with gossip, and end with the accuracy of parallel SGD.",
        "gossip_pga_ring",
        (
            Finding(
                "test accuracy {:+.1f} points beside DDP",
                100 * (ring("accuracy", "Gossip-PGA, H = 6") - ring("accuracy", "DDP")),
                low=-1,
                otherwise="DDP is better",
            ),
            Finding(
                "five steps after an average {:.2f} times as far apart as with gossip",
                ring("before", "Gossip-PGA, H = 6") / ring("before", "gossip"),
                high=0.9,
                otherwise="a ring of four needs no averages to stay together",
            ),
        ),
    ),
    Claim(
        "hogwild",
        "With step sizes that fall like 1/t the error falls like 1/t, and stays below the bound.",
        "hogwild_steps",
        (
            Finding(
                "ten times the steps bring {:.2f} times the error",
                over(fmean, "errors", -1, schedule="theorem 2: 2/(μ(t + E))")
                / over(fmean, "errors", -2, schedule="theorem 2: 2/(μ(t + E))"),
                high=0.15,
                otherwise="it falls more slowly",
            ),
            Finding(
                "{:.2f} of the bound",
                over(fmean, "errors", -1, schedule="theorem 2: 2/(μ(t + E))")
                / over(fmean, "bounds", -1, schedule="theorem 2: 2/(μ(t + E))"),
                high=1,
                otherwise="the bound is broken",
            ),
        ),
    ),
    Claim(
        "hogwild",
        "Gradients that are up to 100 updates old cost next to nothing in the end.",
        "hogwild_steps",
        (
            Finding(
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
        "Processes may write only parts of their gradients.",
        "hogwild_delays",
        (
            Finding(
                "error {:.2f} times with halves",
                delayed(10, 0.5) / delayed(10, 1.0),
                high=1.15,
                otherwise="it costs accuracy",
            ),
            Finding(
                "{:.2f} times with quarters, for as many written numbers",
                delayed(10, 0.25) / delayed(10, 1.0),
                high=1.15,
                otherwise="quarters cost accuracy",
            ),
        ),
    ),
    Claim(
        "hogwild",
        "Processes that update one model without locks end as accurate as one alone.",
        "hogwild_processes",
        (
            Finding(
                "test accuracy {:+.1f} points with four processes",
                100
                * (
                    over(fmean, "accuracies", of="processes", num_processes=4)
                    - over(fmean, "accuracies", of="processes", num_processes=1)
                ),
                low=-1,
                otherwise="one alone is better",
            ),
            Finding(
                "{:.2%} of additions to the same 8 numbers are kept",
                at("races", "8"),
                low=0.99,
                otherwise="many updates are lost",
            ),
        ),
    ),
    Claim(
        "stochastic_sign",
        "Where the data of workers differ, plain signs fail and stochastic signs do not.",
        "stochastic_sign_digits",
        (
            Finding(
                "test accuracy {:.1%} with stochastic signs",
                vote("stochastic signs", "sorted"),
                low=0.9,
                otherwise="they fail, too",
            ),
            Finding(
                "{:.1%} with plain signs",
                vote("plain signs", "sorted"),
                high=0.8,
                otherwise="plain signs do not fail",
            ),
        ),
    ),
    Claim(
        "stochastic_sign",
        "Error feedback improves stochastic signs.",
        "stochastic_sign_digits",
        (
            Finding(
                "test accuracy {:+.1f} points by error feedback",
                100
                * (
                    vote("stochastic signs, error feedback", "sorted")
                    - vote("stochastic signs", "sorted")
                ),
                low=0.5,
                otherwise="it makes no difference here",
            ),
        ),
    ),
    Claim(
        "stochastic_sign",
        "A vote of stochastic signs withstands wrong workers.",
        "stochastic_sign_digits",
        (
            Finding(
                "test accuracy {:.1%} with two wrong voters beside 21 right ones",
                vote("stochastic signs", "even", 2),
                low=0.9,
                otherwise="votes are narrow, and few can turn them round",
            ),
            Finding("{:.1%} with plain signs", vote("plain signs", "even", 2)),
        ),
    ),
    Claim(
        "byzantine",
        "With a filter SGD converges fast to a small error, whatever three in ten workers send.",
        "byzantine_regression",
        (
            Finding(
                "distance {:.1f} times that without wrong workers",
                over(fmean, "distances", -1, of="regression", rule="filter", batch_size=16)
                / over(fmean, "distances", -1, of="regression", rule="honest mean"),
                high=3,
                otherwise="it stays far away",
            ),
            Finding(
                "{:.0e} times with the mean",
                over(fmean, "distances", -1, of="regression", rule="mean")
                / over(fmean, "distances", -1, of="regression", rule="honest mean"),
                low=100,
                otherwise="the mean withstands them, too",
            ),
        ),
    ),
    Claim(
        "byzantine",
        "Networks train well although a third of the workers attack.",
        "byzantine_digits",
        (
            Finding(
                "test accuracy at least {:.1%} with the filter under two adaptive attacks",
                over(min, "accuracy", table="adaptive", rule="filter", momentum=0.9),
                low=0.9,
                otherwise="they do not",
            ),
            Finding(
                "at most {:.1%} with the mean",
                over(max, "accuracy", table="adaptive", rule="mean", momentum=0.9),
                high=0.5,
                otherwise="the mean withstands them, too",
            ),
        ),
    ),
    Claim(
        "byzantine",
        "SGD withstands up to a quarter of wrong workers even if the data of workers differ.",
        "byzantine_ranks",
        (
            Finding(
                "test accuracy {:.1%} under flipped signs, one of five ranks wrong",
                wrong_rank("dirichlet", "sign flip × 100", "filter"),
                low=0.9,
                otherwise="it does not",
            ),
            Finding(
                "{:.1%} under an attack below the scatter of the ranks",
                wrong_rank("dirichlet", "ALIE, z = 1.5", "filter"),
                low=0.9,
                otherwise="the filter does not see small attacks",
            ),
            Finding(
                "{:.1%} without any attack where each rank has labels of its own",
                wrong_rank("sorted", "none", "filter"),
                low=0.9,
                otherwise="ranks with labels of their own are taken for wrong ones",
            ),
        ),
    ),
)
