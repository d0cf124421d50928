"""A data loader fails after a signal: all ranks still save, and the message says what that costs."""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import warnings
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback, OnExceptionCheckpoint
from lightning.pytorch.plugins.environments import SLURMEnvironment
from support.preempted_job import enter_slurm, fake_scontrol
from support.rank_processes import run_as_torchrun
from support.training import trainer
from support.waiting import HANG_TIMEOUT, is_running, wait_until
from support.watching import assert_equal
from torch.utils.data import DataLoader, Dataset, IterableDataset

from lightning_sgd import (
    HardSampleMonitor,
    LocalSGDStrategy,
    PrioritySampling,
    ResumableDataLoader,
    ShardedStepStrategy,
)
from lightning_sgd._lightning.fetching import Source
from lightning_sgd._lightning.launchers import _run_until_signal
from lightning_sgd.strategies._checkpoints.contents import KEY
from lightning_sgd.strategies._stopping import failed_loaders, preemption


class Clips(Dataset):
    """Each sample is its index. It cannot be read while a file exists."""

    def __init__(self, broken, length=8):
        self.broken = broken
        self.length = length

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        if self.broken.exists():
            raise OSError("the decoder is gone")
        return {"x": torch.tensor([float(index)])}


class Stream(IterableDataset):
    def __init__(self, clips):
        self.clips = clips

    def __iter__(self):
        return map(self.clips.__getitem__, range(len(self.clips)))


class Model(LightningModule):
    """Takes its batches apart, and calls a function in each of them."""

    def __init__(self, in_batch=int):
        super().__init__()
        self.net = torch.nn.Linear(1, 1)
        self.in_batch = in_batch
        self.seen = []

    def on_before_batch_transfer(self, batch, _):
        return batch.pop("x").neg_()

    def training_step(self, batch):
        self.seen.append(-int(batch[0]))
        self.in_batch(len(self.seen))
        return torch.nn.functional.mse_loss(self.net(batch), batch)

    def validation_step(self, batch):
        self.log("loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1e-4)


class Scheduled(Model):
    def configure_optimizers(self):
        assert self.trainer.estimated_stepping_batches  # which starts the loader early
        return super().configure_optimizers()


class Run:
    """One rank of a job whose signal comes when each rank is in a given batch, counted from 1 with validation."""

    def __init__(self, folder, rank):
        self.folder = folder
        self.rank = rank
        self.clips = Clips(folder / f"broken.{rank}")
        self.fail = self.clips.broken.touch
        self.number = signal.SIGTERM
        self.strategy = lambda: LocalSGDStrategy(8, timeout=HANG_TIMEOUT)
        self.module = Model
        folder.mkdir(exist_ok=True)

    def fit(self, model, loaders, callbacks=(), **settings):
        self.trainer = trainer(
            self.folder,
            devices=2,
            strategy=self.strategy(),
            callbacks=[*callbacks, OnExceptionCheckpoint(self.folder)],
            enable_checkpointing=True,
            **{"use_distributed_sampler": False, "num_sanity_val_steps": 0} | settings,
        )
        self.trainer.fit(model, *loaders)
        return model.seen

    def preempted(self, batches, failing):
        def in_batch(count):
            if count == batches[self.rank]:
                (self.folder / f"there.{self.rank}").touch()
                wait_until((self.folder / f"there.{1 - self.rank}").exists)
                signal.raise_signal(self.number)
                if self.rank in failing:
                    self.fail()

        return self.module(in_batch)

    def stop(self, batches, *loaders, failing=(1,), **settings):
        """Return the samples that this rank has seen, and the step that both ranks have saved."""
        model = self.preempted(batches, failing)
        with pytest.raises(SystemExit, match="143"):
            self.fit(model, loaders, **settings)
        (finding,) = (each for each in model.trainer.strategy.findings if each.code == "stopped")
        self.message = finding.summary
        self.saved = torch.load(self.folder / "on_exception.ckpt", weights_only=True)
        assert len(self.saved[KEY]["ranks"]) == 2
        self.clips.broken.unlink(missing_ok=True)
        return model.seen, self.saved["global_step"]


def a_straggler_skips_what_the_message_says(run):
    run.module = Scheduled
    seen, step = run.stop((5, 2), ResumableDataLoader(run.clips))
    assert (seen, step) == ([[0, 1, 2, 3, 4], [0, 1, 0, 0, 0]][run.rank], 5)
    assert "rank 1 failed after the signal (OSError: the decoder is gone)" in run.message
    assert "in place of 3 of its training batches" in run.message
    assert "skips as many batches of that epoch" in run.message
    resumed = run.fit(Scheduled(), [ResumableDataLoader(run.clips)])
    assert resumed == [*[[5, 6, 7], [2, 3, 4]][run.rank], *range(8)]


def the_other_rank_waits_in_a_round_that_ends_the_epoch(run):
    assert run.stop((2, 8), ResumableDataLoader(run.clips), failing=[0])[1] == 8
    assert run.fit(Model(), [ResumableDataLoader(run.clips)]) == list(range(8))


def a_plain_loader_catches_up_into_the_next_epoch(run):
    run.clips.length = 4
    seen, _ = run.stop((6, 2), DataLoader(run.clips))
    assert seen == [[0, 1, 2, 3, 0, 1], [0, 1, 0, 0, 0, 0]][run.rank]
    assert "skips as many batches of that epoch" in run.message
    assert run.fit(Model(), [DataLoader(run.clips)]) == [2, 3]


def a_stream_ends_where_that_of_the_other_rank_does(run):
    run.clips.length = 5
    assert run.stop((7, 1), DataLoader(Stream(run.clips)))[1] == 7
    assert run.trainer.current_epoch == 1
    assert run.trainer.fit_loop.epoch_loop.batch_progress.current.completed == 2


def ranks_that_fail_in_the_same_batch_lose_none(run):
    def collate(samples):
        if samples[0]["x"] == 3:
            torch.distributed.barrier()
            signal.raise_signal(signal.SIGTERM)
            raise OSError
        return {"x": samples[0]["x"][None]}

    assert run.stop((0, 0), ResumableDataLoader(run.clips, collate_fn=collate)) == ([0, 1, 2], 3)
    assert run.message.count("needed no further batch") == 2
    assert "accumulated" not in run.message
    assert run.fit(Model(), [ResumableDataLoader(run.clips)], max_epochs=1) == [3, 4, 5, 6, 7]


def gradients_are_accumulated_and_exchanged(run):
    run.strategy = lambda: ShardedStepStrategy(timeout=HANG_TIMEOUT)
    seen, step = run.stop((4, 4), DataLoader(run.clips), accumulate_grad_batches=3)
    assert (seen[4:], step) == ([[4, 5], [0, 0]][run.rank], 2)


def a_validation_that_is_left_costs_nothing(run):
    run.stop((13, 10), ResumableDataLoader(run.clips), DataLoader(run.clips))
    assert "needed no further batch" in run.message
    resumed = run.fit(Model(), [ResumableDataLoader(run.clips), DataLoader(run.clips)])
    assert resumed == list(range(8)) * 3


def no_rank_gets_a_first_validation_batch(run):
    seen, _ = run.stop((8, 8), DataLoader(run.clips), DataLoader(run.clips), failing=[0, 1])
    assert seen == list(range(8))


def a_validation_that_the_other_rank_has_finished_is_called_wrong(run):
    seen, _ = run.stop((16, 13), DataLoader(run.clips), DataLoader(Stream(run.clips)))
    assert seen[8:] == [list(range(8)), [0, 1, 2, 3, 4, 5, 0, 0]][run.rank]
    assert "validation metrics of step 8 are wrong" in run.message


def a_run_that_finishes_warns(run):
    with patch.object(preemption, "rank_zero_warn") as said:
        run.fit(run.preempted((8, 6), [1]), [DataLoader(run.clips)], max_epochs=1)
    assert said.call_args.args[0].endswith("in place of 2 of its training batches.")
    assert run.trainer.received_sigterm


def a_persistent_worker_dies_during_a_step(run):
    def kill():
        (worker,) = multiprocessing.active_children()
        subprocess.run(["sh", "-c", f"kill -9 {worker.pid}"], check=True)
        wait_until(lambda: not is_running(worker.pid))

    run.fail = kill
    run.clips.length = 3
    workers = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
    seen, _ = run.stop((5, 3), DataLoader(run.clips, **workers))
    assert seen == [[0, 1, 2, 0, 1], [0, 1, 2, 0, 0]][run.rank]


def the_ranks_of_priority_sampling_keep_equal_draws(run):
    def fit_arguments():
        sampling = PrioritySampling(warmup_epochs=0, save_figure=False)
        return {"callbacks": [sampling], "max_epochs": 1, "accumulate_grad_batches": 8}

    run.clips.length = 64
    loader = DataLoader(run.clips, 2, num_workers=1, multiprocessing_context="fork")
    assert run.stop((1, 1), loader, **fit_arguments())[1] == 1
    assert "repeated an earlier batch" in run.message
    states = [part["callbacks"].values() for part in run.saved[KEY]["ranks"]]
    assert_equal(*([x["sampler"] for x in each] for each in states), "the samplers")
    assert len(run.fit(Model(), [loader], **fit_arguments())) == 8


def a_repeated_batch_is_not_scored(run):
    run.clips.length = 32
    monitor = HardSampleMonitor(save_figure=False, max_overhead=None, every_n_steps=8)
    settings = {"callbacks": [monitor], "use_distributed_sampler": True}
    run.stop((8, 3), DataLoader(run.clips, 2), **settings)
    assert monitor.scores.isfinite().sum() == 2 * (8 + 3)


def a_requeued_job_stops(run):
    run.number = signal.SIGUSR1
    with patch.dict(os.environ):
        enter_slurm(run.rank)
        run.stop((8, 8), DataLoader(run.clips), plugins=[SLURMEnvironment()], max_epochs=9)
    assert run.message.startswith("The job was requeued")
    assert torch.load(run.folder / "hpc_ckpt_1.ckpt", weights_only=True)["global_step"] == 8


def signal_in(hook, rank):
    def send(running, *_):
        if running.global_rank == rank:
            signal.raise_signal(signal.SIGTERM)

    return [LambdaCallback(**{hook: send})]


def a_signal_in_the_sanity_check_stops_all_ranks(run):
    early = {"callbacks": signal_in("on_sanity_check_start", 1), "num_sanity_val_steps": 2}
    # The other rank trains until it hears of the signal, at most up to the first round.
    assert run.stop((0, 0), DataLoader(run.clips), DataLoader(run.clips), **early)[1] <= 8


def a_resumed_job_is_preempted_while_it_starts(run):
    run.clips.length = 32
    run.stop((3, 3), ResumableDataLoader(run.clips), failing=[])
    early = signal_in("on_train_start", run.rank)
    assert run.stop((0, 0), ResumableDataLoader(run.clips), callbacks=early) == ([], 3)
    assert run.fit(Model(), [ResumableDataLoader(run.clips)], max_epochs=1) == list(range(3, 32))


def a_run_without_training_shows_an_early_signal(run):
    early = {"callbacks": signal_in("on_sanity_check_start", run.rank), "num_sanity_val_steps": 2}
    before = signal.getsignal(signal.SIGTERM)
    run.fit(Model(), [DataLoader(run.clips)] * 2, max_epochs=0, **early)
    assert run.trainer.received_sigterm
    assert signal.getsignal(signal.SIGTERM) is before


def without_a_signal_the_error_is_raised(run):
    model = Model(lambda count: count == 3 and (torch.distributed.barrier(), run.fail()))
    with pytest.raises(OSError, match=r"^the decoder is gone$"):
        run.fit(model, [DataLoader(run.clips)])
    assert model.seen == [0, 1, 2]


SCENARIOS = [
    a_straggler_skips_what_the_message_says,
    the_other_rank_waits_in_a_round_that_ends_the_epoch,
    a_plain_loader_catches_up_into_the_next_epoch,
    a_stream_ends_where_that_of_the_other_rank_does,
    ranks_that_fail_in_the_same_batch_lose_none,
    gradients_are_accumulated_and_exchanged,
    a_validation_that_is_left_costs_nothing,
    no_rank_gets_a_first_validation_batch,
    a_validation_that_the_other_rank_has_finished_is_called_wrong,
    a_run_that_finishes_warns,
    a_persistent_worker_dies_during_a_step,
    the_ranks_of_priority_sampling_keep_equal_draws,
    a_repeated_batch_is_not_scored,
    a_requeued_job_stops,
    a_signal_in_the_sanity_check_stops_all_ranks,
    a_resumed_job_is_preempted_while_it_starts,
    a_run_without_training_shows_an_early_signal,
    without_a_signal_the_error_is_raised,  # last, since it aborts the process group
]


@pytest.mark.drill
@pytest.mark.ranks
def test_all_ranks_save_although_a_loader_fails(tmp_path, monkeypatch):
    fake_scontrol(tmp_path, monkeypatch)

    def work(rank):
        multiprocessing.current_process().daemon = False
        warnings.simplefilter("ignore")
        for scenario in SCENARIOS:
            scenario(Run(tmp_path / scenario.__name__, rank))

    assert [outcome.error for outcome in run_as_torchrun(work, 2, tmp_path)] == ["", ""]


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_single_rank_saves_too(tmp_path):
    clips = Clips(tmp_path / "broken")

    def collate(samples):
        if samples[0]["x"] == 3:
            signal.raise_signal(signal.SIGTERM)
            raise OSError
        return {"x": samples[0]["x"][None]}

    saving = {"callbacks": [OnExceptionCheckpoint(tmp_path)], "enable_checkpointing": True}
    saving["use_distributed_sampler"] = False
    run = trainer(tmp_path, strategy=LocalSGDStrategy(), **saving)
    model = Model()
    with suppress(OSError):
        run.fit(model, ResumableDataLoader(clips, collate_fn=collate))
    trainer(tmp_path, strategy=LocalSGDStrategy(), max_epochs=1, **saving).fit(
        model, ResumableDataLoader(clips)
    )
    assert model.seen == list(range(8))
    # A forked rank calls the hooks itself.
    assert not (tmp_path / "on_exception.ckpt").exists()
    run = trainer(tmp_path, strategy=LocalSGDStrategy(), **saving)
    run.strategy._launcher.launch = lambda fit, *args, trainer: _run_until_signal(
        trainer, fit, *args
    )
    with pytest.raises(SystemExit, match="143"):
        run.fit(Model(), ResumableDataLoader(clips, collate_fn=collate))
    assert torch.load(tmp_path / "on_exception.ckpt", weights_only=True)["global_step"] == 3


class Direct(Model):
    """Lightning's `global_step` stays 0."""

    def setup(self, stage):
        self.automatic_optimization = False

    def training_step(self, batch):
        self.manual_backward(super().training_step(batch))
        self.optimizers(use_pl_optimizer=False).step()


@pytest.mark.parametrize("module", [Model, Direct])
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_restart_replaces_the_checkpoint_only_after_a_step(tmp_path, module):
    file = tmp_path / "on_exception.ckpt"

    def fail_in(batch):
        saving = {"callbacks": [OnExceptionCheckpoint(tmp_path)], "enable_checkpointing": True}
        run = trainer(tmp_path, strategy=LocalSGDStrategy(), **saving)
        with pytest.raises(ZeroDivisionError):
            run.fit(module(lambda count: 1 / (batch - count)), DataLoader(Clips(tmp_path / "no")))
        return file.read_bytes()

    first = fail_in(3)
    assert fail_in(1) == first
    assert fail_in(2) != first


class Uncopyable:
    def clone(self):
        raise TypeError


@pytest.mark.parametrize(
    "batch",
    [
        torch.zeros(1).expand(2**28),
        torch.zeros(1, device="meta"),
        SimpleNamespace(dataset=[(0, 1)] * 2**14),
        Uncopyable(),
    ],
    ids=["large", "on a device", "many objects", "uncopyable"],
)
def test_a_batch_that_is_not_kept_is_loaded_anew_without_moving_the_loader(batch):
    loader = ResumableDataLoader(range(8), 2)
    running = iter(loader)
    next(running)
    next(running)
    source, loaders = Source(loader, True, 0), failed_loaders.FailedLoaders()
    loaders.keep(source, batch)
    assert loaders.replacement(source, 0).tolist() == [0, 1]
    assert loader.state_dict()["num_batches"] == 2


def test_keeping_a_batch_draws_no_random_number():
    class Augmented:
        def clone(self):
            return torch.rand(1)

    before = torch.get_rng_state()
    failed_loaders.FailedLoaders().keep(Source([], True, 0), Augmented())
    assert torch.get_rng_state().equal(before)
