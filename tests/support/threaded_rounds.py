"""Rounds between threads of one process, without a Trainer."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch

from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._comm.replica_groups import Slices
from lightning_sgd.strategies._weights.parameters import OptimizerParameters
from support.waiting import HANG_SECONDS


class Peer:
    """One thread's end of a group."""

    means_are_finite = True

    def __init__(self, group, rank, inside=None):
        self.group, self.rank, self.slices = group, rank, Slices(inside)
        self.num_ranks = group.barrier.parties

    def gather(self, tensor):
        self.group.tensors[self.rank] = tensor
        self.group.barrier.wait()
        rows = torch.stack(self.group.tensors)
        self.group.barrier.wait()
        return rows

    def all_reduce_mean(self, flat, *_):
        for buffer in flat.buffers:
            buffer.copy_(self.gather(buffer).mean(dim=0))

    def start_mean(self, flat, *_):
        self.all_reduce_mean(flat)
        return Pending(result=flat)

    def start_packed(self, packed, combine, *_):
        return Pending(result=self.gather(combine(self.gather(packed)[:, self.rank])))

    def meet(self, *_):
        self.group.barrier.wait()

    def join(self, part, *_):
        return self.gather(part).flatten()


def on_threads(work, num_replicas, ranks_per_replica=1):
    """Return ``work(peers)`` of each rank."""

    def group(size):
        barrier = threading.Barrier(size, timeout=HANG_SECONDS)
        return SimpleNamespace(barrier=barrier, tensors=[None] * size)

    across = [group(num_replicas) for _ in range(ranks_per_replica)]
    peers = [
        Peer(each, replica, Peer(inside, i) if ranks_per_replica > 1 else None)
        for replica, inside in enumerate(map(group, [ranks_per_replica] * num_replicas))
        for i, each in enumerate(across)
    ]
    with ThreadPoolExecutor(len(peers)) as pool:
        return list(pool.map(work, peers))


def round_of(peers, module, optimizer, compression, kind=Round, **settings):
    settings["module"] = None if peers.rank else module
    made = kind(
        OptimizerParameters(0, optimizer),
        RoundSettings(peers=peers, compression=compression, **settings),
    )
    made.begin_step()
    return made
