"""The compensation of the learning rate, matched second moments and few bits, against loops in PyTorch and NumPy."""

import json
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.loggers import CSVLogger
from support import few_bits, replica_checkpoints
from support.checkpoint_training import SaveEvery
from support.replica_training import (
    EXACT,
    Sharded,
    Whole,
    assert_same_run,
    batches,
    fit,
    on_ranks,
    train_each,
)
from support.second_moments import Matching
from support.training import loss_of, trainer
from support.waiting import HANG_TIMEOUT
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from lightning_sgd import (
    ElasticLocalSGDStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
)
from lightning_sgd.functional.distributed.lr_compensation import sample
from lightning_sgd.strategies._averaging.displacement import SampledDisplacement

LR, DECAY = 0.02, 0.3
LOCAL = partial(LocalSGDStrategy, period=2)
DELAYED = OverlapLocalSGDStrategy
ANCHOR = partial(OverlapLocalSGDStrategy, outer_optimizer="average")
GOSSIP = partial(GossipPGAStrategy, topology="ring", period=3)
LONG = {"max_epochs": 6}
NUM_STEPS = 42
"""Of these epochs. The second moments are matched twice in them."""


class Scheduled(Whole):
    """Checks that its hooks see the settings of the user."""

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), LR, eps=1e-5, weight_decay=DECAY)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    def on_before_optimizer_step(self, optimizer):
        (group,) = optimizer.param_groups
        assert group["lr"] == pytest.approx(LR * 0.9**self.global_step)
        assert group["weight_decay"] == DECAY


class ShardedScheduled(Scheduled, Sharded):
    pass


def step_by_hand(x, modules, optimizers, step, factor):
    """Return what AdamW adds to each row of ``x``, with a factor on its step and none on its decay."""
    moves = []
    for rank, (module, optimizer) in enumerate(zip(modules, optimizers, strict=True)):
        vector_to_parameters(torch.tensor(x[rank]), module.parameters())
        optimizer.zero_grad()
        loss_of(module.net, batches(rank, len(x))[step % 7]).backward()
        optimizer.step()
        direction = parameters_to_vector(module.parameters()).detach().numpy() - x[rank]
        moves.append(LR * 0.9**step * (factor * direction - DECAY * x[rank]))
    return np.stack(moves)


def by_hand(num_ranks, kind, *, is_delayed, is_on=True):
    """Return the weights of each rank after each step with period 2, and the last factor."""
    modules = [Whole() for _ in range(num_ranks)]
    optimizers = [torch.optim.Adam(each.parameters(), 1.0, eps=1e-5) for each in modules]
    matching = Matching(optimizers, delay=4 if is_delayed else 0, is_rounded=kind is not None)
    weight = 0.1 if is_on else 0.0
    z = parameters_to_vector(modules[0].parameters()).detach().numpy()
    sizes = [each.numel() for each in modules[0].parameters()]
    x, exchange = np.stack([z] * num_ranks), few_bits.Exchange(kind, sizes)
    factor, last_ratio, begun, trace = 1.0, 1.0, None, []
    for step in range(NUM_STEPS):
        x = x + step_by_hand(x, modules, optimizers, step, factor)
        if step % 2:
            if (ends := begun if is_delayed else x) is not None:
                mean = exchange(moves := ends - z)
                z, x = z + mean, x - moves + mean
                factor += weight * (last_ratio - factor)
                squared = (moves**2).sum()
                last_ratio = np.clip((moves @ mean).sum() / squared, 1 / num_ranks, 1) ** -0.5
            begun = x.copy()
            if is_on:
                matching.after_round(step + 1)
        trace.append(x.copy())
    return torch.tensor(np.stack(trace, axis=1)), factor


def anchor_by_hand(alpha=0.6, beta=0.7):
    """Return the same for the paper's rule; it sums each rank's steps directly."""
    modules = [Whole() for _ in range(4)]
    optimizers = [torch.optim.Adam(each.parameters(), 1.0, eps=1e-5) for each in modules]
    matching = Matching(optimizers, delay=4)
    z = parameters_to_vector(modules[0].parameters()).detach().numpy()
    x, velocity, mean = np.stack([z] * 4), 0.0, z
    factor, ratios, trace = 1.0, [], []
    moves = np.zeros_like(x)
    for step in range(NUM_STEPS):
        move = step_by_hand(x, modules, optimizers, step, factor) * (1 - alpha * beta) / (1 - alpha)
        moves += move
        x = x + move
        if step % 2:
            velocity = beta * 0.9**2 * velocity + mean - z
            z = z + velocity
            x = (1 - alpha) * x + alpha * z
            mean = x.mean(axis=0)
            ratios.append(np.linalg.norm(moves) / (2 * np.linalg.norm(moves.mean(axis=0))))
            # The first round is not measured. A mean takes one round to arrive, and the sums another.
            if len(ratios) > 3:
                factor += 0.1 * (min(ratios[-3], 2.0) - factor)
            moves[:] = 0
            matching.after_round(step + 1)
        trace.append(x)
    return torch.tensor(np.stack(trace, axis=1)), factor


@pytest.mark.ranks
def test_every_step_is_that_of_the_plain_loop(tmp_path):
    settings = [(None, True), ("int2", True), ("int1", True), ("int2", False), ("int1", False)]
    cases = [(strategy, *each) for strategy in (LOCAL, DELAYED) for each in settings]
    cases.append((ANCHOR, None, True))
    off = {"lr_compensation": False, "optimizer_state": "keep"}
    runs = [
        (partial(make, compression=x, **({} if on else off)), Scheduled) for make, x, on in cases
    ]
    results = train_each(tmp_path, 4, runs, **LONG)
    for (strategy, kind, is_on), ranks in zip(cases, results, strict=True):
        if strategy is ANCHOR:
            trace, factor = anchor_by_hand()
        else:
            trace, factor = by_hand(4, kind, is_delayed=strategy is DELAYED, is_on=is_on)
        torch.testing.assert_close(torch.stack([x["trace"] for x in ranks]), trace, **EXACT)
        (logged,) = {x["metrics"].get("comm/lr_factor") for x in ranks}
        assert logged == (pytest.approx(factor) if is_on else None)
        assert (factor > 1.1) == is_on


def gossip_by_hand(order, averaged):
    """Return the weights of a ring of four after each step, and the last factor; it sums each rank's steps directly."""
    modules = [Whole() for _ in range(4)]
    optimizers = [torch.optim.Adam(each.parameters(), 1.0, eps=1e-5) for each in modules]
    x = np.stack([parameters_to_vector(each.parameters()).detach().numpy() for each in modules])
    matching = Matching(optimizers)
    ring = sum(np.roll(np.eye(4), hop, axis=1) for hop in (-1, 0, 1)) / 3
    factor = last_ratio = 1.0
    moves, trace = np.zeros_like(x), []
    for step in range(NUM_STEPS - 1):
        move = step_by_hand(x, modules, optimizers, step, factor)
        moves += move
        if step in averaged:
            x = np.full((4, 4), 0.25) @ (x + move)
            factor += 0.1 * (last_ratio - factor)
            last_ratio = np.linalg.norm(moves) / (2 * np.linalg.norm(moves.mean(axis=0)))
            last_ratio = min(last_ratio, 2.0)
            moves[:] = 0
            matching.after_round(step + 1)
        elif order == "overlap":
            x = ring @ x + move
        else:
            x = ring @ (x + move)
        trace.append(x)
    return torch.tensor(np.stack(trace, axis=1)), factor


@pytest.mark.ranks
def test_gossip_takes_the_steps_of_the_plain_loop_and_resumes_bitwise(tmp_path):
    cases = [
        (order, adaptive)
        for order in ("adapt_then_combine", "overlap")
        for adaptive in (False, True)
    ]
    strategies = [
        partial(GOSSIP, order=order, adaptive=is_on, period=2 if is_on else 3)
        for order, is_on in cases
    ]

    def work(rank):
        # Step 4 is inside a round, or ends one, and sums that are not sent yet change the factor before the end.
        for index, (strategy, module) in enumerate(
            zip(strategies, [Tied, Freezing] * 2, strict=True)
        ):
            folder = tmp_path / str(index)
            run = partial(replica_checkpoints.fit, folder, rank, 4, strategy, module, max_steps=13)
            assert torch.equal(run()[0], run(resume=folder / "4.ckpt")[0])
        settings = {"val_check_interval": 4, "max_steps": NUM_STEPS - 1, **LONG}
        return [fit(tmp_path, rank, 4, x, Scheduled, **settings) for x in strategies]

    runs = zip(*on_ranks(tmp_path, 4, work), strict=True)
    for (order, adaptive), ranks in zip(cases, runs, strict=True):
        found = torch.stack([x["trace"] for x in ranks])
        averaged = [
            step for step in range(NUM_STEPS - 1) if torch.equal(found[0, step], found[1, step])
        ]
        assert (len(set(np.diff(averaged))) > 1) == adaptive
        trace, factor = gossip_by_hand(order, averaged)
        torch.testing.assert_close(found, trace, **EXACT)
        (logged,) = {x["metrics"]["comm/lr_factor"] for x in ranks}
        assert logged == pytest.approx(factor)
        assert factor > 1.05
        if order == "adapt_then_combine" and not adaptive:  # the last step is no global average
            assert {x["metrics"]["comm/messages_per_step"] for x in ranks} == {2}


@pytest.mark.ranks
def test_replicas_of_two_ranks_train_as_single_ones(tmp_path):
    strategies = [
        partial(LOCAL, fragments=2, compression="int2"),
        partial(DELAYED, fragments=2, compression="int1", warmup_steps=1),
        partial(GOSSIP, order="overlap"),
        GOSSIP,
        DELAYED,
        partial(LOCAL, fragments=2),
    ]
    expected = train_each(tmp_path, 2, [(each, Scheduled) for each in strategies], max_epochs=3)
    pairs = [partial(each, ranks_per_replica=2) for each in strategies]
    runs = list(zip([*pairs, pairs[0]], [Scheduled] * 3 + [ShardedScheduled] * 4, strict=True))
    *found, sharded = train_each(tmp_path, 4, runs, max_epochs=3)
    for actual, single in zip(found, expected, strict=True):
        assert_same_run(actual, single)
    # Shards have other blocks, and so other rounding errors.
    exact = expected[-1][0]
    assert (sharded[0]["final"] - exact["final"]).norm() < 0.3 * (
        exact["final"] - exact["trace"][0]
    ).norm()
    assert len({each["metrics"]["comm/lr_factor"] for each in sharded}) == 1


@pytest.mark.ranks
def test_hooks_see_the_users_learning_rate_under_the_anchor_too(tmp_path):
    anchor = partial(ANCHOR, compression="int2")
    runs = [(partial(anchor, lr_compensation=is_on), Scheduled) for is_on in (True, False)]
    start = parameters_to_vector(Whole().parameters()).detach()
    on, off = (ranks[0]["trace"][0] - start for ranks in train_each(tmp_path, 2, runs))
    torch.testing.assert_close(on, 1.45 * off, **EXACT)


class WithSGD(Whole):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), LR, momentum=0.5)


@pytest.mark.ranks
def test_sgd_trains_as_without_it(tmp_path):
    off = partial(LOCAL, lr_compensation=False, optimizer_state="keep")
    runs = [(each, WithSGD) for each in (partial(LOCAL, lr_compensation=True), LOCAL, off)]
    (on, _), (default, _), (off, _) = train_each(tmp_path, 2, runs, max_epochs=3)
    for each in on, default:
        assert torch.equal(each["trace"], off["trace"])
        assert each["num_bytes"] == off["num_bytes"]
    assert on["metrics"]["comm/lr_factor"] == 1
    assert "comm/lr_factor" not in default["metrics"]


class Signs(Whole):
    """Takes sign steps, of which a known fraction is the same on all ranks. It has more weights than are sampled."""

    validation_step = None

    def __init__(self, agreeing, dtype=torch.float32, lr=0.01):
        super().__init__()
        torch.manual_seed(0)
        self.net = torch.nn.Embedding(160, 256, dtype=dtype)
        self.num_shared, self.lr = int(256 * agreeing), lr

    def training_step(self, batch, batch_idx):
        rngs = (np.random.default_rng([batch_idx, x]) for x in (0, 1 + self.global_rank))
        shared, own = (torch.tensor(rng.normal(size=(160, 256))) for rng in rngs)
        own[:, : self.num_shared] = shared[:, : self.num_shared]
        return (self.net.weight * own).sum()

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), self.lr, betas=(0.0, 0.0))


class SignsAndLoads(Signs):
    """Loads weights in every period, as Lookahead may."""

    def on_train_batch_end(self, outputs, batch, batch_idx):
        if batch_idx % 2:
            self.trainer.strategy.mark_loaded()


class SignsOfTwoOptimizers(Signs):
    """Both step all weights, so that each one's mixing moves the other's."""

    def __init__(self, agreeing):
        super().__init__(agreeing)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        for index, optimizer in enumerate(self.optimizers()):
            optimizer.zero_grad()
            self.manual_backward(super().training_step(batch, 2 * batch_idx + index))
            optimizer.step()

    def configure_optimizers(self):
        return [Signs.configure_optimizers(self) for _ in range(2)]


class SignsAndFlicker(Signs):
    """Has a second layer that is trained in every other step, in which all ranks agree."""

    def __init__(self, agreeing):
        super().__init__(agreeing)
        self.flicker = torch.nn.Parameter(torch.zeros(160, 256))

    def training_step(self, batch, batch_idx):
        self.flicker.requires_grad_(batch_idx % 2 == 0)
        self.flicker.grad = None
        return super().training_step(batch, batch_idx) + self.flicker.sum()


def run_signs(folder, num_ranks, strategy, module, num_steps=50, period=1):
    """Return the last factor, and on rank 0 the stored start and end messages."""
    settings = {"max_epochs": 1, "limit_val_batches": 0, "log_every_n_steps": 10}
    plain = {"optimizer_state": "keep", "drift_correction": False}  # the ranks may agree entirely
    strategy = strategy(period=period, timeout=HANG_TIMEOUT, **plain)
    logger = CSVLogger(folder)
    run = trainer(folder, devices=num_ranks, strategy=strategy, logger=logger, **settings)
    run.fit(module, range(num_steps))
    if not run.is_global_zero:
        return None, None, None
    (said,) = json.loads(Path(logger.log_dir, "findings.json").read_text("utf-8"))[
        "plugins"
    ].values()
    return float(run.callback_metrics.get("comm/lr_factor", 0)), said["start"], said["end"]


@pytest.mark.ranks
@pytest.mark.parametrize("kind", [None, "int1"])
def test_the_factor_is_that_of_the_closed_form(tmp_path, kind, is_full_matrix):
    fractions, strategy = (1.0, 0.3, 0.95, 0.0), partial(LOCAL, compression=kind)
    if not is_full_matrix:
        fractions = fractions[:2] if kind else fractions[2:]

    others = [
        (GOSSIP, SignsAndLoads),
        (partial(GOSSIP, order="overlap"), SignsOfTwoOptimizers),
        (partial(GOSSIP, order="overlap", wire_dtype="bfloat16"), SignsAndFlicker),
        (LOCAL, SignsAndLoads),
        (partial(LOCAL, fragments=3), SignsOfTwoOptimizers),
        (partial(LOCAL, fragments=2), SignsAndFlicker),
    ]
    others = [partial(run_signs, tmp_path, 3, x, y(0.3), 100, 3) for x, y in others if not kind]

    def work(rank):
        on = [run_signs(tmp_path, 3, strategy, Signs(x)) for x in fractions]
        return on + [run() for run in others]

    results = on_ranks(tmp_path, 3, work)[0]
    fractions += (0.3,) * len(others)
    for fraction, (factor, start, end) in zip(fractions, results, strict=True):
        assert factor == pytest.approx((fraction + (1 - fraction) / 3) ** -0.5, rel=0.02)
        assert start.startswith("3 ranks")
        assert start.endswith(". The learning rate is compensated for Adam.")
        assert "lr_compensation" not in start + end


@pytest.mark.ranks
def test_bfloat16_weights_come_to_rest(tmp_path):
    class Stopping(Signs):
        def on_train_batch_start(self, batch, batch_idx):
            self.optimizers().optimizer.param_groups[0]["lr"] = self.lr * (batch_idx < 4)

    def work(rank):
        found = []
        for strategy in LOCAL, DELAYED:
            module = Stopping(0.0, torch.bfloat16)
            run_signs(tmp_path, 2, partial(strategy, compression="int2"), module, 260)
            (residuals,) = module.trainer.strategy.own_state()["residuals"]
            found.append(max(float(x.abs().max()) for x in residuals.values()))
        return found

    # The weights are up to 1e-2 from their origin, which must not count as a displacement in every round.
    assert max(on_ranks(tmp_path, 2, work)[0]) < 1e-6


class Tied(replica_checkpoints.Tied):
    configure_optimizers = Scheduled.configure_optimizers


class Freezing(Tied):
    """Freezes a layer in the step before the checkpoint."""

    def on_train_batch_start(self, batch, batch_idx):
        self.net[-1].requires_grad_(self.global_step < 3)


class ShardedTied(Tied, replica_checkpoints.ShardedTied):
    pass


@pytest.mark.ranks
@pytest.mark.matrix
@pytest.mark.parametrize("module", [Tied, ShardedTied])
@pytest.mark.parametrize(
    "strategy",
    [
        partial(LOCAL, period=3, fragments=3),
        partial(LOCAL, period=1, compression="int1"),
        partial(DELAYED, period=1, compression="int2"),
        partial(GOSSIP, order="overlap"),
        partial(ANCHOR, period=3, fragments=3),
    ],
)
def test_a_run_resumes_bitwise(tmp_path, strategy, module):
    pairs = partial(
        strategy, ranks_per_replica=2, save_distributed_checkpoint=module is ShardedTied
    )

    def work(rank):
        run = partial(replica_checkpoints.fit, tmp_path, rank, 4, pairs, module, max_steps=37)
        # After step 17, the second moments are on their way if they travel in the background.
        expected, _ = run(callbacks=[SaveEvery(tmp_path, [17])])
        for name in "4.ckpt", "17.ckpt":
            assert torch.equal(expected, run(resume=tmp_path / name)[0])

    on_ranks(tmp_path, 4, work)


@pytest.mark.ranks
def test_the_feedback_of_another_format_is_rotated(tmp_path):
    class Feedback(Callback):
        def on_train_start(self, trainer, _):
            self.found = trainer.strategy.own_state()["residuals"][0]["sent 0"].flatten().clone()

    def work(rank):
        run = partial(replica_checkpoints.fit, tmp_path, rank, 2, module=Tied)
        run(partial(LOCAL, compression="int4", lr_compensation=False))
        seen = {"int4": Feedback(), "int2": Feedback()}
        for kind, each in seen.items():
            run(partial(LOCAL, compression=kind), resume=tmp_path / "4.ckpt", callbacks=[each])
        return [each.found for each in seen.values()]

    for plain, rotated in on_ranks(tmp_path, 2, work):
        assert plain.any()
        np.testing.assert_allclose(rotated, few_bits.rotated(plain.numpy()), atol=1e-15)


@pytest.mark.parametrize(
    "strategy", [LocalSGDStrategy, OverlapLocalSGDStrategy, ElasticLocalSGDStrategy]
)
def test_it_is_on_by_default_but_not_with_an_outer_optimizer(strategy):
    assert strategy().lr_compensation
    assert not strategy(outer_optimizer="nesterov").lr_compensation
    with pytest.warns(UserWarning, match="no effect with an outer optimizer"):
        assert not strategy(outer_optimizer="nesterov", lr_compensation=True).lr_compensation


@pytest.mark.parametrize("strategy", [LOCAL, GOSSIP])
def test_it_needs_rounds(strategy):
    assert not strategy(period=None).lr_compensation
    with pytest.raises(ValueError, match="false without a period"):
        strategy(period=None, lr_compensation=True)
    with pytest.raises(ValueError, match="'keep' without a period"):
        strategy(period=None, optimizer_state="match")


def test_a_sample_is_the_same_in_any_memory_format_and_copies_no_tensor():
    weights = [torch.randn(shape) for shape in [(64, 64, 5, 5), (2, 1, 1, 2), (2, 2, 1, 2)]]
    permuted = [x.contiguous(memory_format=torch.channels_last) for x in weights]
    with torch.profiler.profile(profile_memory=True, acc_events=True) as profile:
        ((_, found),) = sample(permuted, permuted)
    assert torch.equal(found, torch.cat([x.flatten() for x in weights])[::7])
    assert max(each.cpu_memory_usage for each in profile.events()) < weights[0].nbytes / 2


@pytest.mark.parametrize("replaced", [(), (0, 1, 2), (1,)])
def test_a_displacement_follows_parameters_into_new_memory_and_frees_the_old(replaced):
    param = torch.nn.Parameter(torch.zeros(2))
    displacement = SampledDisplacement([param])
    for step in range(3):
        old = StorageWeakRef(param.untyped_storage())
        if step in replaced:
            param.data = param.data.clone()
        assert old.expired() or 0 not in replaced
        param.data += torch.tensor([1.0, 2.0])
        with displacement.mixing():
            param.data -= 1
    # Its own steps have moved by (3, 6), and the mean by (0, 3).
    assert [x.tolist() for x in displacement.products()] == [[45, 18]]
