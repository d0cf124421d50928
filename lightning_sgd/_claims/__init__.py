"""What the papers claim, beside what the reproductions found.

Each claim is one record: a sentence, the script that tests it, and the numbers that it needs, each with the band in
which it supports the claim. Numbers and verdicts are computed from the files that the scripts write.
"""

from __future__ import annotations

from lightning_sgd._claims import monitors, optimizers, ranks, training
from lightning_sgd._claims.record import Claim

__all__ = ["CLAIMS", "WITHOUT_CLAIM", "Claim"]

CLAIMS: tuple[Claim, ...] = (
    *optimizers.CLAIMS,
    *training.CLAIMS,
    *ranks.CLAIMS,
    *monitors.CLAIMS,
)

WITHOUT_CLAIM = {
    "elastic_local_sgd": "DiLoCo's claim is listed under Local SGD; `benchmarks/elastic` measures recovery from faults",
    "sharded_step": "its paper promises less memory at equal traffic, which `benchmarks/sharded_step.py` counts",
    "skip_bad_steps": "its paper's claims concern generative models; `benchmarks/skip_bad_steps.py` plants faults",
}
"""Methods that no reproduction tests, by their keys in the catalogue, and why."""
