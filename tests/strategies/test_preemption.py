"""Signals reach the ranks in different batches: all react after the same one, and the resumed run is exact."""

from __future__ import annotations

import os
import signal
import threading
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.plugins.environments import SLURMEnvironment
from support.callback_training import Classifier, digits
from support.once import once
from support.rank_processes import run_as_torchrun
from support.strategy_training import flat
from support.training import trainer
from support.waiting import HANG_SECONDS, HANG_TIMEOUT, is_running, wait_until

from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy, OverlapLocalSGDStrategy
from lightning_sgd.strategies._base.checkpoints.contents import KEY

pytestmark = [
    pytest.mark.drill,
    pytest.mark.ranks,
    # Lightning looks for an earlier checkpoint of this kind.
    pytest.mark.filterwarnings("ignore:.*was called without a model:UserWarning"),
    pytest.mark.filterwarnings("ignore:.*there is no last checkpoint available:UserWarning"),
]
STEPS = 12


class Signals(Callback):
    """Sends a signal to its own rank.

    Args:
        batches: By rank, the batch in which; ranks that are missing get none.
        number: Of the signal.
    """

    def __init__(self, batches, number=signal.SIGTERM):
        self.batches, self.number = batches, number

    def on_before_backward(self, trainer, *_):
        if trainer.global_step == self.batches.get(trainer.global_rank):
            os.kill(os.getpid(), self.number)


def train(make, folder, batches, resume=None, every=1, others=(), **settings):
    """What one rank does; returns its weights."""

    def work(rank):
        seed_everything(rank, verbose=False)
        strategy = make(start_method="popen", timeout=HANG_TIMEOUT, sigterm_every_n_batches=every)
        module = Classifier(dropout=0.1)
        quiet = trainer(
            folder,
            devices=2,
            strategy=strategy,
            max_epochs=-1,
            max_steps=STEPS,
            enable_checkpointing=True,
            limit_val_batches=0,
            callbacks=[Signals(batches), *others, OnExceptionCheckpoint(folder)],
            **settings,
        )
        quiet.fit(module, datamodule=digits(2), ckpt_path=resume)
        return flat(module)

    return work


@pytest.fixture
def through(make, plugin, tmp_path_factory):
    """Each rank's weights after a run without signals."""

    def run():
        folder = tmp_path_factory.mktemp("through")
        outcomes = run_as_torchrun(train(make, folder, {}), 2, folder)
        assert [outcome.error for outcome in outcomes] == ["", ""]
        return [outcome.result for outcome in outcomes]

    return once(tmp_path_factory, f"without-signals-{plugin.name}", run)


@pytest.mark.parametrize(
    ("batches", "every", "steps"),
    # From the step of the first signal to the last one that a rank can reach before it hears of that.
    [({0: 3, 1: 5}, 1, (4, 5)), ({1: 4}, 1, (5, 6)), ({0: 2, 1: 3}, 3, range(3, 9))],
    ids=["both, apart", "one alone", "seldom"],
)
@pytest.mark.compatible("SIGTERM to the ranks at different times")
def test_all_ranks_stop_after_the_same_step_and_resume_exactly(
    make, through, tmp_path, batches, every, steps
):
    stopped = run_as_torchrun(train(make, tmp_path, batches, every=every), 2, tmp_path)
    assert [outcome.error for outcome in stopped] == ["SIGTERMException: 143"] * 2
    assert_resumes(make, tmp_path, "on_exception.ckpt", steps, through)


def assert_resumes(make, folder, name, steps, through):
    """The checkpoint is of one of these steps and of both ranks, and leads to the uninterrupted weights."""
    saved = torch.load(folder / name, weights_only=True)
    assert saved["global_step"] in steps
    assert len({str(part["loops"]) for part in saved[KEY]["ranks"]}) == 1
    assert len(saved[KEY]["ranks"]) == 2
    resumed = run_as_torchrun(train(make, folder, {}, resume=folder / name), 2, folder)
    for ours, expected in zip(resumed, through, strict=True):
        assert ours.error == ""
        assert torch.equal(ours.result, expected)


@pytest.mark.parametrize("batches", [{0: 3, 1: 5}, {1: 4}], ids=["both, apart", "one alone"])
def test_ctrl_c_stops_all_ranks_together(make, through, tmp_path, batches):
    interrupt = Signals(batches, signal.SIGINT)
    stopped = run_as_torchrun(train(make, tmp_path, {}, others=[interrupt]), 2, tmp_path)
    # What Lightning makes of it.
    assert [outcome.error for outcome in stopped] == ["SystemExit: 1"] * 2
    steps = (4, 5) if 0 in batches else (5, 6)
    assert_resumes(make, tmp_path, "on_exception.ckpt", steps, through)


def test_a_second_ctrl_c_stops_at_once(make, tmp_path):
    twice = [Signals({1: 3}, signal.SIGINT), Signals({1: 3}, signal.SIGINT)]
    first, second = run_as_torchrun(train(make, tmp_path, {}, others=twice), 2, tmp_path)
    assert second.error == "SystemExit: 1"
    assert "Rank 1 raised KeyboardInterrupt" in first.error


def test_the_signal_of_slurm_writes_one_checkpoint_of_all_ranks(
    make, through, tmp_path, monkeypatch
):
    requests = fake_scontrol(tmp_path, monkeypatch)

    def work(rank):
        os.environ |= {"SLURM_PROCID": str(rank), "SLURM_LOCALID": str(rank), "SLURM_NODEID": "0"}
        os.environ |= {"SLURM_NTASKS": "2", "SLURM_NTASKS_PER_NODE": "2", "SLURM_JOB_ID": "7"}
        signals = Signals({0: 3, 1: 5}, signal.SIGUSR1)
        environment = SLURMEnvironment(auto_requeue=True)
        return train(make, tmp_path, {}, others=[signals], plugins=[environment])(rank)

    outcomes = run_as_torchrun(work, 2, tmp_path)
    for ours, expected in zip(outcomes, through, strict=True):
        assert ours.error == ""
        assert torch.equal(ours.result, expected), "the checkpoint changed the training"
    assert requests.read_text() == "requeue 7\n"
    assert_resumes(make, tmp_path, "hpc_ckpt_1.ckpt", (4, 5), through)


def fake_scontrol(folder, monkeypatch):
    """Put a program in the place of SLURM's that writes down what it is asked for; return that file."""
    file, program = folder / "requests", folder / "bin" / "scontrol"
    program.parent.mkdir()
    program.write_text(f'#!/bin/sh\necho "$@" >> {file}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(program.parent), prepend=os.pathsep)
    return file


def test_without_agreement_the_others_learn_who_stopped(make, tmp_path):
    first, second = run_as_torchrun(train(make, tmp_path, {1: 4}, every=0), 2, tmp_path)
    assert second.error.startswith("SIGTERMException")
    assert "Rank 1 raised SIGTERMException" in first.error


def test_a_handler_of_the_user_is_called_and_lightnings_comes_back(make, tmp_path):
    def work(rank):
        seen = []
        signal.signal(signal.SIGTERM, lambda *_: seen.append(rank))
        try:
            train(make, tmp_path, {0: 3})(rank)
        except SystemExit:
            os.kill(os.getpid(), signal.SIGTERM)
        return seen

    outcomes = run_as_torchrun(work, 2, tmp_path)
    assert [outcome.result for outcome in outcomes] == [[0, 0], [1]]


def test_a_signal_in_the_last_step_is_left_to_lightning(make, tmp_path):
    seen = {}

    class Late(Callback):
        def on_fit_end(self, trainer, pl_module):
            seen[trainer.global_rank] = trainer.received_sigterm

    def work(rank):
        train(make, tmp_path, {1: STEPS - 1}, others=[Late()])(rank)
        return seen[rank]

    outcomes = run_as_torchrun(work, 2, tmp_path)
    assert [outcome.error for outcome in outcomes] == ["", ""]
    assert outcomes[1].result


# The default of strategies with rounds: a report of progress in every eighth batch.

ROUNDS = {
    "local": partial(LocalSGDStrategy, period=8),
    "int4": partial(LocalSGDStrategy, period=8, compression="int4"),
    "overlap": partial(
        OverlapLocalSGDStrategy, period=4, compression="int4", outer_optimizer="delayed_average"
    ),
}
"""The first step that waits for another rank is the eighth."""


class Straggler(Callback):
    """Holds rank 1 in its second step until rank 0 is in a given one, counted from 1."""

    def __init__(self, folder, step):
        self.file, self.step = folder / "ahead", step

    def on_before_backward(self, trainer, *_):
        place = trainer.global_rank, trainer.global_step + 1
        if place == (0, self.step):
            self.file.touch()
        if place == (1, 2):
            wait_until(self.file.exists)


class UntilAgreed(Callback):
    """Holds rank 1 in its second step until its thread has answered a request to stop."""

    def on_before_backward(self, trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (1, 1):
            wait_until(lambda: trainer.strategy.shared_stop._agreement._stop_at)


def weights_without_signals(make, folder):
    folder.mkdir()
    return [each.result for each in run_as_torchrun(train(make, folder, {}), 2, folder)]


@pytest.mark.parametrize("kind", ROUNDS)
def test_with_all_defaults_a_step_between_rounds_waits_for_no_rank(tmp_path, kind):
    def work(rank):
        strategy, callbacks = ROUNDS[kind](timeout=HANG_TIMEOUT), [Straggler(tmp_path, 8)]
        settings = {"default_root_dir": tmp_path, "max_steps": STEPS, "log_every_n_steps": 2}
        run = Trainer(
            accelerator="cpu", devices=2, strategy=strategy, callbacks=callbacks, **settings
        )
        run.fit(
            Classifier(), datamodule=digits(8)
        )  # an epoch, after which ranks validate, is longer
        return run.global_step, [t.name for t in threading.enumerate() if t.name.endswith("(_run)")]

    for outcome in run_as_torchrun(work, 2, tmp_path):
        assert outcome.result == (STEPS, []), outcome.error


@pytest.mark.parametrize("kind", ROUNDS)
@pytest.mark.parametrize(
    ("batches", "ahead"),
    [({1: 1}, 8), ({0: 5}, 6)],
    ids=["the straggler, while the other waits in a round", "the rank that is ahead"],
)
def test_after_a_signal_the_straggler_catches_up(tmp_path, kind, batches, ahead):
    make = ROUNDS[kind]
    others = [Straggler(tmp_path, ahead) if 1 in batches else UntilAgreed(), Signals(batches)]
    stopped = run_as_torchrun(train(make, tmp_path, {}, every=None, others=others), 2, tmp_path)
    assert [outcome.error for outcome in stopped] == ["SIGTERMException: 143"] * 2
    through = weights_without_signals(make, tmp_path / "through")
    assert_resumes(make, tmp_path, "on_exception.ckpt", [ahead], through)


@pytest.mark.parametrize(
    ("number", "error"),
    [(signal.SIGTERM, "SIGTERMException: 143"), (signal.SIGINT, "SystemExit: 1")],
)
def test_ranks_that_exchange_in_every_step_stop_within_a_batch(tmp_path, number, error):
    make, others = partial(GossipPGAStrategy, period=3), [Signals({1: 4}, number)]
    stopped = run_as_torchrun(train(make, tmp_path, {}, every=None, others=others), 2, tmp_path)
    assert [outcome.error for outcome in stopped] == [error] * 2
    through = weights_without_signals(make, tmp_path / "through")
    assert_resumes(make, tmp_path, "on_exception.ckpt", (5, 6), through)


def test_sigterm_is_still_answered_after_the_signal_of_slurm(tmp_path, monkeypatch):
    requests, make = fake_scontrol(tmp_path, monkeypatch), partial(LocalSGDStrategy, period=3)

    def work(rank):
        os.environ |= {"SLURM_PROCID": str(rank), "SLURM_LOCALID": str(rank), "SLURM_NODEID": "0"}
        os.environ |= {"SLURM_NTASKS": "2", "SLURM_NTASKS_PER_NODE": "2", "SLURM_JOB_ID": "7"}
        others = [Signals({0: 1, 1: 3}, signal.SIGUSR1)]
        plugins = [SLURMEnvironment(auto_requeue=True)]
        return train(make, tmp_path, {1: 7}, every=None, others=others, plugins=plugins)(rank)

    assert [each.error for each in run_as_torchrun(work, 2, tmp_path)] == [
        "SIGTERMException: 143"
    ] * 2
    assert requests.read_text() == "requeue 7\n"
    through = weights_without_signals(make, tmp_path / "through")
    for name, steps in (("on_exception.ckpt", (8, 9)), ("hpc_ckpt_1.ckpt", (2, 3))):
        assert_resumes(make, tmp_path, name, steps, through)


def test_a_rank_that_has_finished_lets_the_signaled_straggler_finish(tmp_path):
    class Seen(Callback):
        def on_fit_end(self, trainer, pl_module):
            self.result = trainer.global_step, trainer.received_sigterm

    def work(rank):
        others = [Straggler(tmp_path, STEPS), Signals({1: 1}), seen := Seen()]
        train(partial(LocalSGDStrategy, period=None), tmp_path, {}, every=None, others=others)(rank)
        return seen.result

    for outcome in run_as_torchrun(work, 2, tmp_path):
        assert outcome.result == (STEPS, True), outcome.error


def test_a_signaled_rank_names_a_rank_that_was_killed(tmp_path):
    class Killed(Callback):
        def on_before_backward(self, trainer, *_):
            if trainer.global_rank == 1:
                (tmp_path / "new").write_text(str(os.getpid()))
                (tmp_path / "new").rename(tmp_path / "pid")
                os.kill(os.getpid(), signal.SIGKILL)
            wait_until((tmp_path / "pid").exists)
            wait_until(lambda: not is_running(int((tmp_path / "pid").read_text())))

    work = train(ROUNDS["local"], tmp_path, {0: 0}, every=None, others=[Killed()])
    first, _ = run_as_torchrun(work, 2, tmp_path, seconds=2 * HANG_SECONDS)
    assert "Rank 1 does not answer" in first.error
    assert first.seconds < HANG_SECONDS
