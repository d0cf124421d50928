"""Scores and weights stay with their samples through transfer hooks, reloads, workers and selection."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
import torch
from support.priority_training import (
    B,
    Clusters,
    Linear,
    N,
    OpenedInWorkers,
    fit,
    loader,
    quiet,
)
from support.processes import run_ranks
from support.sharding import torchrun
from support.training import trainer
from torch.overrides import _get_current_function_mode
from torch.utils.data import DataLoader

from lightning_sgd import CriticalBatchSizeMonitor, InBatchSelection


def first_feature(batch, outputs):
    return batch[1][:, 0].abs()


def scoring(**settings):
    return quiet(score=first_feature, half_life=None, **settings)


def assert_own_scores(callback, data=None, at_least=N):
    table = callback.run.sampler.table
    seen = table.measured_at >= 0
    assert seen.sum() >= at_least
    torch.testing.assert_close(table.scores[seen], (data or Clusters()).x[seen, 0].abs())


def hooked(change, hook="on_after_batch_transfer"):
    return type("Hooked", (Linear,), {hook: lambda self, batch, *_: change(*batch)})()


def permuted(*batch):
    order = torch.randperm(len(batch[0]), generator=torch.Generator().manual_seed(0))
    return [each[order] for each in batch]


def in_place(*batch):
    for each in batch:
        each[:] = each.flip(0)
    return batch


def monitor():
    return CriticalBatchSizeMonitor(
        num_batches=4, every_n_steps=7, max_overhead=None, save_figure=False
    )


@pytest.mark.parametrize(
    "hook", ["on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer"]
)
def test_permuting_rows_changes_neither_scores_nor_training(tmp_path, hook):
    callback = scoring(refresh_every_n_epochs=2)
    ours, _, _ = fit(tmp_path, callback, hooked(permuted, hook), watch=False, callbacks=[monitor()])
    expected, _, _ = fit(tmp_path, scoring(refresh_every_n_epochs=2))
    assert_own_scores(callback)
    torch.testing.assert_close(ours.layer.weight, expected.layer.weight)


CHANGES = {
    "in place": in_place,
    "sorted": lambda *batch: [each[batch[1][:, 1].argsort()] for each in batch],
    "filtered": lambda *batch: [each[batch[0] % 7 > 0] for each in batch],
    "repeated": lambda *batch: [torch.cat([each, each]) for each in batch],
    "metadata left": lambda index, x, y: (index, *permuted(x, y)),
    "augmented": lambda index, x, y: permuted(index, x @ torch.eye(5), y),
    "mixed": lambda index, x, y: (index.flip(0), x + 0.0 * x.flip(0), y),
}


@pytest.mark.parametrize("name", CHANGES)
def test_rows_are_followed_through_collate_and_hook(tmp_path, name):
    callback = scoring()
    data = loader(collate_fn=lambda items: torch.utils.data.default_collate(items[::-1]))
    fit(tmp_path, callback, hooked(CHANGES[name]), data, watch=False, max_epochs=2)
    assert_own_scores(callback, at_least=42)


def test_rows_that_cannot_be_followed_warn(tmp_path):
    class Reordering(Linear):
        def training_step(self, batch, batch_idx):
            untraceable = [torch.tensor(each.tolist()) for each in permuted(*batch)]
            return super().training_step(untraceable, batch_idx)

    with pytest.warns(UserWarning, match="cannot tell whether the batch-transfer hooks"):
        fit(tmp_path, quiet(), hooked(lambda *batch: [torch.tensor(x.tolist()) for x in batch]))
    with pytest.warns(UserWarning, match="saw the label of a sample change"):
        fit(tmp_path, quiet(), Reordering())


def test_random_binary_labels_are_assumed_without_a_warning(tmp_path):
    class Pairs(Linear):
        def loss(self, logits, y):
            return super().loss(logits[:, :2], (y + torch.randint(2, y.shape)) % 2)

    fit(tmp_path, callback := quiet(), Pairs())
    assert "meant to vary" in callback.findings[0].details
    fit(tmp_path, callback := quiet())
    assert "meant to vary" not in callback.findings[0].details


def test_a_failing_hook_leaves_no_mode_active(tmp_path):
    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, quiet(), hooked(lambda *_: 1 / 0))
    assert _get_current_function_mode() is None


@pytest.mark.parametrize("same_object", [False, True])
def test_a_new_chunk_of_the_same_length_gets_new_scores(tmp_path, same_object):
    class Chunks(Linear):
        def train_dataloader(self):
            if not (same_object and self.current_epoch):
                self.data = Clusters()
            self.data.x += self.current_epoch
            return DataLoader(self.data, B)

    callback, module = scoring(), Chunks()
    with pytest.warns(UserWarning, match="the samples differ"):
        trainer(tmp_path, callbacks=[callback], reload_dataloaders_every_n_epochs=1).fit(module)
    assert_own_scores(callback, module.data, at_least=20)


def test_resuming_on_other_data_gets_new_scores(tmp_path):
    fit(tmp_path, scoring(), max_epochs=2)[2].save_checkpoint(tmp_path / "end.ckpt")
    callback, data = scoring(), loader()
    data.dataset.x += 1
    with pytest.warns(UserWarning, match="the samples differ"):
        fit(tmp_path, callback, data=data, ckpt_path=tmp_path / "end.ckpt")
    assert_own_scores(callback, data.dataset, at_least=20)


@pytest.mark.parametrize("generator", [None, torch.Generator()])
def test_random_augmentation_is_not_other_data(tmp_path, generator):
    class Noisy(Clusters):
        def __getitem__(self, i):
            index, x, y = super().__getitem__(i)
            return index, x + torch.rand(5, generator=generator), y

    callback = quiet()
    fit(tmp_path, callback, data=DataLoader(Noisy(), B), reload_dataloaders_every_n_epochs=1)
    assert callback.run.sampler.table.never_drawn == 0


@pytest.mark.ranks
def test_refresh_and_monitors_on_data_that_only_workers_can_read(tmp_path):
    def trained(*others):
        callback, data = scoring(refresh_every_n_epochs=1), OpenedInWorkers(Clusters()).loader(B)
        module, _, _ = fit(tmp_path, callback, data=data, callbacks=others, max_epochs=2)
        assert_own_scores(callback)
        return module.layer.weight

    watching = monitor()
    assert torch.equal(trained(watching), trained())
    assert watching.noise_scale is not None


@pytest.mark.parametrize("size", [2, 5, 10])  # 5 is also the number of features
def test_selection_from_batches_that_hold_lists(tmp_path, size):
    class Stacking(Linear):
        def training_step(self, batch, batch_idx):
            meta, x, y = batch
            index = torch.stack([each["index"] for each in meta])
            return super().training_step((index, torch.stack(x), torch.tensor(y)), batch_idx)

    def collate(items):
        index, x, y = zip(*items, strict=True)
        return [{"index": each} for each in index], list(x), tuple(map(int, y))

    def trained(module, collate):
        callback = quiet(selection=InBatchSelection(start=0.0))
        fit(
            tmp_path,
            callback,
            module,
            loader(batch_size=size, collate_fn=collate),
            watch=False,
            max_epochs=1,
        )
        assert callback.run.num_trained < callback.run.num_rows
        return module.seen, module.layer.weight

    torch.testing.assert_close(trained(Stacking(), collate), trained(Linear(), None))


class Reloading(Linear):
    """From the second epoch on, shifts the features and has ``num`` samples. Rank 1 reorders its rows."""

    def __init__(self, shift, num=48):
        super().__init__()
        self.shift, self.num = shift, num

    def train_dataloader(self):
        self.data = Clusters(num=self.num if self.current_epoch else 48)
        self.data.x += self.shift * self.current_epoch
        return DataLoader(self.data, B)

    def on_after_batch_transfer(self, batch, dataloader_idx):
        return permuted(*batch) if self.global_rank else batch


def reload(folder, module, callback, **settings):
    trainer(folder, callbacks=[callback], reload_dataloaders_every_n_epochs=1, **settings).fit(
        module
    )
    return callback.run.sampler.table


def reload_on_a_rank(folder, rank):
    run, tables = partial(reload, folder, devices=2, strategy="ddp"), []
    with torchrun(rank, 2), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "PrioritySampling starts with new scores")
        for shifts in [(0, 0), (1, 1), (1, 0), (0, 1)]:
            table = run(module := Reloading(shifts[rank]), callback := scoring())
            tables.append((table.scores, table.measured_at))
            assert (table.measured_at < 0).any() == shifts[0]  # rank 0 decides on a reset
            if shifts[0] == shifts[1]:
                assert_own_scores(callback, module.data, at_least=20)
        with pytest.raises(ValueError, match=r"the same on all ranks, got \[48, 80\]"):
            run(Reloading(0, 80 if rank else 48), scoring())
    return tables


@pytest.mark.ranks
def test_ranks_trace_their_own_rows_and_reset_together(tmp_path):
    tables = run_ranks(partial(reload_on_a_rank, tmp_path), 2, tmp_path)
    torch.testing.assert_close(*tables, rtol=0, atol=0, equal_nan=True)


def test_new_preprocessing_does_not_stop_a_run_with_irreducible_losses(tmp_path):
    torch.save(torch.zeros(48), tmp_path / "losses.pt")
    callback = quiet(score="rho", irreducible_losses=str(tmp_path / "losses.pt"))
    with pytest.warns(UserWarning, match="the samples differ") as caught:
        reload(tmp_path, Reloading(1), callback)
    assert any("keeps `irreducible_losses`" in str(w.message) for w in caught)
