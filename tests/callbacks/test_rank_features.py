"""The features that RankMonitor reads from training steps, against NumPy's SVD of features from hooks of our own."""

from __future__ import annotations

import copy
import io
import logging
import re
from collections import defaultdict
from contextlib import nullcontext
from functools import partial
from unittest import mock

import numpy as np
import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from support.pretrained import CausalLM
from support.torch_versions import scripted
from support.training import trainer
from torch import nn
from torch.nn import functional
from torch.utils import checkpoint
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

from lightning_sgd import HardSampleMonitor, RankMe, RankMonitor
from lightning_sgd.callbacks.rank_monitor import features
from lightning_sgd.callbacks.rank_monitor.feature_hooks import FeatureHooks, Layer
from lightning_sgd.functional.spectra.features import choose_rows, rank_and_variation


class Model(LightningModule):
    """Trains ``net`` on what ``run`` makes of it and of a batch's inputs."""

    def __init__(self, build, run=lambda net, x: net(x), lr=0.01):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.run, self.lr = build(), run, lr

    def training_step(self, batch):
        outputs = self.run(self.net, batch[0])
        return functional.mse_loss(outputs.reshape(len(batch[1]), -1).mean(1).float(), batch[1])

    def on_train_batch_end(self, *args):
        self.log("loss", 1.0)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), self.lr)


def mlp(width=16):
    layers = nn.Linear(8, width), nn.ReLU(), nn.Linear(width, 12), nn.ReLU(), nn.Linear(12, 8)
    return nn.Sequential(*layers)


def block(**settings):
    return nn.TransformerEncoderLayer(8, 2, 16, 0.0, **{"batch_first": True} | settings)


def loader(*shape, size=32, num=192):
    x = torch.randn(num, *(shape or (8,)), generator=torch.Generator().manual_seed(1))
    return DataLoader(TensorDataset(x, x.flatten(1)[:, 0].sin()), size)


def watch(**settings):
    defaults = {"save_figure": False, "max_overhead": None, "log_layers": True}
    return RankMonitor(**defaults | settings)


class Logged(Callback):
    """Keeps the values of features by step, whenever they have changed."""

    def __init__(self):
        self.values, self.last = {}, {}

    def note(self, trainer, *args):
        new = {k: v for k, v in trainer.callback_metrics.items() if v is not self.last.get(k)}
        self.last = dict(trainer.callback_metrics)
        if "rank/num_collapsed" in new:
            found = {k.removeprefix("rank/"): float(v) for k, v in new.items()}
            self.values[trainer.global_step] = found

    on_train_batch_end = on_train_epoch_end = on_train_end = note


def fit(tmp_path, model, data, monitor=None, callbacks=(), ckpt_path=None, **settings):
    logged = Logged()
    run = trainer(tmp_path, callbacks=[monitor or watch(), logged, *callbacks], **settings)
    run.fit(model, data, ckpt_path=ckpt_path)
    assert not any(each._forward_pre_hooks for each in model.modules())
    return logged.values


def record(model, convert=lambda x: x):
    """Return the inputs of all layers of a twin that trains without the monitor, by name and step."""
    inputs = defaultdict(lambda: defaultdict(list))

    def keep(name, layer, args):
        if torch.is_tensor(args[0]) and args[0].is_floating_point():
            x = convert(args[0].detach())
            inputs[name][model.global_step + 1].append(x.reshape(-1, x.shape[-1]).double().numpy())

    for name, layer in model.named_modules():
        if isinstance(layer, (nn.Linear, nn.Conv2d, nn.GRUCell, nn.MultiheadAttention)):
            layer.register_forward_pre_hook(partial(keep, name))
    return inputs


def by_numpy(rows):
    sigma = np.linalg.svd(rows, compute_uv=False)
    p = sigma / sigma.sum() + 1e-7
    return np.exp(-(p * np.log(p)).sum()), rows.var(0).sum() / (rows**2).mean(0).sum()


def measured(values, matrix):
    return values[f"feature_rank/{matrix}"], values[f"feature_variation/{matrix}"]


def same_weights(first, second):
    pairs = zip(first.state_dict().values(), second.state_dict().values(), strict=True)
    return all(torch.equal(*pair) for pair in pairs)


@pytest.mark.parametrize("shape", [(5, 40), (40, 5)])
@pytest.mark.parametrize("scale", [1e-30, 1.0, 1e30])
def test_the_rank_is_that_of_the_metric(shape, scale):
    rows = torch.rand(shape, generator=torch.Generator().manual_seed(0))
    found = rank_and_variation(scale * rows)
    assert found == pytest.approx(by_numpy(rows.double().numpy()), rel=1e-5)
    assert found[0] == pytest.approx(float(RankMe()(rows)), rel=1e-5)


@pytest.mark.parametrize(("size", "length"), [(256, 64), (64, 512), (255, 49), (3, 100)])
def test_a_sample_covers_the_positions_evenly(size, length):
    index = choose_rows(size * length, 256)
    assert len(index.unique()) == 256
    assert np.histogram(index % length, 4, (0, length))[0] == pytest.approx([64] * 4, abs=12)


def recurrent(cell, x):
    state = x.new_zeros(len(x), 8)
    for token in x.unbind(1):
        state = cell(token + state).tanh()
    return state


def checkpointed(net, x, **settings):
    def rest(hidden):  # with an operator that the monitor uses too
        return (y := net[2:](hidden)) * y.amax(0)

    return checkpoint.checkpoint(rest, net[:2](x), **settings) if settings else rest(net[:2](x))


def saves_everything():
    return checkpoint.create_selective_checkpoint_contexts(
        lambda context, op, *args, **kwargs: op is not torch.ops.aten.t.default
    )


def cnn():
    return nn.Sequential(nn.Conv2d(3, 8, 3), nn.ReLU(), nn.Conv2d(8, 16, 2))


ORACLES = {
    "recurrent": (partial(Model, partial(nn.GRUCell, 8, 12)), loader, "net", {}),
    "samples": (partial(Model, mlp), loader, "net.2", {}),
    "wide": (partial(Model, partial(mlp, 100)), loader, "net.2", {}),
    "tokens": (partial(Model, block), partial(loader, 5, 8), "net.linear2", {}),
    "pixels": (partial(Model, cnn), partial(loader, 3, 4, 4), "net.2", {}),
    "shared": (
        partial(Model, partial(nn.Linear, 8, 8), recurrent),
        partial(loader, 6, 8),
        "net",
        {},
    ),
    "bfloat16": (partial(Model, mlp), loader, "net.2", {"precision": "bf16-mixed"}),
    "in place": (
        partial(
            Model, lambda: nn.Sequential(nn.Linear(8, 8), nn.ReLU(inplace=True), nn.Linear(8, 8))
        ),
        loader,
        "net.2",
        {},
    ),
    **{
        name: (partial(Model, mlp, partial(checkpointed, **settings)), loader, "net.4", {})
        for name, settings in {
            "checkpoint": {"use_reentrant": False},
            "reentrant": {"use_reentrant": True},
            "selective": {"use_reentrant": False, "context_fn": saves_everything},
        }.items()
    },
}


@pytest.mark.parametrize("name", ORACLES)
def test_values_are_those_of_the_step_and_training_is_unchanged(tmp_path, name):
    build, data, layer, settings = ORACLES[name]
    values = fit(tmp_path, model := build(), data(), watch(every_n_steps=1), **settings)
    twin = build()
    if name == "selective":  # it would save the operators of our own hook
        twin.run = checkpointed
    inputs = record(twin, (lambda x: x.movedim(1, -1)) if name == "pixels" else lambda x: x)
    trainer(tmp_path, **settings).fit(twin, data())
    assert same_weights(model, twin)
    assert list(values) == list(range(1, 13))
    for step, found in values.items():
        rows = np.concatenate(inputs[layer][step][: None if name == "shared" else 1])
        matrix = f"{layer}.weight" + "_ih.reset" * (name == "recurrent")
        assert measured(found, matrix) == pytest.approx(by_numpy(rows), rel=1e-4)
        assert found[f"dead_fraction/{matrix}"] == pytest.approx((rows == 0).all(0).mean())
        for key in ("feature_rank", "feature_variation", "dead_fraction"):
            layers = [value for other, value in found.items() if other.startswith(f"{key}/")]
            assert found[key] == pytest.approx(np.mean(layers))


def test_small_batches_count_dead_units_together_and_a_short_one_gives_no_rank(tmp_path):
    data, twin = loader(size=4, num=81), Model(mlp)
    values, inputs = fit(tmp_path, Model(mlp), data, max_epochs=4), record(twin)
    trainer(tmp_path, max_epochs=4).fit(twin, data)
    assert list(values) == [1, 21, 42, 63, 84]
    assert "dead_fraction" not in values.pop(1)
    for step, found in values.items():
        window = [inputs["net.4"][each][0] for each in range(step - 8, step + 1)]
        assert measured(found, "net.4.weight") == pytest.approx(by_numpy(window[0]), rel=1e-4)
        dead = (np.concatenate(window) == 0).all(0).mean()
        assert found["dead_fraction/net.4.weight"] == pytest.approx(dead)


def test_a_recomputation_within_the_step_adds_no_rows(tmp_path):
    class Manual(Model):
        def training_step(self, batch):
            self.manual_backward(super().training_step(batch))
            self.optimizers().step()

    model = Manual(mlp, partial(checkpointed, use_reentrant=False))
    model.automatic_optimization = False
    values = fit(tmp_path, model, loader(size=16), watch(every_n_steps=1), max_steps=2)
    assert ["dead_fraction/net.4.weight" in each for each in values.values()] == [False, True]


def test_the_sample_is_bounded(tmp_path, monkeypatch):
    shapes = []
    monkeypatch.setattr(features, "MAX_ELEMENTS", 8 * 40)
    add = features.Summary.add

    def note(self, inputs, *args):
        shapes.append([len(each) for each in inputs.rows])
        add(self, inputs, *args)

    monkeypatch.setattr(features.Summary, "add", note)
    model = Model(partial(nn.Linear, 8, 8), recurrent)
    fit(tmp_path, model, loader(20, 8, size=64), max_steps=1)
    assert shapes == [[40] * 5]  # calls 1, 2, 4, 8 and 16


def test_lora_and_padding(tmp_path):
    monitor, twin, inputs = watch(every_n_steps=1), CausalLM(), []
    torch.manual_seed(0)
    values = fit(tmp_path, model := copy.deepcopy(twin), None, monitor, max_steps=2)
    matrix = monitor.matrices[-1]
    twin.register_forward_pre_hook(lambda _, __, named: inputs.append(named), with_kwargs=True)
    layer = twin.get_submodule(matrix.factors.layer)
    layer.register_forward_pre_hook(lambda _, args: inputs.append(args[0].detach()))
    torch.manual_seed(0)
    trainer(tmp_path, max_steps=2).fit(twin)
    assert same_weights(model, twin)
    mask = inputs[-2]["attention_mask"].bool()
    assert not mask.all()
    expected = by_numpy(inputs[-1][mask].double().numpy())
    assert measured(values[2], matrix.name) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("batch_first", [True, False])
def test_the_padding_of_torch_s_attention_is_left_out(tmp_path, batch_first):
    pads = torch.arange(5) > torch.arange(32)[:, None] % 5

    def run(net, x):
        y = net(x if batch_first else x.transpose(0, 1), src_key_padding_mask=pads)
        return y if batch_first else y.transpose(0, 1)

    data = loader(5, 8)
    values = fit(tmp_path, Model(partial(block, batch_first=batch_first), run), data, max_steps=1)
    expected = by_numpy(next(iter(data))[0][~pads].double().numpy())
    assert measured(values[1], "net.self_attn.in_proj_weight.q") == pytest.approx(
        expected, rel=1e-4
    )


# When it measures.


class Stream(IterableDataset):
    def __iter__(self):
        return iter(loader().dataset)


WHEN = {
    "epochs": ({}, {"max_epochs": 4}, [1, 6, 12, 18, 24]),
    "quarters": ({}, {"max_epochs": 1, "max_steps": 4}, [1, 2, 3, 4]),
    "steps": ({"every_n_steps": 5}, {}, [1, 5, 10, 12]),
    "accumulation": (
        {"every_n_steps": 3},
        {"max_epochs": 4, "accumulate_grad_batches": 4},
        [1, 3, 6, 8],
    ),
}


@pytest.mark.parametrize("name", WHEN)
def test_every_measurement_has_features(tmp_path, name):
    settings, limits, expected = WHEN[name]
    assert list(fit(tmp_path, Model(mlp), loader(), watch(**settings), **limits)) == expected


def test_a_stream_and_an_early_stop_have_final_features(tmp_path):
    stop, monitor = EarlyStopping("loss", patience=2), watch(every_n_epochs=100)
    data = DataLoader(Stream(), 32)
    assert list(fit(tmp_path, Model(mlp), data, monitor, [stop], max_epochs=-1)) == [1, 18]


def test_a_time_limit_has_final_features(tmp_path, monkeypatch):
    model = Model(mlp)
    monkeypatch.setattr("time.monotonic", lambda: float(model.global_step))
    limits = {"max_epochs": -1, "max_time": {"seconds": 20}}
    assert list(fit(tmp_path, model, loader(), watch(every_n_epochs=100), **limits)) == [1, 20]


def test_other_steps_have_no_hooks_and_the_switch_leaves_none(tmp_path):
    def run(net, x):
        hooked.append(bool(net[2]._forward_pre_hooks))
        return net(x)

    hooked = []
    fit(tmp_path, Model(mlp, run), loader(), watch(every_n_steps=6))
    assert [step for step, has in enumerate(hooked, start=1) if has] == [1, 5, 6, 11, 12]
    hooked.clear()
    assert not fit(tmp_path, Model(mlp, run), loader(), watch(measure_features=False))
    assert not any(hooked)


@pytest.mark.filterwarnings("ignore:Checkpoint directory", "ignore:You.re resuming from")
@pytest.mark.parametrize("step", [1, 15, 20])
def test_it_resumes_within_the_batches_of_a_measurement(tmp_path, step):
    def run(**settings):
        monitor, data = watch(every_n_steps=20), loader(size=4, num=4)
        saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
        settings |= {"enable_checkpointing": True, "max_epochs": 24}
        fit(tmp_path, Model(mlp), data, monitor, [saver], **settings)
        return monitor.state_dict()["features"]

    whole, resumed = run(), run(ckpt_path=tmp_path / f"step={step}.ckpt")
    assert whole["times"] == resumed["times"] == [1, 20, 24]
    torch.testing.assert_close(whole["tables"], resumed["tables"], rtol=0, atol=0, equal_nan=True)


# It stays a monitor.


def distills(net, x):
    with torch.no_grad():
        targets = net.eval()(x)
    return net.train()(x) * targets


def test_the_fused_kernel_of_a_teacher_stays_in_use(tmp_path, monkeypatch):
    kernel = mock.Mock(wraps=torch._transformer_encoder_layer_fwd)
    monkeypatch.setattr(torch, "_transformer_encoder_layer_fwd", kernel)
    model, twin = (Model(block, distills) for _ in range(2))
    fit(tmp_path, model, loader(5, 8), watch(every_n_steps=1))
    assert kernel.call_count == 12
    trainer(tmp_path).fit(twin, loader(5, 8))
    assert same_weights(model, twin)


def test_a_step_may_copy_and_save_its_network(tmp_path):
    def run(net, x):
        torch.save(net, io.BytesIO())
        return net(x) + copy.deepcopy(net)(0 * x)

    data = loader()
    values = fit(tmp_path, Model(mlp, run), data, max_steps=1)
    expected = by_numpy(next(iter(data))[0].double().numpy())
    assert measured(values[1], "net.0.weight") == pytest.approx(expected, rel=1e-4)


def test_the_capture_of_losses_does_not_notice(tmp_path):
    scores = []
    for others in ([], [watch(every_n_steps=1)]):
        monitor = HardSampleMonitor()
        trainer(tmp_path, callbacks=[monitor, *others]).fit(Model(mlp), loader())
        scores.append((tmp_path / "hard_samples.csv").read_text())
    assert scores[0] == scores[1]


def unseen(caplog):
    return re.findall(r"no features of (.*) \(compiled, sharded, fused or unused\)", caplog.text)


@pytest.mark.parametrize(
    ("run", "names"),
    [
        (lambda net, x: torch.vmap(net)(x), "net.0.weight and 2 more"),
        (lambda net, x: net[1:](net[0](x.to_sparse())), "net.0.weight"),
        (lambda net, x: net[1:](functional.linear(x, net[0].weight)), "net.0.weight"),
    ],
    ids=["vmap", "sparse", "functional"],
)
def test_a_layer_without_a_readable_input_is_named_once(tmp_path, caplog, run, names):
    with caplog.at_level(logging.INFO):
        fit(tmp_path, Model(mlp, run), loader(), monitor := watch())
    assert unseen(caplog) == [names]
    assert monitor.history.times[-1] == 12


class ChannelsLast(nn.Conv1d):
    def forward(self, x):
        return super().forward(x.mT).mT


def test_an_input_of_another_layout_is_not_misread(tmp_path, caplog):
    with caplog.at_level(logging.INFO):
        assert not fit(tmp_path, Model(partial(ChannelsLast, 8, 8, 3)), loader(5, 8))
    assert unseen(caplog) == ["net.weight"]


def test_a_skipped_last_batch_leaves_no_patch(tmp_path):
    class Skipping(Model):
        def on_train_batch_start(self, batch, batch_idx):
            return -1 if batch_idx == 5 else None

    fit(tmp_path, model := Skipping(mlp), loader())
    assert "training_step" not in vars(model.trainer.strategy)


def test_a_scripted_network_keeps_the_ranks_of_its_weights(tmp_path, caplog):
    with caplog.at_level(logging.INFO):
        fit(tmp_path, Model(lambda: scripted(mlp())), loader(), monitor := watch())
    assert unseen(caplog) == ["net.0.weight and 2 more"]
    assert monitor.history.times[-1] == 12


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # torch's own, in tracing
@pytest.mark.parametrize("way", ["module", "hooked", "in place", "function", "everything"])
def test_nothing_is_compiled_again(tmp_path, caplog, way):
    def train(*callbacks):
        torch.compiler.reset()
        graphs, model = [], Model(lambda: nn.Sequential(nn.Linear(8, 8), mlp(), nn.Linear(8, 8)))
        settings = {"backend": lambda graph, _: graphs.append(graph) or graph.forward}
        if way == "hooked":
            model.net[1][0].register_forward_pre_hook(lambda *_: None)
            model.net[1][2].register_forward_hook(lambda *_: None)
        if way in ("module", "hooked"):
            model.net[1] = torch.compile(model.net[1], fullgraph=True, **settings)
        elif way == "in place":
            model.net[1].compile(**settings)
        elif way == "function":
            middle = torch.compile(lambda net, x: net[1](x), fullgraph=True, **settings)
            model.run = lambda net, x: net[2](middle(net, net[0](x)))
        # The short last batch of an epoch is compiled during a measurement.
        run = trainer(tmp_path, callbacks=list(callbacks), max_epochs=4)
        run.fit(torch.compile(model, **settings) if way == "everything" else model, loader(num=200))
        return model, len(graphs)

    (twin, expected), logged = train(), Logged()
    with caplog.at_level(logging.INFO):
        model, num_graphs = train(watch(), logged)
    assert num_graphs == expected
    assert same_weights(model, twin)
    if way == "everything":
        assert unseen(caplog) == ["net.0.weight and 4 more"]
    else:
        assert all("feature_rank/net.2.weight" in logged.values[step] for step in (1, 7, 28))
        # In place, torch 2.13 leaves its own modules uncompiled.
        assert unseen(caplog) == (["net.1.0.weight and 2 more"] if expected else [])


class OwnCall(nn.Linear):
    def __call__(self, x):
        return super().__call__(x)


def nothing(*_):
    pass


TRACED_CALLS = {
    "plain": nothing,
    "forward hook": lambda x: x.register_forward_hook(nothing),
    "backward hook": lambda x: x.register_full_backward_hook(nothing),
    "global hook": lambda _: nn.modules.module.register_module_forward_hook(nothing),
    "own forward": lambda x: setattr(x, "forward", partial(nn.Linear.forward, x)),
    "own call": lambda x: setattr(x, "__class__", OwnCall),
}


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # torch's own, in tracing
@pytest.mark.parametrize("in_place", [False, True])
@pytest.mark.parametrize("kind", TRACED_CALLS)
def test_the_hooks_fail_no_guard_of_a_compiled_layer(kind, in_place):
    torch.compiler.reset()
    layer, x = nn.Linear(4, 4), torch.ones(2, 4)
    step = layer if in_place else torch.compile(lambda x: layer(x) + 1, backend="eager")
    if in_place:
        layer.compile(backend="eager")
    hooks = FeatureHooks({"a": Layer(layer, -1, 4)}, {"a": 2}, x, lambda call, *args: call(*args))
    with TRACED_CALLS[kind](layer) or nullcontext():
        expected = step(x)
        with torch._dynamo.config.patch(error_on_recompile=True):
            assert torch.equal(hooks.run(layer, step, x), expected)


# What it calls a collapse. The planted runs are in test_diagnoses.py.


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


class Sets(Callback):
    """Fills the bias of the second layer after some steps."""

    def __init__(self, values):
        self.values = values

    def on_train_batch_start(self, trainer, pl_module, *args):
        if trainer.global_step in self.values:
            pl_module.net[2].bias.data.fill_(self.values[trainer.global_step])


@pytest.mark.parametrize(("size", "step"), [(32, 11), (4, 24), (1, 224)])
def test_a_dead_layer_is_found_with_any_batch_size(tmp_path, caplog, size, step):
    # One sample does not show whether the features have ever varied, so that verdict waits for 200 steps.
    monitor, limits = watch(every_n_steps=1), {"max_steps": step + 1, "max_epochs": -1}
    with caplog.at_level(logging.INFO), pytest.warns(UserWarning, match="dead") as caught:
        fit(tmp_path, Model(mlp), loader(size=size), monitor, [Sets({10: -100})], **limits)
    finding = f"all units are dead by step {step}, first at the input of net.4.weight"
    (warning,) = (str(each.message) for each in caught if "RankMonitor" in str(each.message))
    assert finding in warning
    assert f"RankMonitor: warning: {finding}" in caplog.text


def test_a_batch_whose_keys_are_its_attributes(tmp_path):
    class Batch(dict):
        __getattr__ = dict.__getitem__

    data = loader()
    data.collate_fn = lambda samples: Batch(enumerate(map(torch.stack, zip(*samples, strict=True))))
    found = fit(tmp_path, Model(mlp), data)
    assert found == fit(tmp_path, Model(mlp), loader()) != {}


def test_a_layer_that_never_lived_is_dead_at_the_end(tmp_path, caplog):
    with caplog.at_level(logging.INFO):
        fit(tmp_path, Model(mlp), loader(), None, [Sets({0: -100})], max_epochs=4)
    assert "all units are dead by step 24, first at the input of net.4.weight" in caplog.text


def test_a_network_that_starts_collapsed_is_found(tmp_path, caplog):
    def deep():
        return nn.Sequential(*(x for _ in range(10) for x in (nn.Linear(8, 8), nn.Sigmoid())))

    with caplog.at_level(logging.INFO):
        fit(tmp_path, Model(deep, lr=1e-4), loader(), max_epochs=4)
    assert "the features collapsed by step 24, first at the input of net." in caplog.text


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


@pytest.mark.parametrize(
    ("precision", "expected"), [("32-true", [0, 0, 1, 1, 0]), ("bf16-mixed", [0, 1, 1, 1, 0])]
)
def test_the_limit_follows_the_precision_and_a_collapse_does_not_flicker(
    tmp_path, precision, expected
):
    sizes, settings = (
        Shrinks({1: 7e-3, 2: 1e-3, 3: 2e-2, 4: 1.0}),
        {"precision": precision, "max_steps": 5},
    )
    with pytest.warns(UserWarning, match="features collapsed"):
        values = fit(
            tmp_path, Model(mlp, lr=0.0), loader(), watch(every_n_steps=1), [sizes], **settings
        )
    assert 1e-6 < values[2]["feature_variation/net.4.weight"] < 1e-5
    assert 1e-5 < values[4]["feature_variation/net.4.weight"] < 1e-4
    assert [each["num_collapsed"] for each in values.values()] == expected


@pytest.mark.filterwarnings("ignore:RankMonitor found that training diverged")
def test_features_that_are_not_finite_get_no_numbers(tmp_path):
    values = fit(
        tmp_path, Model(mlp), loader(), watch(every_n_steps=4), [Sets({3: torch.nan})], max_steps=6
    )
    assert "dead_fraction/net.2.weight" in values[4]
    assert "dead_fraction/net.4.weight" not in values[4]
    assert "feature_rank/net.4.weight" not in values[6]


def test_the_figure_shows_them_by_layer_and_step(tmp_path):
    values = fit(tmp_path, Model(mlp), loader(), monitor := watch(every_n_steps=6))
    panels = {axes.get_title(): axes.collections[0].get_array() for axes in monitor.plot().axes[:4]}
    for title, key, convert in (
        ("Feature rank", "feature_rank", lambda x: x / 12),
        ("Variation", "feature_variation", np.log10),
        ("Dead units", "dead_fraction", float),
    ):
        expected = [convert(each[f"{key}/net.4.weight"]) for each in values.values()]
        assert panels[title][2].tolist() == pytest.approx(expected, rel=1e-5)
