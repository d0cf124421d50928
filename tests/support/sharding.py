"""A small training whose parameters are sharded over gloo ranks, and the same with whole parameters in one process."""

from __future__ import annotations

import os
from contextlib import contextmanager
from unittest import mock

import torch
import torch.distributed as dist

from support.training import Regression

NUM_STEPS, GLOBAL_BATCH = 6, 8
EXACT = {"rtol": 1e-9, "atol": 1e-11}
"""In float64, where only the order of sums differs."""


def network():
    """Layers of 7 rows and of 1 row: parts of two and four ranks are uneven, some of them empty."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return torch.nn.Sequential(
            torch.nn.Linear(4, 7), torch.nn.Tanh(), torch.nn.Linear(7, 3), torch.nn.Linear(3, 1)
        ).double()


def batch(step, rank=0, num_ranks=1):
    """The part of a rank of the batch of a step; the mean over the ranks is that of the whole batch."""
    x = torch.randn(GLOBAL_BATCH, 4, generator=torch.Generator().manual_seed(step))
    return x.double()[rank::num_ranks]


def backward(net, step, rank=0, num_ranks=1):
    """Loss and gradients of one step; the gradients grow, so that norms of the past matter."""
    x = batch(step, rank, num_ranks)
    target = x.sum(dim=1, keepdim=True).sin()
    ((1 + step) * torch.nn.functional.mse_loss(net(x), target)).backward()


def groups(net):
    """Weights, and biases with less decay: two groups."""
    named = list(net.named_parameters())
    return [
        {"params": [p for name, p in named if name.endswith("weight")], "weight_decay": 0.01},
        {"params": [p for name, p in named if not name.endswith("weight")], "weight_decay": 0.001},
    ]


def train(net, optimizer, steps=range(NUM_STEPS), rank=0, num_ranks=1, after_backward=None):
    """Train for some steps."""
    for step in steps:
        backward(net, step, rank, num_ranks)
        if after_backward is not None:
            after_backward()
        optimizer.step()
        optimizer.zero_grad()
    return net


def unsharded(make, params=groups):
    """The weights after a training with whole parameters, by name."""
    net = network()
    train(net, make(params(net)))
    return weights(net)


def fsdp2(net, mesh, parts=(0, 2, 3)):
    """Shard some layers by FSDP2, and the rest with them if there is no other layer with parameters."""
    from torch.distributed.fsdp import fully_shard

    for part in parts:
        fully_shard(net[part], mesh=mesh)
    if len(parts) == 3:
        fully_shard(net, mesh=mesh)
    return net


def fsdp1(net, use_orig_params):
    """Shard by FSDP1, in one flat parameter."""
    from torch.distributed.fsdp import FullyShardedDataParallel

    return FullyShardedDataParallel(
        net, use_orig_params=use_orig_params, device_id=torch.device("cpu")
    )


def weights(net):
    """Whole weights by name, gathered where they are sharded."""
    return {name: whole(param.detach()) for name, param in net.named_parameters()}


def weights_of_fsdp1(net):
    """Whole weights by name."""
    from torch.distributed.fsdp import FullyShardedDataParallel

    with FullyShardedDataParallel.summon_full_params(net):
        return {
            name.replace("_fsdp_wrapped_module.", ""): param.detach().clone()
            for name, param in net.named_parameters()
        }


def whole(tensor):
    """A copy of the whole tensor, on every rank."""
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).clone()


def mean_gradients(params):
    """Average the gradients of whole parameters, which no wrapper does."""
    for param in params:
        dist.all_reduce(param.grad)
        param.grad /= dist.get_world_size()


def largest_difference(ours, expected):
    """The largest relative difference of an element, over all weights."""
    return max(
        float(((ours[name] - expected[name]).abs() / expected[name].abs().clamp(min=1e-3)).max())
        for name in expected
    )


class ShardedRegression(Regression):
    """Shards its network by FSDP2; the outermost module, which has parameters of its own, too."""

    def configure_model(self):
        from torch.distributed.fsdp import fully_shard

        # Lightning calls this hook at every entry of the Trainer.
        if not any(hasattr(param, "device_mesh") for param in self.parameters()):
            mesh = self.device_mesh["data_parallel"]
            for part in (self.net[0], self.net):
                fully_shard(part, mesh=mesh)


@contextmanager
def torchrun(rank, num_ranks):
    """The environment that Lightning takes for torchrun's; the process group exists, so no port is opened."""
    own = {"RANK": rank, "LOCAL_RANK": rank, "GROUP_RANK": 0, "WORLD_SIZE": num_ranks}
    own |= {"LOCAL_WORLD_SIZE": num_ranks, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 0}
    own |= {"TORCHELASTIC_RUN_ID": "test", "TORCHELASTIC_RESTART_COUNT": 0}
    own |= {"TORCHELASTIC_MAX_RESTARTS": 0}
    with mock.patch.dict(os.environ, {key: str(value) for key, value in own.items()}):
        yield
