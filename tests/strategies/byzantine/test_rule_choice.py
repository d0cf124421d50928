"""The rule that the defaults choose. The workers are the micro-batches of one device, and NumPy is the oracle."""

from __future__ import annotations

import math
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import GradientAccumulationScheduler, ModelCheckpoint
from scipy.spatial.distance import cdist
from support.training import NormalizedRegression, batches, loss_of, trainer
from torch.utils.data import DataLoader

from lightning_sgd import ByzantineStrategy, CenteredClipping, TrimmedMean
from lightning_sgd.strategies._checkpoints.contents import KEY
from lightning_sgd.strategies.byzantine.sharded_rule import ShardedRule

ROWS = 1 + torch.randn(12, 6, dtype=torch.float64, generator=torch.Generator().manual_seed(0))


def clipped_mean(rows):
    """Three iterations of centered clipping from the medoid, on the vectors themselves."""
    rows = np.asarray(rows)
    center = rows[cdist(rows, rows).sum(axis=1).argmin()]
    for _ in range(3):
        distances = np.linalg.norm(rows - center, axis=1)
        factors = np.minimum(1, np.median(distances) / np.maximum(distances, 1e-300))
        center = center + (factors[:, None] * (rows - center)).mean(axis=0)
    return torch.from_numpy(center)


class Linear(LightningModule):
    """The gradient of batch i is row i times ``factors[i]``; ``None`` leaves out the loss."""

    def __init__(self, factors):
        super().__init__()
        self.factors = factors
        self.weight = torch.nn.Parameter(torch.zeros(6, dtype=torch.float64))

    def training_step(self, batch, index):
        factor = self.factors[index]
        return None if factor is None else factor * self.weight @ ROWS[index]

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 1.0)


@pytest.fixture
def total_step(tmp_path):
    def run(factors, num_workers=None, *, strategy=None, resume=None, **settings):
        strategy = strategy or ByzantineStrategy(workers="micro_batch")
        settings = {
            "accumulate_grad_batches": num_workers or len(factors),
            "max_epochs": 1,
        } | settings
        module = Linear(factors)
        running = trainer(tmp_path, strategy=strategy, **settings)
        running.fit(module, DataLoader(range(len(factors))), ckpt_path=resume)
        return -module.weight.detach()

    return run


def chosen(num_ranks, *args, checkpoint=None, **settings):
    strategy = ByzantineStrategy(*args, **settings)
    Trainer(strategy=strategy, accelerator="cpu", devices=num_ranks, logger=False)
    strategy.choose(checkpoint)
    return type(strategy.rule).__name__, strategy.rule.num_byzantine


@pytest.mark.parametrize(
    ("num_ranks", "settings", "expected"),
    [
        (2, {}, ("Mean", 0)),
        (3, {}, ("Mean", 1)),
        (8, {}, ("Mean", 1)),
        (9, {}, ("Mean", 2)),
        (64, {}, ("Mean", 15)),
        (64, {"ranks_per_replica": 8}, ("Mean", 1)),
        (3, {"exchange": "gathered"}, ("Mean", 0)),
        (64, {"exchange": "gathered"}, ("Mean", 1)),
        (9, {"num_byzantine": 3}, ("Mean", 3)),
        (9, {"num_byzantine": 0}, ("Mean", 0)),
        (9, {"aggregator": "filter"}, ("SpectralFilter", 2)),
        (
            9,
            {"aggregator": "filter", "num_byzantine": None},
            ("SpectralFilter", 0),
        ),  # a saved config
        (9, {"aggregator": "mean"}, ("Mean", 0)),
        (9, {"aggregator": "bulyan"}, ("Bulyan", 1)),  # which needs 4f + 3 workers
        (9, {"aggregator": TrimmedMean(3)}, ("TrimmedMean", 3)),
    ],
)
def test_the_rule_follows_the_workers(num_ranks, settings, expected):
    assert chosen(num_ranks, **settings) == expected


@pytest.mark.stored
def test_a_checkpoint_of_a_release_keeps_its_rule(root):
    def released(name, release="efd5bfb9"):
        file = root / "tests" / "checkpoints" / release / f"{name}-defaults" / "middle.ckpt"
        return torch.load(file, weights_only=True)

    resumed = partial(chosen, 4, checkpoint=released("byzantine"))
    assert resumed() == ("SpectralFilter", 0)
    assert resumed(num_byzantine=1) == ("SpectralFilter", 1)
    assert resumed(TrimmedMean(1)) == ("TrimmedMean", 1)
    assert chosen(4, checkpoint=released("local_sgd")) == ("Mean", 1)
    clipping = released("byzantine", "342d4a18")
    assert chosen(4, checkpoint=clipping) == ("CenteredClipping", 1)
    assert chosen(2, checkpoint=clipping) == ("SpectralFilter", 0)
    assert chosen(4, "record", checkpoint=clipping) == ("Mean", 1)


@pytest.mark.stored
def test_the_largest_usual_norm_of_0_8_0_enters_the_records(root):
    file = root / "tests/checkpoints/342d4a18/byzantine-defaults/middle.ckpt"
    shared = torch.load(file, weights_only=True)[KEY]["shared"]
    strategy = ByzantineStrategy()
    strategy._sharded = [ShardedRule(strategy.rule)]
    strategy.load_shared_state(shared)
    (rule,) = strategy.shared_state()["rules"]
    assert rule["records"]["largest_usual"] == shared["faults"]["norms"]["0"][0] > 0


def test_a_resumed_run_keeps_the_saved_rule_and_saves_it_again(total_step, tmp_path):
    factors = [1, 1, 1, 50]
    saver = partial(ModelCheckpoint, tmp_path, "{epoch}")
    plain = ByzantineStrategy("filter", None, workers="micro_batch")
    total_step(factors, strategy=plain, callbacks=[saver()], enable_checkpointing=True)
    with pytest.warns(UserWarning, match="exists and is not empty"):
        found = total_step(
            factors,
            resume=tmp_path / "epoch=0.ckpt",
            max_epochs=2,
            callbacks=[saver()],
            enable_checkpointing=True,
        )
    torch.testing.assert_close(found, 2 * (torch.tensor(factors)[:, None] * ROWS[:4]).mean(0))
    saved = torch.load(tmp_path / "epoch=1.ckpt", weights_only=True)[KEY]["shared"]
    assert saved["rule_choice"] == {"aggregator": "filter", "num_byzantine": None}


@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 4)])
def test_the_default_resumes_with_the_rule_for_its_number_of_workers(
    total_step, tmp_path, before, after
):
    saver = ModelCheckpoint(tmp_path, "{epoch}")
    first = total_step([1] * before, callbacks=[saver], enable_checkpointing=True)
    found = total_step([1] * after, resume=tmp_path / "epoch=0.ckpt", max_epochs=2)
    torch.testing.assert_close(found - first, ROWS[:after].mean(0))


@pytest.mark.parametrize("num_workers", [2, 3, 4, 5, 12])
@pytest.mark.parametrize("factor", [1.0, -10.0, 30.0, 1e3, -1e300])
@pytest.mark.filterwarnings(r"ignore:The gradients of workers \[1\] are not finite")
def test_the_first_default_step_is_the_mean_without_a_huge_gradient(
    total_step, num_workers, factor
):
    factors = torch.tensor([1.0] * (num_workers - 1) + [factor], dtype=torch.float64)
    rows = (factors[:, None] * ROWS[:num_workers])[factors.abs() < 100]
    torch.testing.assert_close(total_step(factors), rows.mean(0))


def test_clipping_from_the_medoid_keeps_no_vector():
    rule = CenteredClipping(1, start="medoid")
    torch.testing.assert_close(rule(ROWS), clipped_mean(ROWS))
    assert rule.state_dict() == {}


def test_too_few_gradients_for_a_fault_are_averaged(total_step):
    # Lightning divides by all four micro-batches, also in the incomplete group.
    incomplete = total_step([1] * 6, 4)
    torch.testing.assert_close(incomplete, ROWS[:4].mean(0) + ROWS[4:6].sum(0) / 4)
    torch.testing.assert_close(total_step([1, None, None, 1]), ROWS[[0, 3]].mean(0))
    with pytest.warns(UserWarning, match=r"workers \[0, 2\] are not finite"):
        torch.testing.assert_close(total_step([math.nan, 1, math.inf]), ROWS[1])


def test_the_rule_follows_a_schedule_of_micro_batches(total_step):
    schedule = GradientAccumulationScheduler({0: 1, 1: 3})
    found = total_step([1] * 3, 1, max_epochs=2, callbacks=[schedule])
    torch.testing.assert_close(found, ROWS[:3].sum(0) + ROWS[:3].mean(0))


@pytest.mark.parametrize("value", [math.nan, math.inf])
@pytest.mark.parametrize("beta", [0.0, 0.5])
def test_a_single_worker_skips_a_step_that_is_not_finite(total_step, value, beta):
    with pytest.warns(UserWarning, match="step 1 is not finite, so the step is skipped"):
        found = total_step([1, value, 1], 1, strategy=ByzantineStrategy(worker_momentum=beta))
    first = (1 - beta) * ROWS[0]
    torch.testing.assert_close(found, first + beta * first + (1 - beta) * ROWS[2])


def test_a_dropped_batch_leaves_no_trace_in_weights_or_running_statistics(tmp_path):
    make = partial(torch.optim.AdamW, lr=0.01)
    module, expected = NormalizedRegression(make), NormalizedRegression(make)
    clean = list(batches())
    optimizer = expected.configure_optimizers()
    for batch in clean:
        optimizer.zero_grad()
        loss_of(expected.net, batch).backward()
        optimizer.step()
    broken = [math.nan * part for part in clean[0]]
    loader = DataLoader([broken, *clean[:3], broken, *clean[3:]], batch_size=None)
    running = trainer(tmp_path, strategy="byzantine", max_epochs=1, use_distributed_sampler=False)
    with pytest.warns(UserWarning, match="is skipped"):
        running.fit(module, loader)
    expected.net[1].num_batches_tracked += 2
    torch.testing.assert_close(module.state_dict(), expected.state_dict())


def test_a_single_worker_raises_if_asked_to_or_if_no_step_is_finite(total_step):
    with pytest.raises(ValueError, match="finite in step 1"):
        total_step([1, math.nan], 1, strategy=ByzantineStrategy(nonfinite="raise"))
    with (
        pytest.warns(UserWarning, match="is skipped"),
        pytest.raises(RuntimeError, match="10 times in succession, up to step 10"),
    ):
        total_step([1] + [math.nan] * 11, 1, strategy=ByzantineStrategy())
