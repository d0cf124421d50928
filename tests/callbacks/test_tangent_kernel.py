"""TangentKernelMonitor on linear models, whose kernel stays the same, so that every outlook has to come true."""

from __future__ import annotations

import json
import logging
from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.loggers import CSVLogger
from support.sentences import Log, check_sentence
from support.training import trainer
from torch.utils.data import DataLoader, IterableDataset, SubsetRandomSampler, TensorDataset

from lightning_sgd import TangentKernelMonitor
from lightning_sgd.callbacks.tangent_kernel_monitor import samples as samples_of_looks

SGD = partial(torch.optim.SGD, lr=0.2)


def samples(num=24):
    generator = torch.Generator().manual_seed(0)
    return torch.randn(num, 6, generator=generator), torch.randn(num, 2, generator=generator)


class Linear(LightningModule):
    """A linear model with the mean squared error, trained on all samples at once."""

    def __init__(self, make=SGD):
        super().__init__()
        self.make = make
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.layer = torch.nn.Linear(6, 2)

    def forward(self, x):
        return self.layer(x)

    def training_step(self, batch):
        return torch.nn.functional.mse_loss(self(batch[0]), batch[1])

    def configure_optimizers(self):
        return self.make(self.parameters())


def watch(**settings):
    defaults = {"num_samples": 24, "every_n_steps": 5, "max_overhead": None, "save_figure": False}
    return TangentKernelMonitor(**{**defaults, **settings})


def fit(tmp_path, monitor, module=None, data=None, num_steps=20, num_epochs=None, **settings):
    data = DataLoader(TensorDataset(*samples()), batch_size=24) if data is None else data
    logger = CSVLogger(tmp_path, name="", version="")
    run = trainer(
        tmp_path,
        callbacks=[monitor],
        max_epochs=num_epochs or -1,
        max_steps=-1 if num_epochs else num_steps,
        logger=logger,
        log_every_n_steps=1,
        **settings,
    )
    run.fit(module or Linear(), data)
    return Log(tmp_path / "metrics.csv", num_steps).series


def error_of(module):
    x, y = samples()
    with torch.no_grad():
        return torch.nn.functional.mse_loss(module(x), y).item()


def two_rates(params):
    weight, bias = params
    return torch.optim.SGD([{"params": [weight], "lr": 0.05}, {"params": [bias], "lr": 0.4}])


class TwoOptimizers(Linear):
    """Weight and bias have an optimizer each, which both step for every batch."""

    automatic_optimization = False

    def training_step(self, batch):
        both = self.optimizers()
        for optimizer in both:
            optimizer.zero_grad()
        self.manual_backward(super().training_step(batch))
        for optimizer in both:
            optimizer.step()

    def configure_optimizers(self):
        return [self.make([param]) for param in self.parameters()]


@pytest.mark.parametrize(
    "module", [Linear(), Linear(two_rates), TwoOptimizers()], ids=["one rate", "two", "optimizers"]
)
def test_the_outlook_of_a_linear_model_comes_true(tmp_path, module):
    begin = error_of(module)
    found = fit(tmp_path, watch(every_n_epochs=5, every_n_steps=None), module, num_epochs=20)
    found = {key.removeprefix("tangent_kernel/"): values for key, values in found.items()}
    assert found["residual"][0] == pytest.approx(begin, rel=1e-5)
    assert found["residual"][-1] == pytest.approx(error_of(module), rel=1e-5)
    assert len(found["left"]) == 4
    for name in ("left_low", "left_high"):
        assert found[name] == pytest.approx(found["left"], rel=1e-4)
    shares = [1 - found["residual"][-1] / residual for residual in found["residual"]]
    assert found["learnable_low"] == pytest.approx(shares, abs=1e-4)
    assert found["learnable_high"] == pytest.approx(shares, abs=1e-4)


def test_the_curvature_is_that_of_the_loss(tmp_path):
    found = fit(tmp_path, watch(), num_steps=5)
    x = torch.cat([samples()[0], torch.ones(24, 1)], dim=1).double()
    # The mean over two outputs has half the curvature of the squared error of one.
    expected = float(torch.linalg.eigvalsh(x.T @ x / 24)[-1])
    assert found["tangent_kernel/lambda_max"][0] == pytest.approx(expected, rel=1e-4)
    assert found["tangent_kernel/stability"][0] == pytest.approx(0.2 * expected, rel=1e-4)


class OfClasses(Linear):
    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self(batch[0]), batch[1])


class OfTwoClasses(Linear):
    """One output for the odds of a class, as for a sigmoid."""

    def forward(self, x):
        return self.layer(x)[:, 0]

    def training_step(self, batch):
        loss = torch.nn.functional.binary_cross_entropy_with_logits
        return loss(self(batch[0]), batch[1].float())


class OfWords(Linear):
    """Three words in, a label for most of them out, in the form that libraries for texts have."""

    def __init__(self, make):
        super().__init__(make)
        self.layer = torch.nn.Embedding.from_pretrained(torch.eye(5, 4), freeze=False)

    def forward(self, input_ids):
        return {"logits": self.layer(input_ids)}

    def training_step(self, batch):
        logits = self(batch["input_ids"])["logits"]
        return torch.nn.functional.cross_entropy(logits.flatten(0, 1), batch["labels"].flatten())


def words():
    x = torch.arange(72).reshape(24, 3)
    labels = torch.where(x % 7 == 0, -100, x % 3)
    return [{"input_ids": a, "labels": b, "id": str(b)} for a, b in zip(x % 5, labels, strict=True)]


@pytest.mark.parametrize(
    ("kind", "rows"),
    [
        (OfClasses, TensorDataset(samples()[0], samples()[1].argmax(dim=1))),
        (OfTwoClasses, TensorDataset(samples()[0], (samples()[1][:, 0] > 0).float())),
        (OfWords, words()),
    ],
)
def test_cross_entropy_is_predicted_while_steps_are_small(tmp_path, kind, rows):
    module = kind(partial(torch.optim.SGD, lr=1e-3))
    found = fit(tmp_path, watch(), module, DataLoader(rows, batch_size=24))
    gone = [1 - share for share in found["tangent_kernel/left"]]
    expected = [1 - share for share in found["tangent_kernel/left_low"]]
    assert gone == pytest.approx(expected, rel=0.02)
    assert min(gone) > 1e-5


def test_a_linear_model_keeps_its_kernel(tmp_path):
    found = fit(tmp_path, watch(log_change=True), num_steps=5)
    assert found["tangent_kernel/drift"] == pytest.approx([0, 0], abs=1e-5)
    assert found["tangent_kernel/overlap"] == pytest.approx([1, 1], abs=1e-3)


@pytest.mark.usefixtures("verbose")
def test_another_optimizer_has_an_outlook_with_lr_only(tmp_path, caplog):
    module = Linear(torch.optim.Adam)
    with caplog.at_level(logging.INFO):
        found = fit(tmp_path / "without", watch(), module)
    assert "tangent_kernel/lambda_max" in found
    assert "tangent_kernel/stability" not in found
    said = [text for text in caplog.messages if text.startswith("TangentKernelMonitor")]
    assert all("because the step of Adam is not along the gradient" in text for text in said)
    found = fit(tmp_path / "with", watch(lr=0.1), Linear(torch.optim.Adam))
    assert 0 < found["tangent_kernel/learnable_low"][0] < 1


def test_a_step_that_is_too_large_is_seen(tmp_path, caplog):
    with caplog.at_level(logging.INFO):
        found = fit(tmp_path, watch(), Linear(partial(torch.optim.SGD, lr=1.5)), num_steps=5)
    assert found["tangent_kernel/stability"][0] > 2
    assert found["tangent_kernel/learnable_high"][0] < -1
    assert "above 2 the error grows" in caplog.text


def test_inputs_are_found_by_their_names(tmp_path):
    class Named(Linear):
        def training_step(self, batch):
            return super().training_step((batch["x"], batch["y"]))

    x, y = samples()
    rows = [{"x": a, "y": b, "more": a} for a, b in zip(x, y, strict=True)]
    monitor = watch(input_key="x", target_key="y")
    named = fit(tmp_path / "named", monitor, Named(), DataLoader(rows, batch_size=24))
    assert named == fit(tmp_path / "pairs", watch())


class Stream(IterableDataset):
    def __iter__(self):
        return zip(*samples(), strict=True)


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (lambda: DataLoader(Stream(), 24), "pass a single `DataLoader` over a map-style data set"),
        (
            lambda: DataLoader(TensorDataset(*samples()), 9, sampler=SubsetRandomSampler(range(9))),
            "chooses or prepares its samples itself",
        ),
    ],
)
@pytest.mark.usefixtures("verbose")
def test_samples_that_cannot_be_drawn_are_no_error(tmp_path, caplog, data, reason):
    with caplog.at_level(logging.INFO):
        trainer(tmp_path, callbacks=[watch()], max_steps=2).fit(Linear(), data())
    said = [text for text in caplog.messages if text.startswith("TangentKernelMonitor")]
    assert len(said) == 2
    assert all(reason in text for text in said)


@pytest.mark.usefixtures("verbose")
def test_memory_is_bounded(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(samples_of_looks, "MAX_OUTPUTS", 7)
    with caplog.at_level(logging.INFO):
        fit(tmp_path / "3", watch(), num_steps=5)
        assert "if there were only these 3 of 24 samples" in caplog.text
        monkeypatch.setattr(samples_of_looks, "MAX_OUTPUTS", 1)
        fit(tmp_path / "none", watch(), num_steps=5)
    assert "nothing can be measured, because a single sample has more than" in caplog.text


def test_the_end_message_agrees_with_the_log(tmp_path):
    fit(tmp_path, watch())
    findings = json.loads((tmp_path / "findings.json").read_text())
    said = findings["plugins"]["TangentKernelMonitor"]["end"]
    assert "20 more steps would learn" in said
    check_sentence("TangentKernelMonitor", said, Log(tmp_path / "metrics.csv", 20))


def test_the_figure_shows_outlooks_and_outcomes(tmp_path):
    monitor = watch()
    with pytest.raises(RuntimeError, match="No measurements recorded"):
        monitor.plot()
    found = fit(tmp_path, monitor)
    future, past = monitor.plot().axes
    assert [line.get_label() for line in future.lines[:2]] == ["from step 0", "from step 20"]
    # What is left in the end of the first outlook's 20 steps.
    first = future.lines[0]
    at = abs(first.get_xdata() - 20).argmin()
    share = found["tangent_kernel/residual"][-1] / found["tangent_kernel/residual"][0]
    assert first.get_ydata()[at] == pytest.approx(share, rel=0.02)
    assert list(past.lines[-1].get_ydata()) == pytest.approx(found["tangent_kernel/left"])
