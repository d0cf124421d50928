"""SignProx with a list of proximal operators, against the paper's update in NumPy."""

from __future__ import annotations

import copy

import numpy as np
import pytest
import torch
from jsonargparse import ArgumentError, ArgumentParser
from lightning.pytorch import Trainer, seed_everything
from lightning.pytorch.strategies import DDPStrategy
from scipy.stats import chisquare
from support.strategy_training import FORK, Run, flat, spread
from support.training import Regression
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    NoEffectWarning,
    ProxSign,
    SignProx,
    StochasticSignStrategy,
    prox_group,
    prox_l1,
)
from lightning_sgd.cli.messages import one_line
from lightning_sgd.functional.optim.signprox import Penalty, signprox_direction
from lightning_sgd.strategies.sharded_step.sharded_step import refuse_unsuited

CENTERS = (-3.0, 0.5, 2.0)


def quadratics(calls):
    """The operators of ½‖w − c‖², which record their calls."""

    def toward(center):
        def prox(x, threshold):
            calls.append(center)
            return x.add_(threshold * center).div_(1 + threshold)  # in place, as users may

        return prox

    return [toward(center) for center in CENTERS]


@pytest.mark.parametrize("momentum", [0.0, 0.5])
@pytest.mark.parametrize("settings", [{"foreach": False}, {"foreach": True}, {}])
@pytest.mark.oracle
def test_steps_are_the_signs_of_the_mean_of_sampled_operators(settings, momentum):
    calls, generator = [], np.random.default_rng(0)
    points = [generator.normal(size=shape) for shape in ((4, 3), (5,))]
    params = [torch.nn.Parameter(torch.tensor(point)) for point in points]
    settings = settings | {"num_sampled": 2, "momentum": momentum, "clamp_at_zero": False}
    optimizer, averages = SignProx(params, 0.1, quadratics(calls), 0.7, **settings), {}
    for _ in range(20):
        for param in params:
            param.grad = torch.tensor(generator.normal(size=param.shape))
        calls.clear()
        optimizer.step()
        assert calls == calls[:2] * 2
        for index, (w, param) in enumerate(zip(points, params, strict=True)):
            g = param.grad.numpy()
            g = averages[index] = momentum * averages.get(index, g) + (1 - momentum) * g
            mean = np.mean([(w - 0.1 * g + 0.07 * c) / 1.07 for c in calls[:2]], axis=0)
            w -= 0.1 * np.sign(w - mean)
            np.testing.assert_allclose(param.detach(), w, atol=1e-12)


def test_draws_are_uniform_and_independent():
    calls, w = [], torch.zeros(1)
    w.grad, optimizer = torch.ones(1), SignProx([w], 0.1, quadratics(calls))
    for _ in range(1800):
        optimizer.step()
    _, counts = np.unique(np.reshape(calls, (-1, 2)), axis=0, return_counts=True)
    assert len(counts) == 9
    assert chisquare(counts).pvalue > 0.01


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_steps_far_below_the_spacing_of_the_weights_keep_their_signs(dtype):
    # The direction is that of g + λ, and γλ = 1e-10.
    w = torch.full((2,), 1e-1, dtype=dtype)
    grad, penalty = torch.tensor([-0.5e-4, -2e-4], dtype=dtype), Penalty([prox_l1], 1e-4)
    assert signprox_direction(w, grad, 1e-6, penalty).tolist() == [1, -1]


def test_a_projection_stops_at_its_bound_and_hides_no_infinity():
    w = torch.tensor([0.3, 0.3, 0.3])
    w.grad = torch.tensor([-0.7, 0.7, -torch.inf])
    SignProx([w], 0.1, [lambda x, _: x.clamp(max=float(torch.tensor(0.3)))], 0.0).step()
    torch.testing.assert_close(w, torch.tensor([0.3, 0.2, torch.nan]), equal_nan=True)


def test_an_operator_gets_whole_parameters_on_a_device(monkeypatch):
    monkeypatch.setattr(torch.Tensor, "is_cpu", False)
    monkeypatch.setattr("lightning_sgd.functional.optim.kernels.CHUNK", 4)
    shapes, params = [], [torch.ones(5, 3), torch.ones(1), torch.ones(2)]
    for param in params:
        param.grad = torch.ones_like(param)
    SignProx(params, 0.1, [lambda x, _: shapes.append(x.shape) or x]).step()
    assert shapes == [param.shape for param in params]


def with_operators(params):
    return SignProx(params, 0.01, quadratics([]), 1.0)


def test_a_checkpoint_holds_no_function_and_resumes_the_draws(tmp_path):
    generator = torch.Generator().manual_seed(0)
    samples = TensorDataset(*(torch.randn(20, size, generator=generator) for size in (4, 1)))
    batches = DataLoader(samples, 2)

    def fit(max_epochs, resume=None):
        trainer = Trainer(accelerator="cpu", devices=1, max_epochs=max_epochs, barebones=True)
        trainer.fit(Regression(with_operators), batches, ckpt_path=resume)
        return trainer

    fit(1).save_checkpoint(tmp_path / "middle.ckpt")
    saved = torch.load(tmp_path / "middle.ckpt", weights_only=True)
    assert saved["optimizer_states"][0]["param_groups"][0]["regularizer"] == 3
    through, resumed = fit(2), fit(2, tmp_path / "middle.ckpt")
    assert torch.equal(flat(through.lightning_module), flat(resumed.lightning_module))


@pytest.mark.parametrize(
    ("saved", "own", "message"),
    [
        ([prox_l1] * 2, [prox_l1], "a list of 2 operators"),
        ([prox_l1] * 2, "l1", "a list of 2 operators"),
        ("group", [prox_l1], "'group'"),
    ],
)
def test_a_state_of_another_regularizer_is_rejected(saved, own, message):
    first, second = (SignProx([torch.ones(1)], regularizer=each) for each in (saved, own))
    state = first.state_dict()
    unchanged = copy.deepcopy(state)
    with pytest.raises(ValueError, match=f"`regularizer` to be {message}, as in the loaded state"):
        second.load_state_dict(state)
    first.load_state_dict(state)
    assert (state, first.param_groups[0]["regularizer"]) == (unchanged, saved)


@pytest.mark.ranks
def test_ranks_with_different_seeds_draw_the_same(tmp_path):
    class Reseeded(Regression):
        def on_train_start(self):
            seed_everything(self.global_rank, verbose=False)

    run = Run(tmp_path, DDPStrategy(**FORK), Reseeded(with_operators))
    assert spread(run.trace[-1]) == 0.0


@pytest.mark.ranks
def test_one_voter_takes_the_steps_of_the_optimizer(tmp_path):
    strategy = StochasticSignStrategy(ProxSign(quadratics([]), 1.0), **FORK)
    plain = Regression(lambda params: torch.optim.SGD(params, 0.01))
    voted = Run(tmp_path / "voted", strategy, plain, ranks=1)
    alone = Run(tmp_path / "alone", DDPStrategy(**FORK), Regression(with_operators), ranks=1)
    torch.testing.assert_close(voted.trace[-1][0], alone.trace[-1][0])


def unannotated(x, threshold):
    return x


def test_a_config_names_operators_by_their_import_paths():
    parser = ArgumentParser(exit_on_error=False)
    parser.add_class_arguments(SignProx, "optimizer", skip={"params"})
    config = f"optimizer: {{regularizer: [lightning_sgd.prox_group, {__name__}.unannotated]}}"
    again = parser.parse_string(parser.dump(parser.parse_string(config)))
    assert again.optimizer.regularizer == [prox_group, unannotated]
    with pytest.raises(ArgumentError) as error:
        parser.parse_args(["--optimizer.regularizer=[lightning_sgd.prox_tv]"])
    assert "has no attribute 'prox_tv'" in one_line(str(error.value), [], "fit")


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"regularizer": []}, "`regularizer` to be a name, or a list of functions"),
        ({"regularizer": ["l1", "group"]}, "`regularizer` to be a name, or a list of functions"),
        ({"regularizer": prox_l1}, "Or pass a list of proximal operators"),
        ({"regularizer": [prox_l1], "num_sampled": 0}, "`num_sampled` to be"),
        ({"regularizer": [lambda x, _: x[0]]}, r"torch.float64 tensor of shape \(2, 2\)"),
        ({"regularizer": [lambda x, _: x.float()]}, r"torch.float64 tensor of shape \(2, 2\)"),
    ],
)
def test_impossible_operators_are_rejected(settings, message):
    w = torch.ones(2, 2)
    w.grad = torch.ones(2, 2)
    with pytest.raises(ValueError, match=message):
        SignProx([w], **settings).step()
    assert (w == 1).all()


def test_sampling_needs_a_list_and_a_list_needs_whole_parameters():
    with pytest.warns(NoEffectWarning, match="`num_sampled` has no effect"):
        SignProx([torch.ones(1)], num_sampled=2)
    with pytest.raises(ValueError, match="got SignProx"):
        refuse_unsuited([SignProx([torch.ones(1)], regularizer=[prox_l1])])
