"""Drift correction against a loop in plain PyTorch and NumPy, and against the minimizer of a quadratic."""

import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch.plugins import MixedPrecision
from support import replica_checkpoints
from support.int4 import int4
from support.replica_training import (
    EXACT,
    Whole,
    assert_same_run,
    batches,
    fit,
    network,
    on_ranks,
    train_each,
)
from support.training import loss_of
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import clip_grad_norm_, clip_grad_value_, parameters_to_vector

from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy, OverlapLocalSGDStrategy

NUM_RANKS, PERIOD, NUM_STEPS = 4, 3, 12
LOCAL = partial(LocalSGDStrategy, period=PERIOD, drift_correction=True)
GOSSIP = partial(GossipPGAStrategy, "ring", period=PERIOD, drift_correction=True)
CLIP = {"norm": clip_grad_norm_, "value": clip_grad_value_}
LIMIT = {"norm": 2.0, "value": 0.5}


class Eventful(Whole):
    """Skewed data, with a spike, skipped steps, a late layer, and parameters that few ranks use."""

    def __init__(self, has_scaler):
        super().__init__()
        self.has_scaler = has_scaler
        self.rare, self.unused = (torch.nn.Parameter(torch.ones(3).double()) for _ in range(2))
        self.net[0].requires_grad_(False)

    def loss(self, batch, rank, step):
        if step == 4:
            self.net[0].requires_grad_(True)
        loss = loss_of(self.net, (batch[0], batch[1] + rank / 2))
        if rank == 1 and step < 3:
            loss = loss + self.rare.square().sum()
        if (rank, step) == (0, 4) or (rank == 3 and step in (6, 7, 8)):  # overflow, or no gradient
            return loss * torch.inf if self.has_scaler else torch.zeros((), requires_grad=True)
        return loss * 1e3 if (rank, step) == (2, 4) else loss

    def training_step(self, batch, batch_idx):
        return self.loss(batch, self.global_rank, self.global_step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.02, eps=0.1, weight_decay=0.1)


def by_hand(algorithm, has_scaler, gossips):
    """Return the weights of each rank after each step, which accumulates two of an epoch's six batches."""
    modules = [Eventful(has_scaler) for _ in range(NUM_RANKS)]
    optimizers = [module.configure_optimizers() for module in modules]
    params = [list(module.parameters()) for module in modules]
    corrections, seen = [{} for _ in modules], [[] for _ in modules]
    used, trace = set(), []
    for step in range(NUM_STEPS):
        for rank, (module, optimizer) in enumerate(zip(modules, optimizers, strict=True)):
            optimizer.zero_grad()
            data = batches(rank, NUM_RANKS)[step % 3 * 2 :][:2]
            losses = [module.loss(batch, rank, step) for batch in data]
            (sum(losses) / 2).backward()
            if all(p.grad is None for p in params[rank]):
                continue
            used |= {k for k, p in enumerate(params[rank]) if p.grad is not None}
            for k, correction in corrections[rank].items():
                p = params[rank][k]
                p.grad = correction.clone() if p.grad is None else p.grad + correction
            if sum(losses).isfinite():
                CLIP[algorithm](params[rank], LIMIT[algorithm])
                grads = [0 * p.detach() if p.grad is None else p.grad for p in params[rank]]
                seen[rank].append([g - corrections[rank].get(k, 0) for k, g in enumerate(grads)])
                optimizer.step()
        ends_round = (step + 1) % PERIOD == 0
        for same in zip(*params, strict=True):
            x = torch.stack(same).detach()
            mixed = (x + x.roll(1, 0) + x.roll(-1, 0)) / 3 if gossips else x
            for p, value in zip(same, x.mean(0).expand_as(x) if ends_round else mixed, strict=True):
                p.data.copy_(value)
        if ends_round:
            sizes = {k: p.numel() for k, p in enumerate(params[0]) if p.requires_grad}
            y = [
                int4(torch.cat([mean_of(steps, k, params[0][k]).flatten() for k in sizes]))
                for steps in seen
            ]
            for rank, mine in enumerate(y):
                parts = (int4(sum(y) / NUM_RANKS) - mine).split(list(sizes.values()))
                pairs = zip(sizes, parts, strict=True)
                corrections[rank] = {k: c.view_as(params[0][k]) for k, c in pairs if k in used}
            used, seen = set(), [[] for _ in modules]
        trace.append(torch.stack([parameters_to_vector(each).detach() for each in params]))
    return torch.stack(trace, dim=1)


def mean_of(steps, index, like):
    return sum((each[index] for each in steps), torch.zeros_like(like)) / max(len(steps), 1)


@pytest.mark.ranks
@pytest.mark.oracle
def test_every_step_is_that_of_the_plain_loop(tmp_path):
    cases = [(LOCAL, "value", True), (GOSSIP, "norm", False)]

    def run(rank, strategy, algorithm, has_scaler):
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=2)
        module = partial(Eventful, has_scaler)
        settings = {
            "plugins": [MixedPrecision("16-mixed", "cpu", scaler)] if has_scaler else [],
            "gradient_clip_val": LIMIT[algorithm],
            "gradient_clip_algorithm": algorithm,
            "accumulate_grad_batches": 2,
            "limit_train_batches": 6,
            "max_epochs": 4,
        }
        return fit(tmp_path, rank, NUM_RANKS, strategy, module, **settings)["trace"][1::2]

    found = on_ranks(tmp_path, NUM_RANKS, lambda rank: [run(rank, *case) for case in cases])
    for (strategy, *events), traces in zip(cases, zip(*found, strict=True), strict=True):
        expected = by_hand(*events, gossips=strategy is GOSSIP)
        torch.testing.assert_close(torch.stack(traces), expected, **EXACT)


class Quadratic(Whole):
    """Two replicas minimize w² / 2 and 3 (w − 4)² / 2, whose sum is least at 3.

    A second weight mirrors the first, so int4 rounds neither, whether they share a block or are sharded.
    """

    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(1, 2, bias=False).double()
        torch.nn.init.zeros_(self.net.weight)

    def training_step(self, batch, batch_idx):
        curvature, optimum = [(1, 0), (3, 4)][2 * self.global_rank // self.trainer.world_size]
        w = self.net(torch.ones(1).double()) * torch.tensor([1, -1])
        return curvature * (w - optimum).square().sum() / 2

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


class ShardedQuadratic(Quadratic):
    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


@pytest.mark.ranks
@pytest.mark.oracle
def test_the_fixed_point_is_the_minimizer_of_the_sum(tmp_path):
    variants = [
        {"drift_correction": False},
        {},
        {"warmup_steps": 2, "fragments": 2, "compression": "int8"},
    ]
    runs = [(partial(LOCAL, **each), Quadratic) for each in variants]
    runs.append((partial(GOSSIP, order="overlap"), Quadratic))
    runs.append((partial(OverlapLocalSGDStrategy, drift_correction=True), Quadratic))
    found = train_each(tmp_path, 2, runs, max_epochs=6, limit_val_batches=0)
    plain, *corrected = (float(ranks[0]["final"][0]) for ranks in found)
    assert plain == pytest.approx(4 * (1 - 0.7**3) / (2 - 0.7**3 - 0.9**3), abs=1e-3)  # 2.83
    assert corrected == pytest.approx([3.0] * 4, abs=0.01)


@pytest.mark.ranks
def test_replicas_of_two_ranks_follow_single_ranks(tmp_path):
    clipped = {"gradient_clip_val": 0.3, "max_epochs": 2, "limit_val_batches": 0}
    pairs = partial(LOCAL, ranks_per_replica=2)
    single = train_each(tmp_path, 2, [(LOCAL, Whole), (LOCAL, Quadratic)], **clipped)
    found = train_each(tmp_path, 4, [(pairs, Whole), (pairs, ShardedQuadratic)], **clipped)
    for actual, expected in zip(found, single, strict=True):
        assert_same_run(actual, expected)


@pytest.mark.ranks
def test_a_round_adds_half_a_byte_per_trainable_parameter(tmp_path):
    class Wide(Whole):
        def __init__(self):
            super().__init__()
            self.net = network(5000)
            self.net[0].requires_grad_(False)

    runs = [(partial(LOCAL, period=7, drift_correction=is_on), Wide) for is_on in (True, False)]
    corrected, plain = train_each(tmp_path, 2, runs, limit_val_batches=0)
    added = corrected[0]["num_bytes"] - plain[0]["num_bytes"]
    num_trainable = 5000 * 15 + 15 + 15 + 1
    assert added == pytest.approx(2 * num_trainable * 132 / 256, rel=5e-3)  # in two rounds


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_corrections_start_from_zero_without_their_state(tmp_path):
    def run(rank, num_ranks, strategy, folder, resume=None):
        resume = resume and tmp_path / resume / f"{replica_checkpoints.SAVED_AT}.ckpt"
        arguments = tmp_path / folder, rank, num_ranks, strategy, replica_checkpoints.Tied
        return replica_checkpoints.fit(*arguments, resume=resume)[0]

    # The checkpoints are written after step 4, before the first correction takes effect.
    late, plain = partial(LOCAL, period=5), partial(LOCAL, period=5, drift_correction=False)

    def on_two(rank):
        through = run(rank, 2, late, "with")
        run(rank, 2, plain, "without")
        return through, run(rank, 2, late, "a", "with"), run(rank, 2, late, "b", "without")

    def on_three(rank):
        return [run(rank, 3, late, name, name[:-1]) for name in ("with3", "without3")]

    through, resumed, switched_on = on_ranks(tmp_path, 2, on_two)[0]
    assert torch.equal(through, resumed)
    assert 0 < (switched_on - through).abs().max() < 0.1
    assert all(torch.equal(*pair) for pair in on_ranks(tmp_path, 3, on_three))


@pytest.mark.parametrize("strategy", [LOCAL, GOSSIP])
def test_drift_correction_needs_rounds(strategy):
    with pytest.raises(ValueError, match="false without a period"):
        strategy(period=None)


class Clipping(Quadratic):
    """Clips by itself, as ``how`` says."""

    def __init__(self, how):
        super().__init__()
        self.how, self.automatic_optimization = how, how == "on_after_backward"

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        if self.automatic_optimization:
            return loss
        (optimizer := self.optimizers()).zero_grad()
        self.manual_backward(loss)
        if self.how == "torch":
            clip_grad_norm_(self.parameters(), 1.0)
        elif self.how in CLIP:
            self.clip_gradients(optimizer, 1.0, self.how)
        optimizer.step()
        return None

    def on_after_backward(self):
        if self.automatic_optimization:
            clip_grad_norm_(self.parameters(), 1.0)


@pytest.mark.ranks
@pytest.mark.parametrize("algorithm", CLIP)
def test_manual_clipping_follows_the_correction_as_the_trainers_does(tmp_path, algorithm):
    def work(rank):
        train = partial(fit, tmp_path, rank, 2, LOCAL, max_epochs=20, limit_val_batches=0)
        clipped = train(Quadratic, gradient_clip_val=1.0, gradient_clip_algorithm=algorithm)
        return train(partial(Clipping, algorithm)), clipped

    for manual, automatic in on_ranks(tmp_path, 2, work):
        assert torch.equal(manual["trace"], automatic["trace"])
        assert manual["final"].tolist() == pytest.approx([3, -3], abs=0.01)


class Sparse(Quadratic):
    def training_step(self, batch, batch_idx):
        weight = self.net.weight
        weight.grad = torch.ones_like(weight).to_sparse()
        return torch.zeros((), requires_grad=True)

    def optimizer_zero_grad(self, *_):
        pass


@pytest.mark.ranks
def test_other_edits_warn_once_and_sparse_gradients_are_rejected(tmp_path):
    def count(rank, how):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            fit(tmp_path, rank, 2, LOCAL, partial(Clipping, how), limit_val_batches=0)
        return sum("cancels the correction" in str(each.message) for each in caught)

    def work(rank):
        counts = [count(rank, how) for how in ("torch", "on_after_backward", "never")]
        with pytest.raises(ValueError, match="dense with drift correction"):
            fit(tmp_path, rank, 2, LOCAL, Sparse, limit_val_batches=0)
        return counts

    assert on_ranks(tmp_path, 2, work) == [[1, 1, 0], [0, 0, 0]]
