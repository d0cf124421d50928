"""Without faults, separate jobs train as the ranks of LocalSGDStrategy do."""

import copy
import json
import os
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, WeightAveraging
from lightning.pytorch.loggers import CSVLogger
from support.elastic import (
    BATCH_SIZE,
    MARKS,
    AdamNet,
    At,
    Net,
    assert_identical,
    batches_of,
    dataset,
    plain_loop,
    summary,
    train,
)
from torch.optim.swa_utils import update_bn

from lightning_sgd import LocalSGDStrategy, ResumableDataLoader
from lightning_sgd.cli import main

pytestmark = MARKS


@pytest.mark.oracle
def test_matches_a_plain_loop_and_validates_the_last_round(job, capsys):
    job.lighthouse()
    logger = CSVLogger(job.folder, "logs", version="")
    results = [each.result() for each in [job.replica(index, logger=logger) for index in range(3)]]
    final, rounds = plain_loop()
    assert_identical(*results)
    torch.testing.assert_close(results[0]["weights"], final)
    assert summary(results[2]["events"]) == [(1, index, "joined") for index in range(3)]
    last = Net()
    last.load_state_dict(final)
    models = {10: rounds[8], 20: rounds[20], 30: last}
    expected = {step: model.loss(dataset().tensors).item() for step, model in models.items()}
    for index, result in enumerate(results):
        assert result["validated"] == pytest.approx(expected)
        assert result["read"][12] == batches_of(index, 3, 1)[2][2].tolist()
    # Rounds after steps 28 and 30, each a ring all-reduce of 66 weights and a header; the second is in the interval.
    assert results[0]["metrics"]["comm/bytes_per_step"] == pytest.approx(4 / 3 * 68 * 4 / 2)
    assert results[0]["metrics"]["elastic/replicas"] == 3
    capsys.readouterr()
    main(["plan", str(job.folder / "logs"), "--json"])  # which counts the ranks of all replicas
    found = json.loads(capsys.readouterr().out)
    assert [found["given"][x] for x in ("ranks", "gpus_per_node", "parameters")] == [3, 1, 66]
    assert "lower bound" in found["warnings"][0]


class DirectNet(AdamNet):
    def optimizer_step(self, epoch, batch_idx, optimizer, closure):
        closure()
        optimizer.optimizer.step()


@pytest.mark.parametrize(
    ("num_replicas", "size", "settings"),
    [
        (3, 1, {"period": {0: 1, 5: 6}}),
        (3, 1, {"outer_optimizer": "nesterov", "fragments": 2, "compression": "int8"}),
        (2, 2, {"compression": "int4"}),
        (2, 2, {"outer_optimizer": "adam"}),
        (3, 1, {"compression": "int1", "fragments": 2, "lr_compensation": True}),
        (2, 2, {"compression": "int2", "lr_compensation": True}),
    ],
)
@pytest.mark.oracle
def test_weights_are_bitwise_those_of_local_sgd(job, num_replicas, size, settings):
    model = partial(AdamNet if "lr_compensation" in settings else Net, batch_norm=True)
    settings = {"period": 4} | settings
    job.settings |= settings | {"num_replicas": num_replicas}
    job.lighthouse()
    own = partial(DirectNet, batch_norm=True) if settings.get("compression") == "int1" else model
    replicas = [job.replica(index, model=own, devices=size) for index in range(num_replicas)]
    results = [each.result() for each in replicas]
    strategy = LocalSGDStrategy(
        **settings, optimizer_state="keep", ranks_per_replica=size, start_method="fork"
    )
    fixed = job.start(lambda: train(strategy, job.folder, model=model, devices=num_replicas * size))
    expected = fixed.result()
    if "outer_optimizer" in settings:
        # Both estimate the statistics anew, but only the ranks of one job divide the batches among them.
        module, inputs = model(), dataset().tensors[0]
        module.load_state_dict(expected["weights"])
        count = len(inputs) // BATCH_SIZE
        update_bn([inputs[start::count] for start in range(count)], module)
        for name in "layers.1.running_mean", "layers.1.running_var":
            torch.testing.assert_close(results[0]["weights"][name], module.get_buffer(name))
            expected["weights"][name] = results[0]["weights"][name]
    assert_identical(expected, *results)


def test_unseeded_replicas_take_the_weights_of_the_first(job):
    job.settings["num_replicas"] = 2
    job.lighthouse()

    def start(index):
        return job.replica(index, seed=None, prepare=lambda: torch.manual_seed(index), max_steps=3)

    first, second = (each.result() for each in [start(0), start(1)])
    assert_identical(first, second)
    assert second["events"][1]["text"] == "Replica 1 joined with the state of replica 0."


@pytest.mark.parametrize("averages", [False, True])
def test_a_replica_that_stops_early_stops_all(job, averages):
    job.lighthouse()
    stop = At(13, lambda trainer: setattr(trainer, "should_stop", True))
    shared = [WeightAveraging(avg_fn=lambda first, *_: first)] * averages
    replicas = [job.replica(i, callbacks=[*shared, *[stop] * (i == 1)]) for i in range(3)]
    first, stopped, third = (each.result() for each in replicas)
    assert (first["step"], stopped["step"]) == (16, 14)
    assert_identical(first, third, stopped | {"step": 16})
    # The average of the callback stays at the first step, and replica 1 has taken over the state of replica 0.
    rounds = plain_loop(joined={16: (1, 0)})[1]
    if averages:
        rounds = {16: plain_loop(joined={1: (1, 0)}, period=1)[1][1]}
    torch.testing.assert_close(first["weights"], rounds[16].state_dict())


def test_replicas_cannot_start_with_different_parameter_groups(job):
    class Faster(Net):
        def configure_optimizers(self):
            (optimizer,), schedulers = super().configure_optimizers()
            optimizer.param_groups[0]["momentum"] = 0.9
            return [optimizer], schedulers

    job.lighthouse()
    replicas = [
        job.replica(i, model=Net if i < 2 else type("Net", (Faster,), {})) for i in range(3)
    ]
    results = [each.result() for each in replicas]
    torch.testing.assert_close(results[2]["weights"], plain_loop(joined={1: (2, 0)})[0])


def test_a_layer_that_is_frozen_within_a_round_keeps_its_shared_weights(job):
    job.settings["num_replicas"] = 2
    job.lighthouse()
    freeze = At(10, lambda trainer: trainer.lightning_module.layers[0].requires_grad_(False))
    first, second = (x.result() for x in [job.replica(i, callbacks=[freeze]) for i in range(2)])
    assert first["validated"] == second["validated"]
    shared = plain_loop(num_replicas=2)[1][8].layers[0].weight.detach()
    torch.testing.assert_close(first["weights"]["layers.0.weight"], shared)


def test_the_string_reads_the_environment(job):
    job.lighthouse()

    def run(index):
        names = "TORCHFT_LIGHTHOUSE", "REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS"
        os.environ.update(zip(names, (job.url, str(index), "3"), strict=True))
        return train("elastic_local_sgd", job.folder)

    results = [each.result() for each in [job.start(partial(run, index)) for index in range(3)]]
    assert_identical(*results)
    torch.testing.assert_close(results[0]["weights"], plain_loop(period=8)[0])


def test_early_stopping_agrees(job):
    job.settings["num_replicas"] = 2
    job.lighthouse()
    stop = EarlyStopping("val/loss", min_delta=10.0, patience=1)
    replicas = [job.replica(index, callbacks=[stop], max_epochs=9) for index in range(2)]
    first, second = (each.result() for each in replicas)
    assert first["step"] == 30
    assert_identical(first, second)


@pytest.mark.core
@pytest.mark.parametrize("stop", [14, 30])
def test_resumes_exactly(job, stop):
    """Also from the checkpoint of a last step, whose final average must not enter the longer run."""
    job.settings |= {"num_replicas": 2, "outer_optimizer": "nesterov", "compression": "int8"}
    job.lighthouse()
    model = partial(Net, batch_norm=True, loader=ResumableDataLoader)

    def run(max_steps, resumes=False):
        replicas = [
            job.replica(
                index,
                model=model,
                max_epochs=-1,
                max_steps=max_steps,
                ckpt_path=job.folder / f"saved/step={stop}-replica{index}.ckpt"
                if resumes
                else None,
                callbacks=[saver],
                enable_checkpointing=True,
            )
            for index in range(2)
        ]
        return [each.result() for each in replicas]

    saver = ModelCheckpoint(job.folder / "saved", "{step}", every_n_train_steps=stop, save_top_k=-1)
    short = run(stop)
    saved = torch.load(job.folder / f"saved/step={stop}-replica1.ckpt")
    torch.testing.assert_close(saved["state_dict"], short[0]["weights"], rtol=0, atol=0)
    assert_identical(*run(37), *run(37, resumes=True))


class RollsBack(Callback):
    """Diverges in steps 7 and 8, and after step 9 loads its own weights of step ``saved``."""

    def __init__(self, saved):
        self.saved = saved

    def on_train_batch_start(self, trainer, module, *args):
        if trainer.global_step == self.saved:
            self.weights = copy.deepcopy(module.state_dict())
        if trainer.global_step == 9:
            module.load_state_dict(self.weights)
            trainer.optimizers[0].state.clear()

    def on_after_backward(self, trainer, module):
        for param in module.parameters() if trainer.global_step in (6, 7) else ():
            param.grad *= 1000


class WithGraph(Net):
    """Has a sparse buffer, which a recovery sends too."""

    def __init__(self):
        super().__init__()
        self.register_buffer("graph", torch.eye(5).to_sparse())


@pytest.mark.parametrize("saved", [4, 5], ids=["shared weights", "own weights"])
def test_a_rollback_starts_the_rounds_anew(job, saved):
    job.settings |= {"num_replicas": 2, "outer_optimizer": "nesterov", "compression": "int4"}
    job.lighthouse(2)
    replicas = [job.replica(i, model=WithGraph, callbacks=[RollsBack(saved)]) for i in range(2)]
    results = [each.result() for each in replicas]
    assert_identical(*results)
    assert max(results[0]["validated"].values()) < 1
    has_recovered = any(event["kind"] == "recovered" for event in results[0]["events"])
    assert has_recovered == (saved == 5)
