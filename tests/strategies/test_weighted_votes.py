"""Error feedback in units of votes, and weighted votes, against a NumPy loop with a central server."""

from __future__ import annotations

import json
from statistics import fmean

import numpy as np
import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import GradientAccumulationScheduler, ModelCheckpoint
from support.strategy_training import FORK, NUM_BATCHES, Run, flat, spread
from support.training import Regression, batches, trainer

from lightning_sgd import NoEffectWarning, StochasticSignStrategy
from lightning_sgd.strategies.stochastic_sign.sign_vote import SignVote
from lightning_sgd.strategies.stochastic_sign.vote_weights import VoteWeights

NUM, LR = 301, 2.0**-7
"""Coordinates, which fill three shards of 128 unevenly."""


def signs_of(step, num_workers):
    """Votes of ±1 that lean to one side in each coordinate; the last worker leans to the other."""
    noise = np.random.default_rng(step).normal(size=(num_workers, NUM))
    votes = np.sign(np.linspace(-1, 1, NUM) + noise)
    votes[-1] *= -1
    return votes


class Server:
    """All votes in one place, in float64."""

    def __init__(self, num_workers, rule, weighting, decay):
        self.rule, self.weighting, self.decay = rule, weighting, decay
        self.weights, self.residual = np.ones((num_workers, NUM)), np.zeros(NUM)
        self.last = np.zeros(NUM)

    def __call__(self, votes, used=None):
        """The step; a worker without a vote has a row of zeros."""
        used = np.ones(NUM, dtype=bool) if used is None else used
        voters = votes.any(axis=1)
        counted = self.weights.clip(min=0) if self.decay == 1 else self.weights
        total = (counted * votes).sum(axis=0)
        if self.rule is None:
            step = self.last = np.where(total, np.sign(total), self.last)
        else:
            total = self.residual + total / (voters.sum() if self.rule == "scaled" else 1)
            step = np.where(total >= 0, 1.0, -1.0)
            if self.rule == "scaled":
                for shard in np.split(np.arange(NUM), [128, 256]):
                    step[shard] *= np.abs(total[shard][used[shard]]).mean()
            self.residual = np.where(used, total - step, self.residual)
        credit = votes * np.sign(step)
        if self.weighting == "worker":
            new = self.decay * self.weights + credit[:, used].mean(axis=1, keepdims=True)
            self.weights[voters] = new[voters]
        elif self.weighting == "coordinate":
            changes = voters[:, None] & used
            self.weights[changes] = (self.decay * self.weights + credit)[changes]
        return step


def shards(rule, weighting, decay, num_ranks=3):
    """What each rank would hold."""
    votes = []
    for rank in range(num_ranks):
        weights = None if weighting == "equal" else VoteWeights(weighting, decay)
        settings = {"error_feedback": rule is not None, "feedback_rule": rule or "scaled"}
        votes.append(SignVote(rank, num_ranks, "previous", weights=weights, **settings))
        votes[-1].fit(NUM, None, 0)
    return votes


def cast(ranks, votes, used):
    """One vote, with the messages passed by hand; the step, which must be the same on all ranks."""
    has_voted = votes.any(axis=1).tolist()
    rows = torch.from_numpy(votes)
    sent = [
        vote.draw(row[None][: int(has)], 1, lambda x: x > 0).view(len(ranks), -1)
        for vote, row, has in zip(ranks, rows, has_voted, strict=True)
    ]
    unused = torch.from_numpy(np.pad(~used, (0, 384 - NUM))).view(3, 128)
    outcomes = [
        vote.decide([[x[rank] for x in sent]], sum(has_voted), mask, torch.Generator(), has_voted)
        for rank, (vote, mask) in enumerate(zip(ranks, unused, strict=True))
    ]
    steps = [vote.decode(torch.stack(outcomes), torch.empty(NUM)) for vote in ranks]
    assert spread(steps) == 0.0
    return steps[0].numpy()


@pytest.mark.parametrize("on_device", [False, True])
@pytest.mark.parametrize("weighting", ["equal", "worker", "coordinate"])
@pytest.mark.parametrize("rule", [None, "scaled", "vote"])
def test_shards_in_blocks_decide_as_a_server(monkeypatch, rule, weighting, on_device):
    monkeypatch.setattr("lightning_sgd.strategies.stochastic_sign.sign_vote.BLOCK", 64)
    monkeypatch.setattr("lightning_sgd.strategies.stochastic_sign.vote_weights.BLOCK", 120)
    if on_device:
        monkeypatch.setattr(torch.Tensor, "is_cpu", False)
        monkeypatch.setattr("lightning_sgd._tensors.devices.CHUNK", 64)
    # A decay of ½ is exact in both precisions, so ties are ties in both.
    ranks, server = shards(rule, weighting, 0.5), Server(3, rule, weighting, 0.5)
    for step in range(8):
        votes, used = signs_of(step, 3), np.arange(NUM) >= (100 if step == 2 else 0)
        if step == 4:
            votes[1] = 0
        found, expected = cast(ranks, votes, used), server(votes, used)
        np.testing.assert_allclose(found[used], expected[used], rtol=1e-5)


@pytest.mark.oracle
def test_a_margin_pays_for_later_steps_by_hand():
    # Margins 3, −1, −1, −1: u = 3, 1, −1, −1, and the residual is 2, 0, 0, 0.
    ranks, used = shards("vote", "equal", 0.6), np.ones(NUM, dtype=bool)
    rounds = [[1, 1, 1], [1, -1, -1], [1, -1, -1], [1, -1, -1]]
    steps = [cast(ranks, np.outer(votes, np.ones(NUM)), used)[0] for votes in rounds]
    assert steps == [1, 1, -1, -1]


def test_a_residual_of_the_other_rule_is_not_loaded():
    scaled, by_vote = (shards(rule, "equal", 0.6, 1)[0] for rule in ("scaled", "vote"))
    for saver, loader in ((scaled, by_vote), (by_vote, scaled)):
        saver.load_memory(torch.ones(NUM))
        loader.load_memory(torch.zeros(NUM))
        loader.load_state_dict(saver.state_dict(None, 0), torch.device("cpu"))
        assert not loader.whole_memory(None, 0).any()


class Voter(Regression):
    """Its gradients are the votes of ``signs_of``; rank 1 has none in one step."""

    def __init__(self):
        super().__init__(lambda params: torch.optim.SGD(params, lr=LR))
        self.net = torch.nn.Linear(NUM, 1, bias=False)
        torch.nn.init.zeros_(self.net.weight)

    def training_step(self, batch, batch_idx):
        if (self.global_step, self.global_rank) == (4, 1):
            return None
        votes = signs_of(self.global_step, self.trainer.world_size)[self.global_rank]
        return self.net(torch.from_numpy(votes).float()).sum()


class MicroBatchVoter(Voter):
    """Five micro-batches vote. The second has no loss in one step, and the third NaN in another."""

    def train_dataloader(self):
        return torch.utils.data.DataLoader(range(29))  # the last step of an epoch has four

    def training_step(self, batch, batch_idx):
        step, worker = self.global_step, batch_idx % 5
        loss = self.net(torch.from_numpy(signs_of(step, 5)[worker]).float()).sum()
        return {(1, 1): None, (3, 2): loss * torch.nan}.get((step, worker), loss)


@pytest.mark.filterwarnings("ignore:.*training_step` returned `None`")
@pytest.mark.filterwarnings("ignore:Gradients of ranks .0. are not finite after step 3")
@pytest.mark.filterwarnings("ignore:`vote_weights` = .* less accurate")
@pytest.mark.parametrize("decay", [0.5, 1.0])
@pytest.mark.parametrize("weighting", ["worker", "coordinate"])
def test_micro_batches_follow_the_server_and_resume(tmp_path, weighting, decay):
    def fit(max_epochs, resume=None):
        rule = {"feedback_rule": "vote", "vote_weights": weighting, "vote_decay": decay}
        strategy = StochasticSignStrategy("sign", True, workers="micro_batch", **rule)
        settings = {"accumulate_grad_batches": 5, "max_epochs": max_epochs, "devices": 1}
        running = Trainer(accelerator="cpu", strategy=strategy, barebones=True, **settings)
        running.fit(MicroBatchVoter(), ckpt_path=resume)
        return running

    server, expected = Server(5, "vote", weighting, decay), np.zeros(NUM)
    for step in range(12):
        votes = signs_of(step, 5)
        votes[{1: [1], 3: [2], 5: [4], 11: [4]}.get(step, [])] = 0
        expected -= LR * server(votes) * (0.8 if step % 6 == 5 else 1)
    assert server.weights.min() < 0
    fit(1).save_checkpoint(tmp_path / "middle.ckpt")
    for done in (fit(2), fit(2, tmp_path / "middle.ckpt")):
        np.testing.assert_allclose(flat(done.lightning_module), expected, atol=1e-7)


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore:.*training_step` returned `None`")
@pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning")
@pytest.mark.filterwarnings("ignore:`vote_weights` = .* less accurate")
@pytest.mark.parametrize(("weighting", "decay"), [("worker", 0.6), ("coordinate", 0.5)])
@pytest.mark.oracle
def test_three_ranks_follow_the_server_and_resume_bitwise(tmp_path, weighting, decay):
    def fit(name, **settings):
        rule = {"feedback_rule": "vote", "vote_weights": weighting, "vote_decay": decay}
        is_folder = {"save_distributed_checkpoint": weighting == "coordinate"}
        of = StochasticSignStrategy("sign", True, **rule, **is_folder, **FORK)
        saving = ModelCheckpoint(tmp_path / name, "{epoch}", save_top_k=-1)
        settings |= {"callbacks": [saving], "enable_checkpointing": True, "max_epochs": 2}
        return Run(tmp_path / name, of, Voter(), ranks=3, **settings)

    through, server = fit("through"), Server(3, "vote", weighting, decay)
    expected = flat(Voter()).double().numpy()
    for step, of_ranks in enumerate(through.trace):
        votes = signs_of(step, 3)
        if step == 4:
            votes[1] = 0
        expected -= LR * server(votes)
        for weights in of_ranks:
            np.testing.assert_array_equal(weights, expected)
    resumed = fit("resumed", resume=tmp_path / "through" / "epoch=0.ckpt")
    rest = through.trace[len(through.trace) // 2 :]
    assert len(rest) >= NUM_BATCHES
    for ours, theirs in zip(resumed.trace, rest, strict=True):
        assert all(map(torch.equal, ours, theirs))


@pytest.mark.ranks
def test_weights_need_a_majority_to_learn_from(tmp_path):
    with pytest.raises(
        Exception, match="`vote_weights` = 'worker' needs at least 3 workers, got 1"
    ):
        Run(tmp_path, StochasticSignStrategy(vote_weights="worker", **FORK), Voter(), ranks=1)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"feedback_rule": "vote"}, "`error_feedback` to be True with feedback_rule='vote'"),
        ({"feedback_rule": "unit"}, "`feedback_rule` to be one of scaled, vote"),
        ({"vote_weights": "rank"}, "`vote_weights` to be one of equal, worker, coordinate"),
        ({"vote_weights": "worker", "workers": "both"}, "`workers` to be 'rank' or 'micro_batch'"),
        ({"vote_weights": "worker", "vote_decay": 1.1}, r"`vote_decay` to be in \[0, 1\]"),
    ],
)
def test_impossible_settings_are_rejected(settings, message):
    with pytest.raises(ValueError, match=message):
        StochasticSignStrategy(**settings)


def test_scheduled_micro_batches_are_not_counted_as_one_worker(tmp_path, recwarn):
    strategy = StochasticSignStrategy(workers="micro_batch", vote_weights="worker", vote_decay=1.0)
    callbacks = [GradientAccumulationScheduler({0: 3})]
    trainer(tmp_path, strategy=strategy, callbacks=callbacks, max_epochs=1).fit(Voter(), batches())
    assert not [each for each in recwarn if "at least 3 workers" in str(each.message)]


@pytest.mark.parametrize("decay", [0.6, 1.0])
@pytest.mark.parametrize("weighting", ["worker", "coordinate"])
def test_weights_warn_of_what_the_published_runs_show(root, tmp_path, weighting, decay):
    runs = json.loads((root / "docs/results/stochastic_sign_workers.json").read_text())

    def lost(partition, num_attackers):
        def accuracy(method):
            wanted = {"method": method, "partition": partition, "num_attackers": num_attackers}
            return fmean(x["accuracy"] for x in runs if wanted.items() <= x["setting"].items())

        weighted = f"+ {weighting} weights" + ", decay 1" * (decay == 1)
        return accuracy("stochastic signs") - accuracy(weighted) > 0.01

    assert lost("IID", 4)
    when = "without attackers on non-IID" if lost("one label", 0) else "with attackers on IID"
    settings = {"workers": "micro_batch", "vote_weights": weighting, "vote_decay": decay}
    strategy = StochasticSignStrategy(**settings)
    running = trainer(tmp_path, strategy=strategy, accumulate_grad_batches=3, max_epochs=1)
    with pytest.warns(UserWarning, match=f"less accurate than equal votes {when}"):
        running.fit(Voter(), batches())


@pytest.mark.parametrize("rule", ["scaled", "vote"])
def test_the_printed_start_message_names_the_better_feedback_rule(tmp_path, caplog, rule):
    caplog.set_level("INFO", "lightning.pytorch.utilities.rank_zero")
    strategy = StochasticSignStrategy(error_feedback=True, feedback_rule=rule)
    trainer(tmp_path, strategy=strategy, max_epochs=1).fit(Voter(), batches())
    start = next(text for text in caplog.messages if text.startswith("StochasticSignStrategy"))
    assert start.endswith("'scaled' needs a higher lr than 'vote'.") == (rule == "scaled")


def test_a_decay_without_weights_warns():
    with pytest.warns(NoEffectWarning, match="`vote_decay` has no effect"):
        StochasticSignStrategy(vote_decay=0.9)
