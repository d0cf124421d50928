"""Processes that fail while nobody waits for them: noticed in seconds, named, and without a trace in memory."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from support.failing import Failing, killed, raises, stopped
from support.rank_processes import run_as_torchrun
from support.strategy_training import FORK, flat, loader
from support.training import trainer
from support.waiting import HANG_SECONDS, HANG_TIMEOUT, short_timeout, wait_until
from support.warm_python import start
from torch.multiprocessing import ProcessExitedException, ProcessRaisedException

from lightning_sgd import HogwildStrategy
from lightning_sgd.strategies._checkpoints.contents import KEY
from lightning_sgd.strategies.hogwild import shared_memory

pytestmark = [
    pytest.mark.drill,
    pytest.mark.ranks,
    # Lightning looks for an earlier checkpoint of this kind.
    pytest.mark.filterwarnings("ignore:.*was called without a model:UserWarning"),
    pytest.mark.filterwarnings("ignore:.*there is no last checkpoint available:UserWarning"),
    # The loader of these tests forgets its position.
    pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint"),
]
SCRIPT = Path(__file__).resolve().parents[2] / "support" / "train_script.py"


@pytest.fixture
def memory(tmp_path, monkeypatch):
    """A folder in place of the one in memory, which other tests use at the same time; empty at the end."""
    folder = tmp_path / "memory"
    folder.mkdir()
    monkeypatch.setattr(shared_memory, "MEMORY", str(folder))
    yield folder
    assert list(folder.iterdir()) == []


class Diary(Callback):
    """Writes down which processes train, and whether one of them reached the last epoch."""

    def __init__(self, folder):
        self.folder = folder

    def on_train_batch_start(self, trainer, *_):
        (self.folder / f"pid.{trainer.global_rank}").write_text(str(os.getpid()))
        if trainer.current_epoch == trainer.max_epochs - 1:
            (self.folder / "finished").touch()
        time.sleep(1e-3)


def is_running(file):
    with suppress(ProcessLookupError):
        os.kill(int(file.read_text()), 0)
        return True
    return False


def train(folder, module, epochs=10_000, timeout=HANG_SECONDS, **settings):
    """Train for longer than a test may take, unless told otherwise."""
    wait = {"timeout": timedelta(seconds=timeout)}
    strategy = HogwildStrategy(**{**FORK, **wait, **settings.pop("strategy", {})})
    callbacks = [Diary(folder), *settings.pop("callbacks", [])]
    quiet = trainer(
        folder,
        devices=2,
        strategy=strategy,
        callbacks=callbacks,
        use_distributed_sampler=False,
        **{"max_epochs": epochs, **settings},
    )
    quiet.fit(module, loader(2))
    return flat(module)


@pytest.mark.parametrize(
    ("happens", "error", "message"),
    [
        (killed, ProcessExitedException, "process 1 terminated with signal SIGKILL"),
        (raises, ProcessRaisedException, "Process 1 terminated .*ValueError: the data are gone"),
    ],
)
def test_a_process_that_fails_ends_the_training(tmp_path, memory, happens, error, message):
    with pytest.raises(error, match=rf"(?s){message}"):
        train(tmp_path, Failing(happens, step=40))
    pids = sorted(tmp_path.glob("pid.*"))
    assert not (tmp_path / "finished").exists()
    assert not any(map(is_running, pids))


@pytest.mark.parametrize(
    ("happens", "message"),
    [
        (killed, "Rank 1 does not answer: killed, stopped, or unreachable."),
        (raises, "Rank 1 raised ValueError: the data are gone."),
    ],
)
def test_the_others_name_a_rank_that_fails(tmp_path, memory, happens, message):
    def work(rank):
        train(tmp_path, Failing(happens, step=40), strategy={"start_method": "popen"})

    first, _ = run_as_torchrun(work, 2, tmp_path)
    assert message in first.error
    assert not (tmp_path / "finished").exists()
    assert first.seconds < HANG_SECONDS


def test_a_process_that_stands_still_is_given_up_at_the_end(tmp_path, memory):
    settings = {"strategy": {"start_method": "popen"}, "epochs": 20, "timeout": short_timeout()}

    def work(rank):
        train(tmp_path, Failing(stopped, step=40), **settings)

    def bury(processes):
        processes[0].join(HANG_SECONDS)
        os.kill(processes[1].pid, signal.SIGKILL)

    first, _ = run_as_torchrun(work, 2, tmp_path, meanwhile=bury)
    assert "Rank 1 does not answer: killed, stopped, or unreachable." in first.error


class Signal(Callback):
    """Sends a signal to its own process, on one rank, at one step."""

    def __init__(self, number, rank):
        self.number, self.rank = number, rank

    def on_before_backward(self, trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (self.rank, 40):
            os.kill(os.getpid(), self.number)


@pytest.mark.parametrize(
    ("number", "rank", "error"),
    [
        (signal.SIGTERM, 0, "SIGTERMException: 143"),
        (signal.SIGTERM, 1, "SIGTERMException: 143"),
        (signal.SIGINT, 1, "SystemExit: 1"),
    ],
)
def test_all_stop_after_the_same_step_and_can_go_on(tmp_path, memory, number, rank, error):
    def work(rank_, resume=None):
        saving = [Signal(number, rank), OnExceptionCheckpoint(tmp_path)]
        settings = {"callbacks": saving, "enable_checkpointing": True}
        train(tmp_path, Failing(raises, rank=None), strategy={"start_method": "popen"}, **settings)

    stopped = run_as_torchrun(work, 2, tmp_path)
    assert [outcome.error for outcome in stopped] == [error] * 2
    file = tmp_path / "on_exception.ckpt"
    saved = torch.load(file, weights_only=True)
    loops = [part["loops"]["fit_loop"] for part in saved[KEY]["ranks"]]
    for loop in loops:  # each rank has read its own samples
        del loop["state_dict"]["lightning_sgd_positions"][0]["last_sample"]
    assert loops[0] == loops[1]
    assert 40 < saved["global_step"] < 100

    def go_on(rank_):
        strategy = HogwildStrategy(timeout=HANG_TIMEOUT)
        settings = {"max_epochs": -1, "max_steps": saved["global_step"] + 5}
        settings["use_distributed_sampler"] = False
        quiet = trainer(tmp_path, devices=2, strategy=strategy, **settings)
        module = Failing(raises, rank=None)
        quiet.fit(module, loader(2), ckpt_path=file)
        return quiet.global_step, flat(module)

    (steps, weights), (_, others) = (
        outcome.result for outcome in run_as_torchrun(go_on, 2, tmp_path)
    )
    assert steps == saved["global_step"] + 5
    assert torch.equal(weights, others)


def test_ctrl_c_in_a_terminal_ends_all_processes(tmp_path):
    """It reaches the process that called ``fit`` and those that it has started."""
    settings = '--settings={"HogwildStrategy": {"start_method": "fork"}}'
    options = "--strategies", "HogwildStrategy", settings, "--epochs", "10000"
    process = start(SCRIPT, tmp_path, *options, stdout=None)
    wait_until((tmp_path / "HogwildStrategy" / "last.ckpt").exists)
    os.killpg(process.pid, signal.SIGINT)
    try:
        assert process.wait(HANG_SECONDS) == 1
        with pytest.raises(ProcessLookupError):
            os.killpg(process.pid, 0)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
