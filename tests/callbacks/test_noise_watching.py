"""The default noise monitor runs the step once per batch, and measures from per-example gradients as a last resort."""

from __future__ import annotations

import copy
import itertools
import random
import time
from collections import OrderedDict, defaultdict, deque, namedtuple
from dataclasses import make_dataclass
from functools import partial

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from support.callback_training import using_clock
from support.recorded_steps import (
    GRADIENT_SQ,
    TRACE,
    WIDTH,
    Regression,
    noise,
    stream,
    tail,
    trainer,
)
from support.watching import assert_equal
from torch import nn
from torch.nn.functional import cross_entropy, normalize
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    CriticalBatchSizeMonitor,
    GaussianityMonitor,
    HardSampleMonitor,
    NoEffectWarning,
    TailIndexMonitor,
)

SGD = partial(torch.optim.SGD, lr=0.0)


class Counted(LightningModule):
    """Counts its steps where extra passes do not restore the count."""

    def __init__(self, net, loss, optimizer=SGD, is_manual=False):
        super().__init__()
        self.net, self.loss, self.optimizer = net, loss, optimizer
        self.automatic_optimization, calls = not is_manual, []
        self.calls = lambda: calls

    def training_step(self, batch):
        self.calls().append(None)
        loss = self.loss(self.net, *batch)
        if self.automatic_optimization:
            return loss
        self.optimizers().zero_grad()
        self.manual_backward(loss)
        return self.optimizers().step()

    def configure_optimizers(self):
        return self.optimizer(self.parameters())


def squares(net, inputs, targets):
    return (net(inputs).reshape(len(targets), -1).mean(1) - targets).square().mean() / 2


def regression(optimizer=SGD, is_manual=False):
    return Counted(Regression().net, squares, optimizer, is_manual)


def rows(size=32, num=4096):
    generator = torch.Generator().manual_seed(0)
    data = (torch.randn(num, *shape, generator=generator) for shape in ((WIDTH,), ()))
    return DataLoader(TensorDataset(*data), size)


def with_iterator():
    module = regression()
    module.counter = itertools.count()
    return module


WATCHED = {
    "manual": (partial(regression, is_manual=True), rows),
    "manual RMSprop": (partial(regression, partial(torch.optim.RMSprop, lr=0.0), True), rows),
    "stream": (regression, partial(stream, 32)),
    "iterator": (with_iterator, rows),
}


@pytest.mark.parametrize("name", WATCHED)
@pytest.mark.parametrize("is_scaled", [False, True], ids=["float32", "GradScaler"])
@pytest.mark.core
def test_per_example_gradients_give_the_closed_form(name, is_scaled, caplog):
    module, loader = (make() for make in WATCHED[name])
    scaler = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=256.0))
    monitor = noise()
    with caplog.at_level("INFO"):
        trainer(monitor, steps=200, plugins=[scaler] * is_scaled).fit(module, loader)
    assert (len(module.calls()), len(monitor.times)) == (200, 50)
    assert np.mean(monitor.values["gradient_sq"]) == pytest.approx(GRADIENT_SQ, rel=0.15)
    assert np.mean(monitor.values["noise_trace"]) == pytest.approx(TRACE, rel=0.1)
    assert " ".join(caplog.text.split()).count("assuming independent rows") == 2


def test_a_fast_model_gets_all_points_within_the_default_budget():
    with using_clock(partial(next, itertools.count(0.0, 1e-4))):
        trainer(monitor := CriticalBatchSizeMonitor(save_figure=False), steps=200).fit(
            regression(), stream()
        )
    assert len(monitor.times) == 50


@pytest.mark.parametrize("seconds", [0.0, 10.0])
def test_the_speed_of_a_step_does_not_select_the_source(seconds, monkeypatch):
    module, clock = regression(partial(torch.optim.Adam, lr=0.05)), time.perf_counter
    monkeypatch.setattr("time.perf_counter", lambda: clock() + seconds * len(module.calls()))
    trainer(monitor := CriticalBatchSizeMonitor(save_figure=False), steps=200).fit(module, rows(2))
    assert monitor.noise_scale.high > 3 * monitor.noise_scale.low
    assert (monitor.recorder.source, len(module.calls())) == ("successive", 200)


def test_a_noise_scale_below_the_batch_size_alone_does_not_change_the_source():
    module = regression(partial(torch.optim.Adam, lr=0.0))
    trainer(monitor := noise(), steps=160).fit(module, rows(128, 2**15))
    assert (monitor.recorder.source, len(module.calls())) == ("successive", 160)
    assert monitor.noise_scale.value == pytest.approx(TRACE / GRADIENT_SQ, rel=0.2)


def test_a_run_that_contradicts_successive_steps_is_still_only_watched():
    """The weights oscillate without decay, and ‖w‖² dwarfs the targets: the noise scale is d + 1."""
    module = regression(partial(torch.optim.SGD, lr=0.3, momentum=0.99))
    nn.init.constant_(module.net.weight, 100.0)
    trainer(monitor := noise(), steps=160).fit(module, rows(512, 2**16))
    assert (monitor.recorder.source, len(module.calls())) == ("per-example", 160)
    assert monitor.noise_scale.value == pytest.approx(WIDTH + 1, rel=0.2)


class Tied(nn.Sequential):
    def __init__(self, sparse=False):
        table = nn.Embedding(9, 6, padding_idx=0, sparse=sparse)
        super().__init__(table, nn.LayerNorm(6), nn.Linear(6, 6), nn.RMSNorm(6), nn.Linear(6, 9))
        if not sparse:
            self[-1].weight = table.weight


class Checkpointed(nn.Sequential):
    def __init__(self, reentrant):
        super().__init__(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 3))
        self.reentrant = reentrant

    def forward(self, inputs):
        return checkpoint(super().forward, inputs.requires_grad_(), use_reentrant=self.reentrant)


def convolutions():
    layers = nn.Conv2d(2, 4, 3, 2, 1), nn.GroupNorm(2, 4), nn.ReLU(True), nn.Conv2d(4, 3, 2)
    return nn.Sequential(*layers)


NETS = {
    "tied": (Tied, lambda: torch.randint(9, (8, 5))),
    "sparse": (partial(Tied, True), lambda: torch.randint(9, (8, 5))),
    "convolutions": (convolutions, lambda: torch.randn(8, 2, 6, 6)),
    "checkpoint": (partial(Checkpointed, False), lambda: torch.randn(8, 5)),
    "reentrant": (partial(Checkpointed, True), lambda: torch.randn(8, 5)),
}


def alone(module, batch):
    """Return Tr(Σ) and ‖G‖² from one backward pass per example."""
    found = []
    for example in zip(*(each.split(1) for each in batch), strict=True):
        module.zero_grad()
        module.loss(module.net, *(each.detach() for each in example)).backward()
        found.append(torch.cat([p.grad.to_dense().flatten() for p in module.parameters()]))
    trace = float(torch.stack(found).var(0).sum())
    return trace, float(torch.stack(found).mean(0).square().sum()) - trace / len(found)


@pytest.mark.parametrize("name", NETS)
def test_a_single_step_equals_one_backward_pass_per_example(name):
    torch.manual_seed(0)
    net, inputs = (make() for make in NETS[name])
    for param in net.parameters():
        nn.init.normal_(param, 0.3, 0.5)
    module, batch = Counted(net, squares, partial(SGD, momentum=0.9)), (inputs, torch.randn(8))
    trainer(monitor := noise(log_layers=True), steps=1).fit(module, iter([batch]))
    assert len(module.calls()) == 1
    found = *monitor.values["noise_trace"], *monitor.values["gradient_sq"]
    assert found == pytest.approx(alone(module, batch), rel=1e-3)
    assert len(monitor.state_dict()["looks"]) == 1 + len(list(net.parameters()))


def test_blocks_of_wide_layers_are_unbiased(monkeypatch):
    monkeypatch.setattr("lightning_sgd.functional.noise.example_blocks._MAX_ROWS", 20)
    torch.manual_seed(0)
    net = nn.Sequential(nn.Embedding(30, 40), nn.LayerNorm(40), nn.Linear(40, 50))
    module, batch = Counted(net, squares), (torch.randint(30, (8, 5)), 2 + torch.randn(8))
    trainer(monitor := noise(every_n_steps=300), steps=300).fit(module, iter([batch] * 300))
    found = *monitor.values["noise_trace"], *monitor.values["gradient_sq"]
    assert found == pytest.approx(alone(module, batch), rel=0.05)


class Shifted(nn.Linear):
    def __init__(self):
        super().__init__(WIDTH, 1)
        self.shift = nn.Parameter(torch.zeros(WIDTH))

    def forward(self, inputs):
        return super().forward(inputs + self.shift)


def contrast(net, inputs, _):
    first, second = normalize(net(inputs)), normalize(net(inputs.flip(1)))
    return cross_entropy(first @ second.T, torch.arange(len(inputs)))


def penalized(net, *batch):
    return squares(net, *batch) + net.weight.square().sum()


def time_first(net, inputs, targets):
    return squares(lambda x: net(x.T[..., None]).transpose(0, 1), inputs, targets)


def flattened(net, inputs, targets):
    return squares(lambda x: net(x.view(-1, 1)), inputs, targets)


def wide():
    return nn.Linear(WIDTH, 4)


INVALID = {
    "a free parameter": (Shifted, squares, "`net.shift` has no per-example"),
    "a penalty": (wide, penalized, "do not add up"),
    "time first": (partial(nn.Linear, 1, 3), time_first, "depend on each other"),
    "flattened": (partial(nn.Linear, 1, 3), flattened, "do not add up"),
    "batch norm": (lambda: nn.Sequential(wide(), nn.BatchNorm1d(4)), squares, "normalization"),
    "contrastive": (wide, contrast, "the loss makes the examples"),
    "variance": (wide, lambda net, x, _: net(x).std(0).sum(), "the loss makes the examples"),
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_per_example_gradients_are_declined_in_the_first_step(name):
    make, loss, reason = INVALID[name]
    torch.manual_seed(0)
    with pytest.warns(NoEffectWarning, match=f"is idle: .*{reason}.*requires `loss_fn`"):
        trainer(monitor := noise(), steps=1).fit(Counted(make(), loss, is_manual=True), rows(WIDTH))
    assert monitor.noise_scale is None
    trainer(monitor := noise(), steps=8).fit(Counted(make(), loss), stream(WIDTH))
    assert (monitor.recorder, bool(monitor.times)) == (None, True)  # whole batches, repeated


def test_a_frozen_layer_as_wide_as_the_batch_is_no_matrix_of_similarities():
    net = nn.Sequential(
        wide(), nn.Linear(4, 32, bias=False).requires_grad_(False), nn.Linear(32, 1)
    )
    trainer(monitor := noise(), steps=1).fit(Counted(net, squares, is_manual=True), rows(32))
    assert monitor.times == [1]


def test_a_term_that_begins_later_ends_the_measurements():
    def loss(net, *batch):
        return (penalized if module.global_step >= 10 else squares)(net, *batch)

    module = Counted(Regression().net, loss, is_manual=True)
    with pytest.warns(NoEffectWarning, match="do not add up"):
        trainer(monitor := noise(), steps=30).fit(module, rows())
    assert monitor.times == [4, 8]


def test_a_monitor_without_a_result_warns():
    module = regression(partial(torch.optim.Adam, lr=0.0), is_manual=True)
    module.manual_backward = torch.Tensor.backward
    with pytest.warns(NoEffectWarning, match=r"is idle: .* without `self.manual_backward`"):
        trainer(noise(), steps=3).fit(module, rows())
    with pytest.warns(
        NoEffectWarning, match="is idle: it has no result, because the run ended at step 3"
    ):
        trainer(tail(), steps=3).fit(regression(), rows())


@pytest.mark.filterwarnings("error:.*is idle")
def test_a_stream_whose_samples_cannot_be_counted_is_reported_in_the_first_steps():
    module = Counted(wide(), lambda net, inputs, _: net(inputs).square().mean())
    batches = ((torch.randn(4, WIDTH), torch.ones(5)) for _ in range(40))
    run = trainer(noise(), steps=40)
    with pytest.raises(NoEffectWarning, match=r"is idle: .*set the monitor's `batch_size`"):
        run.fit(module, batches)
    assert run.global_step <= 3


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_per_example_gradients_leave_training_unchanged_and_resume_exactly(tmp_path):
    def fit(*callbacks, first=0, **settings):
        torch.manual_seed(0)
        net = nn.Sequential(nn.Linear(WIDTH, 40), nn.LayerNorm(40), nn.Linear(40, 2))
        module = Counted(net, squares, partial(SGD, lr=0.02))
        trainer(*callbacks, steps=30).fit(module, stream(first=first), **settings)
        assert not any(part._forward_hooks for part in module.modules())
        return module.state_dict()

    saver = partial(ModelCheckpoint, tmp_path, "{step}", every_n_train_steps=19, save_top_k=-1)
    whole, resumed = noise(log_layers=True), noise(log_layers=True)
    assert_equal(fit(whole, saver()), fit(), "the weights")
    fit(resumed, saver(), first=19, ckpt_path=tmp_path / "step=19.ckpt", weights_only=True)
    assert (resumed.recorder.source, resumed.times) == ("per-example", whole.times)
    assert_equal(resumed.values, whole.values, "the values")


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_the_check_of_the_loss_leaves_hard_samples_alone(tmp_path):
    def scores(*others):
        monitor = HardSampleMonitor(save_figure=False)
        run = trainer(monitor, *others, steps=8, default_root_dir=tmp_path)
        run.fit(with_iterator(), rows(16, 64))
        return monitor.scores

    assert_equal(scores(other := noise()), scores(), "the scores")
    assert other.recorder.source == "per-example"


class Holder:
    shared = random.Random()


TORCH, NUMPY, HIDDEN = torch.Generator(), {"noise": np.random.default_rng()}, [[0]] * 99


def from_numpy():
    return NUMPY["noise"].normal()


DRAWS = {
    "global": lambda: torch.randn((), generator=TORCH),
    "positional": lambda: torch.poisson(torch.tensor(3.0), HIDDEN[0]),
    "found by no name": lambda: torch.empty(()).normal_(generator=HIDDEN[0]),
    "NumPy in a helper": lambda: 2 * from_numpy(),
    "class attribute": lambda: 2 * Holder.shared.random(),
}


@pytest.mark.parametrize("name", DRAWS)
@pytest.mark.parametrize(
    "make",
    [
        CriticalBatchSizeMonitor,
        partial(TailIndexMonitor, 4),
        partial(GaussianityMonitor, 20, num_directions=8),
    ],
    ids=["noise scale", "tail index", "Gaussianity"],
)
def test_extra_passes_restore_generators_outside_of_the_module(make, name):
    def fit(*callbacks):
        TORCH.manual_seed(0)
        Holder.shared.seed(0)
        NUMPY["noise"], HIDDEN[0] = np.random.default_rng(0), torch.Generator().manual_seed(0)
        draw = DRAWS[name]
        module = regression(partial(SGD, lr=0.05))
        module.loss = lambda net, inputs, targets: squares(net, inputs, targets + draw())
        trainer(*callbacks, steps=4).fit(module, rows(8, 64))
        return copy.deepcopy(module.state_dict()), len(module.calls())

    (found, num_calls), (expected, _) = fit(make(save_figure=False)), fit()
    assert num_calls > 4
    assert_equal(found, expected, "the weights")


HOLDERS = {
    "OrderedDict": (lambda x: OrderedDict(a=x), lambda x: x["a"].random()),
    "defaultdict": (lambda x: defaultdict(list, a=x), lambda x: x["a"].random()),
    "named tuple": (namedtuple("Pair", "a"), lambda x: x.a.random()),
    "deque": (lambda x: deque([x]), lambda x: x[0].random()),
    "long list": (lambda x: [*range(999), [x]], lambda x: x[-1][0].random()),
    "slots": (make_dataclass("Slots", ["a"], slots=True), lambda x: x.a.random()),
    "bound method": (lambda x: x.random, lambda x: x()),
}


@pytest.mark.parametrize("name", HOLDERS)
@pytest.mark.parametrize("make", [random.Random, np.random.default_rng], ids=["Python", "NumPy"])
def test_extra_passes_restore_a_generator_in_any_container(make, name):
    hold, draw = HOLDERS[name]
    holder, module = hold(make(0)), regression(partial(SGD, lr=0.05))
    module.loss = lambda net, inputs, targets: squares(net, inputs, targets + draw(holder))
    trainer(noise(), steps=4).fit(module, rows(8, 64))
    assert len(module.calls()) > 4
    fresh = make(0)
    assert draw(holder) == [fresh.random() for _ in range(5)][-1]


def test_extra_passes_restore_a_generator_that_the_data_set_names():
    class Augmented(TensorDataset):
        def __getitem__(self, index):
            inputs, target = super().__getitem__(index)
            return inputs + torch.randn(WIDTH, generator=TORCH), target

    def fit(*callbacks):
        TORCH.manual_seed(0)
        module, data = regression(partial(SGD, lr=0.05)), Augmented(*rows(8, 64).dataset.tensors)
        trainer(*callbacks, steps=4).fit(module, DataLoader(data, 8))
        return module.state_dict()

    assert_equal(fit(noise()), fit(), "the weights")
