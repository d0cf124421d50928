"""Dropout and the order of samples go on after a restart as if there had been none."""

from __future__ import annotations

import pickle
import random

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.strategies import DDPStrategy
from support.strategy_training import sgd
from support.training import Regression, batches, trainer
from support.waiting import HANG_TIMEOUT
from torch.utils.data import DataLoader, DistributedSampler

from lightning_sgd import LocalSGDStrategy, RandomStates, ResumableDataLoader
from lightning_sgd._run.random_states import random_states, set_random_states


class Draws(Regression):
    """Has dropout, and draws from the generators of NumPy and Python; writes down what it draws, on every rank."""

    def __init__(self, file):
        super().__init__(lambda params: torch.optim.SGD(params, lr=0.1))
        self.net.insert(1, torch.nn.Dropout(0.5))
        self.file, self.seen = file, []

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        # The global ones are meant.
        self.seen.append([loss.item(), np.random.rand(), random.random()])  # noqa: NPY002
        return loss

    def on_train_end(self):
        torch.save(self.seen, f"{self.file}.{self.global_rank}")


class SaveAfter(Callback):
    def __init__(self, step, file):
        self.step, self.file = step, file

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == self.step:
            trainer.save_checkpoint(self.file)


def two_ranks(of=DDPStrategy, **settings):
    strategy = of(start_method="fork", timeout=HANG_TIMEOUT, **settings)
    return {"devices": 2, "strategy": strategy}


def resumable():
    return ResumableDataLoader(batches().dataset, batch_size=4, shuffle=True, seed=1)


def runs(folder, *callbacks, step, loader=resumable, settings=dict):
    """What was drawn after the checkpoint: without a break, and after a restart with another seed."""

    def fit(name, seed, callbacks, **checkpoint):
        seed_everything(seed, verbose=False)
        run = trainer(folder, callbacks=callbacks, max_epochs=3, **settings())
        run.fit(Draws(folder / name), loader(), weights_only=True, **checkpoint)
        return [torch.load(f"{folder / name}.{rank}") for rank in range(run.world_size)]

    file = folder / "saved.ckpt"
    whole = fit("whole", 0, [*callbacks, SaveAfter(step, file)])
    return [seen[step:] for seen in whole], fit("rest", 1, [*callbacks], ckpt_path=file)


@pytest.mark.parametrize("step", [5, 14], ids=["in an epoch", "between two"])
def test_dropout_on_one_device_resumes_to_the_last_bit(tmp_path, step):
    whole, rest = runs(tmp_path, RandomStates(), step=step)
    assert len(rest[0]) > 0
    assert rest == whole


def test_without_the_callback_dropout_goes_another_way(tmp_path):
    whole, rest = runs(tmp_path, step=5)
    assert rest != whole


def test_a_plain_loader_shuffles_the_next_epoch_as_it_would_have(tmp_path):
    whole, rest = runs(
        tmp_path,
        RandomStates(),
        step=7,
        loader=lambda: DataLoader(batches().dataset, batch_size=8, shuffle=True),
    )
    assert rest == whole


@pytest.mark.ranks
def test_every_rank_gets_its_own_states_back(tmp_path):
    whole, rest = runs(tmp_path, RandomStates(), step=3, settings=two_ranks)
    assert rest == whole
    assert rest[0] != rest[1]


@pytest.mark.ranks
def test_beside_a_strategy_that_keeps_the_states_it_does_nothing(tmp_path):
    def settings():
        return two_ranks(LocalSGDStrategy, period=2)

    whole, rest = runs(tmp_path, RandomStates(), step=3, settings=settings)
    assert rest == whole
    saved = torch.load(tmp_path / "saved.ckpt", weights_only=True)
    assert "RandomStates" not in saved["callbacks"]


@pytest.mark.ranks
def test_another_number_of_ranks_continues_with_the_rest_of_the_epoch(tmp_path):
    dataset, seen = batches().dataset, []

    def plain():
        return DataLoader(dataset, batch_size=4, shuffle=True)

    whole, rest = runs(tmp_path, RandomStates(), step=3, loader=plain, settings=two_ranks)
    assert [each[:4] for each in rest] == [each[:4] for each in whole], "whatever the seed is"
    record = LambdaCallback(on_train_batch_start=lambda _, __, batch, ___: seen.append(batch[0]))
    run = trainer(tmp_path, callbacks=[RandomStates(), record], max_epochs=1)
    run.fit(Draws(tmp_path / "one"), plain(), ckpt_path=tmp_path / "saved.ckpt")
    left = list(DistributedSampler(dataset, num_replicas=1, rank=0, seed=0))[3 * 4 * 2 :]
    assert torch.equal(torch.cat(seen), dataset.tensors[0][left])


def test_a_strategy_continues_the_epoch_of_the_callback(tmp_path):
    def plain():
        return DataLoader(batches().dataset, batch_size=4, shuffle=True)

    (whole,), _ = runs(tmp_path, RandomStates(), step=5, loader=plain)
    run = trainer(tmp_path, callbacks=[RandomStates()], strategy=LocalSGDStrategy(), max_epochs=1)
    run.fit(module := Draws(tmp_path / "ours"), plain(), ckpt_path=tmp_path / "saved.ckpt")
    assert module.seen == whole[:9]


def test_it_can_be_pickled_during_training(tmp_path):
    callback, copies = RandomStates(), []
    copying = LambdaCallback(on_train_batch_end=lambda *_: copies.append(pickle.dumps(callback)))
    trainer(tmp_path, callbacks=[callback, copying], max_steps=1).fit(Regression(sgd), batches())
    whole, rest = runs(tmp_path, pickle.loads(copies[0]), step=5)
    assert rest == whole


def test_a_test_in_between_leaves_the_generators_alone(tmp_path):
    class Tested(Draws):
        def test_step(self, batch, batch_idx):
            pass

    run = trainer(tmp_path, callbacks=[RandomStates()], max_epochs=1)
    module = Tested(tmp_path / "tested")
    run.fit(module, resumable())
    run.save_checkpoint(tmp_path / "end.ckpt")
    run.test(module, batches(), ckpt_path=tmp_path / "end.ckpt", verbose=False)
    assert "process_dataloader" not in vars(run.strategy)
    assert "on_run_start" not in vars(run.fit_loop.epoch_loop)


@pytest.fixture
def gpus(monkeypatch):
    """The generator states of two pretended GPUs; using one without naming it fails."""
    states = {0: "first", 1: "second"}
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_rng_state", lambda device: states[device.index])
    monkeypatch.setattr(torch.cuda, "set_rng_state", lambda new, to: states.update({to.index: new}))
    return states


def test_only_the_generator_of_the_own_device_is_saved_and_restored(gpus):
    cpu, gpu = torch.device("cpu"), torch.device("cuda", 1)
    assert random_states(cpu).keys() == random_states().keys() == {"torch", "numpy", "python"}
    assert random_states(gpu)["cuda"] == "second"
    saved = {**random_states(cpu), "cuda": "saved"}  # as in every checkpoint of a GPU
    set_random_states(saved, cpu)
    assert gpus == {0: "first", 1: "second"}
    set_random_states(saved, gpu)
    assert gpus == {0: "first", 1: "saved"}
