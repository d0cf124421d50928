"""Replicas that cannot go ahead say why: they wait, give up, or are rejected."""

import re
import time
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from support.elastic import (
    MARKS,
    At,
    Net,
    assert_identical,
    before_call,
    die,
    plain_loop,
    seconds,
    summary,
)
from support.waiting import wait_until
from support.warm_python import start

from lightning_sgd import ResumableDataLoader
from lightning_sgd.strategies.elastic_local_sgd.link import Link

pytestmark = MARKS


def test_without_a_lighthouse(job):
    replica = job.replica(0, strategy={"timeout": seconds(6)})
    waited = f"Replica 0 waited 6 s for a connection to the lighthouse at {job.url}"
    assert replica.outcome().startswith(f"QuorumTimeoutError: {waited}")
    assert f"replica 0 waits for a connection to the lighthouse at {job.url}" in replica.output
    assert torch.load(job.folder / "timeout-step=1-replica0.ckpt")["global_step"] == 1


def test_the_command_exits_with_one_line_and_no_abort(job):
    """In a process of its own, whose interpreter shuts down while torchft may still be connecting."""
    config = Path(__file__).parents[3] / "examples" / "elastic_local_sgd.yaml"
    given = {"lighthouse": job.url, "num_replicas": 2, "replica_id": 0, "timeout": "0:00:03"}
    options = [f"--trainer.strategy.{name}={value}" for name, value in given.items()]
    process = start("-m", "lightning_sgd", "fit", f"--config={config}", *options, cwd=job.folder)
    output, _ = process.communicate()
    assert process.returncode == 2, output
    assert "Replica 0 waited 3 s for a connection to the lighthouse" in output
    assert "Traceback" not in output


@pytest.mark.parametrize(
    ("lighthouse_needs", "devices", "subject"),
    [
        (1, 1, "replica 1: the quorum has 1, and `min_replicas` is 2"),
        (2, 2, "a quorum from the lighthouse"),
    ],
)
def test_below_min_replicas(job, lighthouse_needs, devices, subject):
    job.settings["num_replicas"] = 2
    job.lighthouse(lighthouse_needs)
    settings = {"model": partial(Net, loader=ResumableDataLoader), "devices": devices}

    def shorten(trainer):
        membership = trainer.strategy._running.membership
        object.__setattr__(membership, "timeout", seconds(8))

    survivor = job.replica(0, callbacks=[At(6, shorten)], **settings)
    assert job.replica(1, callbacks=[At(6, die)], **settings).outcome() is None
    assert f"QuorumTimeoutError: Replica 0 waited 8 s for {subject}" in survivor.outcome()
    (path,) = re.findall(r"saved in (\S+)\. ", survivor.outcome())
    assert torch.load(path)["global_step"] == 8
    replicas = [job.replica(0, ckpt_path=path, **settings), job.replica(1, **settings)]
    first, second = (each.result() for each in replicas)
    assert_identical(first, second)
    assert first["step"] == (45 if devices == 1 else 24)


@pytest.mark.parametrize(
    ("other", "named"),
    [
        ({"model": partial(Net, width=9)}, "`model` is Net with 74 parameters"),
        ({"strategy": {"period": 5}}, "`period` is 5, but 4 in the other replicas"),
        ({"model": partial(Net, lr=0.1)}, "`optimizer.lr` is 0.1, but 0.05"),
        ({"accumulate_grad_batches": 2}, "`accumulate_grad_batches` is 2, but 1"),
        ({"seed": 4}, "`seed_everything` is 4, but 3"),
        ({"strategy": {"replica_id": 1}}, "its `replica_id` is in use"),
    ],
    ids=["model", "period", "lr", "accumulation", "seed", "replica_id"],
)
def test_a_newcomer_with_other_settings_is_rejected(job, other, named):
    job.settings["startup_timeout"] = seconds(0.001)
    job.lighthouse(min_replicas=2)
    held = [job.reports(5), job.held_for(2, 5)]
    replicas = [job.replica(index, callbacks=held) for index in range(2)]
    job.reached(5, *replicas)
    job.mark_late(2)
    index = other.get("strategy", {}).get("replica_id", 2)
    assert (
        job.replica(2, **other)
        .outcome()
        .startswith(f"InputError: Replica {index} was rejected: {named}")
    )
    first, second = (each.result() for each in replicas)
    assert_identical(first, second)
    torch.testing.assert_close(first["weights"], plain_loop({1: 2})[0])
    assert [kind for *_, kind in summary(first["events"])] == ["joined", "joined", "rejected"]
    assert first["events"][-1]["text"].startswith(f"Replica {index} was rejected: {named}")


def test_a_slow_exchange_gets_more_time(job):
    job.settings |= {"num_replicas": 2, "exchange_timeout": seconds(1)}
    job.lighthouse()

    def slow_down(trainer):
        for _ in range(2):
            before_call(Link, "all_reduce_mean", partial(time.sleep, 1.5), _ + 1)

    replicas = [
        job.replica(0, max_steps=8),
        job.replica(1, max_steps=8, callbacks=[At(5, slow_down)]),
    ]
    first, second = (each.result() for each in replicas)
    assert_identical(first, second)
    assert first["metrics"]["elastic/failed_attempts"] >= 1
    torch.testing.assert_close(first["weights"], plain_loop(num_replicas=2)[1][8].state_dict())


def test_a_newcomer_that_cannot_reach_the_others_gives_up(job):
    job.settings |= {"num_replicas": 2, "min_replicas": 1, "startup_timeout": seconds(0.001)}
    job.settings["exchange_timeout"] = seconds(0.5)
    job.lighthouse()
    running = job.replica(0, callbacks=[job.reports(5), job.held_for(1, 5)], max_steps=12)
    job.reached(5, running)
    job.mark_late(1)

    def block():
        Link.connect = lambda link, *args: (time.sleep(args[-1]), link._fail("blocked", OSError()))

    blocked = job.replica(1, prepare=block, max_steps=12)
    assert "Replica 1 reaches the lighthouse, but not the other replicas" in blocked.outcome()
    assert running.result()["step"] == 12


def test_a_slow_source_is_not_blamed_on_a_firewall_and_the_timeout_shrinks_again(job):
    job.settings |= {"num_replicas": 2, "min_replicas": 1, "startup_timeout": seconds(0.001)}
    job.settings["exchange_timeout"] = seconds(0.4)
    job.lighthouse()

    class Slow(Net):
        def on_save_checkpoint(self, checkpoint):
            time.sleep(1.8 * (self.global_step > 0))  # longer than three timeouts

        def on_train_batch_end(self, *_):
            self.validated[-self.global_step] = self.trainer.strategy.averaged_model.link.seconds

    running = job.replica(0, model=Slow, callbacks=[job.reports(5), job.held_for(1, 5)])
    job.reached(5, running)
    job.mark_late(1)
    results = job.replica(1, model=Slow).result(), running.result()
    assert_identical(*results)
    timeouts = [results[1]["validated"][-step] for step in range(8, 46)]
    assert min(timeouts) < timeouts[0] >= 3.2


def test_requeue_checkpoints_of_replicas_have_different_names(job):
    job.settings["num_replicas"] = 2
    job.lighthouse()

    def save(trainer):
        """As Lightning does on SLURM's signal; both choose their names before either writes."""
        path = trainer._checkpoint_connector.hpc_save_path(job.folder)
        (job.folder / f"chosen{trainer.strategy.replica_id}").touch()
        wait_until(lambda: len(list(job.folder.glob("chosen?"))) == 2)
        trainer.save_checkpoint(path)

    for replica in [job.replica(i, callbacks=[At(5, save)], max_steps=8) for i in range(2)]:
        replica.result()
    names = sorted(file.name for file in job.folder.glob("hpc*"))
    assert names == ["hpc_ckpt_1.ckpt", "hpc_ckpt_2.ckpt"]


def test_state_that_cannot_be_sent_is_found_at_the_start(job):
    class WithArray(Net):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["mask"] = np.ones(3)

    outcome = job.replica(0, model=WithArray).outcome()
    assert (
        "Expected the training state to load with `weights_only=True`, but it holds numpy"
        in outcome
    )


def test_unsharded_data_is_noticed(job):
    job.settings["num_replicas"] = 2
    job.lighthouse()

    class Ordered(Net):
        def train_dataloader(self):
            return torch.utils.data.DataLoader(super().train_dataloader().dataset, 4)

    replicas = [job.replica(i, model=Ordered, use_distributed_sampler=False) for i in range(2)]
    assert "Replica 0 read the same first batch as replica 1" in replicas[0].outcome()


def test_waits_for_replicas_that_have_not_started(job):
    job.lighthouse()
    replicas = [job.replica(index) for index in range(2)]
    wait_until(lambda: "waits for replica 2 to start" in replicas[0].output)
    results = [each.result() for each in (*replicas, job.replica(2))]
    torch.testing.assert_close(results[0]["weights"], plain_loop()[0])
