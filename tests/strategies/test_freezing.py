"""Layers that are frozen or unfrozen during a run, and checkpoints whose state covers frozen parameters."""

from __future__ import annotations

import gzip
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import BaseFinetuning
from support.freezing import LAYERS, VARIANTS, Scheduled, build, fit
from support.rank_processes import run_as_torchrun
from support.strategy_training import FORK, Run, flat, loader, sgd, spread
from support.training import NormalizedRegression, Regression, network, trainer

from lightning_sgd import MLBFGS, ByzantineStrategy, LocalSGDStrategy, ShardedStepStrategy

pytestmark = pytest.mark.ranks

# The checkpoint after step 5 follows an unfreezing in mid-round and precedes a freezing.
SCHEDULE = {0: [0], 4: [], 5: [2], 7: [0], 9: [0, 2], 12: [2]}


@pytest.mark.parametrize("variant", VARIANTS)
def test_frozen_layers_stay_equal_and_still_and_the_run_resumes(tmp_path, variant):
    module = Scheduled(SCHEDULE)
    run = fit(variant, tmp_path, module)
    trace = [[flat(network())] * 2, *run.trace]
    for step in range(14):
        for layer, part in LAYERS.items():
            before, after = ([x[part] for x in trace[at]] for at in (step, step + 1))
            is_frozen = layer in module.frozen_at(step)
            assert [torch.equal(x, sum(before) / 2) for x in after] == [is_frozen] * 2
    assert torch.equal(run.ranks[0]["final"][LAYERS[2]], trace[-1][0][LAYERS[2]])
    resumed = fit(variant, tmp_path / "resumed", Scheduled(SCHEDULE), tmp_path / "middle.ckpt")
    assert spread([record["final"] for record in run.ranks + resumed.ranks]) == 0


def test_batch_norm_statistics_settle_with_the_frozen_weights(tmp_path):
    class Freezing(NormalizedRegression):
        def on_train_batch_start(self, batch, batch_idx):
            if self.global_step == 2:
                self.net[1].requires_grad_(False).eval()
                self.expected = self.net[1].running_mean / 2
                torch.distributed.all_reduce(self.expected)
                assert not self.expected.equal(self.net[1].running_mean)
            elif self.global_step > 2:
                torch.testing.assert_close(self.net[1].running_mean, self.expected)

    Run(tmp_path, LocalSGDStrategy(period=4, **FORK), Freezing(sgd), max_steps=6)


class Bystander(Regression):
    """Its first parameter is unused, so freezing it shifts the state of all others and must not change their steps."""

    def __init__(self, flips):
        super().__init__(sgd)
        self.unused, self.flips = torch.nn.Parameter(torch.zeros(3)), flips

    def on_train_batch_start(self, batch, batch_idx):
        self.unused.requires_grad_(not (self.flips and batch_idx in (3, 4)))


@pytest.mark.parametrize("variant", ["tail", "outer", "gossip", "anchor", "delayed", "momentum"])
def test_other_layers_keep_their_state(tmp_path, variant):
    plain, run = (Run(tmp_path, build(variant), Bystander(flips)) for flips in (False, True))
    torch.testing.assert_close(run.ranks[0]["final"], plain.ranks[0]["final"])


def test_other_layers_keep_their_error_feedback(tmp_path):
    # Deterministic signs on one rank: random draws and shards depend on the positions.
    # A single worker would leave no residual.
    plain, run = (
        Run(
            tmp_path,
            build("votes", compressor="sign", workers="micro_batch"),
            Bystander(flips),
            ranks=1,
            accumulate_grad_batches=3,
        )
        for flips in (False, True)
    )
    torch.testing.assert_close(run.ranks[0]["final"], plain.ranks[0]["final"])


def test_unfreezing_between_micro_batches_keeps_replicas_equal(tmp_path):
    class ByBatch(Scheduled):
        def on_train_batch_start(self, batch, batch_idx):
            self.freeze(batch_idx)

    run = Run(
        tmp_path,
        build("momentum", workers="both"),
        ByBatch({0: [0], 1: []}),
        accumulate_grad_batches=2,
    )
    assert max(map(spread, run.trace)) == 0


class SwapLayers(BaseFinetuning):
    def freeze_before_training(self, pl_module):
        self.freeze(pl_module.net[0])

    def finetune_function(self, pl_module, epoch, optimizer):
        if epoch == 1:
            self.unfreeze_and_add_param_group(pl_module.net[0], optimizer)
            self.freeze(pl_module.net[2])


@pytest.mark.parametrize(
    ("strategy", "optimizer"),
    [
        (partial(LocalSGDStrategy, period=1), sgd),
        (partial(ByzantineStrategy, "mean"), sgd),
        (ShardedStepStrategy, partial(MLBFGS, lr=0.02, curvature_every_n_steps=2)),
    ],
)
def test_base_finetuning_trains_as_on_one_device(tmp_path, strategy, optimizer):
    def final(strategy, ranks):
        module = Regression(lambda params: optimizer([p for p in params if p.requires_grad]))
        return Run(tmp_path, strategy, module, ranks=ranks, callbacks=[SwapLayers()]).ranks[0][
            "final"
        ]

    torch.testing.assert_close(final(strategy(**FORK), 2), final("auto", 1), atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("variant", "layers", "message"),
    [
        ("outer", ([], [0]), "a change on rank 1 after step 3, but none on ranks [0]"),
        ("gossip", ([2], [0]), "freeze the same layers"),
        ("momentum", ([], [0, 2]), "differs in its parameters"),
        ("votes", ([], [0]), "differs in its parameters"),
        ("slices", ([], [0, 2]), "differs in its parameters"),
        ("shared", ([], [0]), "freeze the same layers"),
    ],
)
def test_ranks_that_disagree_get_an_error(tmp_path, variant, layers, message):
    def train(rank):
        strategy = build(variant, start_method="popen")
        running = trainer(tmp_path, devices=2, strategy=strategy, use_distributed_sampler=False)
        running.fit(Scheduled({0: [], 3: layers[rank]}), loader(2))

    for outcome in run_as_torchrun(train, 2, tmp_path):
        assert message in outcome.error


@pytest.mark.core
@pytest.mark.parametrize("variant", VARIANTS)
def test_state_that_covers_frozen_parameters_is_migrated(root, tmp_path, variant):
    stored, file = root / "tests" / "checkpoints" / "frozen_in_optimizer", tmp_path / "old.ckpt"
    file.write_bytes(gzip.decompress((stored / f"{variant}.ckpt.gz").read_bytes()))
    run = fit(variant, tmp_path, Scheduled({0: [0]}), file)
    assert spread([record["final"] for record in run.ranks]) == 0
    final, expected = run.ranks[0]["final"], torch.load(stored / "final.pt")[variant]
    if (
        variant == "votes"
    ):  # random signs are drawn by position, so the run continues with other noise
        (vote,) = torch.load(tmp_path / "end.ckpt")["lightning_sgd"]["shared"]["votes"]
        assert len(vote["memory"]) == 9
        final, expected = final[LAYERS[0]], expected[LAYERS[0]]
    torch.testing.assert_close(final, expected)
