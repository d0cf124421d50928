"""What RankMonitor says of a model's outputs, and when; the oracles are the trained network itself and NumPy's SVD."""

from __future__ import annotations

import gc
import math
import weakref
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint
from support.rank_features import (
    Model,
    Scales,
    Validated,
    by_definition,
    by_numpy,
    fit,
    judge,
    loader,
    mlp,
    watch,
)
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset


def at_step(step, function):
    def call(trainer, module, *_):
        if trainer.global_step == step:
            with torch.no_grad():
                function(module.net)

    return LambdaCallback(on_train_batch_start=call)


def saturates(name, step=3):
    """Shift a layer's output so far that a tanh of it is 1, while it still varies by a hundredth."""
    return at_step(step, lambda net: net.get_submodule(name).bias.fill_(15.0))


class Around(nn.Module):
    """Applies a function to the output of its network."""

    def __init__(self, function):
        super().__init__()
        self.body, self.function = mlp(), function
        self.body[4].weight.data.mul_(4)

    def forward(self, x, *_):
        return self.function(self.body(x))


def frozen():
    return nn.Sequential(nn.Linear(8, 8).requires_grad_(False), nn.Softsign(), nn.Hardtanh(0, 1e-9))


SATURATED = {
    "a module": (nn.Tanh, "net.function"),
    "before dropout": (lambda: nn.Sequential(nn.Tanh(), nn.Dropout()), "net.function.0"),
    "a function": (lambda: torch.tanh, "net"),
    "another shape": (lambda: lambda x: x.tanh().view(-1, 2, 4), "net"),
    "one unit of several": (lambda: lambda x: x[:, :1].tanh(), "net"),
    "beside a constant": (lambda: lambda x: (torch.ones_like(x), x.tanh()), "net[1]"),
    "a frozen layer": (frozen, "net.function.2"),
}


def main_output(net, x):
    output = net(x)
    return output[-1] if isinstance(output, tuple) else output


@pytest.mark.parametrize("precision", ["32-true", "bf16-mixed"])
@pytest.mark.parametrize("name", SATURATED)
def test_a_saturated_output_is_a_collapse(tmp_path, name, precision):
    function, output = SATURATED[name]
    build = partial(Model, lambda: Around(function()), main_output, lr=0.0)
    model, data = build(), loader()
    finding, counts, num_warnings = judge(
        tmp_path, model, data, saturates("body.4"), precision=precision
    )
    x = data.dataset[:][0]
    assert by_definition(main_output(model.net.eval(), x)) == 0
    assert by_definition(model.net.body(x)) > 1e-4
    assert (finding.code, finding.values["layer"]) == ("feature_collapse", output)
    assert f"at the output of {output}" in finding.summary
    assert (counts[-1], num_warnings) == (1, 1)
    assert judge(tmp_path, build(), data, precision=precision)[0].code == "no_collapse"


@pytest.mark.parametrize("build", [mlp, partial(nn.Linear, 8, 8)], ids=["deep", "linear"])
def test_a_last_layer_that_ignores_its_input_has_collapsed(tmp_path, build):
    model = Model(build, lr=0.0)
    name, _ = list(model.net.named_modules())[-1]
    finding, _, _ = judge(tmp_path, model, loader(), Scales(name, {3: 1e-4}))
    assert finding.values["layer"] == f"net.{name}".strip(".")
    outputs = model.net(loader().dataset[-32:][0])
    assert finding.values["variation"] == pytest.approx(by_definition(outputs), rel=1e-2)


@pytest.mark.parametrize(
    ("layer", "named"), [("body.4", "net.function"), ("body.0", "net.body.2.weight")]
)
def test_a_model_that_is_constant_from_its_first_step_is_reported_after_200(tmp_path, layer, named):
    def build():
        net = Around(nn.Tanh())
        net.body[1] = nn.Tanh()
        return net

    warned = []
    note = LambdaCallback(on_train_batch_end=lambda *_: warned.append(bool(monitor.findings)))
    monitor = watch(every_n_steps=1000)
    settings = {"monitor": monitor, "max_epochs": 40}
    finding, _, _ = judge(
        tmp_path, Model(build, lr=0.0), loader(), saturates(layer, 0), note, **settings
    )
    assert (finding.values["layer"], finding.values["step"]) == (named, 1)
    assert warned.index(True) + 1 == 200


def towers():
    return nn.ModuleList(Around(nn.Tanh()) for _ in range(2))


def two_heads():
    return nn.ModuleList([Around(nn.Tanh()), nn.Linear(8, 8), nn.Linear(8, 8)])


PARTS = {
    "two towers": (towers, lambda net, x: net[0](x) * net[1](-x)),
    "an actor before its critic": (towers, lambda net, x: net[1](x + net[0](x))),
    "two heads": (two_heads, lambda net, x: net[0](hidden := net[2](x)) + net[1](hidden)),
}


@pytest.mark.parametrize("precision", ["32-true", "bf16-mixed"])
@pytest.mark.parametrize("name", PARTS)
def test_one_part_of_two_that_saturates_is_a_collapse(tmp_path, name, precision):
    build, run = PARTS[name]
    model, data = Model(build, run, lr=0.0), loader()
    model.net[0].body[4].weight.data.mul_(3)
    finding, _, _ = judge(tmp_path, model, data, saturates("0.body.4"), precision=precision)
    assert by_definition(run(model.net, data.dataset[:][0])) > 1e-3
    assert finding.code == "feature_collapse"
    assert finding.values["layer"] == ("net.0" if "actor" in name else "net.0.function")
    healthy, _, _ = judge(tmp_path, Model(build, run), data, precision=precision)
    assert healthy.code == "no_collapse"


@pytest.mark.parametrize(("step", "factor"), [(0, 1e-5), (3, 1e-4)], ids=["always", "later"])
def test_one_tower_is_named_by_its_first_constant_layer_without_a_measurement(
    tmp_path, step, factor
):
    model = Model(*PARTS["two towers"], lr=0.0)
    scales = Scales("1.body.0", {step: factor})
    finding, _, _ = judge(tmp_path, model, loader(), scales, monitor=watch(every_n_steps=1000))
    assert (finding.code, finding.values["layer"]) == ("feature_collapse", "net.1.body.2.weight")


def test_an_actor_that_hardly_varies_is_not_ok(tmp_path):
    model = Model(*PARTS["an actor before its critic"], lr=0.0)
    finding, _, _ = judge(tmp_path, model, loader(), Scales("0.body.4", {3: 2e-3}))
    assert 1e-6 < by_definition(model.net[0](loader().dataset[:][0])) < 1e-4
    assert "the output of net.0 hardly differs" in finding.summary


# Constant outputs that are right.


class Hinge(nn.Module):
    def forward(self, scores, margin):
        return (margin - scores).relu()


def offset_regression():
    model = Model(mlp, lr=1e-4)
    model.net[4].bias.data.fill_(1e4)
    model.training_step = lambda batch: functional.mse_loss(model.net(batch[0]), batch[1])
    x = loader().dataset[:][0]
    return model, DataLoader(TensorDataset(x, x + 1e4), 32)


def dropped_for_two_batches(net, x):
    hidden = net[0].body[:4](x)
    is_dropped = next(net.steps) % 6 >= 4
    return net[0].body[4](0 * hidden + 1 if is_dropped else hidden) + net[1](x)


def with_steps():
    net = towers()
    net.steps = iter(range(1000))
    return net


RIGHT = {
    "a hinge loss of zero": lambda: (
        Model(
            lambda: nn.ModuleList([mlp(), Hinge()]),
            lambda net, x: net[1](net[0](x), torch.tensor(-9.0)),
        ),
        loader(),
    ),
    "a hinge of a ReLU": lambda: (
        Model(lambda: nn.ModuleList([mlp(), nn.ReLU()]), lambda net, x: net[1](-9 - net[0](x))),
        loader(),
    ),
    "the norms of normalized embeddings": lambda: (
        Model(lambda: Around(lambda x: functional.normalize(x).norm(dim=1))),
        loader(),
    ),
    "targets with a large offset": offset_regression,
    "a branch that guidance drops": lambda: (Model(with_steps, dropped_for_two_batches), loader()),
}


@pytest.mark.parametrize("name", RIGHT)
def test_an_output_that_is_rightly_constant_gets_no_warning(tmp_path, name):
    finding, counts, num_warnings = judge(tmp_path, *RIGHT[name]())
    assert (max(counts), num_warnings) == (0, 0)
    assert finding.severity != "warning"


@pytest.mark.parametrize(("recovers_at", "num_warnings"), [(90, 0), (math.inf, 1)])
def test_a_young_quantizer_may_use_one_code_for_a_while(tmp_path, recovers_at, num_warnings):
    def run(net, x):
        hidden = net[0](x)
        has_one_code = 3 <= model.global_step < recovers_at
        codes = torch.ones_like(hidden) if has_one_code else (8 * hidden).round()
        return net[1](hidden + (codes - hidden).detach())

    model = Validated(lambda: nn.ModuleList([mlp(), mlp()]), run, lr=0.0)
    _, counts, warned = judge(tmp_path, model, loader(), val=loader(), max_epochs=36)
    assert (max(counts[:33]), warned) == (0, num_warnings)


@pytest.mark.parametrize(("recovers_at", "num_warnings"), [(90, 0), (1000, 1)])
def test_a_young_actor_may_take_one_action_for_a_while(tmp_path, recovers_at, num_warnings):
    model = Validated(*PARTS["an actor before its critic"], lr=0.0)
    recovers = at_step(recovers_at, lambda net: net[0].body[4].bias.zero_())
    _, counts, warned = judge(
        tmp_path, model, loader(), saturates("0.body.4", 9), recovers, val=loader(), max_epochs=36
    )
    assert (max(counts[:33]), warned) == (0, num_warnings)


# The rank of the outputs.


def embedding(rank, width=64):
    net = nn.Sequential(nn.Linear(8, 128), nn.ReLU(), nn.Linear(128, width, bias=False))
    net[2].weight.data = torch.randn(width, rank) @ torch.randn(rank, 128) / 100
    return net


@pytest.mark.parametrize(("rank", "code"), [(3, "dimensional_collapse"), (64, "no_collapse")])
def test_the_rank_of_an_output_is_logged_and_judged(tmp_path, rank, code):
    model, monitor, data = (
        Model(partial(embedding, rank), lr=0.0),
        watch(log_layers=False),
        loader(),
    )
    values = fit(tmp_path, model, data, monitor, max_epochs=4)
    expected, _ = by_numpy(model.net(data.dataset[128:160][0]).detach().double().numpy())
    assert values[24]["output_rank/net.2"] == pytest.approx(expected, rel=1e-3)
    assert values[24]["output_width/net.2"] == 64
    (finding,) = monitor.findings
    assert finding.code == code
    if rank == 3:
        assert finding.severity == "info"
        assert f"{expected:.1f} of 64 dimensions" in finding.summary
        assert finding.values == {
            "layer": "net.2",
            "rank": pytest.approx(expected, rel=1e-3),
            "width": 64,
        }


@pytest.mark.filterwarnings("ignore:RankMonitor found that training diverged")
def test_an_output_that_is_not_finite_gets_no_rank(tmp_path):
    diverges = at_step(7, lambda net: net[2].weight.fill_(torch.nan))
    values = fit(tmp_path, Model(mlp, lr=0.0), loader(), watch(every_n_steps=6), [diverges])
    assert "output_rank/net.4" in values[6]
    assert "output_rank/net.4" not in values[12]


def test_each_last_layer_has_a_rank_and_a_very_wide_one_is_sampled(tmp_path):
    def build():
        return nn.ModuleList([embedding(2), embedding(5, width=10_000)])

    model = Model(build, lambda net, x: net[0](x) + net[1](x)[:, :64], lr=0.0)
    found = fit(tmp_path, model, data := loader())[12]
    for index, width in enumerate((64, 10_000)):
        rows = model.net[index](data.dataset[128:160][0]).detach().double().numpy()
        assert found[f"output_rank/net.{index}.2"] == pytest.approx(by_numpy(rows)[0], rel=0.02)
        assert found[f"output_width/net.{index}.2"] == width


def test_a_validation_shows_the_low_rank_that_dropout_hides(tmp_path):
    def build():
        line = nn.Linear(8, 1, bias=False), nn.Linear(1, 64, bias=False)
        return nn.Sequential(*line, nn.Dropout(), nn.Linear(64, 64, bias=False))

    finding, _, _ = judge(tmp_path, Validated(build, lr=0.0), loader(), val=loader())
    assert finding.code == "dimensional_collapse"
    assert finding.values["rank"] == pytest.approx(1, abs=0.01)


def against_labels(scores):
    return functional.cross_entropy(scores / 2, torch.arange(len(scores)))


@pytest.mark.parametrize(
    ("loss", "offset", "code"),
    [
        (against_labels, 0, "no_collapse"),
        (against_labels, 100, "dimensional_collapse"),
        (lambda x: against_labels(x @ x.T), 0, "dimensional_collapse"),
        (lambda x: against_labels(x @ torch.ones(64, 80)), 0, "dimensional_collapse"),
    ],
    ids=["logits", "one class", "similarities", "similarities to fixed keys"],
)
def test_logits_are_not_embeddings(tmp_path, loss, offset, code):
    def build():
        net = embedding(3)
        net[2].weight.data -= net[2].weight.data.mean(1, keepdim=True)
        net[2].weight.data[0] += offset / 1000
        return net

    model = Model(build, lr=0.0)
    model.training_step = lambda batch: loss(model.net(batch[0]))
    finding, _, _ = judge(tmp_path, model, loader(size=64), max_epochs=8)
    assert finding.code == code


@pytest.mark.parametrize(("offset", "code"), [(0, "no_collapse"), (6, "dimensional_collapse")])
@pytest.mark.parametrize("normalize", [torch.log_softmax, torch.logsumexp])
def test_one_cluster_for_all_samples_is_not_ok(tmp_path, normalize, offset, code):
    model = Model(partial(nn.Linear, 8, 8), lr=0.0)
    model.net.bias.data[0] += offset
    model.training_step = lambda batch: normalize(torch.cat([model.net(batch[0])] * 2), 1).mean()
    finding, _, _ = judge(tmp_path, model, data := loader())
    assert (len(model.net(data.dataset[:][0]).argmax(1).unique()) == 1) == bool(offset)
    assert finding.code == code
    assert ("one unit for all samples" in finding.summary) == bool(offset)


# When it speaks.


def with_dropout(dropout):
    layers = nn.Linear(8, 8), nn.Tanh(), nn.Dropout(dropout), nn.Linear(8, 8)
    return Validated(partial(nn.Sequential, *layers), lr=0.0)


@pytest.mark.parametrize(("dropout", "warned_at", "epochs"), [(0.1, 24, 1), (0.0, 25, 2)])
def test_the_first_validation_of_a_collapse_is_enough_at_any_budget(
    tmp_path, dropout, warned_at, epochs
):
    model, monitor, warned = with_dropout(dropout), watch(max_overhead=1e-9), []

    def note(trainer, *_):
        warned.extend([trainer.global_step] * bool(monitor.findings))

    stop = EarlyStopping("rank/num_collapsed", divergence_threshold=0, patience=1_000_000)
    notes = LambdaCallback(on_train_batch_end=note, on_validation_end=note)
    settings = {"val": loader(), "monitor": monitor, "max_epochs": 50}
    judge(tmp_path, model, loader(size=8), Scales("0", {10: 1e-5}), notes, stop, **settings)
    assert (warned[0], model.trainer.current_epoch) == (warned_at, epochs)


def test_early_stopping_that_comes_first_ends_the_run_after_that_validation(tmp_path):
    model = with_dropout(0.1)
    stop = EarlyStopping("rank/num_collapsed", divergence_threshold=0, patience=1_000_000)
    others = watch(), Scales("0", {12: 1e-5})
    with pytest.warns(UserWarning, match="collapsed by step 15"):
        fit(tmp_path, model, loader(size=4), stop, others, val=loader(), val_check_interval=5)
    assert model.global_step == 15


def test_a_collapse_that_a_measurement_sees_is_confirmed_ten_steps_later(tmp_path):
    model, monitor, warned = Model(mlp, lr=0.0), watch(every_n_steps=30), []
    note = LambdaCallback(on_train_batch_end=lambda *_: warned.append(bool(monitor.findings)))
    finding, _, _ = judge(
        tmp_path, model, loader(), Scales("0", {3: 1e-4}), note, monitor=monitor, max_epochs=15
    )
    assert (finding.values["step"], warned.index(True) + 1) == (29, 39)


# Validation sets that are sorted by class.


class Classifier(Validated):
    """Is certain of the sign of the first input, so that the samples of a class have the same last features."""

    def __init__(self, dropout):
        layers = nn.Linear(8, 8), nn.Tanh(), nn.Dropout(dropout), nn.Linear(8, 2), nn.Softmax(1)
        super().__init__(partial(nn.Sequential, *layers), lr=0.0)


def sharpen(net):
    net[0].weight.zero_()[:, 0] = 100.0


def classes(*, is_sorted, has_labels=True):
    x = loader().dataset[:][0].clone()
    labels = torch.arange(192) // 96 if is_sorted else torch.arange(192) % 2
    x[:, 0] = 2 * labels - 1
    return DataLoader(TensorDataset(x, labels.float()) if has_labels else TensorDataset(x), 32)


@pytest.mark.parametrize("has_collapsed", [False, True])
@pytest.mark.parametrize("dropout", [0.0, 0.1])
def test_a_sorted_validation_is_judged_by_batches_of_different_classes(
    tmp_path, dropout, has_collapsed
):
    model, val = Classifier(dropout), classes(is_sorted=True)
    edits = at_step(3, sharpen), Scales("0", {8: 1e-6} if has_collapsed else {})
    finding, _, num_warnings = judge(tmp_path, model, classes(is_sorted=False), *edits, val=val)
    assert by_definition(model.net.eval()(val.dataset[:32][0])) < 1e-12
    assert finding.code == ("feature_collapse" if has_collapsed else "no_collapse")
    assert num_warnings == has_collapsed


@pytest.mark.parametrize(("dropout", "has_labels"), [(0.0, True), (0.0, False), (0.1, True)])
def test_a_validation_of_one_class_gives_no_warning(tmp_path, dropout, has_labels):
    data, val = classes(is_sorted=False), classes(is_sorted=True, has_labels=has_labels)
    finding, counts, num_warnings = judge(
        tmp_path, Classifier(dropout), data, at_step(3, sharpen), val=val, limit_val_batches=2
    )
    assert (finding.severity, max(counts), num_warnings) == ("info", 0, 0)


def test_no_validation_batch_outlives_its_validation(tmp_path):
    def keep(_trainer, _module, batch, *_):
        storages.append(weakref.ref(batch[1].untyped_storage()))

    def count(*_):
        gc.collect()
        num_alive.append(sum(each() is not None for each in storages))

    storages, num_alive = [], []
    notes = LambdaCallback(on_validation_batch_start=keep, on_train_epoch_start=count)
    data, val = classes(is_sorted=False), classes(is_sorted=True)
    judge(tmp_path, Classifier(0.1), data, at_step(3, sharpen), notes, val=val, limit_val_batches=2)
    assert len(storages) >= 8
    assert num_alive == [0] * 4


def test_training_batches_of_one_class_give_no_warning(tmp_path):
    x, labels = classes(is_sorted=True).dataset[:]
    order = torch.cat([torch.arange(92, 100), torch.arange(96).repeat(2)])
    data = DataLoader(TensorDataset(x[order], labels[order]), 8)
    monitor = watch(every_n_steps=1)
    _, counts, num_warnings = judge(
        tmp_path,
        Classifier(0.0),
        data,
        at_step(1, sharpen),
        monitor=monitor,
        max_epochs=2,
        val=classes(is_sorted=False),
    )
    assert (max(counts), num_warnings) == (0, 0)


@pytest.mark.filterwarnings("ignore:Checkpoint directory", "ignore:You.re resuming from")
@pytest.mark.parametrize("step", [6, 12, 18])
def test_the_verdict_on_outputs_resumes(tmp_path, step):
    def run(**settings):
        monitor = watch()
        saver = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1)
        model = Validated(*PARTS["two towers"], lr=0.0)
        settings |= {"enable_checkpointing": True, "val": loader(), "monitor": monitor}
        finding, _, _ = judge(tmp_path, model, loader(), saturates("0.body.4"), saver, **settings)
        return finding.values, monitor.state_dict()["features"]["collapse"]

    assert run() == run(ckpt_path=tmp_path / f"step={step}.ckpt")
