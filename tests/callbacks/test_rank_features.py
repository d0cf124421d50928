"""The features that RankMonitor reads from training steps, against NumPy's SVD of features from hooks of our own."""

from __future__ import annotations

import copy
from collections import defaultdict
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from support.pretrained import CausalLM
from support.rank_features import (
    Model,
    Sets,
    block,
    by_numpy,
    fit,
    loader,
    measured,
    mlp,
    same_weights,
    watch,
)
from support.training import trainer
from torch import nn
from torch.nn.utils import parametrize
from torch.utils import checkpoint
from torch.utils.data import DataLoader, IterableDataset

from lightning_sgd import RankMe
from lightning_sgd.callbacks.rank_monitor import features
from lightning_sgd.functional.spectra.features import choose_rows, rank_and_variation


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


class LowRank(nn.Module):
    def __init__(self, rows, columns):
        super().__init__()
        self.lora_A = nn.Parameter(torch.randn(2, columns))
        self.lora_B = nn.Parameter(torch.zeros(rows, 2))

    def forward(self, weight):
        return weight + self.lora_B @ self.lora_A


def test_an_adapter_that_parametrizes_a_weight_has_the_features_of_its_layer(tmp_path):
    def build():
        net = mlp().requires_grad_(False)
        parametrize.register_parametrization(net[0], "weight", LowRank(16, 8))
        return net

    data = loader()
    values = fit(tmp_path, Model(build), data, monitor := watch(), max_steps=1)
    expected = by_numpy(next(iter(data))[0].double().numpy())
    assert measured(values[1], monitor.matrices[0].name) == pytest.approx(expected, rel=1e-4)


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


def test_a_batch_whose_keys_are_its_attributes(tmp_path):
    class Batch(dict):
        __getattr__ = dict.__getitem__

    data = loader()
    data.collate_fn = lambda samples: Batch(enumerate(map(torch.stack, zip(*samples, strict=True))))
    found = fit(tmp_path, Model(mlp), data)
    assert found == fit(tmp_path, Model(mlp), loader()) != {}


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
    # Step 2 comes ten steps before the end, so that a collapse has time to persist.
    assert [step for step, has in enumerate(hooked, start=1) if has] == [1, 2, 5, 6, 11, 12]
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
