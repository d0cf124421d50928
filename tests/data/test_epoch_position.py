"""An ordinary DataLoader continues an interrupted epoch. The oracle is Lightning alone, without an interruption."""

from __future__ import annotations

import random
from collections import Counter

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback, LightningModule, seed_everything
from lightning.pytorch.utilities.combined_loader import CombinedLoader
from support.training import trainer
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    Dataset,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from lightning_sgd import HardSampleMonitor, RandomStates, ResumableDataLoader
from lightning_sgd.functional.sampling.epoch_rest import deal_rest

pytestmark = pytest.mark.filterwarnings("ignore:You defined a `validation_step`")

N = 40
ALL = list(range(N))


class Records(LightningModule):
    """Draws a random number in each step, as dropout does, and records it with the batch."""

    def __init__(self, asks_early=False):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(1))
        self.asks_early = asks_early
        self.steps, self.validated = [], []

    def training_step(self, batch, batch_idx):
        samples = [x.tolist() for x in batch] if isinstance(batch, list) else batch.tolist()
        self.steps.append((self.current_epoch, batch_idx, samples, torch.rand(1).item()))
        return self.weight.sum()

    def validation_step(self, batch):
        if not self.trainer.sanity_checking:
            self.validated.append(len(self.steps))

    def configure_optimizers(self):
        if self.asks_early:
            assert self.trainer.estimated_stepping_batches > 0
        return torch.optim.SGD(self.parameters(), 0.1)

    def samples(self, epoch=0):
        return [x for step in self.steps if step[0] == epoch for x in step[2]]


class Save(Callback):
    def __init__(self, file, step, hook="on_train_batch_end"):
        self.file, self.step = file, step
        setattr(self, hook, self.save)

    def save(self, trainer, *_):
        if trainer.global_step == self.step and not self.file.exists():
            trainer.save_checkpoint(self.file)


def fit(folder, data, *callbacks, resume=None, seed=0, asks_early=False, val=False, **settings):
    seed_everything(seed, verbose=False)
    module = Records(asks_early)
    run = trainer(folder, **{"max_epochs": 3, "callbacks": list(callbacks)} | settings)
    run.fit(module, data(), DataLoader([0]) if val else None, ckpt_path=resume, weights_only=True)
    return module


def assert_resumes(folder, data, step, hook="on_train_batch_end", **settings):
    file = folder / "saved.ckpt"
    plain = fit(folder, data, **settings)
    whole = fit(folder, data, RandomStates(), Save(file, step, hook), **settings)
    assert whole.steps == plain.steps, "following a loader does not change it"
    rest = fit(folder, data, RandomStates(), resume=file, **settings)
    assert rest.steps == plain.steps[step:]


class Buckets:
    """A batch sampler that shuffles with NumPy and Python as soon as it is asked for an iterator."""

    def __len__(self):
        return 10

    def __iter__(self):
        batches = np.random.permutation(N).reshape(10, 4).tolist()  # noqa: NPY002  # as users do
        random.shuffle(batches)
        return iter(batches)


class OwnIterator(Buckets):
    """Is its own iterator, so every call of `iter` shuffles and starts over."""

    def __iter__(self):
        self.left = super().__iter__()
        return self

    def __next__(self):
        return next(self.left)


class Subclass(DistributedSampler):
    pass


def shuffled(batch_size=4, **settings):
    return DataLoader(ALL, batch_size, shuffle=True, **settings)


def by_epoch(batch_size=4, kind=DistributedSampler, **settings):
    return DataLoader(ALL, batch_size, sampler=kind(ALL, 1, 0), **settings)


LOADERS = {
    "in order": lambda **kw: DataLoader(ALL, 4, **kw),
    "shuffled": shuffled,
    "by epoch": by_epoch,
    "subclass": lambda **kw: by_epoch(kind=Subclass, **kw),
    "own generator": lambda **kw: shuffled(generator=torch.Generator().manual_seed(1), **kw),
    "weighted": lambda **kw: DataLoader(ALL, 4, sampler=WeightedRandomSampler(ALL, N), **kw),
    "subset": lambda **kw: DataLoader(ALL, 4, sampler=SubsetRandomSampler(ALL[1:]), **kw),
    "buckets": lambda **kw: DataLoader(ALL, batch_sampler=Buckets(), **kw),
    "own iterator": lambda **kw: DataLoader(ALL, batch_sampler=OwnIterator(), **kw),
    "whole batches": lambda **kw: DataLoader(
        torch.arange(N), None, sampler=BatchSampler(RandomSampler(ALL), 4, False), **kw
    ),
}


@pytest.mark.parametrize("name", LOADERS)
@pytest.mark.parametrize("step", [3, 19])
def test_the_rest_of_the_run_is_the_same(tmp_path, name, step):
    assert_resumes(tmp_path, LOADERS[name], step)


@pytest.mark.ranks
@pytest.mark.parametrize(
    ("name", "step", "is_persistent", "asks_early"),
    [
        ("shuffled", 13, False, True),
        ("shuffled", 13, True, False),
        ("shuffled", 10, True, True),
        ("by epoch", 10, False, False),  # Lightning starts the workers before it sets the epoch
        ("weighted", 13, True, False),
    ],
)
def test_with_workers(tmp_path, name, step, is_persistent, asks_early):
    def data():
        loader = LOADERS[name](num_workers=1, persistent_workers=is_persistent)
        if is_persistent and not asks_early:
            next(iter(loader))  # a look at the data starts the workers before `fit`
        return loader

    assert_resumes(tmp_path, data, step, asks_early=asks_early)


@pytest.mark.parametrize(
    ("step", "hook", "settings"),
    [
        (10, "on_train_batch_end", {}),
        (10, "on_train_epoch_end", {"val": True}),
        (10, "on_validation_end", {"val": True}),
        (15, "on_validation_end", {"val": True, "val_check_interval": 5}),
        (13, "on_train_batch_end", {"max_epochs": -1, "max_steps": 25}),
        (6, "on_train_batch_end", {"limit_train_batches": 4}),
        (13, "on_train_batch_end", {"reload_dataloaders_every_n_epochs": 1}),
        (13, "on_train_batch_start", {}),  # that batch is repeated
    ],
)
@pytest.mark.parametrize("asks_early", [False, True])
def test_with_settings_of_the_trainer(tmp_path, step, hook, settings, asks_early):
    assert_resumes(tmp_path, shuffled, step, hook, asks_early=asks_early, **settings)


@pytest.mark.parametrize("step", [2, 3, 7, 16])
def test_a_shorter_loader_is_cycled_from_where_it_was(tmp_path, step):
    def data():
        short = DataLoader(range(11), 4, sampler=SubsetRandomSampler(range(11)))
        return CombinedLoader([shuffled(), short], "max_size_cycle")

    assert_resumes(tmp_path, data, step)


def test_a_batch_sampler_that_is_changed_between_epochs_is_followed(tmp_path):
    class Changes(Callback):
        def on_train_epoch_end(self, trainer, _):
            loader = trainer.train_dataloader
            if trainer.current_epoch == 0:
                vars(loader)["batch_sampler"] = BatchSampler(loader.sampler, 8, drop_last=False)
            else:
                loader.batch_sampler.batch_size = 10

    file = tmp_path / "saved.ckpt"
    whole = fit(tmp_path, shuffled, Changes(), RandomStates(), Save(file, 16))
    assert whole.steps == fit(tmp_path, shuffled, Changes()).steps
    rest = fit(tmp_path, shuffled, RandomStates(), resume=file)
    assert rest.samples(epoch=2) == whole.samples(epoch=2)[10:]


class Noisy:
    def __len__(self):
        return N

    def __getitem__(self, index):
        return index + torch.rand(()) + random.random()


@pytest.mark.parametrize("kind", [DataLoader, ResumableDataLoader])
@pytest.mark.parametrize(("step", "hook"), [(13, "on_train_batch_end"), (15, "on_validation_end")])
def test_augmentations_without_workers_draw_the_same_numbers(tmp_path, kind, step, hook):
    settings = {"val": True, "val_check_interval": 5}
    assert_resumes(tmp_path, lambda: kind(Noisy(), 4, True), step, hook, **settings)


class Loads(Dataset):
    def __init__(self):
        self.loaded = []

    def __len__(self):
        return N

    def __getitem__(self, index):
        self.loaded.append(index)
        return index


@pytest.mark.parametrize("kind", [DataLoader, ResumableDataLoader])
@pytest.mark.parametrize("batch_size", [1, 3, 4, 7, 20, 64])
def test_another_batch_size_and_seed_load_the_rest_and_validate_after_it(
    tmp_path, kind, batch_size
):
    file, dataset = tmp_path / "saved.ckpt", Loads()
    first = fit(tmp_path, lambda: kind(ALL, 4, True), RandomStates(), Save(file, 3), val=True)

    def data():
        return kind(dataset, batch_size, True)

    rest = fit(tmp_path, data, RandomStates(), resume=file, seed=1, val=True, max_epochs=2)
    assert rest.samples() == dataset.loaded[:28] == first.samples()[12:]
    assert rest.validated[0] == -(-28 // batch_size)
    assert sorted(rest.samples(epoch=1)) == ALL


@pytest.mark.parametrize("name", ["shuffled", "weighted"])
def test_a_run_that_changed_its_batch_size_resumes_again(tmp_path, name):
    def with_size(size):
        sampler = LOADERS[name]().sampler
        return lambda: DataLoader(ALL, size, sampler=sampler)

    files = tmp_path / "1.ckpt", tmp_path / "2.ckpt"
    whole = fit(tmp_path, with_size(4), RandomStates(), Save(files[0], 13))
    fit(tmp_path, with_size(5), RandomStates(), Save(files[1], 15), resume=files[0])
    last = fit(tmp_path, with_size(3), RandomStates(), resume=files[1])
    assert last.samples(epoch=1) == whole.samples(epoch=1)[3 * 4 + 2 * 5 :]


@pytest.mark.parametrize("hook", ["on_train_batch_end", "on_validation_end"])
@pytest.mark.parametrize("batch_size", [2, 8])
def test_another_batch_size_after_the_last_batch_begins_the_next_epoch(tmp_path, hook, batch_size):
    file = tmp_path / "saved.ckpt"
    fit(tmp_path, shuffled, RandomStates(), Save(file, 10, hook), val=True)
    rest = fit(tmp_path, lambda: shuffled(batch_size), RandomStates(), resume=file, val=True)
    assert rest.samples() == []
    assert sorted(rest.samples(epoch=1)) == ALL


def test_an_epoch_without_a_whole_batch_left_is_still_validated(tmp_path):
    file = tmp_path / "saved.ckpt"
    first = fit(tmp_path, shuffled, RandomStates(), Save(file, 9), val=True)
    rest = fit(tmp_path, lambda: shuffled(8, drop_last=True), RandomStates(), resume=file, val=True)
    assert rest.samples() == first.samples()[-8:]
    assert rest.validated[0] == 1


@pytest.mark.parametrize(("data", "first"), [(shuffled, [RandomStates]), (by_epoch, [])])
def test_a_run_that_max_steps_ended_is_extended_with_the_rest_of_its_epoch(tmp_path, data, first):
    # Lightning counts that epoch as done, but continues with its next batch. Without the callback, it saves alone.
    seed_everything(0, verbose=False)
    module = Records()
    run = trainer(tmp_path, max_steps=14, callbacks=[kind() for kind in first])
    run.fit(module, data())
    run.save_checkpoint(file := tmp_path / "saved.ckpt")
    rest = fit(tmp_path, data, RandomStates(), resume=file, max_epochs=-1, max_steps=20)
    assert sorted(module.samples(epoch=1) + rest.samples(epoch=2)) == ALL


class Private:
    """Shuffles with a generator that nobody else knows."""

    def __init__(self, seed):
        self.source = random.Random(seed)

    def __len__(self):
        return N

    def __iter__(self):
        return iter(self.source.sample(ALL, N))


class Stream(IterableDataset):
    def __iter__(self):
        return iter(ALL)


class Prefetcher(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


@pytest.mark.parametrize(
    ("before", "after", "reason"),
    [
        (lambda: DataLoader(ALL, 4, sampler=Private(0)), None, "Private gives another order"),
        (lambda: DataLoader(Stream(), 4), None, "Stream is an IterableDataset"),
        (lambda: Prefetcher(ALL, 4), None, "Prefetcher has an iterator of its own"),
        (shuffled, lambda: DataLoader(ALL[1:], 4), "it had 40 samples, and now has 39"),
        (shuffled, LOADERS["weighted"], "it had another sampler"),
    ],
)
def test_an_order_that_cannot_be_repeated_is_named_on_resuming_only(
    tmp_path, before, after, reason
):
    file = tmp_path / "saved.ckpt"
    fit(tmp_path, before, RandomStates(), Save(file, 13))
    with pytest.warns(UserWarning, match=f"cannot be continued, because {reason}") as caught:
        rest = fit(tmp_path, after or before, RandomStates(), resume=file)
    assert sum("resum" in str(each.message).lower() for each in caught) == 1
    assert len(rest.samples(epoch=2)) >= N - 1


def test_a_sampler_that_restores_its_own_position_is_not_skipped_twice(tmp_path):
    class From(Private):
        def __init__(self, start):
            self.start = start

        def __iter__(self):
            start, self.start = self.start, 0
            return iter(ALL[start:])

    file = tmp_path / "saved.ckpt"
    fit(tmp_path, lambda: DataLoader(ALL, 4, sampler=From(0)), RandomStates(), Save(file, 3))
    with pytest.warns(UserWarning, match="Unless the data restore their position"):
        rest = fit(
            tmp_path, lambda: DataLoader(ALL, 4, sampler=From(12)), RandomStates(), resume=file
        )
    assert rest.samples() == ALL[12:]


def test_a_monitor_of_samples_sees_the_indices_of_the_rest(tmp_path):
    class Squares(Records):
        def training_step(self, batch, batch_idx):
            return torch.nn.functional.mse_loss(0 * self.weight.expand(len(batch)), batch.float())

    def run(*callbacks, resume=None):
        monitor = HardSampleMonitor(save_figure=False)
        plugins = [monitor, RandomStates(), *callbacks]
        trainer(tmp_path, max_epochs=1, callbacks=plugins).fit(
            Squares(), shuffled(), ckpt_path=resume, weights_only=True
        )
        return monitor

    run(Save(file := tmp_path / "saved.ckpt", 3))
    torch.testing.assert_close(run(resume=file).scores.float(), torch.arange(N) ** 2.0)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("num_ranks", [1, 2, 3, 7])
def test_the_rest_is_dealt_as_by_a_distributed_sampler(num_ranks, drop_last):
    order = list(DistributedSampler(ALL, 1, 0))
    for rank in range(num_ranks):
        expected = list(DistributedSampler(ALL, num_ranks, rank, drop_last=drop_last))
        assert deal_rest(order, 2 * num_ranks, num_ranks, rank, drop_last=drop_last) == expected[2:]
    parts = [deal_rest(order, 11, num_ranks, r, drop_last=drop_last) for r in range(num_ranks)]
    assert len(set(map(len, parts))) == 1
    seen, left = Counter(x for part in parts for x in part), Counter(order[11:])
    assert (seen - left if drop_last else left - seen) == Counter()
    assert abs(seen.total() - left.total()) < num_ranks
