"""What a job needs between a signal and its end: loader workers that live on, whole weights, and time to save."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
import warnings
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from itertools import repeat
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from support.failing import Failing, raises
from support.preempted_job import signal_group
from support.rank_processes import run_as_torchrun
from support.strategy_training import FORK, loader, sgd
from support.training import Regression, batches, trainer
from support.waiting import HANG_TIMEOUT, is_running, wait_until
from torch.distributed import HashStore
from torch.utils.data import DataLoader, Dataset

from lightning_sgd import LocalSGDStrategy, ShardedStepStrategy
from lightning_sgd.strategies._comm.failures import ExchangeError
from lightning_sgd.strategies._comm.groups import of_this_attempt
from lightning_sgd.strategies._stopping import grace_period

pytestmark = [
    # Lightning looks for an earlier checkpoint of this kind.
    pytest.mark.filterwarnings("ignore:.*was called without a model:UserWarning"),
    pytest.mark.filterwarnings("ignore:.*there is no last checkpoint available:UserWarning"),
    pytest.mark.filterwarnings("ignore:.*exists and is not empty:UserWarning"),
]
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="workers are shielded only on Linux")


def shield(loader, folder):
    (grace := grace_period.GracePeriod()).shield_workers(trainer(folder), loader)
    return grace


def saving(folder, *callbacks, **settings):
    callbacks = [*callbacks, OnExceptionCheckpoint(folder)]
    settings = {"strategy": LocalSGDStrategy(), "enable_checkpointing": True} | settings
    return trainer(folder, callbacks=callbacks, **settings)


# Workers.


class Drawn(Dataset):
    def __len__(self):
        return 8

    def __getitem__(self, index):
        if index == 0 and torch.utils.data.get_worker_info():
            for number in signal.SIGTERM, signal.SIGINT:
                decoder = subprocess.Popen(["sleep", "60"])
                decoder.send_signal(number)
                assert decoder.wait() == -number
        return torch.rand(4), torch.tensor([float(os.environ.get("PREPARED", "0"))])


class Remembering(Regression):
    def training_step(self, batch, batch_idx):
        self.seen = [*getattr(self, "seen", []), torch.cat(batch, 1)]
        return super().training_step(batch, batch_idx)

    def on_train_epoch_end(self):
        data = self.trainer.train_dataloader
        if not isinstance(context := data.multiprocessing_context, OwnContext):
            DataLoader(data.dataset, num_workers=0, multiprocessing_context=context)


def prepare(_):
    os.environ["PREPARED"] = "1"


class OwnProcess(multiprocessing.Process):
    def run(self):
        prepare(None)
        super().run()


class OwnContext(type(multiprocessing.get_context())):
    Process = OwnProcess


@on_linux
@pytest.mark.ranks
@pytest.mark.parametrize(
    "settings",
    [
        {"multiprocessing_context": OwnContext()},
        {"worker_init_fn": prepare},
        {"persistent_workers": True},
    ],
    ids=["context", "init", "persistent"],
)
def test_workers_and_their_children_behave_as_without_the_strategy(tmp_path, settings):
    seen = []
    for strategy in ("auto", LocalSGDStrategy()):
        seed_everything(0, workers=True, verbose=False)
        data, model = DataLoader(Drawn(), 2, num_workers=2, **settings), Remembering(sgd)
        saving(tmp_path, strategy=strategy, use_distributed_sampler=False).fit(model, data)
        seen.append(torch.cat(model.seen))
        assert data.multiprocessing_context is settings.get("multiprocessing_context")
        assert torch.multiprocessing.Process is multiprocessing.Process
    assert torch.equal(*seen)
    assert seen[1][:, -1].all() == ("persistent_workers" not in settings)


@on_linux
@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_worker_that_is_still_starting_outlives_a_signal(tmp_path, method):
    def work(rank):
        multiprocessing.current_process().daemon = False
        os.setpgid(0, 0)
        signal.signal(signal.SIGTERM, lambda *_: None)
        data = DataLoader(range(40), 4, num_workers=1, multiprocessing_context=method)
        shield(SimpleNamespace(pipeline=[data]), tmp_path)
        found = iter(data)
        signal_group(os.getpid(), signal.SIGTERM)
        return torch.cat(list(found)).tolist()

    (outcome,) = run_as_torchrun(work, 1, tmp_path)
    assert (outcome.error, outcome.result) == ("", list(range(40)))


class Stuck(Dataset):
    def __init__(self, folder, ending):
        self.folder, self.ending = folder, ending

    def __len__(self):
        return 1

    def __getitem__(self, index):
        (self.folder / f"worker.{os.getpid()}").touch()
        if self.ending == "in native code":  # which keeps the GIL, and outlasts any signal
            sum(repeat(0))
        threading.Event().wait()


@on_linux
@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.parametrize("ending", ["terminate", "in native code", "SIGKILL"])
def test_a_worker_that_hangs_ends_with_its_rank(tmp_path, ending):
    def worker():
        return [int(file.suffix[1:]) for file in tmp_path.glob("worker.*")]

    def work(rank):
        multiprocessing.current_process().daemon = False
        shield(data := DataLoader(Stuck(tmp_path, ending), num_workers=1), tmp_path)
        found = iter(data)
        wait_until(worker)
        if ending == "SIGKILL":
            os.kill(os.getpid(), signal.SIGKILL)
        (child,) = multiprocessing.active_children()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # as when torch ends its workers
        child.terminate()
        child.join()
        return child.exitcode, len(found)

    (outcome,) = run_as_torchrun(work, 1, tmp_path)
    assert outcome.result == {"terminate": (0, 1), "in native code": (-9, 1)}.get(ending)
    wait_until(lambda: not is_running(*worker()))


@on_linux
def test_a_loader_that_was_replaced_is_freed(tmp_path):
    data = DataLoader(range(4), num_workers=1, multiprocessing_context="fork")
    grace = shield(data, tmp_path)
    gone = weakref.ref(data)
    del data
    gc.collect()
    assert gone() is None
    grace.remove()


@on_linux
def test_what_is_no_worker_process_is_left_alone(tmp_path, monkeypatch):
    def loop(index_queue, init_fn):
        pass

    # Python 3.14 defaults to forkserver, whose workers are not shielded.
    monkeypatch.setattr("multiprocessing.get_start_method", lambda: "fork")
    context = type("Threads", (OwnContext,), {"Process": threading.Thread})()
    data = DataLoader(range(4), num_workers=1, multiprocessing_context=context)
    grace = shield(SimpleNamespace(own=data, plain=DataLoader(range(4), num_workers=1)), tmp_path)
    others = [
        data.multiprocessing_context.Process(target=loop, args=(None, None)),
        *(torch.multiprocessing.Process(target=x, args=(1,)) for x in (None, max, prepare)),
    ]
    worker = torch.multiprocessing.Process(target=loop, args=(None, None))
    grace.remove()
    assert ["start" in vars(each) for each in (worker, *others)] == [True] + [False] * 4


# Half-updated weights.


class Interrupted(torch.optim.SGD):
    """Fails in its third step after the first parameter, as when a loader's worker dies or memory runs out."""

    num_steps, works_on_slices = 0, True

    @torch.no_grad()
    def step(self, closure):
        with torch.enable_grad():
            closure()
        self.num_steps += 1
        for param in self.param_groups[0]["params"]:
            param -= 0.1 * param.grad
            if self.num_steps == 3:
                raise RuntimeError("DataLoader worker is killed by signal")


def test_half_updated_weights_replace_no_checkpoint(make, tmp_path):
    class Earlier(Callback):
        def on_train_start(self, *_):
            file.write_bytes(b"whole")

    file = tmp_path / "on_exception.ckpt"
    run = saving(tmp_path, Earlier(), strategy=make(start_method="popen"))
    with (
        pytest.warns(UserWarning, match="not saved: the run has failed while it was updating"),
        pytest.raises(RuntimeError, match="killed by signal"),
    ):
        run.fit(Regression(Interrupted), batches())
    assert file.read_bytes() == b"whole"


def test_an_error_before_the_update_is_saved(tmp_path):
    class Raises(Callback):
        def on_before_optimizer_step(self, trainer, *_):
            if trainer.global_step == 3:
                raises()

    with pytest.raises(ValueError, match="the data are gone"):
        saving(tmp_path, Raises()).fit(Regression(sgd), batches())
    assert torch.load(tmp_path / "on_exception.ckpt", weights_only=True)["global_step"] == 3


@pytest.mark.drill
@pytest.mark.ranks
def test_a_sharded_step_whose_other_slices_are_missing_is_not_saved(tmp_path):
    class Killed(Callback):
        def on_train_batch_start(self, trainer, *_):
            if (trainer.global_rank, trainer.global_step) == (1, 3):
                trainer.optimizers[0].register_step_post_hook(lambda *_: os._exit(1))

    def work(rank):
        warnings.simplefilter("ignore")
        strategy = ShardedStepStrategy(timeout=HANG_TIMEOUT)
        settings = {"devices": 2, "strategy": strategy, "use_distributed_sampler": False}
        saving(tmp_path, Killed(), **settings).fit(Regression(sgd), loader(2))

    first, _ = run_as_torchrun(work, 2, tmp_path)
    assert "Rank 1 does not answer" in first.error
    assert not (tmp_path / "on_exception.ckpt").exists()


@pytest.mark.drill
@pytest.mark.ranks
def test_a_main_process_does_not_save_step_0_when_its_ranks_have_failed(tmp_path):
    """`fit` would prefer that file to the older checkpoints of the ranks."""
    run = saving(tmp_path, devices=2, strategy=LocalSGDStrategy(**FORK))
    with (
        pytest.warns(UserWarning, match="this process does not have their progress"),
        pytest.raises(Exception, match=r"the data are gone|does not answer"),
    ):
        run.fit(Failing(raises), batches())
    assert not (tmp_path / "on_exception.ckpt").exists()


# The time that a checkpoint takes.


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("seconds", "relies", "count"), [(31, True, 1), (29, True, 0), (31, False, 0)]
)
def test_a_slow_save_is_reported_once(tmp_path, monkeypatch, is_async, seconds, relies, count):
    clock, said, is_due = SimpleNamespace(now=0.0), [], threading.Event()
    monkeypatch.setattr(grace_period, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(grace_period, "rank_zero_warn", said.append)

    class SlowDisk(TorchCheckpointIO):
        def save_checkpoint(self, *args, **kwargs):
            if is_async:  # only after `save_checkpoint` has returned
                is_due.wait()
            clock.now += seconds

    class NextEpoch(Callback):
        def on_train_epoch_start(self, trainer, _):
            if trainer.current_epoch:
                is_due.set()
                if is_async:
                    io.teardown()

    io = AsyncCheckpointIO(SlowDisk()) if is_async else SlowDisk()
    callbacks = [NextEpoch(), ModelCheckpoint(), *[OnExceptionCheckpoint(tmp_path)] * relies]
    settings = {"enable_checkpointing": True, "max_epochs": 3, "plugins": [io]}
    run = trainer(tmp_path, strategy=LocalSGDStrategy(), callbacks=callbacks, **settings)
    run.fit(Regression(sgd), batches())
    assert len(said) == count
    for text in said:
        assert "took 31 s" in text
        assert "`torchrun --shutdown-timeout`, or set `save_distributed_checkpoint=True`" in text


# Restarts.


def attempt(store, delays):
    """Connect one thread per rank, each after its delay; return their parts of the store."""
    with ThreadPoolExecutor(len(delays)) as pool:

        def join(rank):
            time.sleep(delays[rank])
            return of_this_attempt(store, rank, len(delays), HANG_TIMEOUT)

        return list(pool.map(join, range(len(delays))))


def test_an_attempt_sees_no_key_of_an_earlier_one_whichever_rank_starts_first():
    store = HashStore()
    for delays in ([0, 0, 0], [0.1, 0, 0], [0, 0.1, 0]):
        parts = attempt(store, delays)
        assert [part.add("arrived", 1) for part in parts] == [1, 2, 3]
        # An attempt in which rank 1 died while it waited, and rank 2 never started.
        store.add("lightning_sgd/attempts/tickets", 1)
    with pytest.raises(ExchangeError, match="Only 1 of 3 ranks have started within 0:00:00"):
        of_this_attempt(store, 0, 3, timedelta(0))
    assert [part.add("arrived", 1) for part in attempt(store, [0.1, 0, 0])] == [1, 2, 3]
