"""Replicas are killed, suspended and restarted; the oracle is a plain loop with the same membership."""

import json
import signal
import time
from functools import partial
from threading import Thread

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from support.elastic import (
    MARKS,
    AdamNet,
    At,
    Net,
    assert_identical,
    batches_of,
    before_call,
    die,
    freeze,
    plain_loop,
    seconds,
    summary,
)
from support.waiting import wait_until, wait_until_stopped
from torch.utils.data import DataLoader

from lightning_sgd import ResumableDataLoader, SkipBadSteps
from lightning_sgd.strategies.elastic_local_sgd import addresses
from lightning_sgd.strategies.elastic_local_sgd.link import Link, LinkError

pytestmark = MARKS

NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)
START = [(1, index, "joined") for index in range(3)]


def with_restart(job, victim, held_at, fault, **settings):
    """Lose a replica, and let it back in for the first round after step ``held_at``."""
    job.lighthouse()
    callbacks = settings.pop("callbacks", [])
    held = [*callbacks, job.reports(held_at), job.held_for(victim, held_at)]
    replicas = {
        index: job.replica(index, callbacks=held, **settings) for index in {0, 1, 2} - {victim}
    }
    fault = fault | {"callbacks": [*callbacks, *fault.get("callbacks", [])]}
    assert job.replica(victim, **settings | fault).outcome() is None
    job.reached(held_at)
    job.mark_late(victim)
    replicas[victim] = job.replica(victim, callbacks=callbacks, **settings)
    return [replicas[index].result() for index in range(3)]


class SpoiledNet(Net):
    def training_step(self, batch, batch_idx):
        if (self.trainer.strategy.replica_id, self.global_step) == (1, 9):
            batch = [batch[0] * torch.nan, *batch[1:]]
        return super().training_step(batch, batch_idx)


@pytest.mark.full_matrix
@pytest.mark.filterwarnings("ignore:SkipBadSteps found")
def test_a_replica_that_skips_a_nan_stays_and_keeps_that_record_to_itself(job):
    model = partial(SpoiledNet, batch_norm=True)
    fault = {"callbacks": [At(6, die)]}
    results = with_restart(job, 0, 13, fault, model=model, callbacks=[SkipBadSteps()])
    assert_identical(*results)
    assert summary(results[1]["events"]) == [*START, (8, 0, "lost"), (16, 0, "joined")]
    assert [each["metrics"]["skipped/steps"] for each in results] == [0, 1, 0]


@pytest.mark.parametrize(
    ("fault", "held_at", "loader"),
    [
        ({"callbacks": [At(6, die)]}, 13, DataLoader),
        ({"prepare": partial(before_call, Link, "all_reduce_mean", die, 4)}, 17, DataLoader),
        ({"prepare": partial(before_call, Link, "vote", die, 3)}, 17, ResumableDataLoader),
        ({"callbacks": [At(6, die)]}, 21, ResumableDataLoader),
    ],
    ids=["computing", "exchange", "vote", "resumable"],
)
@pytest.mark.oracle
def test_a_killed_replica_is_dropped_and_recovers(job, fault, held_at, loader):
    job.settings["outer_optimizer"] = "nesterov"
    results = with_restart(job, 0, held_at, fault, model=partial(Net, loader=loader))
    step = held_at + 3
    assert_identical(*results)
    final, _ = plain_loop({8: 0}, {step: (0, 1)}, outer=NESTEROV)
    torch.testing.assert_close(results[0]["weights"], final)
    for result in results:
        assert summary(result["events"]) == [*START, (8, 0, "lost"), (step, 0, "joined")]
    own = [batch[2].tolist() for epoch in range(3) for batch in batches_of(0, 3, epoch)]
    assert results[0]["read"] == {index: own[index] for index in (0, *range(step, 30))}
    assert results[0]["validated"] == {
        k: x for k, x in results[1]["validated"].items() if k >= step
    }
    assert results[0]["epoch"] == 3
    for result in results[1:]:  # of 90 steps; its first four count, and those after its round
        fraction = result["metrics"]["elastic/committed_fraction"]
        assert fraction == pytest.approx(1 - (step - 4) / 90)
    warning = "each of the last 5 rounds; the last one lacked replica 0"
    assert job.processes[1].output.count(warning) == (held_at == 21)


def test_a_suspended_replica_catches_up_without_a_restart(job):
    job.settings["exchange_timeout"] = seconds(3)
    job.lighthouse()
    replicas = [job.replica(i, callbacks=[job.reports(21), job.held_for(2, 21)]) for i in (0, 1)]
    replicas.append(job.replica(2, prepare=partial(before_call, Link, "vote", freeze, 3)))
    wait_until_stopped(replicas[2].process)
    job.reached(21)
    job.mark_late(2)
    replicas[2].send(signal.SIGCONT)
    results = [each.result() for each in replicas]
    assert_identical(*results)
    assert summary(results[2]["events"]) == [*START, (8, 2, "lost"), (24, 2, "joined")]
    torch.testing.assert_close(results[0]["weights"], plain_loop({8: 2}, {24: (2, 0)})[0])


def test_a_replica_that_hangs_with_a_heartbeat_is_dropped_after_the_join_timeout(job):
    job.lighthouse(join_seconds=5)
    replicas = [job.replica(i, callbacks=[job.reports(9), job.held_for(2, 9)]) for i in (0, 1)]
    hang = At(6, lambda _: (job.reached(9), job.mark_late(2)))
    results = [each.result() for each in (*replicas, job.replica(2, callbacks=[hang]))]
    assert_identical(*results)
    assert summary(results[0]["events"]) == [*START, (8, 2, "lost"), (12, 2, "joined")]


@pytest.mark.parametrize("has_hung", [False, True], ids=["restarted", "straggler"])
def test_a_replica_that_waits_longer_than_the_join_timeout_drops_nobody(job, has_hung):
    """Replica 2 asks early in a round. Replica 1 reaches its end after replica 0, but within the join timeout."""
    job.lighthouse(join_seconds=4)

    def arrive(delay):
        def wait(_):
            wait_until((job.folder / "asking2").exists)
            time.sleep(4.2 + delay)

        return [job.reports(9), At(11, wait)]

    replicas = [job.replica(index, callbacks=arrive(delay=index)) for index in (0, 1)]
    if has_hung:
        hang = At(6, lambda _: (job.reached(9), job.mark_late(2)))
        replicas.append(job.replica(2, callbacks=[hang]))
    else:
        assert job.replica(2, callbacks=[At(6, die)]).outcome() is None
        job.reached(9)
        job.mark_late(2)
        replicas.append(job.replica(2))
    results = [each.result() for each in replicas]
    assert summary(results[1]["events"]) == [*START, (8, 2, "lost"), (12, 2, "joined")]
    assert_identical(*results)
    torch.testing.assert_close(results[0]["weights"], plain_loop({8: 2}, {12: (2, 0)})[0])


def test_one_of_two_replicas_hangs_with_a_heartbeat(job, monkeypatch):
    monkeypatch.setattr("lightning_sgd.strategies.elastic_local_sgd.settings.HANG_SECONDS", 2)
    job.settings |= {"num_replicas": 2, "min_replicas": 1}
    job.lighthouse()
    hang = At(6, lambda _: (job.reached(9), job.mark_late(1)))
    healthy = job.replica(0, callbacks=[job.reports(9), job.held_for(1, 9)], max_steps=16)
    hung = job.replica(1, callbacks=[hang], max_steps=16)
    assert_identical(healthy.result(), hung.result())
    _, rounds = plain_loop({8: 1}, {12: (1, 0)}, num_replicas=2)
    torch.testing.assert_close(healthy.result()["weights"], rounds[16].state_dict())
    assert "has run no batch for 2 s. It counts as hung" in hung.output


def poison(trainer):
    trainer.lightning_module.layers[0].bias.data[0] = torch.nan


@pytest.mark.parametrize("step", [6, 29], ids=["round", "final average"])
def test_a_replica_with_nan_is_left_out_and_recovers(job, step):
    job.settings["outer_optimizer"] = "nesterov"
    job.lighthouse()
    replicas = [job.replica(i, callbacks=[At(step, poison)] * (i == 0)) for i in range(3)]
    results = [each.result() for each in replicas]
    assert_identical(*results)
    end = min(step + 2, 30)
    final, _ = plain_loop(joined={end: (0, 1)}, outer=NESTEROV)
    torch.testing.assert_close(results[0]["weights"], final)
    assert summary(results[1]["events"]) == [*START, (end, 0, "lost"), (end, 0, "joined")]
    assert "its weights are not finite" in results[1]["events"][3]["text"]


@pytest.mark.filterwarnings("always:Buffers such as")
def test_nan_in_one_ranks_buffer_is_found_and_an_infinite_mask_is_not(job):
    class Masked(Net):
        def __init__(self):
            super().__init__(batch_norm=True)
            self.register_buffer("mask", torch.tensor([-torch.inf, torch.inf]))
            self.register_buffer(
                "quantized", torch.ones(2).to(torch.float8_e4m3fn), persistent=False
            )
            self.register_buffer("codes", torch.zeros(300, 9, dtype=torch.bfloat16))

        def on_train_batch_start(self, *_):
            self.codes.copy_(codes[self.trainer.strategy.replica_id, self.global_rank])

    codes = torch.randint(-8, 9, (2, 2, 300, 9)).bfloat16()

    def poison_buffer(trainer):
        if trainer.global_rank == 1:
            trainer.lightning_module.layers[1].running_var[0] = torch.nan

    job.settings |= {"num_replicas": 2, "compression": "int8"}
    job.lighthouse()
    settings = {"model": Masked, "devices": 2, "max_steps": 8}
    replicas = [job.replica(i, callbacks=[At(2, poison_buffer)] * i, **settings) for i in range(2)]
    results = [each.result() for each in replicas]
    assert_identical(*results)
    assert replicas[0].output.count("was lost") == 1
    assert "step 4: Replica 1 was lost: its weights are not finite" in replicas[0].output
    assert torch.equal(results[0]["weights"]["codes"], codes[0, 0])
    assert replicas[0].output.count("such as `codes` take more bytes") == 1


@pytest.mark.filterwarnings("default:The weights of replica . are not finite")
@pytest.mark.parametrize("saved", [{"every_n_train_steps": 7}, {}], ids=["step", "validation"])
def test_nan_in_all_replicas_stops_the_run_and_keeps_the_last_checkpoint(job, saved):
    job.settings["num_replicas"] = 2
    job.lighthouse()
    saver = ModelCheckpoint(job.folder / "saved", "{step}", save_last=True, **saved)
    settings = {"callbacks": [At(12, poison), saver], "val_check_interval": 7}
    for replica in [job.replica(i, enable_checkpointing=True, **settings) for i in range(2)]:
        assert "The weights of replicas 0, 1 are not finite at step 16" in replica.outcome()
        assert "Earlier checkpoints are kept" in replica.output
    files = list((job.folder / "saved").iterdir())
    assert [torch.load(file)["global_step"] for file in files] == [7] * 4


def test_a_replica_that_reaches_only_the_lighthouse_sits_out_until_it_is_reconnected(job):
    """Only replica 0 notices that its own connections fail."""
    job.lighthouse()
    healed, reconnected = job.folder / "healed", job.folder / "reconnected"

    def cut(trainer):
        accepts, connect, probes = (
            addresses.accepts,
            Link.connect,
            trainer.strategy._running._probes,
        )
        addresses.accepts = lambda store: healed.exists() and accepts(store)
        Link.connect = lambda link, *args: (
            connect(link, *args) if healed.exists() else link._fail("cut", OSError())
        )
        before_call(
            Link,
            "all_reduce_mean",
            lambda: trainer.strategy._committed.link._fail("cut", OSError()),
        )

        def report():
            wait_until(lambda: healed.exists() and not probes.unreachable)
            reconnected.touch()

        Thread(target=report, daemon=True).start()

    def heal(_):
        healed.touch()
        wait_until(reconnected.exists)

    held = [At(9, lambda _: job.mark_late(0)), job.held_for(0, 10), At(13, heal)]
    replicas = [job.replica(i, callbacks=held if i else [At(6, cut)]) for i in range(3)]
    results = [each.result() for each in replicas]
    assert_identical(*results)
    torch.testing.assert_close(results[0]["weights"], plain_loop({8: 0}, {16: (0, 1)})[0])
    assert results[1]["metrics"]["elastic/failed_attempts"] == 1
    assert all("reaches the lighthouse, but not replicas 1, 2" in x.output for x in replicas)


def test_losing_the_source_of_a_recovery(job):
    job.settings["min_replicas"] = 1
    job.lighthouse()
    held = [job.reports(13), job.held_for(2, 13)]
    source = job.replica(
        0, callbacks=held, prepare=partial(before_call, Link, "send_piece", die, 3)
    )
    other = job.replica(1, callbacks=held)
    assert job.replica(2, callbacks=[At(6, die)]).outcome() is None
    job.reached(13)
    job.mark_late(2)
    results = [each.result() for each in (job.replica(2), other)]
    assert source.outcome() is None
    assert_identical(*results)
    torch.testing.assert_close(results[0]["weights"], plain_loop({8: 2, 16: 0}, {16: (2, 1)})[0])


@pytest.mark.parametrize(("number", "step"), [(3, 12), (9, 30)], ids=["round", "final average"])
@pytest.mark.oracle
def test_a_vote_that_only_some_complete(job, number, step):
    """Replica 1 misses the result, so the others commit alone."""

    def miss_the_result():
        vote, calls = Link.vote, []

        def failing(link):
            vote(link)
            calls.append(None)
            if len(calls) == number:
                link.close()
                raise LinkError("the last message was lost")

        Link.vote = failing

    job.lighthouse()
    replicas = [job.replica(i, prepare=miss_the_result if i == 1 else None) for i in range(3)]
    results = [each.result() for each in replicas]
    assert_identical(*results)
    assert summary(results[0]["events"]) == [*START, (step, 1, "recovered")]
    final, _ = plain_loop(joined={12: (1, 0)} if step == 12 else {})
    torch.testing.assert_close(results[0]["weights"], final)


def test_a_late_replica_joins(job):
    job.settings["startup_timeout"] = seconds(1)
    job.lighthouse(min_replicas=2)
    replicas = [job.replica(i, callbacks=[job.reports(5), job.held_for(2, 5)]) for i in (0, 1)]
    job.reached(5)
    job.mark_late(2)
    results = [each.result() for each in (*replicas, job.replica(2))]
    assert_identical(*results)
    torch.testing.assert_close(results[0]["weights"], plain_loop({1: 2}, {8: (2, 0)})[0])
    assert summary(results[0]["events"]) == [*START[:2], (8, 2, "joined")]


def test_losing_replica_0_loses_no_logs_or_checkpoints(job):
    saver = ModelCheckpoint(job.folder / "saved", save_last=True, every_n_train_steps=5)
    logger = CSVLogger(job.folder, "logs", version="", flush_logs_every_n_steps=1)
    fault = {"callbacks": [At(6, die)]}
    settings = {"callbacks": [saver], "logger": logger, "enable_checkpointing": True}
    results = with_restart(job, 0, 13, fault, **settings)
    runs = sorted(str(file.parent.relative_to(job.folder)) for file in job.folder.rglob("*.csv"))
    assert runs == [f"logs/replica_{i}/version_{k}" for i, k in ((0, 0), (0, 1), (1, 0), (2, 0))]
    for run in runs[1:]:
        findings = json.loads((job.folder / run / "findings.json").read_text(encoding="utf-8"))
        assert summary(findings["events"]) == summary(results[1]["events"])
    for index in range(3):
        saved = torch.load(job.folder / f"saved/epoch=2-step=30-replica{index}.ckpt")
        torch.testing.assert_close(saved["state_dict"], results[0]["weights"], rtol=0, atol=0)


def test_validation_and_checkpoints_do_not_wait_for_the_others(job):
    """Replica 1 and the lighthouse are gone from step 9; the next round would be at step 12."""
    job.settings["num_replicas"] = 2
    lighthouse = job.lighthouse()
    saver = ModelCheckpoint(job.folder / "saved", "{step}", every_n_train_steps=11)
    gone = At(9, lambda _: wait_until((job.folder / "gone").exists))
    survivor = job.replica(
        0, callbacks=[gone, saver], enable_checkpointing=True, val_check_interval=10
    )
    assert job.replica(1, callbacks=[At(9, die)], val_check_interval=10).outcome() is None
    lighthouse.send(signal.SIGKILL)
    (job.folder / "gone").touch()
    wait_until(lambda: "waits for a connection to the lighthouse" in survivor.output)
    saved = torch.load(job.folder / "saved/step=11-replica0.ckpt")
    _, rounds = plain_loop(num_replicas=2)
    torch.testing.assert_close(saved["state_dict"], rounds[8].state_dict())
    survivor.send(signal.SIGTERM)
    assert survivor.outcome() == "SIGTERMException: 143"


def test_a_restarted_lighthouse(job):
    lighthouse = job.lighthouse(min_replicas=3)
    gone = At(9, lambda _: wait_until((job.folder / "gone").exists))
    replicas = [job.replica(index, callbacks=[job.reports(9), gone]) for index in range(3)]
    job.reached(9)
    lighthouse.send(signal.SIGKILL)
    lighthouse.outcome()
    (job.folder / "gone").touch()
    wait_until(lambda: "waits for a connection to the lighthouse" in replicas[0].output)
    job.lighthouse(min_replicas=3)
    results = [each.result() for each in replicas]
    assert_identical(*results)
    torch.testing.assert_close(results[0]["weights"], plain_loop()[0])


def test_all_are_lost_and_resume_from_the_last_checkpoint_of_any(job):
    job.settings["num_replicas"] = 2
    job.lighthouse()
    saver = ModelCheckpoint(job.folder / "saved", save_last=True, every_n_train_steps=12)
    settings = {
        "model": partial(Net, loader=ResumableDataLoader),
        "enable_checkpointing": True,
    }
    replicas = [
        job.replica(0, model=settings["model"], callbacks=[At(14, die)]),
        job.replica(1, callbacks=[saver, At(14, die)], **settings),
    ]
    assert [each.outcome() for each in replicas] == [None, None]
    # Replica 0 finds the file of replica 1, which itself starts without one.
    saver = ModelCheckpoint(job.folder / "saved", every_n_train_steps=12)
    replicas = [
        job.replica(0, callbacks=[saver], ckpt_path="last", **settings),
        job.replica(1, model=settings["model"]),
    ]
    first, second = (each.result() for each in replicas)
    assert_identical(first, second)
    assert (min(first["read"]), sorted(second["read"])[:2], first["step"]) == (12, [0, 13], 45)
    assert (job.folder / "saved/epoch=0-step=12-replica1.ckpt").exists()


def test_a_replica_that_returns_has_the_choice_and_the_factor_of_the_others(job):
    job.settings |= {"compression": "int2"}
    fault = {"prepare": partial(before_call, Link, "vote", die, 4)}
    started = job.folder / "started"

    def choose_otherwise(trainer, _):
        """Let the restarted replica differ from its peers, as it would if only they had resumed from a checkpoint."""
        if trainer.strategy.replica_id == 0:
            trainer.strategy.lr_compensation = not started.exists()
            started.touch()

    callbacks = [LambdaCallback(on_train_start=choose_otherwise)]
    results = with_restart(job, 0, 17, fault, model=AdamNet, callbacks=callbacks)
    assert_identical(*results)
    (factor,) = {each["metrics"]["comm/lr_factor"] for each in results}
    assert 1 < factor < 3**0.5
