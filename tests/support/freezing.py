"""A small regression whose layers are frozen and unfrozen on a schedule, and every stateful strategy setting.

``tests/checkpoints/frozen_in_optimizer`` holds ``middle.ckpt`` (compressed) and the final weights of
``fit(name, ..., Scheduled({0: [0]}))``, written by commit 995614d, whose state also covered frozen parameters.
"""

from __future__ import annotations

import torch

import lightning_sgd
from support.frozen_checkpoints import Samples, Save
from support.strategy_training import FORK, Run, sgd
from support.training import Regression

VARIANTS = {
    "tail": ("LocalSGD", {"period": None, "average": "tail", "tail_start": 1}),
    "outer": ("LocalSGD", {"period": 2, "outer_optimizer": "nesterov", "fragments": 2}),
    "gossip": ("GossipPGA", {"period": 8, "order": "overlap", "adaptive": True}),
    "anchor": ("OverlapLocalSGD", {"period": 3, "eval_model": "anchor"}),
    "delayed": ("OverlapLocalSGD", {"period": 2, "outer_optimizer": "nesterov"}),
    "momentum": ("Byzantine", {"aggregator": "cclip", "worker_momentum": 0.9}),
    "votes": ("StochasticSign", {"error_feedback": True}),
    "slices": ("ShardedStep", {}),
    "shared": ("Hogwild", {"lockstep": True, "share_optimizer_state": True}),
}
LAYERS = {0: slice(0, 40), 2: slice(40, 49)}
"""Where each layer lies in the flattened parameters."""


class Scheduled(Regression):
    """Freezes the layers ``frozen[step]`` from that step on; the optimizer lists all of them."""

    def __init__(self, frozen, make=sgd):
        super().__init__(make)
        self.frozen = frozen
        self.freeze(0)

    def frozen_at(self, step):
        return self.frozen[max(start for start in self.frozen if start <= step)]

    def freeze(self, step):
        for index in LAYERS:
            self.net[index].requires_grad_(index not in self.frozen_at(step))

    def on_train_batch_start(self, batch, batch_idx):
        self.freeze(self.global_step)

    def training_step(self, batch, batch_idx):
        # The backward pass needs a leaf even if every layer is frozen.
        return super().training_step(batch, batch_idx) + torch.zeros((), requires_grad=True)


def build(variant, **changes):
    name, settings = VARIANTS[variant]
    return getattr(lightning_sgd, f"{name}Strategy")(**settings | FORK | changes)


def fit(variant, folder, module, resume=None):
    """Train for 14 steps on two ranks, and save ``middle.ckpt`` after 5."""
    return Run(
        folder, build(variant), module, data=Samples(2), callbacks=[Save(folder)], resume=resume
    )
