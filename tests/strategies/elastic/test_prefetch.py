"""Recoveries that run in the background, as they do for any model above a few kilobytes."""

from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from support.elastic import MARKS, At, Net, Sharded, assert_identical, die, plain_loop, summary
from support.waiting import wait_until

from lightning_sgd.strategies.elastic_local_sgd import prefetch
from lightning_sgd.strategies.elastic_local_sgd.roster import Stage

pytestmark = MARKS

NESTEROV = partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True)


@pytest.fixture(autouse=True)
def _everything_is_large(monkeypatch):
    monkeypatch.setattr(prefetch, "LARGE_BYTES", 0)


def finished_at(step):
    """Hold a source until its pass has finished."""
    return At(
        step, lambda x: wait_until(lambda: x.strategy._running.recovery.stage() != Stage.RUNNING)
    )


def stalled_until(job, step, then=None):
    """In a receiver, let the first pass make no progress until its peers have taken some steps."""
    steps = prefetch.Receiver._steps

    def stalled(receiver, link):
        job.reached(step)
        if then is not None:
            then()
        return steps(receiver, link)

    prefetch.Receiver._steps = stalled


def rejoin(job, callbacks, prepare=None, common=(), **settings):
    """Replica 2 dies after the first round, and asks to join after 9 steps."""
    job.lighthouse()
    held = [job.reports(9), job.held_for(2, 9), *callbacks, *common]
    replicas = [job.replica(index, callbacks=held, **settings) for index in range(2)]
    assert job.replica(2, callbacks=[At(5, die), *common], **settings).outcome() is None
    job.reached(9, *replicas)
    job.mark_late(2)
    return [*replicas, job.replica(2, prepare=prepare, callbacks=list(common), **settings)]


@pytest.mark.parametrize(("stalled", "admitted"), [(13, 16), (17, 24)], ids=["one pass", "two"])
def test_the_others_train_while_the_state_is_sent(job, stalled, admitted):
    """The newcomer gets the momentum of step 12, and the learning rate and shared state of its admission."""
    job.settings["outer_optimizer"] = "nesterov"
    callbacks = [job.reports(stalled), finished_at(stalled + 1), finished_at(admitted - 1)]
    replicas = rejoin(job, callbacks, partial(stalled_until, job, stalled))
    results = [each.result() for each in replicas]
    assert_identical(*results)
    assert summary(results[2]["events"])[3:] == [(8, 2, "lost"), (admitted, 2, "joined")]
    final, _ = plain_loop({8: 2}, {admitted: (2, 0, 12)}, outer=NESTEROV)
    torch.testing.assert_close(results[0]["weights"], final)


@pytest.mark.parametrize(
    "model", [partial(Net, batch_norm=True), Sharded], ids=["whole", "sharded"]
)
def test_fragments_that_change_meanwhile_are_sent_again(job, model):
    job.settings |= {"outer_optimizer": "adam", "fragments": 4, "compression": "int8"}
    callbacks = [job.reports(12), *map(finished_at, range(12, 20))]
    settings = {"model": model, "devices": 2, "max_steps": 20, "max_epochs": -1}
    saver = ModelCheckpoint(job.folder / "saved", "{step}", every_n_train_steps=18)
    settings |= {"enable_checkpointing": True, "common": [saver]}
    replicas = rejoin(job, callbacks, partial(stalled_until, job, 12), **settings)
    results = [each.result() for each in replicas]
    assert_identical(*results)
    assert "step 14: Replica 2 joined" in replicas[2].output
    # A checkpoint holds the shared weights; the final average would hide a difference.
    first, late = (torch.load(job.folder / f"saved/step=18-replica{i}.ckpt") for i in (0, 2))
    torch.testing.assert_close(late["state_dict"], first["state_dict"], rtol=0, atol=0)


@pytest.mark.parametrize(("unfrozen", "admitted"), [(99, 16), (14, 20)], ids=["frozen", "unfrozen"])
def test_a_frozen_layer_arrives_and_unfreezing_it_restarts_the_transfer(job, unfrozen, admitted):
    class Frozen(Net):
        def on_fit_start(self):
            self.layers[0].requires_grad_(False)

        def on_train_start(self):
            if (job.folder / "late2").exists():
                self.layers[0].weight.add_(1)

        def on_train_batch_start(self, *_):
            self.layers[0].requires_grad_(self.global_step >= unfrozen)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    replicas = rejoin(job, [finished_at(15), finished_at(19)], model=Frozen)
    results = [each.result() for each in replicas]
    assert_identical(*results)
    assert summary(results[2]["events"])[-1] == (admitted, 2, "joined")
    assert results[2]["validated"][20] == results[0]["validated"][20]


def test_a_receiver_that_dies_costs_no_attempt(job):
    replicas = rejoin(job, [job.reports(13)], partial(stalled_until, job, 13, die))
    results = [each.result() for each in replicas[:2]]
    assert results[0]["metrics"]["elastic/failed_attempts"] == 0
    torch.testing.assert_close(results[0]["weights"], plain_loop({8: 2})[0])


def test_an_unfinished_transfer_is_replaced_at_the_end_of_training(job):
    replicas = rejoin(job, [], partial(stalled_until, job, 99), max_steps=16)
    results = [each.result() for each in replicas]
    assert_identical(*results)
    torch.testing.assert_close(results[0]["weights"], plain_loop({8: 2})[1][16].state_dict())
