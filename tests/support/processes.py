"""A function in several processes that can talk to each other, with a deadline instead of a hang."""

from __future__ import annotations

import time
from functools import partial

import pytest
import torch
import torch.distributed as dist
import torch.multiprocessing as mp

from support import persistent_ranks
from support.waiting import HANG_TIMEOUT, PROCESS_SECONDS


def run_ranks(function, num_ranks, folder, seconds=PROCESS_SECONDS):
    """Call ``function(rank)`` in processes that form a gloo group; what it returns, by rank."""
    work = partial(_work, function=function, num_ranks=num_ranks, folder=folder)
    if replies := persistent_ranks.call(work, num_ranks):
        persistent_ranks.raise_failure(replies)
    else:
        _fork(work, num_ranks, seconds)
    return [torch.load(folder / f"{rank}.pt", weights_only=True) for rank in range(num_ranks)]


def _fork(work, num_ranks, seconds):
    context = mp.start_processes(
        work, nprocs=num_ranks, join=False, daemon=True, start_method="fork"
    )
    end = time.monotonic() + seconds
    while not context.join(timeout=0.1):
        if time.monotonic() > end:
            for process in context.processes:
                process.kill()
            pytest.fail(f"{num_ranks} processes were not done after {seconds} s")


def _work(rank, function, num_ranks, folder):
    dist.init_process_group(
        "gloo",
        init_method=f"file://{folder}/rendezvous",
        rank=rank,
        world_size=num_ranks,
        timeout=HANG_TIMEOUT,
    )
    dist.barrier()  # or a rank could be done while another still connects to it
    torch.save(function(rank), folder / f"{rank}.pt")
    dist.destroy_process_group()
