"""``drift_correction="auto"`` on four ranks: when it turns on, what it computes then, and what it reports."""

import warnings
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import MixedPrecision
from sklearn.datasets import load_digits
from support.checkpoint_training import SaveEvery
from support.int4 import int4
from support.once import once
from support.replica_training import EXACT, flat, on_ranks
from support.training import trainer
from support.waiting import HANG_TIMEOUT
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy, OverlapLocalSGDStrategy

# The oracles need the one run that all tests read, so `make test-sample` would only repeat it.
pytestmark = [pytest.mark.ranks, pytest.mark.core]

NUM_RANKS, NUM_STEPS, WIDTH, LR = 4, 84, 24, 0.05
LOCAL, OVERLAP = LocalSGDStrategy, OverlapLocalSGDStrategy
SKEWED = {
    "Local SGD": LOCAL,
    "Overlap": OVERLAP,
    "Gossip-PGA": partial(GossipPGAStrategy, period=4),
    "anchor": partial(OVERLAP, outer_optimizer="average"),
    "pairs": partial(OVERLAP, period=4, ranks_per_replica=2, fragments=2, compression="int8"),
}
SAVED_AT = {"Local SGD": [7, 18, 62], "Overlap": [17, 52, 59], "Gossip-PGA": [38, 65]}
"""In a window, while sums travel, and after the switch, while a correction travels."""


def batch_of(rank, step, is_skewed):
    """On skewed data, each rank has its own optimum."""
    generator = torch.Generator().manual_seed(1000 * rank + step)
    x = torch.randn(16, WIDTH, generator=generator, dtype=torch.float64)
    y = torch.randn(16, 2, generator=generator, dtype=torch.float64) / 4
    optimum = torch.randn(WIDTH, 2, generator=generator.manual_seed(rank * is_skewed)).double()
    return x, x @ optimum + y


class Regression(LightningModule):
    def __init__(self, skewed_from=0, has_own_data=True):
        super().__init__()
        self.skewed_from = skewed_from
        self.has_own_data = has_own_data
        self.net = nn.Linear(WIDTH, 2, bias=False).double()
        nn.init.zeros_(self.net.weight)

    def training_step(self, _):
        step = self.trainer.strategy.num_replica_steps
        x, y = batch_of(self.global_rank * self.has_own_data, step, step >= self.skewed_from)
        return (self.net(x) - y).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR)


class Sharded(Regression):
    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


class WithAdam(Regression):
    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), LR)


class Sparse(Regression):
    """Only rank 1 uses the embedding, from a step on."""

    def __init__(self, used_from=0):
        super().__init__()
        self.used_from = used_from
        self.table = nn.Embedding.from_pretrained(torch.ones(5, 2), freeze=False, sparse=True)

    def training_step(self, batch):
        loss = super().training_step(batch)
        if self.global_rank == 1 and self.global_step >= self.used_from:
            loss = loss + self.table(torch.tensor([3])).square().sum()
        return loss


class Direct(Regression):
    """Bypasses Lightning's optimizer from a step on."""

    def __init__(self, direct_from=0):
        super().__init__()
        self.direct_from = direct_from
        self.automatic_optimization = False

    def training_step(self, batch):
        optimizer = self.optimizers(use_pl_optimizer=self.global_step < self.direct_from)
        optimizer.zero_grad()
        self.manual_backward(super().training_step(batch))
        self.clip()
        optimizer.step()

    def clip(self):
        pass


class ClipsDirectSteps(Direct):
    def clip(self):
        if self.global_step >= self.direct_from:
            self.clip_gradients(self.optimizers(), 1e-6, "value")


class Digits(LightningModule):
    """Each rank has a quarter of the digits, which are sorted by label."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        pixels, labels = load_digits(return_X_y=True)
        order = torch.randperm(len(labels))
        self.x = torch.tensor(pixels / 16).float()[order]
        self.y = torch.tensor(labels)[order]
        self.net = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))

    def train_dataloader(self):
        own = self.y[:1280].argsort(stable=True).chunk(NUM_RANKS)[self.global_rank]
        return DataLoader(TensorDataset(self.x[own], self.y[own]), 16, shuffle=True)

    def training_step(self, batch):
        return cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 1e-2)


def fit(folder, strategy, module, *, num_steps=NUM_STEPS, resume=None, **settings):
    run = trainer(
        folder,
        devices=NUM_RANKS,
        strategy=strategy(timeout=HANG_TIMEOUT),
        use_distributed_sampler=False,
        max_epochs=num_steps,
        limit_train_batches=1,  # so that any checkpoint resumes in place
        **settings,
    )
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run.fit(module, [0], ckpt_path=resume)
    findings = [each for each in run.strategy.findings if each.code != "traffic"]
    return {
        "weights": flat(module),
        "findings": [(each.severity, each.code, dict(each.values)) for each in findings],
        "warnings": [str(x.message) for x in caught if "found that" in str(x.message)],
        "num_bytes": run.strategy.traffic.num_bytes,
    }


def accuracy_on_digits(folder):
    module = Digits()
    strategy = LOCAL(timeout=HANG_TIMEOUT)
    settings = {"devices": NUM_RANKS, "max_epochs": 8, "use_distributed_sampler": False}
    trainer(folder, strategy=strategy, **settings).fit(module)
    return float((module.net(module.x[1280:]).argmax(1) == module.y[1280:]).float().mean())


def everything(folder, rank):
    warnings.simplefilter("ignore")
    train = partial(fit, folder)
    off = partial(LOCAL, drift_correction=False)
    found = {"digits": accuracy_on_digits(folder)}
    for name, strategy in SKEWED.items():
        saving = SaveEvery(folder / name, [f"epoch-{x - 1}" for x in SAVED_AT.get(name, ())])
        found[name] = train(strategy, Regression(), callbacks=[saving])
        for step in SAVED_AT.get(name, ()):
            resume = folder / name / f"epoch-{step - 1}.ckpt"
            found[name, step] = train(strategy, Regression(), resume=resume)
    pairs = partial(LOCAL, ranks_per_replica=2)
    resume = folder / "Local SGD" / "epoch-61.ckpt"
    found["other layout"] = train(pairs, Regression(), resume=resume, num_steps=64)
    found["shards"] = train(pairs, Sharded(), num_steps=120)
    found["blocking"] = train(partial(OVERLAP, overlap=False), Regression())
    found["off"] = train(off, Regression())
    found["late"] = train(LOCAL, Regression(skewed_from=60), num_steps=144)
    found["IID"] = train(LOCAL, Regression(skewed_from=NUM_STEPS))
    found["IID, off"] = train(off, Regression(skewed_from=NUM_STEPS))
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0**rank)
    plugins = [MixedPrecision("16-mixed", "cpu", scaler)]
    found["same"] = train(LOCAL, Regression(has_own_data=False), plugins=plugins, num_steps=44)
    found["one step"] = train(partial(LOCAL, period=1), Regression(), num_steps=72)
    found["one step, Adam"] = train(partial(LOCAL, period=1), WithAdam(), num_steps=72)
    found["sparse_gradients"] = train(LOCAL, Sparse())
    found["direct_steps"] = train(LOCAL, Direct())
    full = mock.patch("lightning_sgd._tensors.devices.available_bytes", return_value=1000)
    with full if rank == 2 else nullcontext():
        saving = SaveEvery(folder / "memory", ["epoch-69"])
        found["memory"] = train(LOCAL, Regression(), callbacks=[saving])
    found["memory, resumed"] = train(LOCAL, Regression(), resume=folder / "memory/epoch-69.ckpt")
    found["sparse later"] = train(LOCAL, Sparse(used_from=70))
    found["direct later"] = train(LOCAL, Direct(direct_from=70))
    found["direct later, clipped"] = train(LOCAL, ClipsDirectSteps(direct_from=68))
    found["clipped, shorter"] = train(LOCAL, ClipsDirectSteps(direct_from=68), num_steps=68)
    outer = partial(LOCAL, period=4, outer_optimizer=partial(torch.optim.SGD, lr=1.0))
    found["outer_optimizer"] = train(outer, Regression())
    return found


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("skew")
    start = partial(on_ranks, folder, NUM_RANKS, partial(everything, folder))
    return once(tmp_path_factory, "skewed_data", start)


@pytest.fixture
def found(ranks):
    return ranks[0]


def switch_of(run):
    ((severity, code, values),) = run["findings"]
    assert (severity, code) == ("info", "skewed_data")
    return values["step"]


def by_hand(period, first_step, *, is_delayed):
    """Return the final weights if the mean gradients are summed from a step on."""
    weights = torch.zeros(NUM_RANKS, 2, WIDTH, dtype=torch.float64)
    begun = correction = pending = total = torch.zeros_like(weights)
    for step in range(NUM_STEPS):
        batches = [batch_of(rank, step, is_skewed=True) for rank in range(NUM_RANKS)]
        pairs = zip(weights, batches, strict=True)
        gradient = torch.stack([(x @ w.T - y).T @ x / 16 for w, (x, y) in pairs])
        weights = weights - LR * (gradient + correction)
        if step >= first_step:
            total = total + gradient
        if (step + 1) % period:
            continue
        sent = torch.stack([int4(each.flatten() / period) for each in total])
        new = (int4(sent.mean(dim=0)) - sent).view_as(weights)
        total = torch.zeros_like(weights)
        if is_delayed:
            weights = begun = begun.mean(dim=0) + weights - begun
            correction = pending
            pending = new
        else:
            weights = weights.mean(dim=0).expand_as(weights)
            correction = new
    return weights.mean(dim=0).flatten()


@pytest.mark.oracle
@pytest.mark.parametrize(("name", "period"), [("Local SGD", 4), ("Overlap", 2)])
def test_the_run_is_that_of_the_plain_loop(found, name, period):
    expected = by_hand(period, switch_of(found[name]), is_delayed=name == "Overlap")
    torch.testing.assert_close(found[name]["weights"], expected, **EXACT)
    assert (found[name]["weights"] - found["off"]["weights"]).abs().max() > 1e-3


@pytest.mark.parametrize("name", [*SKEWED, "shards", "one step, Adam"])
def test_all_ranks_switch_in_the_same_round(ranks, name):
    first = ranks[0][name]
    assert switch_of(first) >= 3 * 16
    assert first["findings"][0][2]["cosine"] > 0.7
    assert not first["warnings"]
    for other in ranks:
        assert other[name]["findings"] == first["findings"]
        assert torch.equal(other[name]["weights"], first["weights"])


def test_ranks_with_their_own_classes_come_near_ddp(found):
    assert found["digits"] > 0.92  # DDP reaches 0.95


def test_a_resumed_run_is_exact_before_and_after_the_switch(found):
    for name, steps in SAVED_AT.items():
        assert steps[-2] < switch_of(found[name]) < steps[-1]
        for step in steps:
            assert switch_of(found[name, step]) == switch_of(found[name])
            assert torch.equal(found[name, step]["weights"], found[name]["weights"])


def test_the_choice_holds_in_another_layout(found):
    assert switch_of(found["other layout"]) == switch_of(found["Local SGD"])


def test_blocking_gives_the_same_weights(found):
    assert torch.equal(found["blocking"]["weights"], found["Overlap"]["weights"])


def test_skew_that_begins_later_is_noticed(found):
    assert 60 + 3 * 16 < switch_of(found["late"]) <= 140


def test_iid_data_trains_as_without_the_measurement(found):
    assert not found["IID"]["findings"]
    assert torch.equal(found["IID"]["weights"], found["IID, off"]["weights"])
    # In each of four windows, rank 0 sends 35 numbers to three ranks.
    assert found["IID"]["num_bytes"] - found["IID, off"]["num_bytes"] == 4 * 3 * 35 * 8


def test_false_measures_nothing(found):
    assert not found["off"]["findings"]
    assert found["off"]["num_bytes"] == found["IID, off"]["num_bytes"]


def test_single_steps_of_sgd_need_no_correction(found):
    assert not found["one step"]["findings"]
    torch.testing.assert_close(
        found["one step"]["weights"], by_ddp(num_steps=72).flatten(), **EXACT
    )


def by_ddp(num_steps):
    weight = torch.zeros(2, WIDTH, dtype=torch.float64)
    for step in range(num_steps):
        batches = [batch_of(rank, step, is_skewed=True) for rank in range(NUM_RANKS)]
        x, y = map(torch.cat, zip(*batches, strict=True))
        weight = weight - LR * (x @ weight.T - y).T @ x / len(x)
    return weight


def test_ranks_with_the_same_data_are_told_once_whatever_their_loss_scales(found):
    assert found["same"]["findings"] == [("warning", "same_data", {"step": 20})]
    (warning,) = found["same"]["warnings"]
    assert "IterableDataset" in warning


@pytest.mark.parametrize(
    "obstacle", ["sparse_gradients", "direct_steps", "memory", "outer_optimizer"]
)
def test_training_continues_without_a_correction_that_cannot_apply(found, obstacle):
    ((severity, code, values),) = found[obstacle]["findings"]
    assert (severity, code, values["obstacle"]) == ("warning", "uncorrected_drift", obstacle)
    assert len(found[obstacle]["warnings"]) == 1
    weights = found[obstacle]["weights"][: 2 * WIDTH]
    torch.testing.assert_close(weights, found["off"]["weights"], **EXACT)


def test_a_resumed_run_keeps_an_obstacle(found):
    assert found["memory, resumed"]["findings"] == found["memory"]["findings"]
    assert torch.equal(found["memory, resumed"]["weights"], found["off"]["weights"])


def test_an_obstacle_that_appears_after_the_switch_ends_no_run(found):
    assert switch_of(found["sparse later"]) == switch_of(found["direct later"]) < 70
    dense, table = found["sparse later"]["weights"].split(2 * WIDTH)
    assert torch.equal(dense, found["Local SGD"]["weights"])
    assert (table != 1).tolist() == [index // 2 == 3 for index in range(10)]
    moved = found["direct later, clipped"]["weights"] - found["clipped, shorter"]["weights"]
    assert 0 < moved.abs().max() < 17 * LR * 1e-6  # in 16 steps
