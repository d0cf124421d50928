"""The metric keys that ``CommunicationMonitor`` logs under two prefixes."""

from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")

DUPLICATE_KEYS = {
    "communication/bytes_per_step": "comm/bytes_per_step",
    "communication/messages_per_step": "comm/messages_per_step",
    "communication/blocked_seconds_per_step": "comm/blocked_seconds_per_step",
    "communication/blocked_share": "comm/blocked_share",
    "communication/consensus_distance": "comm/consensus_distance",
}
"""Each key of the monitor, with the key that reports and plots show in its place."""


def under_duplicate_keys(metrics: Mapping[str, T]) -> dict[str, T]:
    """Return the metrics that have a second key, under that key."""
    return {second: metrics[key] for second, key in DUPLICATE_KEYS.items() if key in metrics}


def without_duplicates(metrics: Mapping[str, T]) -> dict[str, T]:
    """Drop each second key whose first key is present too."""
    return {key: value for key, value in metrics.items() if DUPLICATE_KEYS.get(key) not in metrics}
