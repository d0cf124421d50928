"""Measure the links between the ranks.

A run's own waits cannot tell a slow link from a long one or from a straggler, and overlap hides them.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._tensors._rendezvous import collective
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.strategies._comm.in_flight import start_messages
from lightning_sgd.strategies._comm.stopwatch import Stopwatch

SIZES = 2**16, 2**18, 2**20, 2**22
"""Elements of float32 in the messages, which grow until they take ``ENOUGH_SECONDS`` or exceed the model."""
ENOUGH_SECONDS = 0.2
NUM_REPEATS = 3
"""After a first exchange, which sets up connections and aligns the ranks."""
CONNECTION_BYTES = 2**30
"""What NCCL may allocate for a rank's neighbors: 12 MiB for each of 32 channels, to two of them."""


def measure_links(trainer: Trainer, ranks_per_node: int, num_parameters: float) -> dict[str, float]:
    """Return the latency in seconds and bandwidths in bits per second, or raise ``ConnectionError``; a collective."""
    rank, num_ranks, k = trainer.global_rank, trainer.world_size, ranks_per_node
    if on_gpu := (device := trainer.strategy.root_device).type == "cuda":
        torch.cuda.empty_cache()  # NCCL allocates outside of torch's cache
    is_full = on_gpu and torch.cuda.mem_get_info(device)[0] < CONNECTION_BYTES
    size, is_any_full = reduce_max(trainer, [num_parameters, is_full])  # all must send the same
    if is_any_full:
        raise ConnectionError("a GPU has less than 1 GiB free")
    between = partial(_shift, (rank + k) % num_ranks, (rank - k) % num_ranks)
    # A ring over all ranks leaves each node once.
    sent, _ = all_reduce_traffic(1, num_ranks)
    links = {
        "latency": _seconds(trainer, between, 1),
        "bandwidth": sent * _rate(trainer, lambda x, _: dist.all_reduce(x), size),
    }
    if k > 1:
        first = rank - rank % k
        inside = partial(_shift, first + (rank + 1) % k, first + (rank - 1) % k)
        links["intra_node_bandwidth"] = _rate(trainer, inside, size)
    return links


def _shift(target: int, source: int, sent: Tensor, received: Tensor) -> None:
    """Send to one rank and receive from another. An all-to-all would make NCCL connect every pair of GPUs."""
    for work in start_messages({target: [sent]}, {source: [received]}, None):
        work.wait()


def _rate(trainer: Trainer, exchange: Callable[[Tensor, Tensor], object], limit: float) -> float:
    """Return the bits of a message over the time that it takes longer than a tiny one."""
    tiny = _seconds(trainer, exchange, trainer.world_size)
    for size in SIZES:
        seconds = _seconds(trainer, exchange, size)
        if seconds - tiny > ENOUGH_SECONDS or size >= limit:
            break
    extra = max(seconds - tiny, seconds / 10)  # a smaller difference is noise
    return 32 * size / extra if extra else math.nan


def _seconds(trainer: Trainer, exchange: Callable[[Tensor, Tensor], object], size: int) -> float:
    """Return the mean time of an exchange on the slowest rank."""
    # gloo sends messages only from the CPU.
    device = torch.device("cpu") if dist.get_backend() == "gloo" else trainer.strategy.root_device
    sent, received = torch.zeros(2, size, dtype=torch.float32, device=device)
    watch, seconds = Stopwatch.of(device), math.inf
    with collective(), suppress(RuntimeError):
        exchange(sent, received)
        watch.start()
        for _ in range(NUM_REPEATS):
            exchange(sent, received)
        watch.stop()
        seconds = watch.read() / NUM_REPEATS
    if (seconds := reduce_max(trainer, [seconds])[0]) == math.inf:
        raise ConnectionError("a test message has failed")
    return seconds
