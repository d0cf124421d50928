"""What RankMonitor calls a collapse or a dead layer, in planted runs; the oracle is the trained network itself."""

from __future__ import annotations

import logging
import re
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from support.rank_features import (
    Model,
    Scales,
    Sets,
    Validated,
    by_definition,
    fit,
    judge,
    loader,
    mlp,
    watch,
)
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd.functional.spectra.features import variation_between_samples


def beside(branch):
    """Return a network that adds a second one, whose input is made by ``branch``."""

    def run(net, x):
        return net["main"](x).reshape(len(x), -1)[:, :8] + branch(net, x).reshape(len(x), -1)[:, :8]

    def build():
        table = nn.Embedding(4, 8)
        net = nn.ModuleDict({"main": mlp(), "side": mlp(), "table": table, "zero": nn.Linear(8, 8)})
        for param in net["zero"].parameters():
            nn.init.zeros_(param)
        return net

    return Model(build, run)


def with_layer_scale():
    net = nn.ParameterDict({"token": torch.randn(8), "scale": torch.full((8,), 1e-5)})
    return nn.ModuleList([net, mlp(), mlp()])


def mostly_empty(net, x):
    """Some batches have one real row among 19,000, which a sample misses; the others have little padding."""
    x = functional.pad(x[:, None], (0, 0, 300, 300))
    if x[0, 300, 0] > 0:
        return net(x * (torch.arange(len(x)) == 5)[:, None, None])
    return net(x[:, 299:302])


def is_kept(x):
    """Of the six batches of an epoch, this drops three successive ones, but not the first or the last."""
    return not any(torch.equal(x, batch[0]) for batch in list(loader())[2:5])


ORDINARY = {
    "batch of one": lambda: (Model(mlp), loader(size=1, num=40)),
    "batch of two": lambda: (Model(mlp), loader(size=2, num=80)),
    "a time step per batch": lambda: (
        beside(lambda net, x: net["side"](x[:1].expand_as(x))),
        loader(),
    ),
    "a learned query": lambda: (
        beside(lambda net, x: net["side"](net["table"].weight[:1].expand_as(x))),
        loader(),
    ),
    "a condition that guidance drops": lambda: (
        beside(lambda net, x: net["side"](net["table"](x[:, :4].argmax(1) * is_kept(x)))),
        loader(),
    ),
    "a condition that guidance sets to zero": lambda: (
        beside(lambda net, x: net["side"](net["table"](x[:, :4].argmax(1)) * is_kept(x))),
        loader(),
    ),
    "an input that is dropped": lambda: (Model(mlp, lambda net, x: net(x * is_kept(x))), loader()),
    "zeros as a query": lambda: (beside(lambda net, x: net["side"](0 * x)), loader()),
    "zeros without gradients": lambda: (
        beside(torch.no_grad()(lambda net, x: net["side"](0 * x))),
        loader(),
    ),
    "a layer that starts at zero": lambda: (
        beside(lambda net, x: net["side"](net["zero"](x))),
        loader(),
    ),
    "layer scale": lambda: (
        Model(
            with_layer_scale,
            lambda net, x: net[2](net[0]["token"] + net[0]["scale"] * net[1](x)),
            lr=1e-3,
        ),
        loader(),
    ),
    "inputs with a large offset": lambda: (
        Model(
            lambda: nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), mlp()),
            lambda net, x: net(x + 1e4),
        ),
        loader(),
    ),
    "almost only padding": lambda: (Model(mlp, mostly_empty), loader()),
    "a bottleneck of rank one": lambda: (
        Model(lambda: nn.Sequential(nn.Linear(8, 1), nn.Linear(1, 8), mlp())),
        loader(),
    ),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_an_ordinary_program_is_left_alone(tmp_path, caplog, name):
    with caplog.at_level(logging.INFO):
        values = fit(
            tmp_path, *ORDINARY[name](), watch(every_n_steps=1), max_steps=30, max_epochs=-1
        )
    assert [each["num_collapsed"] for each in values.values()] == [0] * 30
    assert not re.search("collapsed|are dead", caplog.text)


@pytest.mark.parametrize(("size", "step"), [(32, 11), (4, 11), (1, 224)])
def test_a_dead_layer_is_found_with_any_batch_size(tmp_path, caplog, size, step):
    # One sample does not show whether the features have ever varied, so that verdict waits for 200 steps.
    monitor, limits = watch(every_n_steps=1), {"max_steps": step + 14, "max_epochs": -1}
    with caplog.at_level(logging.INFO), pytest.warns(UserWarning, match="dead") as caught:
        fit(tmp_path, Model(mlp), loader(size=size), monitor, [Sets({10: -100})], **limits)
    finding = f"all units are dead by step {step}, first at the input of net.4.weight"
    (warning,) = (str(each.message) for each in caught if "RankMonitor" in str(each.message))
    assert finding in warning
    assert f"RankMonitor: warning: {finding}" in caplog.text


def test_a_layer_that_never_lived_is_dead_at_the_end(tmp_path, caplog):
    with caplog.at_level(logging.INFO):
        fit(tmp_path, Model(mlp), loader(), None, [Sets({0: -100})], max_epochs=4)
    assert "all units are dead by step 1, first at the input of net.4.weight" in caplog.text


def test_a_network_that_starts_collapsed_is_found(tmp_path, caplog):
    def deep():
        return nn.Sequential(*(x for _ in range(10) for x in (nn.Linear(8, 8), nn.Sigmoid())))

    with caplog.at_level(logging.INFO):
        fit(tmp_path, Model(deep, lr=1e-4), loader(), max_epochs=4)
    assert "the features collapsed by step 1, first at the input of net." in caplog.text


def test_a_layer_that_recovers_is_not_called_dead_at_the_end(tmp_path, caplog):
    with caplog.at_level(logging.INFO), pytest.warns(UserWarning, match="dead by step 6"):
        values = fit(tmp_path, Model(mlp), loader(), None, [Sets({3: -100, 9: 0.5})], max_epochs=4)
    assert [each["num_collapsed"] for each in values.values()] == [0, 1, 0, 0, 0]
    assert "dead" not in caplog.text


class Shrinks(Callback):
    """Leaves the second layer with a bias of 1 and weights of a given size, by step."""

    def __init__(self, sizes):
        self.sizes = sizes

    def on_train_batch_start(self, trainer, pl_module, *args):
        if size := self.sizes.get(trainer.global_step):
            pl_module.net[2].bias.data.fill_(1.0)
            pl_module.net[2].weight.data.copy_(size * torch.eye(12, 16))


@pytest.mark.parametrize(("precision", "since"), [("32-true", 13), ("bf16-mixed", 2)])
def test_the_limit_follows_the_precision_and_a_collapse_does_not_flicker(
    tmp_path, precision, since
):
    sizes = Shrinks({1: 7e-3, 12: 1e-3, 24: 2e-2, 26: 1.0})
    settings = {"precision": precision, "max_steps": 28, "max_epochs": -1}
    monitor, data = watch(every_n_steps=1), loader(num=32)
    with pytest.warns(UserWarning, match=f"features collapsed by step {since},"):
        values = fit(tmp_path, Model(mlp, lr=0.0), data, monitor, [sizes], **settings)
    assert 1e-6 < values[2]["feature_variation/net.4.weight"] < 1e-5
    assert 1e-5 < values[25]["feature_variation/net.4.weight"] < 1e-4
    collapsed = [step for step, each in values.items() if each["num_collapsed"]]
    assert collapsed == list(range(since + 10, 27))
    assert "have recovered" in monitor.findings[0].summary


# The variation between samples.


@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
@pytest.mark.parametrize(
    ("shape", "dim"), [((200, 8), 0), ((16, 16, 8), 0), ((7, 30, 8), 1), ((9, 3, 5, 8), 0)]
)
def test_the_variation_follows_its_definition(shape, dim, scale):
    torch.manual_seed(0)
    x = torch.randn(shape) + 3 * torch.randn(shape).select(dim, 0).unsqueeze(dim)
    found = variation_between_samples(scale * x, dim)
    assert float(found) == pytest.approx(by_definition(x, dim), rel=1e-4)
    pooled = variation_between_samples(scale * x, None, max_rows=1000)
    assert float(pooled) == pytest.approx(by_definition(x.flatten(0, -2)), rel=1e-4)


@pytest.mark.parametrize("shape", [(2, 4096, 8), (5000, 8), (64, 33, 47, 8), (40, 2, 2, 999, 8)])
def test_a_grid_estimates_the_variation_of_a_large_input(shape):
    torch.manual_seed(0)
    x = 1e-3 * torch.randn(shape) + torch.randn(shape[1:])
    assert float(variation_between_samples(x, 0)) == pytest.approx(by_definition(x), rel=0.3)
    assert variation_between_samples(x[:1].expand(shape).bfloat16(), 0) == 0


class Tokens(nn.Module):
    """Adds positions after its second layer, so that the rows of the later ones differ even if the samples do not."""

    def __init__(self, dropout=0.0, num_outputs=8):
        super().__init__()
        self.query = nn.Parameter(torch.randn(8))
        self.side, self.side_head = nn.Linear(8, 8), nn.Linear(8, 8)
        self.first, self.second, self.third = (nn.Linear(8, 8) for _ in range(3))
        self.head = nn.Linear(8, num_outputs)
        self.dropout = dropout

    def forward(self, x, token_dim=1):
        query = self.side_head(self.side(self.query.expand_as(x)))
        positions = torch.arange(float(x.shape[token_dim])).sin()
        positions = positions.view(-1, *[1] * (x.ndim - token_dim - 1))
        hidden = self.second(self.first(x).tanh()) + positions + query
        hidden = functional.dropout(hidden, self.dropout, self.training)
        return self.head(self.third(hidden).tanh())


def time_first(net, x):
    return net(x.transpose(0, 1), token_dim=0).transpose(0, 1)


COLLAPSES = {
    "positions": lambda: Model(Tokens, lr=0.0),
    "time first": lambda: Model(Tokens, time_first, lr=0.0),
    "one output": lambda: Model(partial(Tokens, num_outputs=1), lr=0.0),
    "dropout": lambda: Validated(partial(Tokens, dropout=0.1), lr=0.0),
}


@pytest.mark.parametrize("name", COLLAPSES)
def test_a_collapse_is_found_in_its_first_layer(tmp_path, name):
    model, data = COLLAPSES[name](), loader(5, 8)
    val = data if isinstance(model, Validated) else None
    finding, counts, num_warnings = judge(
        tmp_path, model, data, Scales("second", {3: 1e-4}), val=val
    )
    outputs = model.run(model.net.eval(), data.dataset[:][0])
    assert by_definition(outputs) < 1e-8
    assert by_definition(outputs.flatten(0, 1)) > 1e-2
    assert (finding.code, finding.values["layer"]) == ("feature_collapse", "net.third.weight")
    assert finding.values["step"] == (5 if val is None else 6)
    # Training batches confirm it after ten steps. Under dropout they cannot, and the validation is enough.
    assert counts == ([0, 0, 0, 2, 2] if val is None else [0, 2, 2, 2, 2])
    assert num_warnings == 1
    healthy, counts, _ = judge(tmp_path, COLLAPSES[name](), data, val=val)
    assert (healthy.code, max(counts)) == ("no_collapse", 0)


def test_the_value_is_that_of_the_last_validation_s_first_batch(tmp_path):
    model, val = Validated(partial(Tokens, dropout=0.5)), loader(5, 8, size=24)
    finding, _, _ = judge(tmp_path, model, loader(5, 8), val=val)
    inputs = []
    model.net.head.register_forward_pre_hook(lambda _, args: inputs.append(args[0]))
    model.net.eval()(next(iter(val))[0])
    assert finding.values["variation"] == pytest.approx(by_definition(inputs[0]), rel=1e-4)


@pytest.mark.parametrize("layer", ["third", "second"])
def test_a_collapse_before_a_narrow_head_is_found_even_if_only_the_final_model_has_it(
    tmp_path, layer
):
    model = COLLAPSES["one output"]()
    finding, counts, _ = judge(tmp_path, model, loader(5, 8), Scales(layer, {20: 1e-4}))
    first, num_layers = {"third": ("net.head.weight", 1), "second": ("net.third.weight", 2)}[layer]
    assert (finding.code, finding.values["layer"]) == ("feature_collapse", first)
    assert counts == [0, 0, 0, 0, num_layers]


def test_a_validation_after_the_final_measurement_corrects_the_count(tmp_path):
    model, data = COLLAPSES["dropout"](), loader(5, 8)
    monitor = watch(every_n_steps=6)
    finding, _, _ = judge(
        tmp_path, model, data, Scales("second", {20: 1e-4}), val=data, monitor=monitor
    )
    assert finding.code == "feature_collapse"
    assert model.trainer.callback_metrics["rank/num_collapsed"] == 2


def test_a_collapse_that_one_measurement_sees_is_no_warning(tmp_path):
    passing = Scales("second", {3: 1e-4, 9: 1e4})
    finding, counts, num_warnings = judge(tmp_path, COLLAPSES["positions"](), loader(5, 8), passing)
    assert (finding.code, max(counts), num_warnings) == ("no_collapse", 0, 0)


def equal_samples(size=32):
    x = torch.randn(1, 5, 8, generator=torch.Generator().manual_seed(0)).repeat(6 * size, 1, 1)
    return DataLoader(TensorDataset(x, torch.arange(6.0 * size)), size)


UNDECIDED = {
    "dropout without validation": (
        lambda: Model(partial(Tokens, dropout=0.1), lr=0.0),
        partial(loader, 5, 8),
        "dropout or other noise can hide one",
    ),
    "as many tokens as samples": (COLLAPSES["positions"], partial(loader, 32, 8), "tokens"),
    "one sample": (COLLAPSES["positions"], partial(loader, 5, 8, size=1, num=6), "tokens"),
    "equal inputs": (COLLAPSES["positions"], equal_samples, "inputs of all samples were equal"),
    "equal inputs, as many as tokens": (
        lambda: Model(Tokens, lambda net, x: net(x).mean(1), lr=0.0),
        partial(equal_samples, 5),
        "inputs of all samples were equal",
    ),
}


@pytest.mark.parametrize("has_collapsed", [False, True])
@pytest.mark.parametrize("name", UNDECIDED)
def test_batches_that_cannot_show_a_collapse_give_no_verdict(tmp_path, name, has_collapsed):
    build, data, reason = UNDECIDED[name]
    scales = Scales("second", {3: 1e-4} if has_collapsed else {})
    finding, counts, _ = judge(tmp_path, build(), data(), scales)
    assert (finding.code, max(counts)) == ("collapse_inconclusive", 0)
    assert reason in finding.summary


def test_equal_rows_are_a_collapse_wherever_the_samples_are(tmp_path):
    shrinks = Shrinks({3: 1e-4})
    finding, _, _ = judge(tmp_path, Model(mlp, lr=0.0), loader(32, 8), shrinks)
    assert (finding.code, finding.values["layer"]) == ("feature_collapse", "net.4.weight")
    assert "at most" in finding.details


def test_an_embedding_that_collapses_is_not_taken_for_equal_inputs(tmp_path):
    def build():
        return nn.Sequential(nn.Embedding(8, 8), nn.Linear(8, 8), nn.Linear(8, 8))

    model = Model(build, lambda net, x: net[1:](net[0](x.argmax(1)) + 1), lr=0.0)
    finding, _, _ = judge(tmp_path, model, loader(), Scales("0", {3: 1e-5}))
    assert (finding.code, finding.values["layer"]) == ("feature_collapse", "net.1.weight")


@pytest.mark.parametrize(("index", "code"), [(2, "no_collapse"), (4, "collapse_inconclusive")])
def test_a_last_layer_that_is_not_seen_rules_out_nothing(tmp_path, index, code):
    def run(net, x):
        hidden = functional.linear(net[:index](x), net[index].weight, net[index].bias)
        return net[index + 1 :](hidden)

    finding, _, _ = judge(tmp_path, Validated(mlp, run), loader(), val=loader())
    assert finding.code == code
    assert ("net.4.weight" in finding.summary) == (index == 4)


def test_samples_that_differ_only_between_the_points_of_the_grid_have_not_collapsed(tmp_path):
    def build():
        return nn.Sequential(nn.Embedding(9, 8), nn.Linear(8, 8), nn.Linear(8, 8))

    def run(net, x):
        tokens = 1 + x.argmax(1, keepdim=True)
        return net(functional.pad(tokens, (0, 600)) if model.global_step > 3 else tokens)

    model = Model(build, run, lr=0.0)
    finding, counts, _ = judge(tmp_path, model, loader())
    assert (finding.code, finding.values["variation"], max(counts)) == (
        "collapse_inconclusive",
        0,
        0,
    )


@pytest.mark.parametrize(
    ("run", "code"),
    [
        (lambda net, x: net(x + torch.randn_like(x)), "no_collapse"),
        (
            lambda net, x: net[1:](functional.dropout(functional.linear(x, net[0].weight))),
            "collapse_inconclusive",
        ),
    ],
    ids=["on the data", "after a layer that is not seen"],
)
def test_noise_before_the_first_layer_hides_nothing_only_if_that_gets_data(tmp_path, run, code):
    finding, _, _ = judge(tmp_path, Model(mlp, run), loader())
    assert finding.code == code


def test_the_samples_of_a_convolution_come_first_whatever_its_size(tmp_path):
    def build():
        return nn.Sequential(nn.Conv2d(8, 8, 1), nn.Tanh(), nn.Conv2d(8, 8, 1))

    finding, _, _ = judge(tmp_path, Model(build), loader(8, 8, 8, size=8, num=48))
    assert finding.code == "no_collapse"


def test_a_validation_batch_with_equal_inputs_is_followed_by_the_next(tmp_path):
    model, val = COLLAPSES["dropout"](), loader(5, 8)
    val.dataset.tensors[0][:64] = 1.0
    finding, _, _ = judge(tmp_path, model, loader(5, 8), Scales("second", {3: 1e-4}), val=val)
    assert finding.code == "feature_collapse"


def two_heads():
    return nn.ModuleDict({"body": mlp(), "classes": nn.Linear(8, 8), "boxes": mlp()})


def run_two_heads(net, x):
    hidden = net["body"](x)
    return net["classes"](hidden) + net["boxes"](hidden)


@pytest.mark.parametrize("precision", ["32-true", "bf16-mixed"])
@pytest.mark.parametrize(
    ("layer", "code", "named"),
    [
        ("boxes.0", "collapse_inconclusive", "net.boxes.2.weight"),
        ("body.4", "feature_collapse", "net.classes.weight"),
    ],
)
def test_a_collapse_must_reach_all_heads(tmp_path, layer, code, named, precision):
    def run(net, x):  # the second pass finds the weights in the cache of autocast
        return run_two_heads(net, x) + run_two_heads(net, -x)

    model, scales = Model(two_heads, run, lr=0.0), Scales(layer, {3: 1e-4})
    finding, _, _ = judge(tmp_path, model, loader(), scales, precision=precision)
    assert finding.code == code
    assert named in finding.summary


def test_a_head_that_shares_its_weight_with_an_embedding_is_a_last_layer(tmp_path):
    def build():
        net = nn.ModuleDict({"table": nn.Embedding(8, 8), "body": mlp(), "side": mlp()})
        net["head"] = nn.Linear(8, 8, bias=False)
        net["head"].weight = net["table"].weight
        return net

    def run(net, x):
        hidden = net["body"](net["table"](x.argmax(1)))
        return net["head"](hidden) + net["side"](hidden)

    finding, counts, _ = judge(
        tmp_path, Model(build, run, lr=0.0), loader(), Scales("side.0", {3: 1e-4})
    )
    assert (finding.code, max(counts)) == ("collapse_inconclusive", 0)


def test_a_network_that_hardly_varies_before_training_gets_no_warning(tmp_path):
    """As BERT under a warm-up: dropout makes the training steps vary, and the validations stay near 1e-6."""
    model, data = COLLAPSES["dropout"](), loader(5, 8)
    model.net.second.weight.data.mul_(3e-3)
    finding, counts, _ = judge(tmp_path, model, data, val=data, max_epochs=40)
    assert 1e-7 < finding.values["variation"] < 1e-6
    assert (finding.code, max(counts)) == ("collapse_inconclusive", 0)


@pytest.mark.parametrize(
    ("momentum", "code"), [(0.01, "collapse_inconclusive"), (0.9, "no_collapse")]
)
def test_running_statistics_that_lag_are_no_collapse(tmp_path, momentum, code):
    def build():
        norm = nn.BatchNorm1d(8, eps=1e-15, momentum=momentum)
        nn.init.ones_(norm.bias)
        return nn.Sequential(nn.Linear(8, 8), norm, nn.Dropout(), nn.Linear(8, 8))

    model = Validated(build, lr=0.0)
    finding, counts, _ = judge(tmp_path, model, loader(), Scales("0", {0: 1e-4}), val=loader())
    assert (finding.code, max(counts)) == (code, 0)
    assert ("running statistics" in finding.summary) == (momentum == 0.01)


def test_a_collapse_after_batch_normalization_is_found_once_its_statistics_have_settled(tmp_path):
    def build():
        return nn.Sequential(nn.BatchNorm1d(8), nn.Linear(8, 8), nn.Dropout(), nn.Linear(8, 8))

    model, scales = Validated(build, lr=0.0), Scales("1", {0: 1e-5})
    finding, _, _ = judge(tmp_path, model, loader(), scales, val=loader(), max_epochs=16)
    # 0.9 ** 88 is the first power below 1e-4.
    assert (finding.code, finding.values["step"]) == ("feature_collapse", 90)


def test_the_fused_blocks_of_a_validation_are_named(tmp_path):
    def build():
        blocks = (nn.TransformerEncoderLayer(8, 2, 16, 0.1, batch_first=True) for _ in range(3))
        return nn.Sequential(*blocks, nn.Linear(8, 1))

    model, data = Validated(build, lr=0.0), loader(5, 8)
    nn.init.normal_(model.net[0].norm2.bias)
    finding, _, _ = judge(tmp_path, model, data, Scales("0.norm2", {3: 1e-5}), val=data)
    assert finding.values["layer"] == "net.1.self_attn.in_proj_weight.q"


def test_a_side_branch_whose_units_are_dead_stays_a_warning(tmp_path):
    model = Model(two_heads, run_two_heads)
    kill = LambdaCallback(
        on_train_epoch_end=lambda *_: model.net["boxes"][0].bias.data.fill_(-100.0)
    )
    finding, counts, num_warnings = judge(tmp_path, model, loader(), kill, max_epochs=6)
    assert (finding.code, finding.values["layer"]) == ("dead_units", "net.boxes.2.weight")
    assert (counts, num_warnings) == ([0, 0, 0, 0, 2, 2, 2], 1)


@pytest.mark.filterwarnings("ignore:Checkpoint directory", "ignore:You.re resuming from")
@pytest.mark.parametrize("step", [6, 12, 18])
def test_the_verdict_resumes(tmp_path, step):
    def run(**settings):
        data, monitor = loader(5, 8), watch()
        saver = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1)
        callbacks = Scales("second", {3: 1e-4}), saver
        settings |= {"enable_checkpointing": True, "val": data, "monitor": monitor}
        finding, _, _ = judge(tmp_path, COLLAPSES["dropout"](), data, *callbacks, **settings)
        return finding.values, monitor.state_dict()["features"]["collapse"]["verdict"]["streaks"]

    assert run() == run(ckpt_path=tmp_path / f"step={step}.ckpt")


@pytest.mark.filterwarnings("ignore:Checkpoint directory", "ignore:You.re resuming from")
@pytest.mark.stored
def test_a_collapse_in_a_checkpoint_of_0_6_0_stays_one(tmp_path, root):
    """That release wrote it after two epochs of this run, with ``Shrinks({3: 1e-9})``."""
    stored = root / "tests" / "checkpoints" / "e640632b" / "rank-collapsed" / "middle.ckpt"
    monitor = watch()
    judge(tmp_path, Model(mlp, lr=0.0), loader(), monitor=monitor, ckpt_path=stored)
    (finding,) = (each for each in monitor.findings if each.code == "feature_collapse")
    assert finding.values["layer"] == "net.4.weight"
    assert finding.values["variation"] == 0
    assert monitor.state_dict()["features"]["times"] == [1, 6, 12, 18, 24]
