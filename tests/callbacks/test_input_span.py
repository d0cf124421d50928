"""InputSpanMonitor: what it logs, against dense algebra on all inputs at once, and against the steps of optimizers."""

from __future__ import annotations

import math
import re
from functools import partial
from typing import ClassVar

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.strategies import DDPStrategy
from support.pretrained import CausalLM, tiny_gpt2
from support.training import trainer
from support.watching import Lines, Record
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset
from torch.utils.flop_counter import FlopCounterMode

from lightning_sgd import InputSpanMonitor
from lightning_sgd._run.finding import full_text
from lightning_sgd.functional.spectra import input_span_plan

SIZE, RANK, ROWS = 12, 5, 52


def inputs():
    """Rows in a random plane of five dimensions, which no axis belongs to."""
    generator = torch.Generator().manual_seed(0)
    rows = torch.randn(ROWS, RANK, generator=generator, dtype=torch.float64)
    return (rows @ torch.randn(RANK, SIZE, generator=generator, dtype=torch.float64)).float()


def plane():
    """The projector onto it, by the singular vectors of the data."""
    _, _, directions = torch.linalg.svd(inputs().double(), full_matrices=False)
    return directions[:RANK].T @ directions[:RANK]


class Net(LightningModule):
    """Trains a network on the plane."""

    def __init__(self, *layers, optimizer=None):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(*(layer() for layer in layers or (lambda: nn.Linear(SIZE, 4),)))
        self.make = optimizer or partial(torch.optim.SGD, lr=0.1)

    def training_step(self, batch, batch_idx):
        (x,) = batch
        return mse_loss(self.net(x).flatten(1).mean(dim=1), x.sum(dim=1).sin())

    def configure_optimizers(self):
        return self.make(self.parameters())


def fit(folder, module, x=None, **settings):
    """Train; what was logged at each look, and what was said at the start and at the end."""
    own = {key: settings.pop(key) for key in MONITOR if key in settings}
    monitor = InputSpanMonitor(**{"every_n_steps": 5, "max_overhead": None, **own})
    loader = DataLoader(TensorDataset(inputs() if x is None else x), batch_size=8, shuffle=True)
    record = Record()
    with Lines(record):
        trainer(folder, callbacks=[monitor], **settings).fit(module, loader)
    said = [text for _, text in record.lines if text.startswith("InputSpanMonitor")]
    series = {key: list(by_step.values()) for key, by_step in monitor.measurements.items()}
    return series, said


MONITOR = (
    "max_batches",
    "tol",
    "include",
    "exclude",
    "max_inputs",
    "loss_fn",
    "log_layers",
    "max_cost",
)


def orthogonal(weight):
    return float((weight.double() @ (torch.eye(SIZE) - plane())).norm())


@pytest.mark.parametrize(
    ("optimizer", "factor"),
    [
        (partial(torch.optim.SGD, lr=0.1), 1.0),
        (partial(torch.optim.SGD, lr=0.1, momentum=0.9, nesterov=True), 1.0),
        (partial(torch.optim.SGD, lr=0.1, weight_decay=0.05), 0.995),
    ],
)
@pytest.mark.usefixtures("verbose")
@pytest.mark.oracle
def test_sgd_leaves_the_orthogonal_part_to_weight_decay(tmp_path, optimizer, factor):
    module = Net(optimizer=optimizer)
    begin = orthogonal(module.net[0].weight.detach())
    series, (first, last) = fit(tmp_path, module)
    assert series["input_span/rank/net.0.weight"] == [RANK] * 4
    # Looks at steps 0, 5, 10 and, at the end, 14.
    expected = [begin * factor**step for step in (0, 5, 10, 14)]
    assert series["input_span/orthogonal_norm/net.0.weight"] == pytest.approx(expected, rel=1e-6)
    whole = float(module.net[0].weight.detach().norm())
    ratio = series["input_span/orthogonal_ratio/net.0.weight"][-1]
    assert ratio == pytest.approx(expected[-1] / whole, rel=1e-5)
    assert "spans of the inputs of 1 layer, from up to 7 batches" in first
    assert "the inputs of net.0.weight span 5 of 12 directions" in last
    assert f"norm {begin:.4g} at step 0 and {expected[-1]:.4g} at step 14" in last


def test_a_single_look_is_not_compared_with_itself(tmp_path):
    monitor = InputSpanMonitor(every_n_steps=5)
    running, module = trainer(tmp_path, callbacks=[monitor]), Net()
    running.fit(module, DataLoader(TensorDataset(inputs()), batch_size=8))
    del monitor.looks[1:]
    last = full_text(monitor.compute_findings(running, module))
    assert re.search(r"orthogonal to them had the norm [\d.]+ at step 0, ", last), last


def test_adam_changes_the_orthogonal_part(tmp_path):
    series, _ = fit(tmp_path, Net(optimizer=partial(torch.optim.Adam, lr=0.01)))
    norms = series["input_span/orthogonal_norm/net.0.weight"]
    assert abs(norms[-1] / norms[0] - 1) > 1e-3


def test_hidden_layers_are_measured_with_their_own_inputs(tmp_path):
    layers = (
        partial(nn.Linear, SIZE, 8),
        nn.ReLU,
        partial(nn.Linear, 8, 6),
        partial(nn.Linear, 6, 3),
    )
    module = Net(*layers, optimizer=partial(torch.optim.SGD, lr=0.0))
    with torch.no_grad():
        module.net[0].bias[2] = -100.0  # a dead unit: its column of the next weight is out of reach
    series, _ = fit(tmp_path, module)
    weight = module.net[2].weight.detach()
    name = "net.2.weight"
    assert series[f"input_span/rank/{name}"][0] == 7
    expected = float(weight[:, 2].norm())
    assert series[f"input_span/orthogonal_norm/{name}"][0] == pytest.approx(expected, rel=1e-6)
    assert series["input_span/rank"][0] == pytest.approx((RANK + 7 + 6) / 3)


def test_groups_of_a_convolution_count_together(tmp_path):
    module = Net(partial(nn.Conv1d, 4, 6, 2, groups=2), optimizer=partial(torch.optim.SGD, lr=0.0))
    x = torch.randn(ROWS, 4, 3, generator=torch.Generator().manual_seed(0))
    x[:, 1] = x[:, 0]
    module.training_step = lambda batch, batch_idx: module.net(batch[0]).square().mean()
    series, (_, last) = fit(tmp_path, module, x)
    # Two of the four directions of the first group are there, and all four of the second.
    assert series["input_span/rank/net.0.weight"][0] == 6
    weight = module.net[0].weight.detach()
    difference = weight[:3, 0] - weight[:3, 1]
    expected = float(difference.norm()) / math.sqrt(2)
    found = series["input_span/orthogonal_norm/net.0.weight"][0]
    assert found == pytest.approx(expected, rel=1e-6)
    assert "span 6 of 8 directions" in last
    series, _ = fit(tmp_path, module, x, exclude=["*.group0"])
    assert series["input_span/rank/net.0.weight"][0] == 4


class Reader(TensorDataset):
    """Remembers the rows that are read."""

    rows: ClassVar = []

    def __getitem__(self, row):
        self.rows.append(int(row))
        return super().__getitem__(row)


@pytest.mark.parametrize(("max_batches", "expected"), [(64, ROWS), (2, 15)])
def test_every_look_takes_the_same_rows_once(tmp_path, max_batches, expected):
    monitor = InputSpanMonitor(max_batches, every_n_epochs=1, max_overhead=None)
    loader = DataLoader(Reader(inputs()), batch_size=8, shuffle=True)
    Reader.rows.clear()
    run = trainer(tmp_path, callbacks=[monitor], max_epochs=1)
    run.fit(Net(), loader)
    looks = Reader.rows[:expected], Reader.rows[-expected:]
    assert looks[0] == looks[1]
    assert len(set(looks[0])) == expected
    assert len(Reader.rows) == ROWS + 2 * expected


def test_layers_that_are_not_called_are_not_logged(tmp_path):
    class Attention(Net):
        def __init__(self):
            super().__init__(partial(nn.Linear, SIZE, SIZE))
            self.attention = nn.MultiheadAttention(SIZE, 2, batch_first=True)

        def training_step(self, batch, batch_idx):
            hidden = self.net(batch[0])[:, None]
            return self.attention(hidden, hidden, hidden)[0].square().mean()

    # Attention reads the weight of its output layer without calling it.
    series, (first, _) = fit(tmp_path, Attention())
    assert "of 1 layer," in first
    assert {key for key in series if key.count("/") == 2} == {
        f"input_span/{quantity}/net.0.weight"
        for quantity in ("rank", "orthogonal_norm", "orthogonal_ratio")
    }


def test_large_layers_are_left_out_with_a_warning(tmp_path):
    layers = partial(nn.Linear, SIZE, 8), partial(nn.Linear, 8, 3)
    with pytest.warns(
        UserWarning, match=r"skips 1 of 2 layers with more.*`net\.0\.weight` with 12"
    ):
        series, _ = fit(tmp_path, Net(*layers), max_inputs=8)
    assert not any("net.0" in key for key in series)
    with (
        pytest.warns(UserWarning, match="skips 2 of 2 layers with more"),
        pytest.raises(ValueError, match=r"^Expected `include`.* at least one linear layer"),
    ):
        fit(tmp_path, Net(*layers), max_inputs=4)


def test_layers_with_fewer_samples_than_inputs_are_skipped(tmp_path):
    with pytest.warns(UserWarning, match="skips 1 of 1 layers: 1 with fewer samples than inputs"):
        series, (_, last) = fit(tmp_path, Net(), max_batches=1)
    assert not series
    assert "all layers were skipped" in last
    series, _ = fit(tmp_path, Net(), inputs()[:3])  # the span of a whole data set is a result
    assert series["input_span/rank"][0] == 3


def test_max_cost_bounds_the_operations_and_keeps_the_span(tmp_path, monkeypatch):
    monkeypatch.setattr(input_span_plan, "FREE_OPERATIONS", 0)
    module = Net(partial(nn.Conv2d, 3, 16, 3), nn.ReLU, partial(nn.Conv2d, 16, 4, 3))
    module.training_step = lambda batch, batch_idx: module.net(batch[0]).square().mean()
    grey = torch.randn(512, 1, 16, 16).expand(-1, 3, -1, -1)
    with FlopCounterMode(display=False) as step:
        module.training_step([grey[:8]], 0).backward()
    gram = {torch.ops.aten.baddbmm_: lambda _, a, b, **__: 2 * math.prod(a) * b[-1]}
    with (
        pytest.warns(UserWarning, match="skips 1 of 2 layers: 1 for time or memory"),
        FlopCounterMode(display=False, custom_mapping=gram) as run,
    ):
        series, _ = fit(tmp_path, module, grey, max_steps=1)
    assert run.get_total_flops() <= (1 + 2 * 20) * step.get_total_flops()
    assert series["input_span/rank"] == [9, 9]
    series, _ = fit(tmp_path, module, grey[:64], max_steps=1, max_cost=None)
    assert "input_span/rank/net.2.weight" in series


def test_gram_matrices_take_no_more_memory_than_the_model():
    layers = [input_span_plan.LayerSize(1, inputs, 10**4) for inputs in (4608, 147, 1152, 2304)]
    settings = {"max_batches": 8, "epoch_batches": 100, "num_ranks": 1, "forward": 1e15}
    plan = input_span_plan.plan_spans(layers, **settings, max_steps=20, model_bytes=1e8)
    assert plan.fractions == {1: 1.0, 2: 1.0}


@pytest.mark.parametrize(("lora_rank", "name", "num"), [(None, "", 9), (2, "lora_A.default.", 4)])
def test_the_trainable_layers_of_gpt2_are_measured(tmp_path, lora_rank, name, num):
    monitor = InputSpanMonitor(tol=1e-10)
    trainer(tmp_path, callbacks=[monitor], max_steps=1).fit(CausalLM(tiny_gpt2(lora_rank)))
    first = monitor.looks[0]["layers"]
    assert len(first) == num
    assert torch.tensor(list(first.values())).isfinite().all()
    # A new LayerNorm removes one of the 16 directions: the mean.
    assert [row[0] for key, row in first.items() if key.endswith(f"c_attn.{name}weight")] == [
        15,
        15,
    ]


@pytest.mark.usefixtures("verbose")
def test_manual_optimization_needs_a_loss_function(tmp_path):
    class Manual(Net):
        automatic_optimization = False

        def training_step(self, batch, batch_idx):
            self.manual_backward(super().training_step(batch, batch_idx))
            self.optimizers().step()

    series, (first, last) = fit(tmp_path, Manual())
    assert series == {}
    assert "nothing can be measured, because manual optimization requires `loss_fn`" in first
    assert "was idle, because manual optimization requires" in last
    series, _ = fit(tmp_path, Manual(), loss_fn=lambda module, batch: module.net(batch[0]).sum())
    assert series["input_span/rank"][0] == RANK


def test_inputs_that_are_not_finite(tmp_path):
    x = inputs()
    x[3, 4] = math.nan
    _, (_, last) = fit(tmp_path, Net(), x)
    assert "no input was finite at step 14" in last


@pytest.mark.ranks
def test_ranks_share_the_work(tmp_path):
    layers = partial(nn.Linear, SIZE, 8), nn.Tanh, partial(nn.Linear, 8, 3)
    optimizer = partial(torch.optim.SGD, lr=0.0)
    alone, _ = fit(tmp_path, Net(*layers, optimizer=optimizer))

    class Checked(Net):
        def on_train_end(self):
            found = {key: float(value) for key, value in self.trainer.callback_metrics.items()}
            assert found == pytest.approx({key: series[0] for key, series in alone.items()})

    fit(
        tmp_path,
        Checked(*layers, optimizer=optimizer),
        devices=2,
        strategy=DDPStrategy(start_method="fork"),
    )


@pytest.mark.parametrize(
    "settings", [{"max_batches": 0}, {"tol": 1.0}, {"max_inputs": 0}, {"max_cost": 0}]
)
def test_wrong_settings(settings):
    with pytest.raises(ValueError, match=f"^Expected `{next(iter(settings))}` to be"):
        InputSpanMonitor(**settings)
