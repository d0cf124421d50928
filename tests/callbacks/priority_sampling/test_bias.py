"""At its defaults, priority sampling leaves probabilities and batch statistics those of the data."""

import pytest
import torch
from lightning.pytorch import LightningModule
from support.priority_training import fit, quiet
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import PrioritySampling


def events():
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(4000, 2, generator=generator)
    return x, torch.bernoulli(torch.sigmoid(1.5 * x[:, 0] - 3.9), generator=generator).long()


class RareEvent(LightningModule):
    """A logistic regression on normalized inputs, which is stopped as by early stopping."""

    def __init__(self, normalize=lambda norm, x: norm(x)):
        super().__init__()
        torch.manual_seed(0)
        self.norm, self.layer, self.normalize = nn.BatchNorm1d(2), nn.Linear(2, 2), normalize

    def training_step(self, batch):
        self.trainer.should_stop = self.global_step == 149
        return cross_entropy(self.layer(self.normalize(self.norm, batch[0])), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, 0.9)


def train(folder, callback, module, **settings):
    data = DataLoader(TensorDataset(*events()), 200, shuffle=True)
    return fit(folder, callback, module, data, watch=False, **{"max_epochs": -1, **settings})


@pytest.mark.parametrize(("settings", "is_biased"), [({}, False), ({"beta": 0.5}, True)])
def test_only_an_explicit_beta_biases_a_run_of_unknown_length(tmp_path, settings, is_biased):
    train(tmp_path, callback := quiet(**settings), module := RareEvent())
    x, y = events()
    rate = module.layer(module.norm.eval()(x)).softmax(1)[:, 1].mean()
    assert (abs(rate / y.float().mean() - 1) > 0.15) == is_biased
    assert ((module.norm.running_mean - x.mean(0)).abs().max() > 0.1) == is_biased
    assert "batch statistics" not in callback.findings[0].summary


UNWEIGHTED = {
    "two views": lambda norm, x: norm(torch.cat([x, x]))[: len(x)],
    "checkpointed": lambda norm, x: checkpoint(norm, x, use_reentrant=False),
    "reentrant": lambda norm, x: checkpoint(norm, x.clone().requires_grad_(), use_reentrant=True),
    "reversed": lambda norm, x: norm(x.flip(0)).flip(0),
}


@pytest.mark.parametrize("normalize", UNWEIGHTED.values(), ids=UNWEIGHTED)
def test_statistics_that_cannot_be_weighted_are_named_and_the_rate_is_right(tmp_path, normalize):
    train(tmp_path, callback := quiet(), module := RareEvent(normalize))
    x, y = events()
    rate = module.layer(module.norm.eval()(x)).softmax(1)[:, 1].mean()
    assert rate.item() == pytest.approx(y.float().mean().item(), rel=0.15)
    assert "batch statistics of `norm` describe the drawn samples" in callback.findings[0].summary


@pytest.mark.parametrize(
    ("settings", "expected"),
    [({}, (1, 0.5)), ({"beta": 0.5}, (0.5, 0.3)), ({"uniform_mix": 0.4}, (1, 0.4))],
)
def test_the_uniform_mix_follows_beta(settings, expected):
    callback = PrioritySampling(**settings)
    assert (callback.beta, callback.settings["uniform_mix"]) == expected


class CountsStepsEarly(RareEvent):
    def setup(self, stage):
        assert (
            self.trainer.estimated_stepping_batches
        )  # makes the sampler before the checkpoint is read


@pytest.mark.parametrize("kind", [RareEvent, CountsStepsEarly])
@pytest.mark.parametrize("settings", [{}, {"beta": 0.5}])
def test_a_resumed_run_keeps_the_choices_of_its_checkpoint(tmp_path, kind, settings):
    whole, _, _ = train(tmp_path, quiet(**settings), RareEvent(), max_epochs=3)
    _, _, first = train(tmp_path, quiet(**settings), RareEvent(), max_epochs=2)
    first.save_checkpoint(file := tmp_path / "middle.ckpt")
    resumed, _, _ = train(tmp_path, callback := quiet(), kind(), max_epochs=3, ckpt_path=file)
    torch.testing.assert_close(resumed.state_dict(), whole.state_dict(), rtol=0, atol=0)
    train(tmp_path, callback, RareEvent(), max_epochs=2)
    assert callback.beta == 1
