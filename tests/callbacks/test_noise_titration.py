"""TitrationMonitor against the function on the same samples, over loaders and ranks; what it says and refuses."""

from __future__ import annotations

import json
import logging
import math

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.loggers import CSVLogger
from support.sentences import Log, check_sentence
from support.strategy_training import ddp
from support.training import trainer
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, TensorDataset

from lightning_sgd import TitrationMonitor, titration_curve


def samples(num=100):
    x = torch.randn(num, 6, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x[:, :3].argmax(dim=1))


class Linear(LightningModule):
    """Never changes, so that trainings on different numbers of ranks can be compared."""

    def __init__(self):
        super().__init__()
        weight = 3 * torch.randn(3, 6, generator=torch.Generator().manual_seed(1))
        self.weight = torch.nn.Parameter(weight)

    def forward(self, x):
        return x @ self.weight.T

    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch):
        pass

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)


def watch(**settings):
    defaults = {"num_probes": 100, "max_overhead": None, "save_figure": False}
    return TitrationMonitor(**{**defaults, **settings})


def fit(tmp_path, monitor, loader=None, module=None, **settings):
    loader = DataLoader(samples(), 10) if loader is None else loader
    run = trainer(tmp_path, callbacks=[monitor], max_epochs=1, **settings)
    run.fit(module or Linear(), DataLoader(samples(), 10), loader)
    return {key: float(value) for key, value in run.callback_metrics.items()}


def test_it_measures_what_the_function_does(tmp_path):
    found = fit(tmp_path, watch())
    rows = torch.randperm(100, generator=torch.Generator().manual_seed(0))
    curve = titration_curve(Linear(), samples().tensors[0][rows])
    assert found["titration/area"] == pytest.approx(curve.area)
    assert found["titration/concentration"] == pytest.approx(curve.concentration)
    assert found["titration/top_class"] == curve.top_class
    assert found["titration/joint/0.5"] == pytest.approx(curve.joint[2])


@pytest.mark.ranks
def test_batches_workers_and_ranks_do_not_matter(tmp_path):
    expected = fit(tmp_path, watch())
    other = DataLoader(samples(), 33, num_workers=2, persistent_workers=True)
    assert fit(tmp_path, watch(), other) == expected
    assert fit(tmp_path, watch(), strategy=ddp(), devices=2) == expected


def test_it_looks_before_the_first_validation(tmp_path):
    # As after a resume, where there is no sanity check.
    expected = fit(tmp_path, watch())
    later = {"check_val_every_n_epoch": 2, "num_sanity_val_steps": 0}
    assert fit(tmp_path, watch(), **later) == expected


def test_inputs_may_be_noise_and_logits_come_from_a_function(tmp_path):
    def negative(module, x):
        assert x.amin(dim=0).ge(-20).all()
        return -module(x)

    first, second = watch(probes="noise"), watch(probes="noise", logits_fn=negative)
    fit(tmp_path, first)
    fit(tmp_path, second)
    assert first.curve != second.curve
    assert first.state_key != second.state_key


class Stream(IterableDataset):
    def __iter__(self):
        return iter(samples())


@pytest.mark.parametrize(
    ("loader", "reason"),
    [
        (DataLoader(Stream(), 10), "data set is iterable"),
        (DataLoader(samples(), 10, sampler=SubsetRandomSampler(range(9))), "chooses or prepares"),
    ],
)
@pytest.mark.usefixtures("verbose")
def test_samples_that_cannot_be_drawn_are_no_error(tmp_path, caplog, loader, reason):
    with caplog.at_level(logging.INFO):
        assert "titration/area" not in fit(tmp_path, watch(), loader)
    messages = [record.message for record in caplog.records]
    first, last = (text for text in messages if text.startswith("TitrationMonitor: "))
    assert "nothing can be measured, because the validation" in first
    assert reason in first
    assert reason in last


def test_a_model_that_is_never_sure_names_no_class(tmp_path, caplog):
    module = Linear()
    module.weight.data.mul_(1e-3)
    monitor = watch()
    with caplog.at_level(logging.INFO):
        found = fit(tmp_path, monitor, module=module)
    assert math.isnan(found["titration/top_class"])
    assert "0 predictions under strong noise are confident, too few to name a class" in caplog.text


def test_the_end_message_agrees_with_the_log(tmp_path):
    fit(tmp_path, watch(), logger=CSVLogger(tmp_path, name="", version=""), log_every_n_steps=1)
    findings = json.loads((tmp_path / "findings.json").read_text())
    said = findings["plugins"]["TitrationMonitor"]["end"]
    assert "of the confident predictions are class" in said
    check_sentence("TitrationMonitor", said, Log(tmp_path / "metrics.csv", 10))


def test_tokens_are_refused_only_with_a_function_for_them(tmp_path):
    tokens = DataLoader(TensorDataset(torch.zeros(10, 3, dtype=torch.int64)), 5)
    reason = "batches with floating-point inputs, got batches without"
    with pytest.warns(UserWarning, match=reason):
        fit(tmp_path, watch(), tokens)
    with pytest.raises(ValueError, match=reason):
        fit(tmp_path, watch(logits_fn=lambda module, x: module(x)), tokens)


def test_the_figure_shows_the_curves(tmp_path):
    monitor = watch(sigmas=[0.0, 1.0, 2.0])
    with pytest.raises(RuntimeError, match="No measurements recorded"):
        monitor.plot()
    fit(tmp_path, monitor)
    left, right = monitor.plot().axes
    assert [list(line.get_ydata()) for line in left.lines][-1] == list(monitor.curve.joint)
    assert [bar.get_height() for bar in right.patches] == list(monitor.curve.classes)
