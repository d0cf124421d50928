"""``source="auto"``: the noise monitors measure from the training steps themselves."""

from __future__ import annotations

import copy
import math

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning.pytorch.plugins import MixedPrecision
from scipy.stats import levy_stable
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
from support.training import TwoOptimizers, batches
from support.training import trainer as plain_trainer
from support.watching import assert_equal
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

from lightning_sgd import CriticalBatchSizeMonitor, NovoGrad, TailIndexMonitor, dyadic_tail_index
from lightning_sgd.functional.noise.example_gradients import Block
from lightning_sgd.functional.noise.gradient_tail_index import successive_tail_index


def mlp(*middle):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, 16), *middle, nn.Tanh(), nn.Linear(16, 1))


def assert_closed_form(monitor, copies=1):
    assert monitor.values["gradient_sq"][-1] == pytest.approx(copies * GRADIENT_SQ, rel=0.25)
    assert monitor.values["noise_trace"][-1] == pytest.approx(copies * TRACE, rel=0.15)
    assert monitor.noise_scale.low < TRACE / GRADIENT_SQ < monitor.noise_scale.high < 45


def scaler():
    return MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=256.0))


@pytest.mark.parametrize(
    ("source", "size", "settings"),
    [
        ("successive", 32, {"gradient_clip_val": 1e-3}),
        ("micro-batches", 16, {"accumulate_grad_batches": 2}),
    ],
)
def test_the_noise_scale_of_a_stream_matches_the_closed_form(source, size, settings, caplog):
    monitor = noise(every_n_steps=240)
    with caplog.at_level("INFO"):
        trainer(monitor, steps=240, plugins=[scaler()], **settings).fit(
            Regression(momentum=0.9), stream(size)
        )
    assert_closed_form(monitor)
    assert monitor.batch_of_step == 32
    assert any("noise scale from" in line and source in line for line in caplog.messages)


@pytest.mark.parametrize(
    ("kind", "settings"),
    [
        (torch.optim.SGD, {"lr": 0.02, "momentum": 0.9}),
        (torch.optim.SGD, {"lr": 0.02, "momentum": 0.5}),
        (torch.optim.SGD, {"lr": 0.02, "momentum": 0.9, "nesterov": True}),
        (torch.optim.RMSprop, {"lr": 0.02, "momentum": 0.9, "alpha": 0.9}),
        (torch.optim.Adamax, {"lr": 0.25}),
        (torch.optim.RAdam, {"lr": 0.2, "betas": (0.9, 0.99)}),
        (NovoGrad, {"lr": 2.0}),
        (type("Subclass", (torch.optim.AdamW,), {}), {"lr": 0.2}),
    ],
    ids=lambda x: getattr(x, "__name__", ""),
)
def test_successive_steps_give_the_noise_scale_of_moving_weights(kind, settings):
    """The gradient is w plus standard normal noise. The plain product of successive ones gives 20% less for ‖w‖²."""
    width, squares = 10000, []

    class Quadratic(Given):
        def training_step(self, batch):
            squares.append(float(self.weight.detach().square().sum()))
            return self.weight @ (self.weight / 2 + batch[0][0])

        def configure_optimizers(self):
            return kind(self.parameters(), **settings)

    trainer(monitor := noise(every_n_steps=100), steps=100).fit(
        Quadratic(width), stream(1, (width,))
    )
    assert (monitor.recorder.source, len(squares)) == ("successive", 100)
    # Adamax divides a large gradient by itself, so that its first move is shorter than assumed.
    tolerance = 0.08 if kind is torch.optim.Adamax else 0.06
    assert monitor.values["gradient_sq"] == [pytest.approx(sum(squares[3:]) / 97, rel=tolerance)]
    assert monitor.values["noise_trace"] == [pytest.approx(width, rel=0.02)]


@pytest.mark.parametrize(
    ("layer", "shape"),
    [
        (nn.Linear(150, 70), (5, 150)),
        (nn.Conv1d(3, 30, 4, padding="same", dilation=2, padding_mode="reflect"), (3, 9)),
        (nn.Conv2d(14, 13, (3, 2), stride=2, padding=1), (14, 7, 6)),
    ],
    ids=["linear", "1d", "2d"],
)
def test_the_tiles_of_a_layer_hold_the_gradients_of_single_examples(layer, shape):
    inputs = torch.randn(4, *shape)
    errors = torch.randn_like(layer(inputs))
    each = [torch.autograd.grad(layer(inputs)[i], layer.parameters(), errors[i]) for i in range(4)]
    num_tiles, square = math.prod(Block.of(layer, layer.weight.shape, 0).num_tiles), 0.0
    for draw in range(num_tiles):
        block = Block.of(layer, layer.weight.shape, draw)
        found = block.gradients(block.keep(inputs), errors, 4)
        for rows, expected in zip(found, zip(*each, strict=True), strict=True):
            torch.testing.assert_close(rows, torch.stack(list(map(block.select, expected))))
        square += found[0].square().sum()
    torch.testing.assert_close(square, sum(weight.square().sum() for weight, _ in each))


def test_extra_passes_take_over_without_momentum():
    data = torch.utils.data.TensorDataset(torch.randn(256, WIDTH), torch.randn(256))
    module, run = Regression(), trainer(monitor := noise(), steps=4)
    run.fit(module, DataLoader(data, 2, shuffle=True))
    assert "extra batches" in str(monitor._describe_start(run, module))
    assert "no heavy-ball momentum" in str(monitor._describe_start(run, module))
    assert monitor.times[-1] == 4


def test_batches_of_one_sample_are_measured():
    trainer(monitor := noise(), steps=8).fit(Regression(momentum=0.9), stream(1))
    assert (monitor.recorder.source, monitor.times[-1]) == ("successive", 8)


class TwoPlayers(Regression):
    """Each loss also leaves a large gradient with the other player, and gradients are clipped before the step."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization, self.other = False, copy.deepcopy(self.net)

    def training_step(self, batch):
        nets = self.net, self.other
        for own, rival, optimizer in zip(nets, nets[::-1], self.optimizers(), strict=True):
            optimizer.zero_grad(set_to_none=own is self.net)
            loss = self.loss(batch["a"], own) + self.loss(batch["b"], own)
            self.manual_backward(loss / 2 + 50 * rival(batch["a"][0]).square().mean())
            self.clip_gradients(optimizer, 1e-3)
            optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.SGD(net.parameters(), 0.0, 0.9) for net in (self.net, self.other)]


def test_manual_optimization_with_two_optimizers_and_two_loaders():
    monitors = noise(every_n_steps=500), tail()
    loaders = {"a": stream(16), "b": stream(16, first=5000)}
    trainer(*monitors, steps=500).fit(TwoPlayers(), loaders)
    assert_closed_form(monitors[0], copies=2)
    assert monitors[0].batch_of_step == 32
    assert [0.9 < norms.clip_value < 1.7 for norms in monitors[1].gradient_norms.values()] == [
        True
    ] * 2


@pytest.mark.parametrize("reentrant", [False, True])
def test_gradient_checkpointing_changes_nothing(reentrant):
    class Checkpointed(Regression):
        def training_step(self, batch):
            inputs = batch[0].requires_grad_()
            outputs = checkpoint(self.net, inputs, use_reentrant=reentrant)
            return self.loss((outputs, batch[1]), nn.Identity())

    found = []
    for kind in (Regression, Checkpointed):
        trainer(monitor := noise(), steps=8).fit(kind(mlp(), 0.1, 0.9), stream())
        found.append(monitor.values)
    assert len(found[0]["noise_trace"]) == 3
    assert_equal(*found, "the values")


class Given(LightningModule):
    """Its gradients are its batches."""

    def __init__(self, width):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(width))

    def training_step(self, batch):
        return self.weight @ batch

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


@pytest.mark.parametrize("alpha", [1.3, 2.0])
def test_the_tail_index_of_stable_noise_around_a_drifting_gradient(alpha):
    draws = torch.tensor(levy_stable.rvs(alpha, 0, size=(64, 600), random_state=0)).float()
    rows = (draws + torch.linspace(5, 4, 64)[:, None]) * torch.logspace(-2, 2, 600)
    monitor = tail(every_n_steps=64)
    run = trainer(monitor, steps=64, gradient_clip_val=1.0)
    run.fit(Given(600), DataLoader(rows, batch_size=None))
    assert monitor.values["coordinate"] == [pytest.approx(alpha, abs=0.08)]


@pytest.mark.parametrize("kind", ["drift", "drift between rare gradients", "oscillation"])
def test_coordinates_that_follow_the_weights_do_not_look_heavy_tailed(kind):
    """As dead units under an L2 penalty; with them the index of this Gaussian noise is below 1.4."""
    generator = torch.Generator().manual_seed(0)
    rows, steps = torch.randn(64, 1000, generator=generator), torch.arange(64.0)[:, None]
    is_active = torch.rand(64, 500, generator=generator) < 0.2
    rows[:, :500] = {
        "drift": 0.99**steps,
        "drift between rare gradients": 1e-3 * 0.99**steps + rows[:, :500] * is_active,
        "oscillation": (-1) ** steps + 0.01 * rows[:, :500],
    }[kind]
    trainer(monitor := tail(every_n_steps=64), steps=64).fit(
        Given(1000), DataLoader(rows, batch_size=None)
    )
    assert monitor.values["coordinate"] == [pytest.approx(2, abs=0.1)]


SCALES = {
    "constant": torch.ones(64),
    "falling": torch.logspace(0, -1, 64),
    "rising": torch.logspace(-3, 0, 64),
    "jumping": torch.tensor([1.0] * 33 + [10.0] * 31),
}


@pytest.mark.parametrize("scale", SCALES)
@pytest.mark.parametrize("alpha", [1.5, 2])
def test_a_drifting_scale_does_not_change_the_tail_index(tmp_path, alpha, scale):

    noise = torch.tensor(levy_stable.rvs(alpha, 0, size=(64, 1000), random_state=0)).float()
    monitor = TailIndexMonitor(every_n_steps=64, max_overhead=None, save_figure=False)
    run = plain_trainer(tmp_path, callbacks=[monitor], max_epochs=1)
    run.fit(Given(1000), DataLoader(noise * SCALES[scale][:, None], batch_size=None))
    found, error = (run.callback_metrics[f"tail_index/coordinate{x}"] for x in ("", "_error"))
    assert abs(found - alpha) < min(0.2, 3 * error)


def test_the_same_scales_in_random_order_look_heavy_tailed():
    generator = torch.Generator().manual_seed(0)
    rows = torch.randn(64, 1000, generator=generator) * SCALES["falling"][:, None]
    shuffled = rows.view(32, 2, -1)[torch.randperm(32, generator=generator)].flatten(0, 1)
    assert successive_tail_index(shuffled, generator)[0] == pytest.approx(1.4, abs=0.1)


@pytest.mark.parametrize("sizes", [[0] * 32, [1] * 16 + [8] * 16])
def test_zeros_and_ties_give_no_tail_index(sizes):
    rows = torch.tensor([[sign * size] * 3 for size in sizes for sign in (1.0, -1.0)])
    assert math.isnan(successive_tail_index(rows, torch.Generator())[0])


def test_averaging_over_pair_orders_reduces_the_error_of_one_dimensional_noise():
    """The error is that of 1/α, which is ½ for Gaussian noise."""
    generator = torch.Generator().manual_seed(0)
    windows = torch.randn(60, 64, 1, generator=generator)
    single = [dyadic_tail_index(x[0::2] - x[1::2], dim=0).alpha for x in windows]
    averaged = [successive_tail_index(x, generator)[0] for x in windows]
    single, averaged = (1 / torch.tensor(x) - 0.5 for x in (single, averaged))
    assert averaged.norm() < 0.8 * single.norm()
    assert abs(averaged.mean()) < 0.04


@pytest.mark.usefixtures("verbose")
def test_spikes_are_reported_with_their_steps_and_a_threshold(caplog):
    rows = nn.functional.normalize(torch.randn(80, 50, generator=torch.Generator().manual_seed(0)))
    rows[30] *= 20
    rows[55] *= 8
    run = trainer(tail(), steps=80, gradient_clip_val=9.0, plugins=[scaler()])
    with caplog.at_level("INFO"):
        run.fit(Given(50), DataLoader(1.95 * rows, batch_size=None))
    assert "spiked at steps 30, 55, to up to 20 times its median." in caplog.text
    assert "Set `gradient_clip_val=2`" in caplog.text


def test_tails_with_an_index_below_the_moderate_range_are_not_called_moderate():
    windows = torch.tensor(levy_stable.rvs(1.4, 0, size=(30, 64, 4), random_state=0)).float()
    estimates = (successive_tail_index(x, torch.Generator().manual_seed(0)) for x in windows)
    codes = {tail()._interpret(*each)[1] for each in estimates}
    assert codes == {"heavy_tails", "tails_inconclusive"}


def test_an_estimate_far_from_any_tail_index_is_not_logged():
    rows = torch.tensor([1.0, 0.0, 0.0, 0.999]).repeat(4)[:, None] + 5  # differences cancel
    run = trainer(monitor := tail(), steps=16)
    run.fit(Given(1), DataLoader(rows, batch_size=None))
    assert not 0 < monitor.values["coordinate"][-1] < 3
    assert run.callback_metrics["tail_index/coordinate"].isnan()


@pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended before")
@pytest.mark.parametrize("middle", [(), (nn.BatchNorm1d(16),)], ids=["plain", "batch norm"])
def test_training_is_unchanged_and_resumes_exactly_between_measurements(middle, tmp_path):
    def fit(*callbacks, first=0, **settings):
        module = Regression(mlp(*copy.deepcopy(middle)), lr=0.02, momentum=0.9)
        trainer(*callbacks, steps=30).fit(module, stream(first=first), **settings)
        assert not any(part._forward_hooks for part in module.modules())
        return module.state_dict()

    def monitors():
        return (
            noise(log_layers=True),
            tail(log_layers=True),
            ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=19, save_top_k=-1),
        )

    whole, resumed = monitors(), monitors()
    assert_equal(fit(*whole), fit(), "the weights")
    with pytest.warns(UserWarning, match="exists and is not empty"):
        fit(*resumed, first=19, ckpt_path=tmp_path / "step=19.ckpt", weights_only=True)
    for ours, expected in zip(resumed[:2], whole, strict=False):
        assert ours.times == expected.times
        assert ours.times[-1] == 30
        assert_equal(ours.values, expected.values, "the values")
    assert resumed[1].gradient_norms == whole[1].gradient_norms


@pytest.mark.filterwarnings("ignore:.*exists and is not empty")
@pytest.mark.parametrize("make", [noise, tail])
def test_a_checkpoint_of_extra_passes_continues_with_them(make, tmp_path):
    loader = DataLoader(torch.utils.data.TensorDataset(torch.randn(16, WIDTH), torch.randn(16)), 8)
    saver = ModelCheckpoint(tmp_path, "{step}", save_top_k=-1)
    trainer(old := make(source="extra"), saver, steps=4).fit(Regression(), loader)
    resumed = trainer(new := make(), ModelCheckpoint(tmp_path, "{step}", save_top_k=-1), steps=4)
    resumed.fit(Regression(), loader, ckpt_path=tmp_path / "step=2.ckpt")
    assert new.times == old.times == [0, 1, 2, 3, 4]
    assert_equal(new.values, old.values, "the values")


@pytest.mark.parametrize("make", [noise, tail])
def test_an_argument_of_extra_passes_selects_them(make):
    given = {"num_batches": 8}, {"batch_size": 2}, {"train_mode": False}, {"loss_fn": print}
    assert [make(**each).recorder for each in given] == [None] * 4
    assert make().recorder is not None


def test_a_callback_that_watches_a_key_finds_it_after_the_first_epoch():
    loader = DataLoader(torch.utils.data.TensorDataset(torch.randn(16, WIDTH), torch.randn(16)), 8)
    stopper = EarlyStopping("tail_index/zero_fraction", patience=1)
    trainer(tail(), stopper, steps=40).fit(Regression(), loader)
    assert stopper.stopped_epoch == 1


@pytest.mark.filterwarnings("ignore:.* found that training diverged")
def test_divergence_is_reported_instead_of_earlier_findings(caplog):
    with caplog.at_level("INFO"):
        trainer(noise(), tail(), steps=100).fit(Regression(lr=30.0), stream())
    assert caplog.text.count("Monitor: warning: training diverged.") == 2


@pytest.mark.filterwarnings("ignore:.* found that training diverged")
def test_a_window_that_precedes_a_divergence_gives_no_index(caplog):
    rows = torch.randn(40, 50, generator=torch.Generator().manual_seed(0))
    rows[24:] = math.nan
    with caplog.at_level("INFO"):
        trainer(monitor := tail(), steps=40).fit(Given(50), DataLoader(rows, batch_size=None))
    assert monitor.times[-1] == 24
    assert "TailIndexMonitor: warning: training diverged." in caplog.text


def test_compiled_code_gets_no_new_graph():
    def graphs(*callbacks):
        found = []
        torch.compiler.reset()

        def backend(graph, _):
            found.append(len(graph.graph.nodes))
            return graph.forward

        module = Regression(torch.compile(mlp(), backend=backend, fullgraph=True), 0.02, 0.9)
        trainer(*callbacks, steps=8).fit(module, stream())
        return found

    monitors = noise(), tail()
    assert graphs(*monitors) == graphs()
    assert monitors[0].recorder.source == "successive"
    assert [each.times[-1] for each in monitors] == [8, 8]


def test_a_run_of_200_steps_gets_a_finding_at_the_defaults(caplog):
    class Slow(Callback):
        """Makes a step take 10 s on the clock of the monitors."""

        def on_train_batch_start(self, *_):
            for monitor in monitors:
                monitor._schedule._seconds_before += 10.0

    monitors = CriticalBatchSizeMonitor(save_figure=False), TailIndexMonitor(save_figure=False)
    module = Regression(lr=0.001, momentum=0.9)
    nn.init.constant_(module.net.weight, 1.0)
    with caplog.at_level("INFO"):
        trainer(Slow(), *monitors, steps=200).fit(module, stream(16))
    assert [len(each.times) for each in monitors] == [50, 47]
    # ‖w‖² is about 8·0.99^(2t), so the noise scale 9 + 8/‖w‖² grows from 16 to 65 in the second half.
    assert 16 < monitors[0].noise_scale.value < 65
    assert "too few" not in caplog.text


@pytest.mark.usefixtures("verbose")
def test_the_startup_checks_name_the_interval_of_a_later_monitor(tmp_path, caplog):
    monitors = [TailIndexMonitor(save_figure=False), CriticalBatchSizeMonitor(save_figure=False)]
    module = TwoOptimizers(lambda params: torch.optim.SGD(params, lr=0.01))
    plain_trainer(tmp_path, callbacks=monitors, max_epochs=6).fit(module, batches())
    assert "CriticalBatchSizeMonitor every 4 of" in caplog.text
    assert [each._more_gradients() for each in monitors] == [
        "train for longer",
        "use a larger batch",
    ]


@pytest.mark.parametrize("arguments", [{}, {"num_batches": 4}], ids=["steps", "extra passes"])
@pytest.mark.filterwarnings("ignore:.*exists and is not empty")
def test_short_batches_and_zero_gradients_resume_exactly(tmp_path, arguments):
    class Mean(Given):
        def training_step(self, batch):
            (weight,) = self.parameters()
            return (batch @ weight.flatten()).mean() * (self.global_step < 50)

    def fit(**resume):
        monitor = tail(every_n_steps=20, **arguments)
        saver = ModelCheckpoint(
            tmp_path,
            "{step}",
            save_top_k=-1,
            enable_version_counter=False,
            save_on_train_epoch_end=True,
        )
        trainer(monitor, saver, steps=-1, max_epochs=14).fit(
            Mean(50), DataLoader(rows, 32), **resume
        )
        return monitor

    rows = torch.randn(4 * 32 + 1, 50, generator=torch.Generator().manual_seed(0))
    whole = fit()
    found = {each.code: each.values for each in whole.findings}
    assert found["zero_gradients"]["step"] == 50
    assert found["short_last_batch"]["num_spikes"] == 7  # steps 19, 24, …, 49
    for step in (25, 55):
        resumed = fit(ckpt_path=tmp_path / f"step={step}.ckpt")
        assert resumed.findings == whole.findings
        assert_equal(resumed.values, whole.values, "the values")


def test_the_noise_scale_does_not_depend_on_how_many_steps_wait(monkeypatch):
    found = []
    for num in (1, 7, 64):
        target = "lightning_sgd.callbacks._monitoring.recorders.noise_recorder.MAX_WAITING"
        monkeypatch.setattr(target, num)
        torch.manual_seed(0)
        monitor = noise(every_n_steps=20)
        trainer(monitor, steps=40).fit(Regression(momentum=0.9), stream(32))
        found.append(monitor.values)
    assert len(found[0]["noise_trace"]) == 2
    assert found[0] == found[1] == found[2]
