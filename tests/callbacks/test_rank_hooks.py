"""The hooks through which RankMonitor reads features, against the same programs without the monitor."""

from __future__ import annotations

import copy
import io
import logging
import pickle
import re
import sys
import time
import weakref
from contextlib import nullcontext, suppress
from functools import partial
from itertools import count
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from support.rank_features import (
    Logged,
    Model,
    Validated,
    block,
    by_numpy,
    fit,
    loader,
    measured,
    mlp,
    same_weights,
    traces_of_hooks,
    watch,
)
from support.torch_versions import scripted, traced
from support.training import trainer
from torch import nn
from torch.nn import functional
from torchmetrics import MeanSquaredError

from lightning_sgd import HardSampleMonitor, NoEffectWarning
from lightning_sgd.callbacks.rank_monitor.feature_hooks import FeatureHooks
from lightning_sgd.callbacks.rank_monitor.layers import Layer
from lightning_sgd.callbacks.rank_monitor.summaries import RowSampler
from lightning_sgd.callbacks.rank_monitor.variation import VariationReader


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


def test_a_metric_whose_hash_changes_loses_its_hooks(tmp_path):
    def run(net, x):
        outputs = net[0](x)
        net[1](outputs, x)
        return outputs

    model = Model(lambda: nn.ModuleList([mlp(), MeanSquaredError()]), run)
    fit(tmp_path, model, loader(), monitor := watch(), max_epochs=4)
    assert monitor.findings[0].code == "no_collapse"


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
        # The hook of one monitor does not keep another from attaching its own.
        second = watch(every_n_steps=7)
        assert train(watch(), second)[1] == expected
        assert second.state_dict()["features"]["times"] == [1, 7, 14, 21, 28]


def test_the_bound_counts_the_uses_in_compiled_code(tmp_path):
    torch.compiler.reset()
    model = Model(lambda: torch.compile(mlp(), backend="eager", fullgraph=True))
    model.configure_optimizers = lambda: torch.optim.SGD(model.parameters(), 0.1)
    trainer(tmp_path, callbacks=[monitor := watch(log_bound=True)]).fit(model, loader())
    assert monitor.bound.uses == [32] * 3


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
    layers = {"a": Layer(layer, -1, 4)}
    readers = {"read": nothing, "read_return": nothing, "attempt": lambda f, *x: f(*x)}
    hooks = FeatureHooks(layer, layers, {"a": layer}, reads_fused_blocks=False, **readers)
    with TRACED_CALLS[kind](layer) or nullcontext():
        expected = step(x)
        with torch._dynamo.config.patch(error_on_recompile=True):
            assert torch.equal(hooks.run(step, x), expected)


# Copies, pickles, traces and scripts.


def without_tensors(net):
    """Return a pickle of everything but the tensors, whose keys in a pickle are addresses."""
    stream = io.BytesIO()
    pickler = pickle.Pickler(stream)
    pickler.persistent_id = lambda value: "tensor" if torch.is_tensor(value) else None
    pickler.dump(net)
    return stream.getvalue()


EXPORTS = {
    "pickle": lambda net, x: without_tensors(net),
    "copy": lambda net, x: without_tensors(copy.deepcopy(net)),
    "script of a copy": lambda net, x: scripted(copy.deepcopy(net))(x).tolist(),
    "script": lambda net, x: scripted(net)(x).tolist(),
    "trace": lambda net, x: [node.kind() for node in traced(net, x).inlined_graph.nodes()],
    "export": lambda net, x: torch.export.export(net, (x,)).graph_module.code.count("torch.ops"),
}


@pytest.mark.parametrize("in_validation", [False, True], ids=["training", "validation"])
@pytest.mark.parametrize("name", EXPORTS)
def test_what_a_step_makes_of_its_network_is_as_without_the_monitor(tmp_path, name, in_validation):
    def train(*monitors):
        def export(net, x):
            made.append(EXPORTS[name](net, x))
            return net(x)

        def plain(net, x):
            return net(x)

        made = []
        run, validate = (plain, export) if in_validation else (export, plain)
        settings = {"max_epochs": 1, "limit_val_batches": 1, "num_sanity_val_steps": 0}
        fitter = trainer(tmp_path, callbacks=list(monitors), limit_train_batches=1, **settings)
        fitter.fit(Validated(mlp, run, validate=validate), loader(), loader())
        return made

    # Two monitors, whose patches stack.
    monitors = watch(), watch(every_n_steps=1)
    assert train(*monitors) == train() != []
    for monitor in monitors:
        assert "In a validation batch" in monitor.findings[0].details
        assert "lowest rank" in monitor.findings[0].details


def test_a_copy_keeps_the_hooks_of_the_user_and_a_step_may_add_one(tmp_path):
    def run(net, x):
        handle = net[2].register_forward_pre_hook(double, with_kwargs=True)
        copies.append(copy.deepcopy(net))
        outputs = net(x)
        handle.remove()
        assert torch.equal(copies[-1](x), outputs)
        return outputs

    def double(_, args, kwargs):
        return (2 * args[0],), kwargs

    copies = []
    fit(tmp_path, Model(mlp, run), loader(), max_steps=1)
    (layer,) = (each[2] for each in copies)
    assert list(layer._forward_pre_hooks.values()) == [double]
    assert list(layer._forward_pre_hooks_with_kwargs) == list(layer._forward_pre_hooks)


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # torch's own, in tracing
def test_a_hook_that_a_step_has_added_outlives_it_and_can_be_removed(tmp_path):
    def run(net, x):
        handles.append(net[4].register_forward_hook(lambda _, __, output: 2 * output))
        return net(x)

    handles, x = [], torch.ones(2, 8)
    model = Model(mlp, run)
    trainer(tmp_path, callbacks=[watch()], max_steps=1).fit(model, loader())
    torch.compiler.reset()
    compiled = torch.compile(lambda x: model.net(x), backend="eager", fullgraph=True)
    doubled = [model.net(x), copy.deepcopy(model.net)(x), compiled(x)]
    handles[0].remove()
    assert all(torch.equal(each, 2 * model.net(x)) for each in doubled)


@pytest.mark.parametrize("in_validation", [False, True], ids=["training", "validation"])
def test_graphing_a_module_gets_as_far_as_without_the_monitor(tmp_path, monkeypatch, in_validation):
    """No graph is captured: the call ends right after torch has counted the hooks."""
    monkeypatch.setattr(torch.cuda, "CUDAGraph", mock.Mock(side_effect=LookupError("has counted")))

    def train(*monitors):
        def graph(net, x):
            for module in (net, net[0], net[1], net[1].linear1):
                with pytest.raises(LookupError, match="has counted"):
                    torch.cuda.make_graphed_callables(module, (x,))
                hooked.append(bool(module._forward_pre_hooks))
            return net(x)

        hooked = []
        run, validate = (nn.Module.__call__, graph) if in_validation else (graph, None)
        model = Validated(lambda: nn.Sequential(nn.Linear(8, 8), block()), run, validate=validate)
        settings = {"limit_val_batches": int(in_validation), "num_sanity_val_steps": 0}
        fitter = trainer(
            tmp_path, callbacks=list(monitors), max_epochs=1, limit_train_batches=1, **settings
        )
        fitter.fit(model, loader(5, 8), loader(5, 8))
        return hooked

    assert train() == [False] * 4
    assert train(watch(log_bound=True), watch(every_n_steps=1))[2:] == [True] * 2


class Interrupter:
    """Raises ``KeyboardInterrupt`` at the n-th distinct line of the code that adds and removes hooks and patches."""

    FILES = "hidden_hooks.py", "feature_hooks.py", "observer.py", "patches.py", "compiler.py"

    def __init__(self, number):
        self.number, self.lines = number, set()

    def __call__(self, frame, event, _):
        file = frame.f_code.co_filename
        if "lightning_sgd" not in file or not file.endswith(self.FILES):
            return None
        place = file, frame.f_lineno
        if event == "line" and place not in self.lines:
            self.lines.add(place)
            if len(self.lines) == self.number:
                raise KeyboardInterrupt
        return self


def test_an_interrupt_at_any_line_leaves_no_trace(tmp_path):
    class Interrupted(Model):
        def on_fit_start(self):
            sys.settrace(interrupter)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    handler, tracer = torch._dynamo.callback.callback_handler, sys.gettrace()
    for number in count(1):
        interrupter, model = Interrupter(number), Interrupted(partial(nn.Linear, 8, 8))
        expected = without_tensors(model.net)
        run = trainer(tmp_path, callbacks=[watch(log_bound=True)], max_steps=1)
        try:
            with suppress(SystemExit), mock.patch("signal.signal"):
                run.fit(model, loader())
        finally:
            sys.settrace(tracer)
        assert not traces_of_hooks(model), number
        assert without_tensors(model.net) == expected
        assert "training_step" not in vars(run.strategy)
        assert not handler.start_callbacks + handler.end_callbacks
        if len(interrupter.lines) < number:
            break
    assert number > 150


class HoldsMonitor(Validated):
    def __init__(self):
        super().__init__(mlp, self.run_and_copy)
        self.monitor = watch()
        self.num_copies = 0

    def run_and_copy(self, net, x):
        self.copy()
        return net(x)

    def copy(self, *_):
        pickle.dumps(copy.deepcopy(self))
        self.num_copies += 1


def test_a_module_that_holds_its_monitor_can_be_copied_at_any_time(tmp_path):
    model = HoldsMonitor()
    before = LambdaCallback(on_train_batch_end=model.copy, on_validation_batch_end=model.copy)
    limits = {"limit_train_batches": 1, "limit_val_batches": 1, "max_epochs": 1}
    trainer(tmp_path, callbacks=[before, model.monitor], **limits).fit(model, loader(), loader())
    assert (
        model.num_copies == 6
    )  # in and after the sanity check, the training step and the validation


def test_autocast_does_not_apply_to_the_monitor_and_stays_on_for_the_step(tmp_path):
    def run(net, x):
        outputs = net(x.half())
        dtypes.add(outputs.dtype)
        return outputs

    dtypes, data = set(), loader()
    settings = {"precision": "bf16-mixed", "max_steps": 6}
    values = fit(tmp_path, Validated(mlp, run), data, val=data, **settings)
    expected = by_numpy(next(iter(data))[0].half().double().numpy())
    assert measured(values[1], "net.0.weight") == pytest.approx(expected, rel=1e-4)
    assert dtypes == {torch.bfloat16}


def test_validation_keeps_its_fused_kernel_and_its_results(tmp_path, monkeypatch):
    def train(*callbacks):
        outputs = []
        model = Validated(block, validate=lambda net, x: outputs.append(net(x)))
        trainer(tmp_path, callbacks=list(callbacks)).fit(model, loader(5, 8), loader(5, 8))
        return torch.cat(outputs)

    kernel = mock.Mock(wraps=torch._transformer_encoder_layer_fwd)
    monkeypatch.setattr(torch, "_transformer_encoder_layer_fwd", kernel)
    assert torch.equal(train(watch()), train())
    assert kernel.call_count == 2 * (2 + 2 * 6)


def test_the_search_for_the_last_layers_keeps_no_graph_alive(tmp_path):
    def run(net, x):
        hidden = net[:2](x)
        kept = weakref.ref(hidden.untyped_storage())
        net[2:](hidden)
        del hidden
        assert kept() is None
        return net(x)

    assert fit(tmp_path, Model(mlp, run), loader(), max_steps=1)


def test_only_the_validations_of_fit_are_observed(tmp_path):
    def validate(net, x):
        hooked.append(bool(net[2]._forward_pre_hooks))

    hooked, model = [], Validated(mlp, validate=validate)
    run = trainer(tmp_path, callbacks=[watch()], max_epochs=1, limit_val_batches=2)
    run.fit(model, loader(), [loader(), loader()])
    run.validate(model, loader(), verbose=False)
    assert hooked == [True, False, False, False] * 2 + [False, False]


# Errors and cost.


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (RowSampler, "read"),
        (VariationReader, "read"),
        (VariationReader, "finish"),
        (VariationReader, "__init__"),
        (FeatureHooks, "_attach"),
    ],
)
def test_an_error_stops_only_the_features(tmp_path, monkeypatch, owner, name):
    monkeypatch.setattr(owner, name, mock.Mock(side_effect=RuntimeError("planted")))
    model, twin, monitor = Validated(mlp), Validated(mlp), watch(every_n_steps=4)
    with pytest.warns(NoEffectWarning, match="stopped measuring features.*planted") as caught:
        fit(tmp_path, model, loader(), monitor, val=loader())
    assert sum(each.category is NoEffectWarning for each in caught) == 1
    assert monitor.history.times == [0, 4, 8, 12]
    assert "measuring the features failed" in monitor.findings[0].summary
    trainer(tmp_path).fit(twin, loader(), loader())
    assert same_weights(model, twin)


def test_features_have_a_budget_of_their_own(tmp_path, monkeypatch):
    """On this clock a step takes 1 s, measuring the weights 0.09 s, and the features of a batch 0.06 s or more."""

    def spend(seconds, function):
        def call(*args):
            clock[0] += seconds
            return function(*args)

        return call

    def train(**settings):
        monitor = watch(every_n_steps=5, max_overhead=0.01, **settings)
        monitor.measure = spend(0.09, monitor.measure)
        monitor._measure_cheaply = spend(0.09, monitor._measure_cheaply)
        model = Validated(mlp, spend(1.0, lambda net, x: net(x)), validate=lambda net, x: net(x))
        limits = {"max_epochs": 50, "limit_val_batches": 1}
        fit(tmp_path, model, loader(), monitor, val=loader(), **limits)
        return monitor

    clock = [0.0]
    monkeypatch.setattr(time, "perf_counter", lambda: clock[0])
    for reader in (RowSampler, VariationReader):
        monkeypatch.setattr(reader, "read", spend(0.02, reader.read))
    expected = len(train(measure_features=False).history.times)
    begin, monitor = clock[0], train()
    assert 20 < expected <= len(monitor.history.times) < 61
    state = monitor.state_dict()["features"]
    # The sanity check and all 50 validations are observed, outside of the budget.
    assert state["seconds"]["validation"] == pytest.approx(51 * 0.06)
    assert 300 < clock[0] - begin - 51 * 0.06 < 1.02 * 300
    assert (state["times"][0], state["times"][-1]) == (1, 300)
    assert len(state["times"]) > 3
    assert monitor.findings[0].values["step"] == 300
    assert "In a validation batch" in monitor.findings[0].details
