"""Losses that are not recognized get the gradient of the weighted mean of their per-sample losses."""

from __future__ import annotations

import gc
import weakref
from collections import namedtuple

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from support.priority_training import B, C, Clusters, D, Linear, N, fit, loader, quiet, ranks
from support.waiting import HANG_TIMEOUT
from torch import nn
from torch.nn.functional import cross_entropy, linear, mse_loss, nll_loss, normalize, one_hot
from torch.utils.checkpoint import checkpoint

from lightning_sgd import InBatchSelection

UNBIASED = {"beta": 1.0, "uniform_mix": 0.5, "half_life": None}
Output = namedtuple("Output", "logits features")


class Net(LightningModule):
    """Trains on any function of itself and a batch. Its hidden size equals the batch size, to mislead."""

    def __init__(self, loss, lr=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.head = nn.Linear(D, B), nn.Linear(B, C)
        self.norm, self.table = nn.BatchNorm1d(B, affine=False), nn.Embedding(C, B)
        self.temperature = nn.Parameter(torch.tensor(1.5))
        self.loss, self.lr, self.grads = loss, lr, []

    def forward(self, x):
        features = self.body(x).tanh()
        return Output(self.head(features), features)

    def training_step(self, batch, batch_idx):
        return self.loss(self, *batch[1:])

    def on_before_optimizer_step(self, optimizer):
        self.grads.append(self.flat(p.grad for p in self.parameters()))

    def flat(self, grads):
        pairs = zip(self.parameters(), grads, strict=True)
        return torch.cat([(0 * p if g is None else g).detach().flatten() for p, g in pairs])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


def entropy(logits, y):
    return logits.logsumexp(1) - logits.gather(1, y[:, None])[:, 0]


def by_hand(net, x, y):
    return entropy(net.forward(x).logits, y)


def errors(net, x, y):
    return mse_loss(net(x).logits, one_hot(y, C).float(), reduction="none")


def penalty(net):
    anchored = (net.body.weight - torch.ones(B, D)).square().sum()
    start = torch.tensor(0.0, requires_grad=True)
    return 0.1 * (start + torch.stack([p.norm() for p in net.parameters()]).sum() + anchored)


def with_weighted_norm(net, x, y):
    fractions = net.sample_weights / net.sample_weights.sum()
    centered = net.body(x) - fractions @ net.body(x)
    return entropy(net.head(centered / (fractions @ centered**2 + net.norm.eps).sqrt()), y)


def with_features(net, x, y):
    logits, features = net(x)
    return entropy(logits, y) + features.square().mean(1)


def shares_softmax(net, x, y, reduce):
    logp = net(x).logits.log_softmax(1)
    return nll_loss(logp, y, reduction=reduce), (logp.exp() * logp).sum(1)


def shares_flat_tokens(net, x, y, reduce):
    flat = net(torch.stack([x, -x], 1)).logits.flatten(0, 1)
    return cross_entropy(flat, y.repeat_interleave(2), reduction=reduce), flat.logsumexp(1).square()


def pooled_nodes(net, x, y):
    owners = torch.arange(len(x)).repeat(3)
    nodes = net(torch.cat([x, -x, 2 * x])).logits
    return entropy(torch.zeros(len(x), C).index_add(0, owners, nodes), y)


def recomputed(is_reentrant):
    def loss(net, x, y):
        def block(h):
            return cross_entropy(net.head(h), y)

        return checkpoint(block, net.body(x).tanh(), use_reentrant=is_reentrant)

    return loss, by_hand


def mean_of(losses):
    return lambda *args: losses(*args).mean(), losses


def both(terms):
    return (
        lambda *args: sum(each.mean() for each in terms(*args, "mean")),
        lambda *args: sum(each.view(len(args[1]), -1).mean(1) for each in terms(*args, "none")),
    )


# What the step returns, and the losses of the samples.
LOSSES = {
    "by hand": mean_of(by_hand),
    "masked": (
        lambda net, x, y: errors(net, x, y)[x[:, :C] > 0].sum() / len(x),
        lambda net, x, y: (errors(net, x, y) * (x[:, :C] > 0)).sum(1),
    ),
    "target first": (
        lambda net, x, y: mse_loss(one_hot(y, C).float(), net(x).logits),
        lambda *args: errors(*args).mean(1),
    ),
    "beside a logged loss": (
        lambda net, x, y: (cross_entropy(z := net(x).logits, y), z.square().mean())[1],
        lambda net, x, y: net(x).logits.square().mean(1),
    ),
    "logged first, returned later": (
        lambda net, x, y: [cross_entropy(z := net(x).logits, y), mse_loss(z, 0 * x[:, :C])][net.current_epoch],
        lambda net, x, y: net(x).logits.square().mean(1),
    ),
    "another path later": (
        lambda net, x, y: cross_entropy((net.head.forward if net.current_epoch else net.head)(net.body(x).tanh()), y),
        by_hand,
    ),
    "a term of hidden features": mean_of(with_features),
    "a recognized term and another": both(shares_softmax),
    "flattened tokens": both(shares_flat_tokens),
    "two calls": mean_of(lambda net, x, y: by_hand(net, x, y) + by_hand(net, -x, y)),
    "repeated rows": (lambda net, x, y: cross_entropy(net(x).logits.repeat(2, 1), y.repeat(2)), by_hand),
    "batch norm": (lambda net, x, y: entropy(net.head(net.norm(net.body(x))), y).mean(), with_weighted_norm),
    "learned temperature": mean_of(lambda net, x, y: entropy(net(x).logits / net.temperature, y)),
    "cosine head": mean_of(lambda net, x, y: entropy(linear(net(x).features, normalize(net.head.weight)), y)),
    "embedding": mean_of(lambda net, x, y: (net.table(y) * net.body(x)).sum(1).square()),
    "no layer": mean_of(lambda net, x, y: (net.head.bias - x[:, :C]).square().sum(1)),
    "pooled nodes": mean_of(pooled_nodes),
    "three views without a target": (
        lambda net, x, y: net(torch.cat([x, -x, 2 * x])).logits.square().mean(),
        lambda net, x, y: net(torch.stack([x, -x, 2 * x], 1)).logits.square().mean((1, 2)),
    ),
    "a learned factor": (
        lambda net, x, y: by_hand(net, x, y).mean() / net.temperature,
        lambda net, x, y: by_hand(net, x, y) / net.temperature,
    ),
    "a dot product": (lambda net, x, y: by_hand(net, x, y) @ torch.ones(len(x)) / len(x), by_hand),
    "reentrant checkpoint": recomputed(True),
    "checkpoint": recomputed(False),
}  # fmt: skip


def expected_gradients(net, draws, losses, penalized=False):
    data = Clusters()
    for draw in draws:
        weights = net.sample_weights = 1 / (N * draw.probabilities.float())
        loss = (weights * losses(net, data.x[draw.indices], data.y[draw.indices])).mean()
        total = loss + penalty(net) if penalized else loss
        yield net.flat(torch.autograd.grad(total, list(net.parameters()), allow_unused=True))


def prioritized(tmp_path, net, score="grad_norm_bound", **settings):
    """Train for the warm-up and one more epoch; return the draws of the latter."""
    _, draws, _ = fit(tmp_path, quiet(score=score, **UNBIASED), net, max_epochs=2, **settings)
    draws = [draw for draw in draws if not draw.is_uniform]
    assert all(draw.probabilities.max() > 1.01 * draw.probabilities.min() for draw in draws)
    return draws


@pytest.mark.parametrize(("loss", "losses"), LOSSES.values(), ids=LOSSES)
def test_samples_are_weighted_once_and_a_penalty_is_not(tmp_path, loss, losses):
    net = Net(lambda net, x, y: loss(net, x, y) + penalty(net))
    draws = prioritized(tmp_path, net)
    expected = list(expected_gradients(net, draws, losses, penalized=True))
    torch.testing.assert_close(net.grads[-len(draws) :], expected)


@pytest.mark.parametrize("num", [B + 1, B + C])
def test_a_small_last_batch_is_scored_without_a_warning(tmp_path, num):
    def scores(loss):
        return scores_after(tmp_path, loss, {}, data=loader(num=num))

    ours = scores(lambda net, x, y: by_hand(net, x, y).mean() + penalty(net))
    torch.testing.assert_close(ours, scores(lambda net, x, y: cross_entropy(net(x).logits, y)))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's compiler
@pytest.mark.parametrize("loss", [cross_entropy, lambda z, y: entropy(z, y).mean()])
def test_the_forward_pass_may_be_compiled(tmp_path, loss):
    net = Net(lambda net, x, y: loss(net(x).logits, y))
    net.forward = torch.compile(net.forward, backend="aot_eager")
    draws = prioritized(tmp_path, net, data=loader(drop_last=True))
    expected = list(expected_gradients(net, draws, by_hand))
    torch.testing.assert_close(net.grads[-len(draws) :], expected)


class Manual(Net):
    def __init__(self, losses):
        super().__init__(losses)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        losses = self.loss(self, *batch[1:])
        self.manual_backward(losses.mean() / 2, retain_graph=True)
        self.manual_backward(losses.mean() / 2)
        self.optimizers().step()


def test_manual_optimization_may_differentiate_a_graph_twice(tmp_path):
    draws = prioritized(tmp_path, net := Manual(by_hand))
    expected = list(expected_gradients(net, draws, by_hand))
    torch.testing.assert_close(net.grads[-len(draws) :], expected)


def scores_after(tmp_path, loss, settings, **more):
    callback = quiet(half_life=None, **settings)
    fit(tmp_path, callback, Net(loss), max_epochs=2, **more)
    return callback.run.sampler.table.scores.float()


@pytest.mark.parametrize(
    ("settings", "more"),
    [
        ({}, {}),
        ({}, {"accumulate_grad_batches": 3}),
        ({"score": "loss"}, {"accumulate_grad_batches": 3}),
        ({"refresh_every_n_epochs": 1}, {}),
        ({"score": "loss", "refresh_every_n_epochs": 1}, {}),
        ({"selection": InBatchSelection(rule="top", start=0.0, end=1.0, interrupt=0)}, {}),
    ],
)
def test_scores_are_those_of_the_recognized_loss(tmp_path, settings, more):
    ours = scores_after(
        tmp_path, lambda *args: by_hand(*args).mean() + penalty(args[0]), settings, **more
    )
    usual = scores_after(
        tmp_path, lambda net, x, y: cross_entropy(net(x).logits, y), settings, **more
    )
    torch.testing.assert_close(ours, usual)


def test_loss_scaling_changes_no_score_and_an_overflow_measures_nothing(tmp_path):
    def scores(scale):
        plugin = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=scale))
        return scores_after(tmp_path, mean_of(by_hand)[0], {"warmup_epochs": 1}, plugins=[plugin])

    exact = scores_after(tmp_path, mean_of(by_hand)[0], {})
    torch.testing.assert_close(scores(2.0**10), exact, rtol=0.01, atol=0)
    assert scores(2.0**22).isfinite().all()  # without the warning about losses that are not finite


@pytest.mark.parametrize(
    ("score", "loss"),
    [
        ("grad_norm", cross_entropy),
        ("grad_norm_bound", lambda z, y: entropy(z, y).mean()),
    ],
)
def test_reentrant_checkpointing_changes_no_score(tmp_path, score, loss):
    def scores(call):
        def step(net, x, y):
            return loss(call(lambda h: net.head(h).sigmoid(), net.body(x)), y)

        return scores_after(tmp_path, step, {"score": score})

    checkpointed = scores(lambda block, h: checkpoint(block, h, use_reentrant=True))
    torch.testing.assert_close(checkpointed, scores(lambda block, h: block(h)))


def test_without_weights_training_is_bitwise_identical(tmp_path):
    net, draws, _ = fit(tmp_path, quiet(beta=0.0), Net(mean_of(with_features)[0], lr=0.3))
    data, plain = Clusters(), Net(None, lr=0.3)
    optimizer = plain.configure_optimizers()
    for draw in draws:
        optimizer.zero_grad()
        with_features(plain, data.x[draw.indices], data.y[draw.indices]).mean().backward()
        optimizer.step()
    torch.testing.assert_close(net.state_dict(), plain.state_dict(), rtol=0, atol=0)


def test_hooks_keep_no_graph_alive(tmp_path):
    inputs = []

    def loss(net, x, y):
        inputs.append(weakref.ref(x := x.clone().requires_grad_()))
        return by_hand(net, x, y).mean()

    fit(tmp_path, callback := quiet(score="loss"), Net(loss), max_epochs=2)
    gc.collect()
    assert callback.run is not None
    assert not any(each() is not None for each in inputs[:-1])


def similarities(net, x, y):
    return cross_entropy(net(x).features @ net(-x).features.T, torch.arange(len(x)))


def of_nodes(net, x, y):
    """Nothing shows which sample a row belongs to."""
    return net(torch.tensor(torch.cat([x, -x[1:], 2 * x]).tolist())).logits.square().mean()


@pytest.mark.parametrize(
    ("loss", "message"),
    [
        (similarities, "to a single sample"),
        (lambda net, x, y: net(x).logits.var(0).sum(), "to a single sample"),
        (lambda net, x, y: by_hand(net, x, y).mean() + of_nodes(net, x, y), "no dimension for its samples"),
        (lambda net, x, y: cross_entropy(net(x).logits, y) + of_nodes(net, x, y), "no dimension for its samples"),
        (lambda net, x, y: by_hand(net, x, y).mean() ** net.temperature, "to a single sample"),
        (lambda net, x, y: torch.dot(torch.stack([by_hand(net, x, y).mean()] * C), net.head.bias), "with a parameter"),
        (lambda net, x, y: by_hand(net, x.flip(0), y.flip(0)) @ torch.ones(len(x)), "cannot be seen"),
        (lambda net, x, y: net(x.expand(B, -1, -1)).logits.square().mean(), "change the batch size"),
    ],
)  # fmt: skip
@pytest.mark.filterwarnings("ignore:PrioritySampling saw the label")  # of the similarities
def test_what_cannot_be_weighted_exactly_warns_once(tmp_path, loss, message):
    with pytest.warns(UserWarning, match=message) as caught:
        fit(tmp_path, quiet(), Net(loss), limit_train_batches=2)
    assert sum(message in str(each.message) for each in caught) == 1


@pytest.mark.parametrize(
    ("loss", "score", "message"),
    [
        (of_nodes, "grad_norm_bound", "each of the 8 samples.*no dimension.*priority_mean"),
        (mean_of(by_hand)[0], "last_layer", "Use the default, score='grad_norm_bound'"),
    ],
)
def test_a_loss_without_scores_is_rejected_before_the_first_step(tmp_path, loss, score, message):
    with pytest.raises(RuntimeError, match=message):
        fit(tmp_path, quiet(score=score), net := Net(loss))
    assert not net.grads


def test_a_manual_step_that_returns_nothing_is_not_taken_for_a_skipped_one(tmp_path):
    with pytest.raises(RuntimeError, match=r"each of the 8 samples.*no dimension"):
        fit(tmp_path, quiet(), Manual(of_nodes))


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore:find_unused_parameters")
@pytest.mark.parametrize("option", ["static_graph", "find_unused_parameters"])
def test_two_ranks_train_as_one_process_with_the_recognized_loss(tmp_path, option):
    class ByHand(Linear):
        def loss(self, logits, y):
            return entropy(logits, y).mean()

    strategy = DDPStrategy(start_method="fork", timeout=HANG_TIMEOUT, **{option: True})
    (one,), two = ranks(tmp_path, 1), ranks(tmp_path, 2, strategy, module=ByHand())
    torch.testing.assert_close([rank["weight"] for rank in two], [one["weight"]] * 2)
