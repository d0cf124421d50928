"""Checkpoints of replicas, whole or sharded, as one file or a folder, against uninterrupted runs."""

from __future__ import annotations

import warnings
from functools import partial
from itertools import product

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import OnExceptionCheckpoint, WeightAveraging
from support.replica_checkpoints import SAVED_AT, ShardedTied, Tied, fit, loader, make_trainer
from support.replica_training import flat, on_ranks
from support.sharding import whole
from support.watching import assert_equal
from torch.utils._pytree import tree_leaves

from lightning_sgd import (
    ByzantineStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    StochasticSignStrategy,
    TailAveraging,
    export_checkpoint,
)
from lightning_sgd.strategies._checkpoints.contents import KEY

pytestmark = [pytest.mark.ranks, pytest.mark.filterwarnings("ignore::UserWarning")]

METHODS = {
    "outer": partial(LocalSGDStrategy, period=3, outer_optimizer="adam", fragments=3),
    "int4": partial(LocalSGDStrategy, period=3, compression="int4"),
    "drift": partial(LocalSGDStrategy, period=3, drift_correction=True),
    "tail": partial(LocalSGDStrategy, period=None, average="tail"),
    "delayed": partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov", compression="int4"),
    "anchor": partial(OverlapLocalSGDStrategy, period=2, pullback=0.6, fragments=2),
    "gossip": partial(GossipPGAStrategy, "ring", period=5, order="overlap", adaptive=True),
    "byzantine": partial(ByzantineStrategy, "cclip", worker_momentum=0.9),
}


def pairs(name, is_folder=False, size=2):
    return partial(METHODS[name], ranks_per_replica=size, save_distributed_checkpoint=is_folder)


def through_and_resumed(folder, rank, num_ranks, strategy, module, callbacks=list):
    """The weights of an uninterrupted run, and of one that resumes from its checkpoint."""
    run = partial(fit, folder, rank, num_ranks, strategy, module)
    through, _ = run(callbacks=callbacks())
    resumed, messages = run(resume=folder / f"{SAVED_AT}.ckpt", callbacks=callbacks())
    assert not [each for each in messages if "starts from" in each]
    return through, resumed


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("name", "module"),
    [case for case in product(METHODS, (ShardedTied, Tied)) if case != ("byzantine", ShardedTied)],
)
@pytest.mark.parametrize("is_folder", [True, False])
def test_two_replicas_of_two_ranks_resume_bitwise(name, module, is_folder, tmp_path):
    def work(rank):
        return through_and_resumed(tmp_path, rank, 4, pairs(name, is_folder), module)

    assert all(torch.equal(*each) for each in on_ranks(tmp_path, 4, work))
    assert (tmp_path / "4.ckpt").is_dir() == is_folder


class Lookahead(Callback):
    """Keeps a sharded tensor that changes the training."""

    slow = None

    @torch.no_grad()
    def on_train_batch_end(self, trainer, pl_module, *_):
        weight = pl_module.net[0].weight
        self.slow = (weight if self.slow is None else weight.lerp_(self.slow, 0.5)).clone()

    def state_dict(self):
        return {"slow": self.slow}

    def load_state_dict(self, state_dict):
        self.slow = state_dict["slow"]


def test_single_ranks_and_averaging_callbacks_resume_bitwise(tmp_path):
    signs = partial(StochasticSignStrategy, error_feedback=True, save_distributed_checkpoint=True)
    cases = [
        (signs, Tied, list),
        (pairs("outer", True, 1), Tied, lambda: [TailAveraging(start=1)]),
        (pairs("int4", True, 1), ShardedTied, list),
        (pairs("outer", True), Tied, lambda: [WeightAveraging()]),
        (pairs("outer", False), ShardedTied, lambda: [Lookahead()]),
        (pairs("outer", True), ShardedTied, lambda: [Lookahead()]),
    ]

    def work(rank):
        return [
            through_and_resumed(tmp_path / str(index), rank, 2, *case)
            for index, case in enumerate(cases)
        ]

    for results in on_ranks(tmp_path, 2, work):
        assert [torch.equal(*each) for each in results] == [True] * len(cases)


class Moments(Callback):
    """Records the weights and Adam's first moments as full tensors, at the start and after the saved step."""

    def record(self, trainer, module):
        state = trainer.optimizers[0].state
        moments = [whole(state[p]["exp_avg"]).flatten() for p in module.parameters() if p in state]
        return flat(module), torch.cat([*moments, torch.zeros(0)])

    def on_train_start(self, trainer, pl_module):
        self.start = self.record(trainer, pl_module)

    def on_train_batch_end(self, trainer, pl_module, *_):
        if trainer.global_step == SAVED_AT:
            # Not `saved`: the search for generators would follow that name to the fixture below.
            self.at_checkpoint = self.record(trainer, pl_module)


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A folder with checkpoints of 2 replicas by module and format, and the mean of their weights and moments."""
    root = tmp_path_factory.mktemp("saved")

    def work(rank):
        means = {}
        for module, is_folder in product((Tied, ShardedTied), (False, True)):
            seen, folder = Moments(), root / f"{module.__name__}-{is_folder}"
            strategy, callbacks = pairs("outer", is_folder), [seen]
            fit(folder, rank, 4, strategy, module, callbacks=callbacks, max_steps=SAVED_AT)
            means[module] = seen.at_checkpoint
        return means

    first, _, second, _ = on_ranks(root, 4, work)
    assert not torch.equal(first[Tied][1], second[Tied][1])
    return root, {m: [(a + b) / 2 for a, b in zip(first[m], second[m], strict=True)] for m in first}


def path_of(saved, module, is_folder):
    return saved[0] / f"{module.__name__}-{is_folder}" / "4.ckpt"


@pytest.mark.parametrize(
    ("num_ranks", "cases", "why"),
    [
        (3, [(ShardedTied, True, ShardedTied, 3), (Tied, False, ShardedTied, 3)], "saved on 4"),
        (2, [(ShardedTied, True, ShardedTied, 2), (ShardedTied, False, Tied, 1)], "saved on 4"),
        (4, [(Tied, True, ShardedTied, 2), (ShardedTied, True, Tied, 2)], "saved with ranks_per"),
        (1, [(ShardedTied, True, ShardedTied, 1), (Tied, True, Tied, 1)], "saved on 4"),
    ],
)
def test_another_layout_starts_from_the_mean(saved, tmp_path, num_ranks, cases, why):
    def work(rank):
        results = []
        for then, is_folder, now, size in cases:
            seen, path = Moments(), path_of(saved, then, is_folder)
            run = partial(fit, tmp_path, rank, num_ranks, pairs("outer", not is_folder, size), now)
            results.append((run(resume=path, callbacks=[seen])[1], seen.start))
        return results

    by_rank = on_ranks(tmp_path, num_ranks, work)
    assert all(any(why in each for each in messages) for messages, _ in by_rank[0])
    for results in by_rank:
        for (then, *_), (_, start) in zip(cases, results, strict=True):
            torch.testing.assert_close(list(start), saved[1][then], rtol=0, atol=1e-14)


@pytest.mark.parametrize("module", [Tied, ShardedTied])
def test_both_formats_hold_the_mean_model_in_plain_tensors(saved, tmp_path, module):
    file, folder = path_of(saved, module, False), path_of(saved, module, True)
    content = torch.load(file, weights_only=True)
    assert {type(x) for x in tree_leaves(content) if isinstance(x, torch.Tensor)} == {torch.Tensor}
    first, second, third, _ = (part["optimizer_states"] for part in content[KEY]["ranks"])
    moments = [each[0]["state"][0]["exp_avg"].data_ptr() for each in (first, second, third)]
    assert moments[0] == moments[1] != moments[2]  # once per replica
    export_checkpoint(folder, tmp_path / "folder.ckpt")
    export_checkpoint(file, tmp_path / "file.ckpt")
    exported = torch.load(tmp_path / "folder.ckpt", weights_only=True)
    assert KEY not in exported
    assert_equal(exported, torch.load(tmp_path / "file.ckpt", weights_only=True), "the export")
    for path in (file, tmp_path / "folder.ckpt"):
        weights = flat(Tied.load_from_checkpoint(path))
        torch.testing.assert_close(weights, saved[1][module][0], rtol=0, atol=1e-14)


class OnMeta(ShardedTied):
    def __init__(self):
        with torch.device("meta"):
            super().__init__()


def test_a_sharded_model_evaluates_and_saves_weights_from_the_meta_device(saved, tmp_path):
    def work(rank):
        weights = []
        for is_folder in (False, True):
            module, run = OnMeta(), make_trainer(tmp_path, 2, pairs("outer", is_folder))
            path = path_of(saved, ShardedTied, is_folder)
            run.validate(module, loader(0, 1), ckpt_path=path, verbose=False, weights_only=True)
            run.save_checkpoint(tmp_path / f"{is_folder}.ckpt", weights_only=True)
            weights.append(flat(module))
        return weights

    found = [each for weights in on_ranks(tmp_path, 2, work) for each in weights]
    export_checkpoint(tmp_path / "True.ckpt", tmp_path / "export.ckpt")
    found += [flat(Tied.load_from_checkpoint(tmp_path / f"{x}.ckpt")) for x in (False, "export")]
    torch.testing.assert_close(found, [saved[1][ShardedTied][0]] * 6, rtol=0, atol=1e-14)


class Fails(Callback):
    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 2 and trainer.is_global_zero:
            raise ArithmeticError("on purpose")


@pytest.mark.parametrize(("module", "is_folder"), [(ShardedTied, False), (Tied, True)])
def test_after_a_failure_only_a_whole_model_is_saved(tmp_path, module, is_folder):
    def work(rank):
        run = make_trainer(
            tmp_path,
            2,
            pairs("outer", is_folder),
            [Fails(), OnExceptionCheckpoint(tmp_path)],
            enable_checkpointing=True,
        )
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with pytest.raises((ArithmeticError, RuntimeError)):
                run.fit(module(), loader(rank, 2))
        return " ".join(str(each.message) for each in caught)

    messages, _ = on_ranks(tmp_path, 2, work)
    path = tmp_path / "on_exception.ckpt"
    assert path.exists() == ("no rank holds the whole" not in messages) == (module is Tied)
    if path.exists():
        strategy = pairs("outer", size=1)
        (said,) = on_ranks(
            tmp_path, 1, lambda _: fit(tmp_path, 0, 1, strategy, Tied, resume=path)[1]
        )
        assert "the states of 1 of 2 ranks" in " ".join(said)
