"""Train a program on two ranks, and compare the weights after every step with DDP or a plain loop."""

from __future__ import annotations

import re
import traceback
import warnings
from contextlib import nullcontext
from functools import partial

import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy

import lightning_sgd
from support.rank_processes import run_as_torchrun
from support.training import trainer
from support.user_code import LIKE_DDP, NUM_EPOCHS, NUM_RANKS, Module, generate
from support.user_code.loop import Loop
from support.user_code.uneven import UnevenModule, unevenness
from support.waiting import HANG_TIMEOUT

RIGHT, REJECTED, CRASHED, WRONG = "right", "clearly rejected", "crashed", "silently wrong"
OUTCOMES = RIGHT, REJECTED, CRASHED, WRONG

EXACT = 1e-8
"""Relative to the largest weight; float64 rounds far below it, also in a spike."""

ROUNDING = 2
"""A compressed run may differ by this many levels of each round so far; errors feed back through training."""


def train(module, make_strategy, folder):
    """Return this rank's weights after each step, and at the end."""
    program, rank, loaders, file = (
        module.program,
        module.rank,
        module.loaders(),
        folder / "last.ckpt",
    )

    def fit(num_epochs, *callbacks, **options):
        trainer(
            folder,
            devices=NUM_RANKS,
            strategy=make_strategy(timeout=HANG_TIMEOUT),
            max_epochs=num_epochs,
            callbacks=list(callbacks),
            enable_checkpointing=bool(callbacks),
            accumulate_grad_batches=module.accumulate,
            gradient_clip_val=program.clip,
            use_distributed_sampler=False,
            num_sanity_val_steps=0,
        ).fit(module, *loaders, **options)

    if program.second in ("file", "hook"):
        settings = {"save_top_k": -1, "enable_version_counter": False}
        fit(
            NUM_EPOCHS // 2,
            ModelCheckpoint(folder, "last", save_on_train_epoch_end=True, **settings),
        )
        if program.second == "file" and rank == 0:
            module.edit(checkpoint := torch.load(file))
            torch.save(checkpoint, file)
        dist.barrier()
        fit(NUM_EPOCHS, ckpt_path=file)
    else:
        for _ in range(1 + bool(program.second)):
            fit(NUM_EPOCHS // (1 + bool(program.second)))
    return torch.stack([*module.trace, module.flat()])


def verdict(program, rank, folder):
    """Return the outcome on this rank, and its reason."""
    if program.name in LIKE_DDP:
        ddp = partial(DDPStrategy, find_unused_parameters=True)
        expected, errors = train(Module(program, rank), ddp, folder), 0.0
    else:
        expected, errors = (loop := Loop(program)).run()[rank], torch.tensor(loop.errors)
    strategy = partial(getattr(lightning_sgd, program.strategy), **program.settings)
    module = (UnevenModule if unevenness(program) else Module)(program, rank)
    try:
        found = train(module, strategy, folder)
    except Exception as error:
        if isinstance(error, ValueError) and re.match(r"Expected `\w+` to be .*, got", str(error)):
            return REJECTED, str(error)
        return CRASHED, traceback.format_exc()
    if found.shape != expected.shape:
        return WRONG, f"{len(found) - 1} steps"
    distances = (found - expected).abs().amax(1)
    limits = EXACT * expected.abs().amax(1) + ROUNDING * errors
    is_right = distances <= limits
    step = int(is_right.int().argmin())
    return (
        (RIGHT, "")
        if is_right.all()
        else (WRONG, f"{distances[step]:.2g} after step {step + 1}, allowed {limits[step]:.2g}")
    )


def judge(seeds, folder, fault=nullcontext):
    """Return the worst outcome of the ranks for each seed, and its reason.

    Args:
        fault: Returns a context in which the ranks run.
    """

    def work(rank, seeds):
        verdicts = []
        with warnings.catch_warnings(), fault():
            warnings.simplefilter("ignore")
            for seed in seeds:
                verdicts.append(verdict(generate(seed), rank, folder))
                if verdicts[-1][0] in (REJECTED, CRASHED):  # which closes the process groups
                    break
        return verdicts

    seeds, verdicts = list(seeds), []
    while rest := seeds[len(verdicts) :][:25]:
        ranks = run_as_torchrun(partial(work, seeds=rest), NUM_RANKS, folder)
        assert all(each.result for each in ranks), (rest, ranks)
        by_seed = zip(*(each.result for each in ranks), strict=False)
        verdicts += [max(each, key=lambda x: OUTCOMES.index(x[0])) for each in by_seed]
    return dict(zip(seeds, verdicts, strict=True))
