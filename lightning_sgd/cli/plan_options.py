"""The options of ``lightning-sgd plan``, apart from its arithmetic, so that ``--help`` needs no torch."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Mapping
from functools import partial

from lightning_sgd.cli.errors import local

COUNT = {"": 1.0, "k": 1e3, "m": 1e6, "b": 1e9, "t": 1e12}
SECONDS = {"": 1.0, "s": 1.0, "ms": 1e-3, "us": 1e-6}
BITS = {"": 1.0, "kbit": 1e3, "mbit": 1e6, "gbit": 1e9}
BYTES = {"mb": 1e6, "gb": 1e9, "gib": 2.0**30}
OPTIONS = (
    ("samples", COUNT, 1, "50M", "total training samples over all epochs"),
    ("parameters", COUNT, 1, "25.6M", "trainable parameters"),
    ("frozen-parameters", COUNT, 1, "7B", "frozen parameters, which take memory but are not sent"),
    ("ranks", COUNT, 2, "64", "number of ranks (GPUs) on all nodes"),
    ("gpus-per-node", COUNT, 1, "8", "ranks that share a node and its link; 1 by default"),
    ("gpu-memory", BYTES, 0, "80GB", "memory of one GPU; without it, the model is assumed to fit"),
    ("bandwidth", BITS, 0, "10gbit", "bits per second that a node can send"),
    ("intra-node-bandwidth", BITS, 0, "200gbit", "the same per GPU in a node; 200gbit by default"),
    ("latency", SECONDS, 0, "50us", "time per message; 50us by default"),
    ("step-time", SECONDS, 0, "100ms", "compute time of one batch on one rank"),
    ("batch-size", COUNT, 1, "32", "batch size per rank"),
    ("noise-scale", COUNT, 0, "2k", "gradient noise scale from CriticalBatchSizeMonitor"),
)
"""Name, units, smallest integer (0 for any positive number), example, and meaning."""


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options of the command to its parser."""
    run_help = (
        "folder of a finished run with CommunicationMonitor or a strategy of this package, "
        "which provides the options that are not given"
    )
    parser.add_argument("run_folder", metavar="RUN", type=local, nargs="?", help=run_help)
    for name, units, least, example, text in OPTIONS:
        read = partial(read_quantity, units=units, least=least)
        parser.add_argument(f"--{name}", type=read, metavar=example, help=text)
    backend_help = "process group backend: gloo (default) or nccl"
    parser.add_argument("--backend", choices=["gloo", "nccl"], help=backend_help)
    device_help = "what encodes the rounds: gpu (default) or cpu"
    parser.add_argument("--device", choices=["gpu", "cpu"], help=device_help)
    format_help = (
        "format of Local SGD's rounds, such as int4, or none; "
        "auto (default) prefers int2, and int1 to a longer period"
    )
    parser.add_argument("--compression", metavar="FORMAT", help=format_help)


def read_quantity(text: str, units: Mapping[str, float], least: int) -> float:
    """Read a positive number with its unit.

    Args:
        text: What the user typed.
        units: What each unit stands for, in small letters.
        least: Smallest integer that is allowed; 0 for any positive number.

    Example:
        >>> read_quantity("25.6M", COUNT, 1), read_quantity("10gbit", BITS, 0)
        (25600000, 10000000000.0)
    """
    match = re.fullmatch(r"(\d+\.?\d*(?:e[+-]?\d+)?)([a-z]*)", text.lower())
    value = math.nan  # which fails every check
    if match and match[2] in units:
        value = float(match[1]) * units[match[2]]
    is_whole = not least or value % 1 == 0
    if not (0 < value < math.inf and value >= least and is_whole):
        what = f"an integer of at least {least}" if least else "a positive number"
        known = ", ".join(filter(None, units))
        alone = ", alone or" if "" in units else ""
        raise argparse.ArgumentTypeError(f"expected {what}{alone} with {known}, got '{text}'")
    return int(value) if least else value
