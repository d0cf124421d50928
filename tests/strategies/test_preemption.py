"""Signals reach the ranks in different batches: all react after the same one, and the resumed run is exact."""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import threading
import time
from contextlib import suppress
from functools import partial
from itertools import repeat

import pytest
import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.plugins.environments import SLURMEnvironment
from support.callback_training import Classifier, digits
from support.markers import in_full_matrix
from support.once import once
from support.preempted_job import enter_slurm, fake_scontrol
from support.rank_processes import run_as_torchrun
from support.strategy_training import flat, sgd
from support.training import Regression, trainer
from support.waiting import HANG_SECONDS, HANG_TIMEOUT, is_running, wait_until
from torch.distributed.distributed_c10d import _world
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy, OverlapLocalSGDStrategy
from lightning_sgd.strategies._checkpoints.contents import KEY

pytestmark = [
    pytest.mark.drill,
    pytest.mark.ranks,
    # Lightning looks for an earlier checkpoint of this kind.
    pytest.mark.filterwarnings("ignore:.*was called without a model:UserWarning"),
    pytest.mark.filterwarnings("ignore:.*there is no last checkpoint available:UserWarning"),
]
STEPS, SAVING = 12, {"enable_checkpointing": True}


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


SIGNALS = [
    pytest.param(signal.SIGTERM, "SIGTERMException: 143", id="SIGTERM"),
    pytest.param(signal.SIGINT, "SystemExit: 1", id="Ctrl-C"),
]
"""With the error that Lightning makes of each."""


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("batches", "every", "steps"),
    # From the step of the first signal to the last one that a rank can reach before it hears of that.
    [({0: 3, 1: 5}, 1, (4, 5)), ({1: 4}, 1, (5, 6)), ({0: 2, 1: 3}, 3, range(3, 9))],
    ids=["both, apart", "one alone", "seldom"],
)
@pytest.mark.parametrize(("number", "error"), SIGNALS)
@pytest.mark.compatible("SIGTERM to the ranks at different times")
def test_all_ranks_stop_after_the_same_step_and_resume_exactly(
    make, through, tmp_path, batches, every, steps, number, error
):
    work = train(make, tmp_path, {}, every=every, others=[Signals(batches, number)])
    assert [outcome.error for outcome in run_as_torchrun(work, 2, tmp_path)] == [error] * 2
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


@pytest.mark.matrix(by_family=True)
def test_a_second_ctrl_c_stops_at_once(make, tmp_path):
    twice = [Signals({1: 3}, signal.SIGINT), Signals({1: 3}, signal.SIGINT)]
    first, second = run_as_torchrun(train(make, tmp_path, {}, others=twice), 2, tmp_path)
    assert second.error == "SystemExit: 1"
    assert "Rank 1 raised KeyboardInterrupt" in first.error


@pytest.mark.matrix(by_family=True)
def test_the_signal_of_slurm_writes_one_checkpoint_of_all_ranks(
    make, through, tmp_path, monkeypatch
):
    requests = fake_scontrol(tmp_path, monkeypatch)

    def work(rank):
        enter_slurm(rank)
        signals = Signals({0: 3, 1: 5}, signal.SIGUSR1)
        environment = SLURMEnvironment(auto_requeue=True)
        return train(make, tmp_path, {}, others=[signals], plugins=[environment])(rank)

    outcomes = run_as_torchrun(work, 2, tmp_path)
    for ours, expected in zip(outcomes, through, strict=True):
        assert ours.error == ""
        assert torch.equal(ours.result, expected), "the checkpoint changed the training"
    assert requests.read_text() == "requeue 7\n"
    assert_resumes(make, tmp_path, "hpc_ckpt_1.ckpt", (4, 5), through)


@pytest.mark.matrix(by_family=True)
def test_without_agreement_the_others_learn_who_stopped(make, tmp_path):
    first, second = run_as_torchrun(train(make, tmp_path, {1: 4}, every=0), 2, tmp_path)
    assert second.error.startswith("SIGTERMException")
    assert "Rank 1 raised SIGTERMException" in first.error


@pytest.mark.parametrize(
    ("number", "requeue", "has_callback"),
    [
        (signal.SIGUSR2, signal.SIGUSR2, False),
        (signal.SIGUSR2, signal.SIGUSR1, True),
        (signal.SIGTERM, signal.SIGUSR1, True),
    ],
    ids=["requeue signal", "other signal", "SIGTERM"],
)
def test_a_handler_that_exits_leaves_a_checkpoint_of_all_ranks(
    tmp_path, number, requeue, has_callback
):
    file = tmp_path / ("on_exception.ckpt" if has_callback else "hpc_ckpt_1.ckpt")

    def work(rank):
        def as_submitit(*_):
            if rank == 0:
                sys.exit(f"requeued, saved: {file.exists()}")

        enter_slurm(rank)
        signal.signal(number, as_submitit)
        run = trainer(
            tmp_path,
            devices=2,
            strategy=LocalSGDStrategy(timeout=HANG_TIMEOUT, sigterm_every_n_batches=1),
            callbacks=[Signals({0: 2}, number), *[OnExceptionCheckpoint(tmp_path)] * has_callback],
            plugins=[AsyncCheckpointIO(), SLURMEnvironment(requeue_signal=requeue)],
            **SAVING,
        )
        run.fit(Classifier(), datamodule=digits(2))

    errors = [outcome.error for outcome in run_as_torchrun(work, 2, tmp_path)]
    assert errors == [f"SystemExit: requeued, saved: {number == requeue}", "SIGTERMException: 143"]
    saved = torch.load(file, weights_only=True)
    assert saved["global_step"] in (3, 4)
    assert len(saved[KEY]["ranks"]) == 2


def test_a_handler_of_the_user_is_called_and_lightnings_comes_back(tmp_path):
    def work(rank):
        seen = []
        signal.signal(signal.SIGTERM, lambda *_: seen.append(rank))
        try:
            train(LocalSGDStrategy, tmp_path, {0: 3})(rank)
        except SystemExit:
            os.kill(os.getpid(), signal.SIGTERM)
        return seen

    outcomes = run_as_torchrun(work, 2, tmp_path)
    assert [outcome.result for outcome in outcomes] == [[0, 0], [1]]


@pytest.mark.matrix(by_family=True)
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


# The default of strategies with short rounds: no reports of progress.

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


def until_heard(trainer):
    """Wait until all ranks know of a request to stop; real batches take longer than that."""
    wait_until(lambda: any(trainer.strategy.shared_stop._agreement._needed))


class UntilAgreed(Callback):
    """Holds rank 1 in its second step until its thread has answered a request to stop."""

    def on_before_backward(self, trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (1, 1):
            until_heard(trainer)


def weights_without_signals(make, folder):
    folder.mkdir()
    return [each.result for each in run_as_torchrun(train(make, folder, {}), 2, folder)]


class Behind(Callback):
    """Holds rank 1 after each round until rank 0 has begun the step of the next; notes the steps that communicate."""

    def __init__(self, folder, period):
        self.folder, self.period, self.count, self.communicating = folder, period, 0, []

    def on_before_backward(self, trainer, *_):
        num_rounds, index = divmod(trainer.global_step, self.period)
        file = self.folder / f"round-{num_rounds}"
        if (trainer.global_rank, index) == (0, self.period - 1):
            file.touch()
        if (trainer.global_rank, index) == (1, 0) and num_rounds:
            wait_until(file.exists)

    def on_train_batch_end(self, trainer, *_):
        # The sums that a round has sent in a thread belong to its step. The last ones are left to the end.
        step = trainer.global_step
        is_round = step % self.period == 0 and step < trainer.max_steps
        if is_round and not trainer.strategy.in_background:
            trainer.strategy._drift.wait()
        # gloo counts the collectives and messages of a group.
        count = sum(group._get_sequence_number_for_group() for group in _world.pg_map)
        self.communicating += [trainer.global_step] * (count > self.count)
        self.count = count


@pytest.mark.parametrize(
    ("strategy", "period"),
    [("local_sgd_int2", 4), (LocalSGDStrategy(16), 16), (ROUNDS["overlap"](), 4)],
    ids=["local_sgd_int2", "period 16", "overlap"],
)
def test_with_all_defaults_a_step_between_rounds_waits_for_no_rank(tmp_path, strategy, period):
    def work(rank):
        behind, settings = Behind(tmp_path, period), {"max_steps": 48, "log_every_n_steps": 2}
        run = Trainer(
            accelerator="cpu",
            devices=2,
            strategy=strategy,
            callbacks=[behind],
            default_root_dir=tmp_path,
            **settings,
        )
        run.fit(Regression(torch.optim.AdamW), DataLoader(Stream(100, 100)))
        return behind.communicating, [x for x in threading.enumerate() if x.name.endswith("(_run)")]

    for outcome in run_as_torchrun(work, 2, tmp_path):
        assert outcome.error == ""
        steps, threads = outcome.result
        assert threads == []
        if not isinstance(strategy, OverlapLocalSGDStrategy):  # whose thread sends at any time
            assert steps == [1, *range(period, 49, period)]


@pytest.mark.parametrize("kind", ROUNDS)
@pytest.mark.parametrize(
    ("batches", "ahead"),
    [({1: 1}, 8), ({0: 5}, 6)],
    ids=["the straggler, while the other waits in a round", "the rank that is ahead"],
)
@pytest.mark.matrix
def test_after_a_signal_the_straggler_catches_up(tmp_path, kind, batches, ahead):
    make = ROUNDS[kind]
    others = [Straggler(tmp_path, ahead) if 1 in batches else UntilAgreed(), Signals(batches)]
    stopped = run_as_torchrun(train(make, tmp_path, {}, every=None, others=others), 2, tmp_path)
    assert [outcome.error for outcome in stopped] == ["SIGTERMException: 143"] * 2
    through = weights_without_signals(make, tmp_path / "through")
    assert_resumes(make, tmp_path, "on_exception.ckpt", [ahead], through)


@pytest.mark.parametrize(("number", "error"), [SIGNALS[0], in_full_matrix(*SIGNALS[1].values)])
def test_ranks_that_exchange_in_every_step_stop_within_a_batch(tmp_path, number, error):
    make, others = partial(GossipPGAStrategy, period=3), [Signals({1: 4}, number)]
    stopped = run_as_torchrun(train(make, tmp_path, {}, every=None, others=others), 2, tmp_path)
    assert [outcome.error for outcome in stopped] == [error] * 2
    through = weights_without_signals(make, tmp_path / "through")
    assert_resumes(make, tmp_path, "on_exception.ckpt", (5, 6), through)


def test_sigterm_is_still_answered_after_the_signal_of_slurm(tmp_path, monkeypatch):
    requests, make = fake_scontrol(tmp_path, monkeypatch), partial(LocalSGDStrategy, period=3)

    def work(rank):
        enter_slurm(rank)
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


@pytest.mark.parametrize("killed", [1, 0], ids=["another", "the host of the store"])
def test_a_signaled_rank_names_a_rank_that_was_killed(tmp_path, killed):
    class Killed(Callback):
        def on_before_backward(self, trainer, *_):
            if trainer.global_rank == killed:
                wait_until((tmp_path / "training").exists)
                (tmp_path / "new").write_text(str(os.getpid()))
                (tmp_path / "new").rename(tmp_path / "pid")
                os.kill(os.getpid(), signal.SIGKILL)
            (tmp_path / "training").touch()
            wait_until((tmp_path / "pid").exists)
            wait_until(lambda: not is_running(int((tmp_path / "pid").read_text())))

    others = [Killed(), Signals({1 - killed: 0})]
    work = train(ROUNDS["local"], tmp_path, {}, every=None, others=others)
    survivor = run_as_torchrun(work, 2, tmp_path, seconds=2 * HANG_SECONDS)[1 - killed]
    assert f"Rank {killed} does not answer" in survivor.error
    assert survivor.seconds < HANG_SECONDS


# Long rounds, and ranks whose data differ in length.


class Lead(Callback):
    """Holds rank 1 in a step until rank 0 is 16 steps ahead, and so as far as it may go; then signals a rank."""

    def __init__(self, folder, signaled):
        self.folder, self.signaled = folder, signaled

    def on_before_backward(self, trainer, *_):
        (self.folder / f"{trainer.global_rank}-{trainer.global_step}").touch()
        if trainer.global_rank == 0:
            (self.folder / f"pid-{os.getpid()}").touch()
        elif trainer.global_step == 16:
            wait_until((self.folder / "0-31").exists)
            time.sleep(0.3)  # for a hundred more batches, if nothing held rank 0
            (other,) = (int(x.name[4:]) for x in self.folder.glob("pid-*"))
            os.kill(os.getpid() if self.signaled else other, signal.SIGTERM)
        elif trainer.global_step == 17:
            until_heard(trainer)


@pytest.mark.parametrize("signaled", [0, 1])
@pytest.mark.parametrize(
    "make",
    [
        partial(LocalSGDStrategy, period=500),
        partial(LocalSGDStrategy, period=None),
        partial(OverlapLocalSGDStrategy, period=500),
    ],
    ids=["local_sgd-500", "local_sgd-none", "overlap_local_sgd-500"],
)
@pytest.mark.matrix
def test_no_rank_runs_more_than_16_steps_after_a_signal(tmp_path, make, signaled):
    def work(rank):
        callbacks = [Lead(tmp_path, signaled), OnExceptionCheckpoint(tmp_path)]
        run = trainer(tmp_path, devices=2, strategy=make(), callbacks=callbacks, **SAVING)
        run.fit(
            Regression(sgd), DataLoader(TensorDataset(torch.ones(4000, 4), torch.ones(4000, 1)))
        )

    assert [x.error for x in run_as_torchrun(work, 2, tmp_path)] == ["SIGTERMException: 143"] * 2
    # Rank 1 was in its 17th step.
    assert torch.load(tmp_path / "on_exception.ckpt", weights_only=True)["global_step"] == 32


class Stream(IterableDataset):
    def __init__(self, *lengths):
        self.lengths = lengths

    def __iter__(self):
        return repeat((torch.ones(4), torch.ones(1)), self.lengths[torch.distributed.get_rank()])


class Validated(Regression):
    def __init__(self):
        super().__init__(sgd)

    def validation_step(self, batch):
        pass


class Signaled(Validated):
    """Rank 1 signals itself in its tenth validation batch, once rank 0 has come to a given batch."""

    def __init__(self, file, lengths, ahead, reduction):
        super().__init__()
        self.file, self.lengths, self.ahead, self.reduction = file, lengths, ahead, reduction
        self.num_validated, self.has_finished = 0, False

    def validation_step(self, batch):
        self.num_validated += 1
        place = self.global_rank, self.num_validated
        if place == (0, self.ahead):
            self.file.touch()
        if place == (1, 10):
            wait_until(self.file.exists)
            os.kill(os.getpid(), signal.SIGTERM)
        if place in ((0, self.ahead), (1, 10)):
            until_heard(self.trainer)
        is_last = self.num_validated == self.lengths[self.global_rank]
        if self.reduction == "each batch" or (self.reduction == "last batch" and is_last):
            torch.distributed.barrier()
        self.log("one", 1.0, sync_dist=True)

    def on_validation_epoch_end(self):
        self.has_finished = True


VALIDATIONS = {
    # Lengths, the batch of rank 0 at the signal, collectives: what the ranks may have validated, and if they finish.
    ((200, 200), 10, "each batch"): ((10, 11), (10, 11), False),
    ((400, 400), 300, ""): ((300,), range(10, 301), False),
    ((30, 200), 20, ""): ((20,), range(10, 21), False),
    ((20, 40), 20, "last batch"): ((20,), (40,), True),
    ((3, 200), 3, ""): ((3,), (200,), True),
}


def test_ranks_leave_a_validation_together_unless_one_has_no_batch_left(tmp_path):
    def work(rank):
        results = []
        for index, (lengths, *rest) in enumerate(VALIDATIONS):
            model = Signaled(tmp_path / f"ahead-{index}", lengths, *rest)
            strategy = LocalSGDStrategy(timeout=HANG_TIMEOUT)
            run = trainer(tmp_path, devices=2, strategy=strategy, num_sanity_val_steps=0)
            with pytest.raises(SystemExit, match="143"):
                run.fit(model, DataLoader(Stream(5, 5)), DataLoader(Stream(*lengths)))
            results.append((model.num_validated, model.has_finished, run.global_step))
        return results

    for rank, outcome in enumerate(run_as_torchrun(work, 2, tmp_path)):
        assert outcome.error == ""
        for expected, (count, *rest) in zip(VALIDATIONS.values(), outcome.result, strict=True):
            assert count in expected[rank]
            assert rest == [expected[2], 5]


class Tokens(Regression):
    """Rank 0 steps in every second of ten batches, and rank 1 in the first five; an epoch ends with a collective."""

    def __init__(self, signal_in):
        super().__init__(sgd)
        self.automatic_optimization, self.signal_in = False, signal_in

    def training_step(self, batch, batch_idx):
        if (self.global_rank, self.current_epoch, batch_idx) == self.signal_in:
            os.kill(os.getpid(), signal.SIGTERM)
        if self.global_rank == 0 or batch_idx < 5:
            self.manual_backward(self.net(batch[0]).square().mean())
            if self.global_rank == 1 or batch_idx % 2:
                self.optimizers().step()
                self.optimizers().zero_grad()

    def on_train_epoch_end(self):
        torch.distributed.barrier()


def test_ranks_with_other_batches_per_step_stop_after_the_same_step(tmp_path):
    def stop(model, lengths, period, every=None, **settings):
        strategy = LocalSGDStrategy(period, sigterm_every_n_batches=every, timeout=HANG_TIMEOUT)
        run = trainer(tmp_path, devices=2, strategy=strategy, max_epochs=-1, **settings)
        with pytest.raises(SystemExit, match="143"):
            run.fit(model, DataLoader(Stream(*lengths)))
        return run.global_step

    def work(rank):
        # The epochs of these streams end at different steps.
        settings = {"accumulate_grad_batches": 2, "callbacks": [Signals({1: 90})]}
        steps = [stop(Regression(sgd), (3, 8), 20, every=4, **settings)]
        # In the middle of a step, and in the step after which rank 0 ends its epoch and rank 1 skips five batches.
        for signal_in in (0, 1, 2), (1, 1, 4):
            steps.append(stop(model := Tokens(signal_in), (10, 10), 1))
            assert all(param.grad is None for param in model.parameters())
        return steps

    first, second = run_as_torchrun(work, 2, tmp_path)
    assert (first.error, second.error) == ("", "")
    assert first.result == second.result
    for step, allowed in zip(first.result, (range(91, 100), (7, 8), (10, 11)), strict=True):
        assert step in allowed


def test_a_rank_that_runs_out_of_data_is_found_long_before_the_round(tmp_path):
    def work(rank):
        strategy = LocalSGDStrategy(period=500, timeout=HANG_TIMEOUT)
        run = trainer(tmp_path, devices=2, strategy=strategy, max_epochs=1)
        run.fit(Regression(sgd), DataLoader(Stream(100, 20)))

    for outcome in run_as_torchrun(work, 2, tmp_path):
        assert "The ranks are out of sync" in outcome.error
        assert "rank 1: consensus after step 20" in outcome.error
        assert outcome.seconds < HANG_SECONDS


def test_a_long_optimizer_step_is_not_waited_for(tmp_path):
    class InTheFirstBatch(Callback):
        def on_train_batch_start(self, trainer, module, batch, index):
            if index == 0:
                os.kill(os.getpid(), signal.SIGTERM)

    def work(rank):
        logging.getLogger("lightning.pytorch").addHandler(logging.FileHandler(tmp_path / "log"))
        settings = {"accumulate_grad_batches": 64, "callbacks": [InTheFirstBatch()]}
        run = trainer(tmp_path, devices=2, strategy=LocalSGDStrategy(), **settings)
        with suppress(SystemExit):
            run.fit(Regression(sgd), DataLoader(Stream(200, 200)))
        return run.fit_loop.epoch_loop.batch_progress.total.completed

    assert [outcome.result for outcome in run_as_torchrun(work, 2, tmp_path)] == [1, 1]
    assert "gradients that were accumulated since are not saved" in (tmp_path / "log").read_text()


# Connections to the store.


class Gateway:
    """Forwards connections on the loopback, and can reset those that are open."""

    def __init__(self, port):
        self.port, self.clients = port, []
        self.door = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        while True:
            client, _ = self.door.accept()
            wait_until(lambda: self.connect(client))  # noqa: B023  # called at once

    def connect(self, client):
        with suppress(ConnectionRefusedError):
            server = socket.create_connection(("127.0.0.1", self.port))
            self.clients.append(client)
            for pair in ((client, server), (server, client)):
                threading.Thread(target=self.forward, args=pair, daemon=True).start()
            return True

    def forward(self, source, target):
        with suppress(OSError):
            while content := source.recv(2**16):
                target.sendall(content)


def test_a_dropped_connection_to_the_store_is_opened_again(tmp_path):
    class Drop(Callback):
        def on_train_batch_start(self, trainer, *_):
            if (trainer.global_rank, trainer.global_step) == (1, 2):
                count = len(self.gateway.clients)
                self.gateway.clients[-1].shutdown(socket.SHUT_RDWR)  # the thread's
                wait_until(lambda: len(self.gateway.clients) > count)

    def work(rank):
        drop = Drop()
        if rank:
            drop.gateway = Gateway(int(os.environ["MASTER_PORT"]))
            os.environ["MASTER_PORT"] = str(drop.gateway.door.getsockname()[1])
        train(ROUNDS["local"], tmp_path, {0: 9}, every=None, others=[drop, Straggling()])(rank)

    class Straggling(Callback):
        """Keeps rank 1 from finishing before it has heard of the signal."""

        def on_before_backward(self, trainer, *_):
            if (trainer.global_rank, trainer.global_step) == (1, 9):
                until_heard(trainer)

    assert [x.error for x in run_as_torchrun(work, 2, tmp_path)] == ["SIGTERMException: 143"] * 2
    saved = torch.load(tmp_path / "on_exception.ckpt", weights_only=True)
    assert (saved["global_step"], len(saved[KEY]["ranks"])) == (10, 2)


def test_the_connection_is_not_idle_while_a_rank_is_busy(tmp_path):
    """A gateway drops an idle connection, often without a reset that either side would notice."""

    class Counting(Gateway):
        num_messages = 0

        def forward(self, source, target):
            while content := source.recv(2**16):
                self.num_messages += source is self.clients[-1]
                target.sendall(content)

    class Busy(Callback):
        def on_train_batch_start(self, trainer, *_):
            if (trainer.global_rank, trainer.global_step) == (1, 2):
                count = self.gateway.num_messages
                wait_until(lambda: self.gateway.num_messages > count + 3)

    def work(rank):
        busy = Busy()
        if rank:
            busy.gateway = Counting(int(os.environ["MASTER_PORT"]))
            os.environ["MASTER_PORT"] = str(busy.gateway.door.getsockname()[1])
        train(ROUNDS["local"], tmp_path, {}, every=None, others=[busy])(rank)

    assert [x.error for x in run_as_torchrun(work, 2, tmp_path, seconds=HANG_SECONDS)] == ["", ""]
    assert (tmp_path / "outcome.1").exists()


def test_the_debug_wrapper_finds_no_mismatch(make, tmp_path):
    """On three ranks, where rank 0 receives more parts of a checkpoint than the others send."""

    def work(rank):
        os.environ["TORCH_DISTRIBUTED_DEBUG"] = "DETAIL"
        torch.distributed.set_debug_level_from_env()
        strategy = make(start_method="popen", timeout=HANG_TIMEOUT)
        callbacks = [Signals({2: 7}), OnExceptionCheckpoint(tmp_path)]
        settings = {**SAVING, "callbacks": callbacks, "max_epochs": 9}
        run = trainer(tmp_path, devices=3, strategy=strategy, **settings)
        run.fit(Validated(), DataLoader(Stream(3, 3, 3)), DataLoader(Stream(2, 2, 2)))

    assert [x.error for x in run_as_torchrun(work, 3, tmp_path)] == ["SIGTERMException: 143"] * 3
    assert len(torch.load(tmp_path / "on_exception.ckpt", weights_only=True)[KEY]["ranks"]) == 3
