"""Ranks that need different batches for the steps of a program, so that its oracle stays the same."""

from __future__ import annotations

import random
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader
from torchmetrics import MeanMetric

from support.user_code import NUM_RANKS, STEPS_PER_EPOCH, Module, batches

HOOKS = "on_train_batch_end", "on_train_epoch_end", "on_validation_epoch_end"
LENGTHS = 1, 2, 3, 19, 36


class Unevenness(NamedTuple):
    """What differs between the ranks.

    Attributes:
        validation: For each rank, the length of each loader.
        reduction: How a validation combines the ranks.
        repeats: For each rank and step, how often it sees each batch of that step, at a fraction of the weight.
        skipped: For each rank, the batches that it skips before each step, and after the last one.
        hooks: Those that make a collective, once per step or epoch.
    """

    validation: list[list[int]]
    reduction: str
    repeats: list[list[int]]
    skipped: list[list[int]]
    hooks: list[str]


def unevenness(program):
    """Return ``None`` for half of the programs."""
    rng, ranks = random.Random(f"uneven {program.seed}"), range(NUM_RANKS)
    if rng.random() < 0.5:
        return None
    is_manual, num_loaders = program.optimizers != "automatic", rng.choice([1, 1, 2])
    return Unevenness(
        validation=[rng.choices(LENGTHS, k=num_loaders) for _ in ranks],
        reduction=rng.choice(["", "sync_dist", "metric", "last batch"]),
        repeats=[
            rng.choices([1, 2, 3], k=STEPS_PER_EPOCH)
            if is_manual
            else [rng.choice([1, 2, 3])] * STEPS_PER_EPOCH
            for _ in ranks
        ],
        skipped=[
            rng.choices([0, 0, 1 * is_manual, 3 * is_manual], k=STEPS_PER_EPOCH + 1) for _ in ranks
        ],
        hooks=[hook for hook in HOOKS if rng.random() < 0.4],
    )


class Slot(NamedTuple):
    """A batch: the index of its data, if it is not skipped, its weight, and its place in a step."""

    source: int | None = None
    weight: float = 1.0
    is_first: bool = False
    is_last: bool = False


class UnevenModule(Module):
    def __init__(self, program, rank):
        super().__init__(program, rank)
        self.uneven, self.metric, self.slots = (uneven := unevenness(program)), MeanMetric(), []
        for step, repeats in enumerate(uneven.repeats[rank]):
            sources = [step * program.accumulate + i for i in range(program.accumulate)] * repeats
            window = [None] * uneven.skipped[rank][step] + sources
            self.slots += [
                Slot(source, 1 / repeats, i == 0, i == len(window) - 1)
                for i, source in enumerate(window)
            ]
        # Ranks average when the batch after a change in the number of optimizers starts.
        if not any(event.action == "regroup" for event in program.events):
            self.slots += [Slot()] * uneven.skipped[rank][-1]
        if self.automatic_optimization:
            self.accumulate *= uneven.repeats[rank][0]

    def loaders(self):
        data, lengths = batches(self.program, self.rank), self.uneven.validation[self.rank]
        training = DataLoader([data[slot.source or 0] for slot in self.slots], batch_size=None)
        return training, [DataLoader(range(length), batch_size=None) for length in lengths]

    def training_step(self, batch, batch_idx):
        if self.automatic_optimization:
            return self.loss(batch)
        if (slot := self.slots[batch_idx]).is_first:
            self.zero_grad()
        if slot.source is not None:
            self.manual_backward(self.loss(batch) * slot.weight)
        if slot.is_last:
            self.step_optimizers()
        return None

    def validation_step(self, batch, batch_idx, dataloader_idx=0):
        is_last = batch_idx == self.uneven.validation[self.rank][dataloader_idx] - 1
        if self.uneven.reduction == "sync_dist":
            self.log("index", float(batch), sync_dist=True, batch_size=1)
        elif self.uneven.reduction == "metric":
            self.metric.update(batch)
            self.log("index", self.metric, batch_size=1)
        elif self.uneven.reduction == "last batch" and is_last:
            dist.all_reduce(total := torch.tensor(dataloader_idx))
            assert total == NUM_RANKS * dataloader_idx

    def on_train_batch_start(self, batch, batch_idx):
        if self.slots[batch_idx].is_first:
            super().on_train_batch_start(batch, 0)

    def on_train_batch_end(self, outputs, batch, batch_idx):
        if self.slots[batch_idx].is_last:
            super().on_train_batch_end(outputs, batch, -1)

    def run_events(self, hook):
        super().run_events(hook)
        if hook in self.uneven.hooks:
            dist.all_reduce(total := torch.tensor(self.num_steps))
            assert total == NUM_RANKS * self.num_steps
