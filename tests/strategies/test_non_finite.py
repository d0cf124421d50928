"""One rank's NaN stops the averaging strategies before it reaches another rank or a checkpoint."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from support.older_lightning import IS_OLDER
from support.replica_training import Sharded, Whole, flat, loader, on_ranks
from support.training import trainer
from support.waiting import HANG_TIMEOUT

from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy, OverlapLocalSGDStrategy
from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.strategies._comm.collectives import Collectives

# A failure destroys the process group, so each run needs fresh processes.
pytestmark = [pytest.mark.drill, pytest.mark.ranks]

local = partial(LocalSGDStrategy, period=4)


def weight(module):
    return local_part(module.net[0].weight.detach())


def poison(tensor=weight, value=torch.nan, rank=1):
    """Spoil the last element of a tensor after the third step."""

    def spoil(run, module, *_):
        if (run.global_rank, run.global_step) == (rank, 3):
            tensor(module).view(-1)[-1] = value

    return LambdaCallback(on_train_batch_end=spoil)


def fit(folder, rank, strategy, callbacks, module=Whole, *, num_ranks=2, resume=None, **settings):
    """Train for seven steps; return the error, and whether this rank's tensors and shared state are finite."""
    warnings.filterwarnings("ignore", ".*(was not saved|not empty|resuming from a|ckpt_path)")
    module, error = module(), ""
    settings = {"max_epochs": 1, "limit_val_batches": 0, "num_sanity_val_steps": 0, **settings}
    run = trainer(
        folder,
        devices=num_ranks,
        strategy=strategy(timeout=HANG_TIMEOUT),
        callbacks=callbacks,
        use_distributed_sampler=False,
        **settings,
    )
    try:
        run.fit(module, loader(rank, num_ranks), loader(0, 1), ckpt_path=resume)
    except (FloatingPointError, RuntimeError) as failure:
        error = str(failure)
    tensors = [*module.state_dict().values(), *run.optimizers[0].state.values()]
    tensors += [each.origin.state_dict() for each in run.strategy._rounds if each.origin]
    tensors += [
        each.velocity.buffers
        for x in run.strategy._rounds
        for each in getattr(x.update, "motions", [])
    ]
    return error, is_finite(tensors), module


def is_finite(tree):
    return all(bool(local_part(x).isfinite().all()) for x in tensors_in(tree).values())


def stop(folder, *args, num_ranks=2, **settings):
    """Return the errors of all ranks, and which ranks are finite."""

    def work(rank):
        return fit(folder, rank, *args, num_ranks=num_ranks, **settings)[:2]

    return zip(*on_ranks(folder, num_ranks, work), strict=True)


def message(place, ranks="rank 1"):
    return f"The exchange of {place} would spread a NaN or an infinity from {ranks}. "


@pytest.mark.parametrize(
    ("strategy", "value", "place"),
    [
        (local, torch.nan, "round after step 4"),
        (partial(local, outer_optimizer="nesterov", fragments=2), torch.nan, "round after step 4"),
        (
            partial(local, compression="int4", drift_correction=True),
            torch.inf,
            "round after step 4",
        ),
        (partial(local, period=None, average="tail"), torch.nan, "consensus after step 7"),
        (OverlapLocalSGDStrategy, -torch.inf, "round after step 4"),
        (
            partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov", compression="int8"),
            torch.nan,
            "round after step 4",
        ),
        (partial(GossipPGAStrategy, period=4), torch.nan, "round after step 4"),
        (partial(local, compression="int2", lr_compensation=True), torch.nan, "round after step 4"),
        (
            partial(OverlapLocalSGDStrategy, pullback=0.6, compression="int1"),
            torch.inf,
            "round after step 4",
        ),
    ],
    ids=["plain", "fragments", "int4", "final", "anchor", "delayed", "gossip", "int2", "int1"],
)
def test_all_ranks_stop_at_the_first_average(tmp_path, strategy, value, place):
    errors, finite = stop(tmp_path, strategy, [poison(value=value)])
    assert errors[0] == errors[1]
    assert errors[0].startswith(message(place))
    assert finite == (True, False)


@pytest.mark.parametrize("order", ["adapt_then_combine", "overlap"])
def test_gossip_stops_without_a_global_average(tmp_path, order):
    strategy = partial(GossipPGAStrategy, period=None, order=order)
    errors, finite = stop(tmp_path, strategy, [poison()])
    assert all(message("gossip after step 4") in error for error in errors), errors
    assert finite == (True, False)


@pytest.mark.parametrize("settings", [{}, {"order": "overlap"}, {"wire_dtype": "bfloat16"}])
def test_gossip_drops_the_infinity_of_a_neighbor(tmp_path, settings):
    strategy = partial(GossipPGAStrategy, period=None, **settings)
    errors, finite = stop(tmp_path, strategy, [poison(value=torch.inf)])
    assert all("would spread a NaN or an infinity from rank 1." in error for error in errors), (
        errors
    )
    assert finite == (True, False)


@pytest.mark.parametrize("module", [Whole, Sharded])
def test_the_ranks_of_a_replica_are_named_together(tmp_path, module):
    strategy = partial(local, ranks_per_replica=2)
    errors, finite = stop(tmp_path, strategy, [poison(rank=3)], module, num_ranks=4)
    assert all(message("round after step 4", "ranks 2, 3") in error for error in errors), errors
    assert finite[:2] == (True, True)


class Stateful(Whole):
    """Has a buffer and a frozen parameter that differ between ranks."""

    def __init__(self):
        super().__init__()
        self.register_buffer("statistics", torch.zeros(3))
        self.teacher = torch.nn.Parameter(torch.zeros(3), requires_grad=False)

    def on_train_batch_start(self, *_):
        self.statistics += self.global_rank
        self.teacher += self.global_rank


def second_moment(module):
    return module.trainer.optimizers[0].state[module.net[0].weight]["exp_avg_sq"]


@pytest.mark.parametrize(
    ("settings", "bad", "rank", "place"),
    [
        ({"buffers": "average"}, (lambda module: module.statistics,), 1, "round after step 4"),
        ({}, (lambda module: module.statistics,), 0, "round after step 4"),
        ({}, (lambda module: module.teacher,), 1, "consensus after step 7"),
        ({"optimizer_state": "average"}, (second_moment, torch.inf), 1, "state after step 4"),
    ],
    ids=["buffer", "rank0", "frozen", "state"],
)
def test_what_is_averaged_beside_the_weights(tmp_path, settings, bad, rank, place):
    errors, finite = stop(tmp_path, partial(local, **settings), [poison(*bad, rank=rank)], Stateful)
    assert all(error.startswith(message(place, f"rank {rank}")) for error in errors), errors
    assert finite[1 - rank]


class BadBatch(Whole):
    def training_step(self, batch, batch_idx):
        is_bad = (self.global_rank, batch_idx) == (1, 2)
        return super().training_step(batch, batch_idx) * (torch.nan if is_bad else 1)


def test_a_warm_up_step_is_undone(tmp_path):
    def work(rank):
        trace = []
        note = LambdaCallback(on_train_batch_end=lambda _, module, *__: trace.append(flat(module)))
        error, _, module = fit(tmp_path, rank, partial(local, warmup_steps=5), [note], BadBatch)
        return error, len(trace), torch.equal(flat(module), trace[-1])

    for error, *rest in on_ranks(tmp_path, 2, work):
        assert error.startswith(message("gradients after step 2"))
        assert rest == [2, True]


def test_gradients_that_are_discarded_stop_nothing(tmp_path):
    class Guarded(BadBatch):
        def on_before_optimizer_step(self, optimizer):
            for param in self.parameters():
                param.grad.nan_to_num_()

    def work(rank):
        scaled = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu"))
        train = partial(fit, tmp_path, rank, partial(local, warmup_steps=5), [])
        return [train(Guarded)[:2], train(BadBatch, plugins=[scaled])[:2]]

    assert on_ranks(tmp_path, 2, work) == [[("", True)] * 2] * 2


def test_masks_observers_and_placeholders_stop_nothing(tmp_path, monkeypatch):
    class Observed(Stateful):
        def __init__(self):
            super().__init__()
            self.scores = torch.nn.Parameter(torch.tensor([-torch.inf, 0.0]))

        def on_train_start(self):
            self.statistics[0] = -torch.inf if self.global_rank else 1.0
            self.statistics[1] = self.placeholder

    def work(rank):
        steps, gather = [], Collectives.gather_numbers

        def counted(self, numbers):
            steps.append(self.traffic.num_messages)
            return gather(self, numbers)

        def train(placeholder):
            Observed.placeholder = placeholder
            steps.clear()
            error, *_ = fit(tmp_path, rank, partial(local, period=2), [], Observed)
            return error, sum(map(bool, steps))

        monkeypatch.setattr(Collectives, "gather_numbers", counted)
        return train(0.0), train(torch.nan)

    # One comparison in the whole run for the trainable infinity, and one for the NaN of all ranks.
    assert on_ranks(tmp_path, 2, work) == [(("", 1), ("", 2))] * 2


def raise_on_nan(run, module, *_):
    if flat(module).isnan().any():
        raise RuntimeError("the user's own check")


@pytest.mark.parametrize(
    ("strategy", "rank", "save_last", "hooks", "cause"),
    [
        (local, 1, True, {}, message("consensus after step 3")),
        (local, 0, "link", {}, message("consensus after step 3", "rank 0")),
        (local, 0, "link", {"on_train_batch_end": raise_on_nan}, "the user's own check"),
        (
            partial(OverlapLocalSGDStrategy, pullback=0.6, eval_model="anchor"),
            1,
            True,
            {},
            "from rank 1",
        ),
    ],
    ids=["healthy writer", "faulty writer", "other error", "anchor"],
)
@pytest.mark.skipif(IS_OLDER, reason="uses `save_on_exception`")
def test_the_last_good_checkpoint_is_kept(tmp_path, strategy, rank, save_last, hooks, cause):
    folder = tmp_path / "saved"
    saver = ModelCheckpoint(
        folder, "{step}", every_n_train_steps=1, save_last=save_last, save_on_exception=True
    )
    callbacks = [poison(rank=rank), LambdaCallback(**hooks), saver, OnExceptionCheckpoint(folder)]
    errors, _ = stop(tmp_path, strategy, callbacks, enable_checkpointing=True)
    assert all(cause in error for error in errors), errors
    saved = {path.name: torch.load(path) for path in folder.iterdir()}
    steps = {name: checkpoint["global_step"] for name, checkpoint in saved.items()}
    assert steps == {"last.ckpt": 2, "step=2.ckpt": 2}
    assert not any(x.isnan().any() for x in tensors_in(saved).values())

    def work(rank):
        error, finite, module = fit(tmp_path, rank, strategy, [], resume=folder / "last.ckpt")
        return error, finite, module.trainer.global_step

    assert on_ranks(tmp_path, 2, work) == [("", True, 7)] * 2


def test_validation_stops(tmp_path):
    errors, finite = stop(tmp_path, local, [poison()], limit_val_batches=1, val_check_interval=3)
    assert all(error.startswith(message("consensus after step 3")) for error in errors), errors
    assert finite == (True, False)
