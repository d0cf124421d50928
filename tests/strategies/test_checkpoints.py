"""Checkpoints of every strategy: exact resume on as many ranks, an ordinary checkpoint for everybody else."""

from __future__ import annotations

import random
import warnings
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import (
    EMAWeightAveraging,
    ModelCheckpoint,
    OnExceptionCheckpoint,
)
from lightning.pytorch.plugins import TorchCheckpointIO
from support import checkpoint_training
from support.callback_training import Classifier, digits
from support.checkpoint_training import INTERRUPTED_AT, STEPS, SaveEvery, content
from support.frozen_checkpoints import train
from support.markers import in_full_matrix
from support.settings import SETTINGS
from support.strategy_training import FORK, Run, flat, sgd, spread
from support.training import Regression, trainer
from support.watching import assert_equal
from torch.utils.data import DataLoader, TensorDataset

import lightning_sgd
from lightning_sgd._run.random_states import random_states, set_random_states
from lightning_sgd.catalogue import plugins
from lightning_sgd.strategies._checkpoints.contents import (
    KEY,
    for_rank,
    is_complete,
    mean_of_states,
    refuse_malformed,
)
from lightning_sgd.strategies._checkpoints.files import load_verified, written_beside
from lightning_sgd.strategies._checkpoints.placement import in_memory

pytestmark = [
    pytest.mark.ranks,
    # The resumed run keeps its files apart on purpose.
    pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning"),
]

fit = partial(checkpoint_training.fit, only=(INTERRUPTED_AT, STEPS))


def parts_of(saved):
    """What each rank goes on from; strategies with equal replicas write what all have in common once."""
    common = saved["state_dict"]
    for part in saved[KEY]["ranks"]:
        yield {**saved, **part, "state_dict": {**common, **part["state_dict"]}}


SPLIT_BY_RANK = ("ByzantineStrategy", "GossipPGAStrategy", "ShardedStepStrategy")
"""Their peers or shards depend on the number of ranks. For the others, four ranks repeat what two show."""


def marks_of(plugin, size):
    if size == 2:
        return pytest.mark.core
    return () if size == 1 or plugin.name in SPLIT_BY_RANK else pytest.mark.full_matrix


@pytest.mark.parametrize(
    ("plugin", "world_size"),
    [
        pytest.param(
            plugin,
            size,
            id=f"{plugin.name}-{size}",
            marks=marks_of(plugin, size),
        )
        for plugin in plugins("strategy")
        for size in (1, 2, 4)
    ],
)
@pytest.mark.compatible("exact resume in mid-epoch (1, 2 and 4 ranks)")
def test_resume_is_bit_exact_for_every_rank(make, tmp_path, world_size):
    # With dropout: each rank's generators go on too.
    validation = {"val_check_interval": 3}
    through = fit(make, tmp_path / "through", world_size, **validation)
    middle = tmp_path / "through" / f"{INTERRUPTED_AT}.ckpt"
    torch.manual_seed(1)
    resumed = fit(make, tmp_path / "resumed", world_size, resume=middle, **validation)
    for ours, expected in zip(resumed.ranks, through.ranks, strict=True):
        rest = expected["trace"][INTERRUPTED_AT:]
        assert len(ours["trace"]) == len(rest) == STEPS - INTERRUPTED_AT
        assert all(map(torch.equal, ours["trace"], rest))
        assert_equal(ours["final"], expected["final"], "the end")
        assert_equal(ours["optimizers"], expected["optimizers"], "the optimizer")
        assert_equal(ours["buffers"], expected["buffers"], "the buffers")
    both = (content(tmp_path / name / f"{STEPS}.ckpt") for name in ("resumed", "through"))
    ours, expected = ([part["state_dict"] for part in parts_of(c)] for c in both)
    assert_equal(ours, expected, "the checkpoint at the end")


ADAPTIVE = {"period": 2, "adaptive": True, "adaptive_warmup_steps": 3, "max_period": 4}
IN_FLIGHT = {"topology": "ring", "order": "overlap"}
NESTEROV = {"period": 3, "outer_optimizer": "nesterov"}
ADAM = {"period": 3, "outer_optimizer": "adam", "fragments": 3}
ANCHOR = {"period": 2, "outer_optimizer": "average"}
WITH_STATE = [  # the strategy, its ranks, the steps to resume from, and its settings
    ("LocalSGDStrategy", 2, [5], NESTEROV),
    ("LocalSGDStrategy", 2, [5], ADAM),
    ("LocalSGDStrategy", 2, [5], {**NESTEROV, "warmup_steps": 6}),
    ("OverlapLocalSGDStrategy", 2, [1, 4, 5], ANCHOR),
    in_full_matrix("OverlapLocalSGDStrategy", 4, [4], ANCHOR),
    ("OverlapLocalSGDStrategy", 2, [2, 6], {**ANCHOR, "warmup_steps": 3}),
    ("OverlapLocalSGDStrategy", 2, [5], NESTEROV),
    ("OverlapLocalSGDStrategy", 2, [5], ADAM),
    ("OverlapLocalSGDStrategy", 2, [5], {**NESTEROV, "warmup_steps": 3, "fragments": 2}),
    ("OverlapLocalSGDStrategy", 2, [5], {**ANCHOR, "period": 3, "fragments": 3}),
    ("GossipPGAStrategy", 4, [5], {**IN_FLIGHT, "period": 6}),
    ("GossipPGAStrategy", 4, [5], {"topology": "one_peer_exponential", "period": None}),
    ("GossipPGAStrategy", 2, [2], {**IN_FLIGHT, "period": None, "wire_dtype": "bfloat16"}),
    ("GossipPGAStrategy", 2, [5], {"topology": "one_peer_exponential", **ADAPTIVE}),
]


@pytest.mark.parametrize(("name", "num_ranks", "steps", "settings"), WITH_STATE)
def test_resume_in_mid_round_and_in_flight_is_bit_exact(tmp_path, name, num_ranks, steps, settings):
    """The resumed runs neither save nor validate, which shows that these leave no trace of what is in flight."""
    make = partial(getattr(lightning_sgd, name), **FORK, **settings)
    run = partial(fit, make, tmp_path, num_ranks, max_steps=11)
    through = run(only=[*steps, 7, 8], val_check_interval=3)
    for step in steps:
        resumed = run(resume=tmp_path / f"{step}.ckpt", only=(), limit_val_batches=0)
        for ours, expected in zip(resumed.ranks, through.ranks, strict=True):
            assert torch.equal(torch.stack(ours["trace"]), torch.stack(expected["trace"][step:]))
            assert torch.equal(ours["final"], expected["final"])


@pytest.mark.matrix
def test_resume_with_a_plain_shuffled_loader_is_bit_exact(make, tmp_path):
    """Between two epochs, the generators continue before the new iterator draws the seed of its workers."""
    # Without a generator of its own, which the loader of the other tests has.
    images, labels = torch.linspace(-1, 1, 64 * 64).sin().reshape(64, 64), torch.arange(64) % 10
    samples = TensorDataset(images, labels)
    data, val = DataLoader(samples, batch_size=8, shuffle=True), DataLoader(samples, batch_size=8)
    settings = {"max_epochs": 2, "max_steps": -1, "data": data, "val": val}
    steps = {"epoch-0": 4, "validated-0": 4, 5: 5}
    through = fit(make, tmp_path / "through", 2, only=steps, **settings)
    for name, step in steps.items():
        torch.manual_seed(1)
        file = tmp_path / "through" / f"{name}.ckpt"
        resumed = fit(make, tmp_path / f"from-{name}", 2, resume=file, only=(), **settings)
        for ours, expected in zip(resumed.ranks, through.ranks, strict=True):
            assert len(ours["trace"]) == 8 - step
            assert all(map(torch.equal, ours["trace"], expected["trace"][step:]))
            assert_equal(ours["final"], expected["final"], "the end")


@pytest.mark.compatible("exact resume, two optimizers")
def test_resume_with_two_optimizers(make, tmp_path):
    class Manual(Classifier):
        def __init__(self):
            super().__init__(dropout=0.0)
            self.automatic_optimization = False

        def training_step(self, batch, batch_idx):
            first, last = self.optimizers()
            self.manual_backward(super().training_step(batch, batch_idx))
            for optimizer in [first, last] if batch_idx % 2 else [first]:
                optimizer.step()
                optimizer.zero_grad()

        def configure_optimizers(self):
            parts = self.net[:-1], self.net[-1]
            return tuple(sgd(part.parameters()) for part in parts)

    def run(name, resume=None):
        folder = tmp_path / name
        saving = [SaveEvery(folder, only=[6])]
        data, settings = digits(2), {"max_epochs": 2, "limit_val_batches": 0}
        return Run(folder, make(), Manual(), data=data, resume=resume, callbacks=saving, **settings)

    through = run("through")
    resumed = run("resumed", tmp_path / "through" / "6.ckpt")
    for ours, expected in zip(resumed.ranks, through.ranks, strict=True):
        assert_equal(ours["final"], expected["final"], "the end")
        assert ours["replica_steps"] == expected["replica_steps"]


@pytest.mark.compatible("checkpoints load without this package")
def test_the_checkpoint_is_an_ordinary_one(make, tmp_path):
    last = 7  # two rounds, and one step of the next
    run = fit(make, tmp_path, 2, limit_val_batches=0, only=None, max_steps=last)
    for step, weights in enumerate(run.trace, start=1):
        module = Classifier()
        saved = content(tmp_path / f"{step}.ckpt")
        assert set(saved[KEY]) - {"shared"} == {"version", "num_ranks", "ranks", "digests"}
        module.load_state_dict(saved["state_dict"])
        mean = torch.stack(weights).double().mean(dim=0).float()
        torch.testing.assert_close(flat(module), mean, rtol=1e-6, atol=1e-7)
        for rank, part in enumerate(parts_of(saved)):
            module.load_state_dict(part["state_dict"])
            assert torch.equal(flat(module), weights[rank])
    plain = trainer(tmp_path / "plain", max_epochs=-1, max_steps=last + 1, num_sanity_val_steps=0)
    plain.fit(Classifier(), datamodule=digits(), ckpt_path=tmp_path / f"{last}.ckpt")
    assert plain.global_step == last + 1


@pytest.mark.compatible("restart on another number of ranks")
def test_another_number_of_ranks_starts_from_the_mean_with_one_warning(make, tmp_path):
    fit(make, tmp_path / "four", 4, limit_val_batches=0, max_steps=INTERRUPTED_AT + 1)
    middle = tmp_path / "four" / f"{INTERRUPTED_AT}.ckpt"
    saved = content(middle)

    class First(Callback):
        def on_train_start(self, trainer, pl_module):
            # By the strategy, as Lightning asks for it: a rank may have a part of the state only.
            optimizer = trainer.strategy.optimizer_state(trainer.optimizers[0])
            state = dict(pl_module.state_dict()), optimizer
            torch.save(state, f"{tmp_path}/first.{trainer.global_rank}")

    with pytest.warns(UserWarning, match="was saved on 4 ranks, but this run has 2: every rank"):
        for_rank(saved, 0, 2)
    with pytest.raises(Exception, match="was saved on 4 ranks, but this run has 2"):
        fit(make, tmp_path / "raised", 2, resume=middle)  # warnings are errors here
    fit(
        make,
        tmp_path / "two",
        2,
        resume=middle,
        callbacks=[First(), Silent()],
        max_steps=INTERRUPTED_AT + 2,
    )
    momenta = [part["optimizer_states"][0]["state"] for part in parts_of(saved)]
    for rank in range(2):
        weights, optimizer = content(f"{tmp_path}/first.{rank}")
        assert_equal(weights, dict(saved["state_dict"]), "the weights at the start")
        for index, state in optimizer["state"].items():
            mean = torch.stack([m[index]["momentum_buffer"] for m in momenta]).mean(dim=0)
            torch.testing.assert_close(state["momentum_buffer"], mean)


class Silent(Callback):
    """Lets a warning be a warning in the forked processes."""

    def __init__(self):
        import warnings

        warnings.filterwarnings("ignore", "The checkpoint was saved")


@pytest.mark.compatible("ModelCheckpoint: monitored, last, in validation")
@pytest.mark.matrix(by_family=True)
def test_model_checkpoint_writes_the_mean_wherever_it_writes(make, tmp_path):
    # In the middle of an epoch it writes during validation, with the mean in place of the weights.
    best = ModelCheckpoint(
        tmp_path / "files",
        "{step}",
        monitor="val/accuracy",
        mode="max",
        save_top_k=-1,
        save_last=True,
    )
    run = fit(make, tmp_path, 2, val_check_interval=3, callbacks=[best], enable_checkpointing=True)
    files = sorted((tmp_path / "files").glob("step=*.ckpt"))
    assert len(files) == 4
    for file in files:
        saved = content(file)
        step = saved["global_step"]
        weights = run.trace[step - 1]
        module = Classifier()
        module.load_state_dict(saved["state_dict"])
        mean = torch.stack(weights).double().mean(dim=0).float()
        torch.testing.assert_close(flat(module), mean, rtol=1e-6, atol=1e-7)
        module.load_state_dict([*parts_of(saved)][1]["state_dict"])
        assert torch.equal(flat(module), weights[1])
    assert content(tmp_path / "files" / "last.ckpt")["global_step"] == 13


@pytest.mark.compatible("weights only")
def test_weights_only_checkpoints_hold_the_mean_alone(make, tmp_path):
    weights = ModelCheckpoint(
        tmp_path / "files", every_n_train_steps=4, save_top_k=-1, save_weights_only=True
    )
    fit(make, tmp_path, 2, callbacks=[weights], enable_checkpointing=True, max_steps=4)
    (file,) = (tmp_path / "files").glob("*.ckpt")
    assert KEY not in content(file)


@pytest.mark.compatible("WeightAveraging")
@pytest.mark.matrix(by_family=True)
def test_weight_averaging_beside_it_resumes_exactly(make, tmp_path):
    def ema():
        return [EMAWeightAveraging(decay=0.5)]

    through = fit(make, tmp_path / "through", 2, callbacks=ema(), val_check_interval=3)
    middle = tmp_path / "through" / f"{INTERRUPTED_AT}.ckpt"
    resumed = fit(
        make, tmp_path / "resumed", 2, resume=middle, callbacks=ema(), val_check_interval=3
    )
    for ours, expected in zip(resumed.ranks, through.ranks, strict=True):
        assert all(map(torch.equal, ours["trace"], expected["trace"][INTERRUPTED_AT:]))
        assert_equal(ours["final"], expected["final"], "the end")
    saved = content(middle)
    averages = [part["state_dict"]["net.1.weight"] for part in parts_of(saved)]
    torch.testing.assert_close(saved["state_dict"]["net.1.weight"], sum(averages) / 2)
    assert (spread(averages) > 0) == (spread(through.trace[INTERRUPTED_AT - 1]) > 0)
    assert spread([record["final"] for record in resumed.ranks]) == 0.0


@pytest.mark.filterwarnings("ignore:The checkpoint omits 1 of the trainable")
def test_entries_that_somebody_took_out_stay_out(make, tmp_path):
    # Adapters keep the frozen weights out of their checkpoints.
    class Adapter(Regression):
        strict_loading = False

        def on_save_checkpoint(self, checkpoint):
            del checkpoint["state_dict"]["net.0.weight"]

    Run(tmp_path, make(), Adapter(sgd), callbacks=[SaveEvery(tmp_path, only=[5])])
    saved = content(tmp_path / "5.ckpt")
    for state in (saved["state_dict"], *(part["state_dict"] for part in parts_of(saved))):
        assert sorted(state) == ["net.0.bias", "net.2.bias", "net.2.weight"]


def test_a_checkpoint_of_another_strategy_is_taken_as_it_is(make, tmp_path):
    fit(lambda: "auto", tmp_path / "plain", 1, limit_val_batches=0, max_steps=INTERRUPTED_AT)
    middle = tmp_path / "plain" / f"{INTERRUPTED_AT}.ckpt"
    run = fit(
        make, tmp_path / "ours", 2, resume=middle, limit_val_batches=0, max_steps=INTERRUPTED_AT + 4
    )
    assert spread([record["final"] for record in run.ranks]) == 0.0


STRATEGIES = [
    "ByzantineStrategy",
    "GossipPGAStrategy",
    "HogwildStrategy",
    "LocalSGDStrategy",
    "OverlapLocalSGDStrategy",
    "ShardedStepStrategy",
    "StochasticSignStrategy",
]


@pytest.mark.filterwarnings("ignore:The loaded checkpoint was produced with Lightning")
@pytest.mark.stored
def test_a_checkpoint_of_another_of_our_strategies_starts_from_the_averaged_model(
    plugin, root, tmp_path
):
    """Of as many ranks, which have states that this strategy does not know."""
    before = STRATEGIES[STRATEGIES.index(plugin.name) - 1]
    file = root / "tests" / "checkpoints" / before / "middle.ckpt"
    with pytest.raises(
        Exception, match="The checkpoint was saved by another strategy: every rank starts"
    ):
        train(plugin, SETTINGS, tmp_path, resume=file)  # warnings are errors here
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The checkpoint was saved by another strategy")
        train(plugin, SETTINGS, tmp_path, resume=file)
    assert len(content(tmp_path / "end.ckpt")[KEY]["ranks"]) == 2


def damage_part(saved):
    saved[KEY]["ranks"][1] = None


def damage_version(saved):
    saved[KEY]["version"] = 99


def damage_ranks(saved):
    del saved[KEY]["ranks"]


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (damage_part, r"with the states of the ranks, got one without those of ranks \[1\]"),
        (damage_ranks, "with the states of the ranks, got one without any"),
        (damage_version, "of version 1, got version 99. Resume with the version that wrote it"),
        (lambda saved: saved.update({KEY: "text"}), "of version 1, got none"),
    ],
)
def test_parts_that_are_not_ours_are_named(root, damage, message):
    saved = content(root / "tests" / "checkpoints" / "LocalSGDStrategy" / "middle.ckpt")
    refuse_malformed(saved)
    damage(saved)
    with pytest.raises(ValueError, match=message):
        refuse_malformed(saved)


def test_damaged_files_are_named_with_the_one_before(root, tmp_path):
    """torch reads a flipped bit of a weight without a word."""
    good = (root / "tests" / "checkpoints" / "LocalSGDStrategy" / "middle.ckpt").read_bytes()
    (tmp_path / "1.ckpt").write_bytes(good)
    weights = torch.load(tmp_path / "1.ckpt", weights_only=True)["state_dict"]["net.0.weight"]
    place = good.index(weights.numpy().tobytes())
    flipped = bytearray(good)
    flipped[place] ^= 1
    bad = tmp_path / "2.ckpt"
    for damaged, why in ((flipped, r"where \S+/data/\d+ is damaged"), (good[:-900], "truncated")):
        bad.write_bytes(damaged)
        with pytest.raises(
            ValueError, match=rf"2\.ckpt, .*{why}\. The previous checkpoint is .*1\.ckpt"
        ):
            load_verified(TorchCheckpointIO(), bad, True)
    load_verified(TorchCheckpointIO(), tmp_path / "1.ckpt", True)


def test_a_full_disk_leaves_the_old_file(tmp_path):
    file = tmp_path / "last.ckpt"
    with written_beside(file) as beside:
        beside.write_text("old")
    with pytest.raises(OSError, match="No space"), written_beside(file) as beside:
        beside.write_text("ne")
        raise OSError(28, "No space left on device")
    assert [path.name for path in tmp_path.iterdir()] == ["last.ckpt"]
    assert file.read_text() == "old"


@pytest.mark.parametrize(("num_parts", "num_then", "num_now"), [(2, 4, 2), (2, 4, 4), (4, 4, 2)])
def test_missing_parts_are_not_taken_for_those_of_fewer_ranks(num_parts, num_then, num_now):
    saved = {KEY: {"ranks": [{}] * num_parts, "num_ranks": num_then}}
    assert not is_complete(saved, num_now)
    assert is_complete({KEY: {"ranks": [{}] * num_then, "num_ranks": num_then}}, num_then)


def draw():
    """One number of each global generator."""
    return float(torch.rand(())), np.random.rand(), random.random()  # noqa: NPY002  # users do


def test_generators_go_on_where_they_were():
    states = random_states()
    drawn = draw()
    set_random_states(states)
    assert draw() == drawn
    assert draw() != drawn


def test_the_mean_of_nested_states():
    states = [
        {"state": {0: {"m": torch.tensor([1.0, 3.0]), "step": torch.tensor(7.0)}}, "lr": [0.1]},
        {"state": {0: {"m": torch.tensor([2.0, 5.0]), "step": torch.tensor(7.0)}}, "lr": [0.1]},
        {"state": {0: {"m": torch.tensor([6.0, 1.0]), "step": torch.tensor(7.0)}}, "lr": [0.1]},
    ]
    mean = in_memory(mean_of_states(states))
    assert mean["lr"] == [0.1]
    assert torch.equal(mean["state"][0]["m"], torch.tensor([3.0, 3.0]))
    assert torch.equal(mean["state"][0]["step"], torch.tensor(7.0))


@pytest.mark.filterwarnings("ignore:.*was called without a model:UserWarning")
@pytest.mark.parametrize(
    ("method", "message"),
    [
        ("popen", "was not overwritten: the run failed before its first"),
        ("fork", "was not saved: the ranks have failed"),
    ],
    ids=["popen", "fork"],
)
@pytest.mark.matrix
def test_a_start_that_fails_leaves_the_checkpoint_of_the_interrupted_training(
    make, tmp_path, method, message
):
    # A scheduler starts the job again and again: a failed start must not replace what an earlier one has saved. Here
    # it fails because of the file itself, which Lightning finds and loads.
    file = tmp_path / "on_exception.ckpt"
    file.write_bytes(b"of an interrupted training")
    settings = {"enable_checkpointing": True, "max_epochs": 1}
    strategy = make(start_method=method)
    run = trainer(
        tmp_path, strategy=strategy, callbacks=[OnExceptionCheckpoint(tmp_path)], **settings
    )
    with (
        pytest.warns(UserWarning, match=message),
        pytest.raises(Exception, match=r"on_exception\.ckpt, which was not written by"),
    ):
        run.fit(Regression(sgd), DataLoader(TensorDataset(torch.ones(8, 4)), 4))
    assert file.read_bytes() == b"of an interrupted training"
