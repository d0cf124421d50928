"""Hogwild! on real processes: the steps in lockstep, the shared memory, and what holds in any order of updates."""

from __future__ import annotations

import multiprocessing
import time
import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import EMAWeightAveraging, LearningRateFinder
from support.strategy_training import (
    FORK,
    GLOBAL_BATCH,
    NUM_BATCHES,
    Run,
    flat,
    loader,
    samples,
    sgd,
    spread,
)
from support.training import Regression, loss_of, network, trainer
from support.waiting import wait_until
from torch.utils.data import DataLoader, Sampler, TensorDataset

from lightning_sgd import DiminishingLR, HogwildStrategy
from lightning_sgd._run.finding import full_text
from lightning_sgd.strategies.hogwild.hogwild import _is_finite
from lightning_sgd.strategies.hogwild.shared_model import InitialStates


def hogwild(**settings):
    return HogwildStrategy(**{**FORK, **settings})


def finals(run):
    return [record["final"] for record in run.ranks]


def rounds(make, num_ranks, *, share_state, epochs=2):
    """The weights after every round in plain PyTorch: all gradients at the same weights, then a step for each."""
    net = network()
    optimizers = [make(net.parameters()) for _ in range(1 if share_state else num_ranks)]
    x, y = samples().tensors
    trace = []
    for step in range(epochs * NUM_BATCHES):
        begin = step % NUM_BATCHES * GLOBAL_BATCH
        gradients = []
        for rank in range(num_ranks):
            mine = slice(begin + rank, begin + GLOBAL_BATCH, num_ranks)
            loss = loss_of(net, (x[mine], y[mine]))
            gradients.append(torch.autograd.grad(loss, list(net.parameters())))
        for rank, gradient in enumerate(gradients):
            for param, part in zip(net.parameters(), gradient, strict=True):
                param.grad = part
            optimizers[rank % len(optimizers)].step()
        trace.append(flat(net))
    return trace


OPTIMIZERS = {
    "momentum": partial(torch.optim.SGD, lr=0.05, momentum=0.9, nesterov=True),
    "dampening": partial(torch.optim.SGD, lr=0.05, momentum=0.9, dampening=0.5, weight_decay=0.1),
    "Adam": partial(torch.optim.Adam, lr=0.01, amsgrad=True),
    "AdamW": partial(torch.optim.AdamW, lr=0.01),
    "Adagrad": partial(torch.optim.Adagrad, lr=0.05),
}


@pytest.mark.ranks
@pytest.mark.parametrize("num_ranks", [2, 4])
def test_in_lockstep_every_rank_steps_on_gradients_of_the_same_weights(tmp_path, num_ranks):
    run = Run(tmp_path, hogwild(lockstep=True), Regression(sgd), ranks=num_ranks)
    expected = rounds(sgd, num_ranks, share_state=False)
    for record in run.ranks:
        assert all(map(torch.equal, record["trace"], expected))


@pytest.mark.ranks
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_shared_state_is_that_of_one_optimizer(tmp_path, name):
    # `step` included: bias corrections of Adam count the updates of all ranks.
    make = OPTIMIZERS[name]
    run = Run(tmp_path, hogwild(lockstep=True, share_optimizer_state=True), Regression(make))
    expected = rounds(make, 2, share_state=True)
    assert not torch.allclose(expected[-1], rounds(make, 2, share_state=False)[-1], atol=1e-4)
    for record in run.ranks:
        for ours, theirs in zip(record["trace"], expected, strict=True):
            torch.testing.assert_close(ours, theirs, rtol=1e-6, atol=1e-7)
    first, second = (record["optimizers"][0]["state"] for record in run.ranks)
    assert all(torch.equal(first[i][key], second[i][key]) for i in first for key in first[i])


def is_shared(tensor, trainer):
    """Whether rank 0 sees what rank 1 writes to the tensor."""
    strategy, before = trainer.strategy, tensor.detach().clone()
    strategy.barrier()
    if trainer.global_rank == 1:
        tensor.data.fill_(torch.nan)
    strategy.barrier()
    seen = strategy.broadcast(bool(tensor.isnan().all()))
    tensor.data.copy_(before)
    strategy.barrier()
    return seen


class Memory(Callback):
    """Tries on every rank whether the others see what it writes."""

    def __init__(self, folder):
        self.folder = folder

    def on_train_batch_end(self, trainer, pl_module, outputs, batch, batch_idx):
        if trainer.global_step != 2:
            return
        rank, bias = trainer.global_rank, pl_module.net[2].bias
        seen = {
            "shared": [is_shared(param, trainer) for param in pl_module.parameters()],
            "gradients": [is_shared(param.grad, trainer) for param in pl_module.parameters()],
        }
        trainer.strategy.barrier()
        if rank == 1:
            with torch.no_grad():
                bias.fill_(7.0)
        trainer.strategy.barrier()
        seen["value"] = bias.item()
        trainer.strategy.barrier()
        torch.save(seen, f"{self.folder}/seen.{rank}")

    def on_fit_end(self, trainer, pl_module):
        # Each process has a copy of its own again.
        assert not any(is_shared(param, trainer) for param in pl_module.parameters())


@pytest.mark.ranks
@pytest.mark.parametrize("start_method", ["fork", "forkserver"])
def test_all_ranks_see_one_model_and_keep_their_gradients(tmp_path, start_method):
    strategy = hogwild(start_method=start_method)
    run = Run(tmp_path, strategy, callbacks=[Memory(tmp_path)])
    for rank in range(2):
        seen = torch.load(f"{tmp_path}/seen.{rank}")
        assert seen == {"shared": [True] * 4, "gradients": [False] * 4, "value": 7.0}
    assert spread(finals(run)) == 0
    assert torch.equal(flat(run.module), finals(run)[0])
    assert run.trainer.global_step == 14
    assert run.trainer.current_epoch == 2


class Constant(Regression):
    """Its gradient is one in every entry, whatever the weights are."""

    def training_step(self, batch, batch_idx):
        return sum(param.sum() for param in self.parameters())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


@pytest.mark.ranks
def test_hardly_any_update_is_lost_and_none_counts_twice(tmp_path):
    data = DataLoader(TensorDataset(torch.zeros(2000, 1)), batch_size=2)
    run = Run(tmp_path, hogwild(), Constant(sgd), data=data, max_epochs=1)
    steps = sum(record["num_steps"] for record in run.ranks)
    assert steps == 1000
    moved = (flat(Constant(sgd)) - finals(run)[0]) / 0.5
    assert moved.max() <= steps * (1 + 1e-5)
    assert moved.min() >= 0.95 * steps


class Table(Regression):
    """Every sample has a row of its own in a sparse table, so that no two ranks write to the same place."""

    def __init__(self, num_rows, lr=0.1):
        super().__init__(sgd)
        self.net = torch.nn.Embedding(num_rows, 3, sparse=True)
        torch.nn.init.ones_(self.net.weight)
        self.lr = lr

    def training_step(self, batch, batch_idx):
        return (self.net(batch[0]) ** 2).sum() / 2

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


class OwnRows(Sampler):
    """Deals every second row to each of two ranks, the same ones in every epoch.

    Lightning's own sampler shuffles anew, and ranks do not wait for each other between epochs: a row of a slow rank
    would already be that of a faster one.
    """

    def __iter__(self):
        return iter(range(torch.distributed.get_rank(), 400, 2))

    def __len__(self):
        return 200


@pytest.mark.ranks
@pytest.mark.oracle
def test_updates_of_different_rows_are_exact_in_any_order(tmp_path):
    data = DataLoader(TensorDataset(torch.arange(400)), batch_size=4, sampler=OwnRows())
    settings = {"max_epochs": 3, "use_distributed_sampler": False}
    run = Run(tmp_path, hogwild(), Table(400), data=data, **settings)
    row = torch.ones(3)
    for _ in range(3):  # each sample once per epoch, on one of the ranks
        row = row.add(row, alpha=-0.1)
    assert [record["num_steps"] for record in run.ranks] == [150, 150]
    assert torch.equal(finals(run)[0], row.repeat(400))


class Slow(Callback):
    """Rank 1 pauses in mid-epoch until rank 0 has finished; records when each batch ends."""

    def __init__(self, folder):
        self.folder, self.times, self.sent = folder, [], 0.0

    def on_train_batch_end(self, trainer, *_):
        if (trainer.global_rank, len(self.times)) == (1, 20):
            wait_until((self.folder / "finished").exists)
        self.times.append(time.monotonic())
        if trainer.is_last_batch:
            (self.folder / "finished").touch()
        self.sent = trainer.strategy.traffic.num_bytes

    def on_fit_end(self, trainer, pl_module):
        record = {"times": self.times, "sent": self.sent}
        torch.save(record, f"{self.folder}/times.{trainer.global_rank}")


@pytest.mark.ranks
def test_within_an_epoch_nobody_waits_and_nothing_is_sent(tmp_path):
    data = DataLoader(TensorDataset(torch.arange(320)), batch_size=4)
    settings = {"data": data, "max_epochs": 1, "callbacks": [Slow(tmp_path)]}
    run = Run(tmp_path, hogwild(), Table(320), **settings)
    fast, slow = (torch.load(f"{tmp_path}/times.{rank}") for rank in range(2))
    assert len(fast["times"]) == len(slow["times"]) == 40
    assert fast["times"][-1] < slow["times"][20]
    assert fast["sent"] == slow["sent"] == 0
    # All the same the end has the updates of both.
    assert torch.equal(finals(run)[0], torch.full((960,), 0.9))


class Validated(Regression):
    """Logs a loss of validation, with statistics of batches in between."""

    def __init__(self):
        super().__init__(sgd)
        self.net.insert(1, torch.nn.BatchNorm1d(8))

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", loss_of(self.net, batch), sync_dist=True)


@pytest.mark.ranks
@pytest.mark.parametrize("share_buffers", [False, True])
def test_validation_and_the_end_have_one_model(tmp_path, share_buffers):
    strategy = hogwild(share_buffers=share_buffers)
    settings = {"val": loader(2), "val_check_interval": 2, "num_sanity_val_steps": 1}
    run = Run(tmp_path, strategy, Validated(), callbacks=[Slow(tmp_path)], **settings)
    for models in zip(*(record["validated"] for record in run.ranks), strict=True):
        assert spread(models) == 0
    assert len(run.ranks[0]["validated"]) == 6
    for first, second in zip(*(record["buffers"] for record in run.ranks), strict=True):
        assert torch.equal(first, second)
    num_batches = run.ranks[0]["buffers"][2]
    # With private buffers the mean of 14 and 14, with shared ones all 28, or a few less.
    assert (num_batches > 20) == share_buffers


@pytest.mark.ranks
def test_averages_of_callbacks_end_as_one_model(tmp_path):
    """Each rank has an average of its own, and puts it in place when others may still train."""
    averages = EMAWeightAveraging(decay=0.5)
    settings = {"callbacks": [Slow(tmp_path), averages], "val": loader(2)}
    run = Run(tmp_path, hogwild(), Validated(), **settings)
    assert spread(finals(run)) == 0
    last = run.ranks[0]["trace"][-1]
    assert not torch.equal(finals(run)[0], last)


class Searched(Validated):
    lr = 0.1

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


@pytest.mark.ranks
def test_a_finder_may_train_before(tmp_path):
    finder = LearningRateFinder(num_training_steps=5, early_stop_threshold=None, update_attr=False)
    settings = {"callbacks": [finder], "val": loader(2), "enable_checkpointing": True}
    run = Run(tmp_path, hogwild(), Searched(), **settings)
    assert spread(finals(run)) == 0
    assert run.ranks[0]["num_steps"] == 14
    assert torch.equal(*(record["buffers"][0] for record in run.ranks))


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore::lightning_sgd.OutsideIntendedUseWarning")
@pytest.mark.oracle
def test_a_filter_writes_one_part_of_each_gradient(tmp_path):
    num_weights = flat(Constant(sgd)).numel()
    run = Run(tmp_path, hogwild(update_filter=4), Constant(sgd), ranks=1)
    before = flat(Constant(sgd))
    for after in run.ranks[0]["trace"]:
        moved = (before - after) / 0.5
        assert int((moved.abs() > 1e-3).sum()) in (num_weights // 4, num_weights // 4 + 1)
        assert float(moved.max()) == pytest.approx(4, abs=1e-4)
        before = after


class Scheduled(Regression):
    def __init__(self, **settings):
        super().__init__(partial(torch.optim.SGD, lr=0.1))
        self.settings = {"mu": 0.5, "L": 1.0, "theorem": "hogwild", **settings}

    def configure_optimizers(self):
        optimizer = self.make(self.parameters())
        schedule = DiminishingLR(optimizer, **self.settings)
        return [optimizer], [{"scheduler": schedule, "interval": "step"}]


@pytest.mark.ranks
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, "has `num_processes` = 1, but the run has 2 processes: set it to 2"),
        (
            {"num_processes": 2, "max_delay": 1},
            r"staleness reached \d+ updates, .* assumes at most 1: set",
        ),
    ],
)
def test_a_schedule_for_other_delays_is_named(tmp_path, settings, message):
    # Warnings are errors here, also in the processes. Rank 0 is the slow one, so that it misses many updates.
    begun = multiprocessing.RawArray("i", 2)

    class SlowFirst(Callback):
        def on_before_backward(self, trainer, *_):
            begun[trainer.global_rank] += 1
            wait_until(lambda: begun[0] >= 1 if trainer.global_rank else begun[1] >= 5)

    with pytest.raises(Exception, match=message):
        Run(tmp_path, hogwild(), Scheduled(**settings), callbacks=[SlowFirst()])


@pytest.mark.ranks
def test_the_number_of_processes_can_be_that_of_the_strategy(tmp_path):
    run = trainer(tmp_path, strategy=hogwild(num_processes=3))
    assert run.num_devices == run.world_size == 3
    with pytest.raises(Exception, match="`devices` = 2 has no effect when `num_processes` is set"):
        Run(tmp_path, hogwild(num_processes=1), ranks=2)


class Replacing(Callback):
    def on_train_batch_end(self, trainer, pl_module, *_):
        if trainer.global_step == 3:
            pl_module.net[2].bias.data = torch.zeros(1)


class Cumulative(Regression):
    def __init__(self):
        super().__init__(sgd)
        self.net.insert(1, torch.nn.BatchNorm1d(8, momentum=None))


class Unfreezing(Regression):
    """The last layer is trained from the second step on."""

    def configure_optimizers(self):
        return self.make(self.net[0].parameters())

    def on_train_batch_start(self, batch, batch_idx):
        if batch_idx == 1:
            self.optimizers().add_param_group({"params": list(self.net[2].parameters())})


@pytest.mark.ranks
@pytest.mark.parametrize(
    ("settings", "module", "callbacks", "message"),
    [
        (
            {},
            None,
            [Replacing()],
            r"`model` to be in shared memory, got new storage for net\.2\.bias",
        ),
        ({"share_buffers": True}, Cumulative(), [], r"`share_buffers` to be False with cumulative"),
        (
            {"share_optimizer_state": True},
            Regression(partial(torch.optim.RMSprop, lr=0.1)),
            [],
            r"`optimizer` to be SGD, Adam, AdamW or Adagrad .*, got RMSprop\. Set",
        ),
        (
            {"share_optimizer_state": True},
            Unfreezing(sgd),
            [],
            "`share_optimizer_state` to be False when parameters are added to an optimizer",
        ),
    ],
    ids=["replaced", "cumulative", "optimizer", "newcomers"],
)
def test_what_cannot_be_shared_is_refused(tmp_path, settings, module, callbacks, message):
    with pytest.raises(Exception, match=message):
        Run(tmp_path, hogwild(**settings), module, callbacks=callbacks)


def test_devices_other_than_cpus_are_refused():
    strategy = hogwild()
    strategy.parallel_devices = [torch.device("cuda", 0), torch.device("cuda", 1)]
    with pytest.raises(
        ValueError, match=r"`accelerator` to be 'cpu' with HogwildStrategy, got \['"
    ):
        strategy._configure_launcher()


def test_windows_is_rejected(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("sys.platform", "win32")
        with pytest.raises(ValueError, match=r"HogwildStrategy, got 'win32'\. .*LocalSGDStrategy"):
            HogwildStrategy()


def test_shared_buffers_in_lockstep_are_refused():
    with pytest.raises(
        ValueError, match=r"`share_buffers` to be False in lockstep, got True\. Concurrent"
    ):
        hogwild(lockstep=True, share_buffers=True)


@pytest.mark.ranks
def test_too_little_memory_is_told_with_the_bytes(tmp_path, monkeypatch):
    from lightning_sgd.strategies.hogwild import shared_memory

    usage = shared_memory.shutil.disk_usage("/")._replace(free=64_000)
    monkeypatch.setattr(shared_memory.shutil, "disk_usage", lambda _: usage)
    message = r"with 120\.3 kB of space for shared tensors, got 64\.0 kB free\. Start the"
    with pytest.raises(Exception, match=message):
        Run(tmp_path, hogwild(), Table(10_000))


def test_sharing_the_state_of_fused_sgd_with_dampening_is_rejected():
    with pytest.raises(ValueError, match="`fused` to be False for SGD with dampening"):
        InitialStates([OPTIMIZERS["dampening"](network().parameters(), fused=True)])


@pytest.mark.ranks
def test_only_the_origin_of_a_nan_reports_it(tmp_path):
    class Poisoned(Regression):
        def training_step(self, batch, batch_idx):
            is_bad = (self.global_rank, self.global_step) == (1, 3)
            return super().training_step(batch, batch_idx) * (torch.nan if is_bad else 1)

        def on_train_epoch_end(self):
            if self.global_rank == 0:  # stored before the end, for a job that is killed
                (finding,) = self.trainer.strategy.findings
                assert (finding.code, finding.values) == ("diverged", {"rank": 1, "step": 4})

        def on_fit_end(self):
            said = [*(w.message for w in caught), full_text(self.trainer.strategy._make_findings())]
            torch.save([str(each) for each in said], tmp_path / f"said.{self.global_rank}")

    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("always", ".*non-finite")
        Run(tmp_path, hogwild(lockstep=True), Poisoned(sgd))
    (closing,), (warning, _) = (torch.load(tmp_path / f"said.{rank}") for rank in (0, 1))
    assert "Rank 1 applied a non-finite gradient of `net.0.weight` in its step 4" in warning
    assert "Rank 1 corrupted the model" in closing


@pytest.mark.parametrize("poisoned", [0, 1], ids=["input", "output gradient"])
def test_one_row_and_column_reveal_a_nan_in_a_large_layer(poisoned):
    layer, factors = torch.nn.Linear(300, 300), torch.zeros(2, 4, 300)
    factors[poisoned, 2, 123] = torch.inf
    layer(factors[0]).backward(factors[1])
    assert not _is_finite(layer.weight.grad, in_full=False)
    assert _is_finite(layer.weight.grad.nan_to_num(), in_full=False)
