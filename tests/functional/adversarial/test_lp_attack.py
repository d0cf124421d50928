"""LpAttack against linear models, whose worst inputs have a closed form, and what it leaves as it was."""

from __future__ import annotations

import gc
import math
import weakref
from functools import partial

import pytest
import torch
from support.watching import assert_equal, snapshot
from torch.nn.functional import cross_entropy, mse_loss, softplus

from lightning_sgd import LpAttack, NoEffectWarning
from lightning_sgd.functional.adversarial.lp_attack import perturbation_set

WEIGHTS = torch.tensor([3.0, 4.0])


def logistic(weights=WEIGHTS):
    """Two classes whose logits differ by ⟨w, x⟩; class 1 is the positive one."""
    model = torch.nn.Linear(len(weights), 2, bias=False)
    model.weight.data.copy_(torch.stack([torch.zeros_like(weights), weights]))
    return model


POSITIVE = torch.tensor([1])


@pytest.mark.parametrize(
    ("norm", "worst", "loss"),
    [("l2", (0.7, 0.6), 0.01104774), ("linf", (0.5, 0.5), 0.02975042)],
)
@pytest.mark.oracle
def test_one_step_on_logistic_regression_is_the_worst_case(norm, worst, loss):
    # By hand: the margin of (1, 1) is 7, and falls by ε‖w‖ in the dual norm, to 4.5 and 3.5.
    attack = LpAttack(norm, 0.5, steps=1, step_size=0.5, random_start=False)
    found = attack(logistic(), torch.ones(1, 2), POSITIVE)
    torch.testing.assert_close(found, torch.tensor([worst]))
    losses = attack.losses(logistic(), found, POSITIVE)
    assert losses.item() == pytest.approx(loss, rel=1e-5)


@pytest.mark.parametrize(("norm", "dual"), [("l2", 2.0), ("linf", 1.0)])
@pytest.mark.parametrize("shape", [(7,), (2, 3), (1, 4, 4)])
@pytest.mark.oracle
def test_linear_models_of_any_shape_in_closed_form(norm, dual, shape):
    generator = torch.Generator().manual_seed(0)
    w = torch.randn(math.prod(shape), generator=generator)
    x = torch.randn(5, *shape, generator=generator)
    y = torch.randint(2, (5,), generator=generator)
    model = torch.nn.Sequential(torch.nn.Flatten(), logistic(w))
    # From the inputs: the longer steps from a random start only come near.
    attack = LpAttack(norm, 0.3, bounds=None, random_start=False)
    losses = attack.losses(model, attack(model, x, y), y)
    margins = (2 * y - 1) * (x.flatten(1) @ w) - 0.3 * w.norm(p=dual)
    torch.testing.assert_close(losses, softplus(-margins), rtol=1e-4, atol=1e-6)


def test_ball_and_box_together():
    # The box cuts the ball: one long step ends at (0, .5), the true worst point is (0, .9 − √.24).
    x = torch.tensor([[0.1, 0.9]])
    one = LpAttack("l2", 0.5, steps=1, step_size=0.5, random_start=False)
    found = one(logistic(), x, POSITIVE)
    torch.testing.assert_close(found, torch.tensor([[0.0, 0.5]]))
    many = LpAttack("l2", 0.5, steps=200, step_size=0.05, random_start=False)
    found = many(logistic(), x, POSITIVE)
    torch.testing.assert_close(found, torch.tensor([[0.0, 0.9 - 0.24**0.5]]), rtol=0, atol=5e-3)


def network():
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return torch.nn.Sequential(
            torch.nn.Linear(6, 32),
            torch.nn.BatchNorm1d(32),
            torch.nn.Tanh(),
            torch.nn.Dropout(0.5),
            torch.nn.Linear(32, 3),
        )


def batch(num=16):
    generator = torch.Generator().manual_seed(1)
    x = torch.rand(num, 6, generator=generator)
    return x, torch.randint(3, (num,), generator=generator)


@pytest.mark.parametrize("norm", ["linf", "l2"])
@pytest.mark.parametrize("random_start", [True, False])
def test_points_stay_in_ball_and_box_and_are_never_better_than_the_input(norm, random_start):
    (x, y), model = batch(), network().eval()
    attack = LpAttack(norm, 0.4, steps=4, step_size=0.6, random_start=random_start)
    found = attack(model, x, y)
    change = (found - x).abs().amax(1) if norm == "linf" else (found - x).norm(dim=1)
    assert change.max() <= 0.4 * (1 + 1e-6)
    assert found.min() >= 0
    assert found.max() <= 1
    assert (attack.losses(model, found, y) >= attack.losses(model, x, y)).all()


def test_restarts_never_lower_the_loss():
    (x, y), model = batch(), network().eval()
    losses = [
        attack.losses(model, attack(model, x, y), y)
        for restarts in (1, 2, 5)
        for attack in [LpAttack("linf", 0.5, steps=2, restarts=restarts)]
    ]
    assert (losses[1] >= losses[0]).all()
    assert (losses[2] >= losses[1]).all()
    assert (losses[2] > losses[0]).any()


def test_a_sample_is_attacked_as_if_it_were_alone():
    (x, y), model = batch(), network().eval()
    attack = LpAttack("l2", 0.3, steps=3, random_start=False)
    alone = torch.cat([attack(model, x[i : i + 1], y[i : i + 1]) for i in range(len(x))])
    torch.testing.assert_close(attack(model, x, y), alone)


def test_without_a_radius_inputs_come_back_bit_by_bit():
    x, y = batch()
    assert torch.equal(LpAttack("linf", 0.0)(network(), x, y), x)


@pytest.mark.parametrize(("num_values", "median"), [(2, 0.7071), (64, 0.9892)])
def test_starts_are_uniform_in_the_euclidean_ball(num_values, median):
    # A share r^D of the ball lies within radius r: the median is 2^(−1/D).
    allowed = perturbation_set(LpAttack("l2", 2.0, bounds=None), torch.zeros(20_000, num_values))
    points = allowed.random_points(torch.Generator().manual_seed(0))
    assert points.norm(dim=1).median().item() / 2 == pytest.approx(median, abs=0.01)
    assert points.mean().item() == pytest.approx(0, abs=0.01)


def test_starts_are_uniform_in_the_cube():
    allowed = perturbation_set(LpAttack("linf", 2.0, bounds=None), torch.zeros(10_000, 3))
    points = allowed.random_points(torch.Generator().manual_seed(0))
    assert points.abs().max() <= 2
    assert points.var().item() == pytest.approx(4 / 3, rel=0.03)


@pytest.mark.parametrize("mode", ["eval", "train"])
@pytest.mark.parametrize("fails", [False, True])
def test_the_model_is_left_as_it_was(mode, fails):
    (x, y), model = batch(), network()
    model[0].weight.requires_grad_(False)
    model[2].eval()
    cross_entropy(model(x), y).backward()
    before = snapshot(model)

    def loss_fn(outputs, targets):
        if fails:
            raise RuntimeError("no loss")
        return cross_entropy(outputs, targets, reduction="none")

    attack = LpAttack("linf", 0.1, steps=2, mode=mode, loss_fn=loss_fn)
    if fails:
        with pytest.raises(RuntimeError, match="no loss"):
            attack(model, x, y)
    else:
        attack(model, x, y)
    assert_equal(snapshot(model), before, "the model")


def test_the_model_is_attacked_in_evaluation_mode():
    seen = []
    model = network()
    model[3].register_forward_hook(lambda part, *_: seen.append(part.training))
    LpAttack("linf", 0.1, steps=2)(model, *batch())
    assert seen
    assert not any(seen)


def test_inputs_of_inference_mode():
    # What a validation gives a metric; gradients of such tensors are refused by torch.
    model, attack = network().eval(), LpAttack("linf", 0.1)
    expected = attack(model, *batch())
    with torch.inference_mode():
        x, y = batch()
        assert x.is_inference()
        assert torch.equal(attack(model, x, y), expected)


def test_autocast_does_not_make_it_coarser():
    model, attack = network().eval(), LpAttack("l2", 0.1)
    expected = attack(model, *batch())
    with torch.autocast("cpu", torch.bfloat16):
        assert torch.equal(attack(model, *batch()), expected)


def test_tiny_gradients_still_have_a_direction():
    # Squares of these gradients are zero in float32.
    model = logistic(WEIGHTS * 1e-25)
    attack = LpAttack("l2", 0.5, random_start=False)
    found = attack(model, torch.ones(1, 2), POSITIVE, keep_best=False)
    torch.testing.assert_close(found, torch.tensor([[0.7, 0.6]]))


def test_half_precision_models_are_searched_in_float32():
    # Steps of 1/1000 near 1 are lost in bfloat16.
    x = torch.ones(1, 2, dtype=torch.bfloat16)
    found = LpAttack("linf", 0.1, steps=200)(logistic().bfloat16(), x, POSITIVE)
    assert found.dtype == torch.bfloat16
    torch.testing.assert_close(found.float(), torch.full((1, 2), 0.9), atol=4e-3, rtol=0)


def test_targeted_attacks_lower_the_loss_of_the_target():
    attack = LpAttack("linf", 0.5, targeted=True, bounds=None)
    found = attack(logistic(), torch.ones(1, 2), torch.tensor([0]))
    torch.testing.assert_close(found, torch.full((1, 2), 0.5))


@pytest.mark.parametrize("norm", ["linf", "l2"])
def test_normalised_inputs_are_attacked_in_pixels(norm):
    mean, std = [0.2, 0.5], [0.1, 0.5]
    generator = torch.Generator().manual_seed(0)
    pixels = torch.rand(4, 2, 3, 3, generator=generator)
    y = torch.tensor([0, 1, 0, 1])
    body = torch.nn.Sequential(torch.nn.Flatten(), logistic(torch.randn(18, generator=generator)))
    plain = LpAttack(norm, 0.1, steps=3)
    normalised = LpAttack(norm, 0.1, steps=3, mean=mean, std=std)
    expected = plain(normalised.exported(body), pixels, y)
    shift, scale = (torch.tensor(each).view(2, 1, 1) for each in (mean, std))
    found = normalised(body, (pixels - shift) / scale, y) * scale + shift
    torch.testing.assert_close(found, expected, atol=1e-5, rtol=1e-5)
    assert not torch.allclose(found, pixels)


@pytest.mark.parametrize(("norm", "moved"), [("linf", 1.1), ("l2", 1 + 0.1 / 3)])
def test_a_loss_that_is_not_a_number_spoils_no_other_sample(norm, moved):
    def losses(points):
        return points.sum(1) * torch.tensor([1.0, math.nan])

    # Nine values, because long vectors take another way through the processor than short ones.
    attack = LpAttack(norm, 0.1, steps=2, bounds=None, random_start=False)
    found = attack.search(losses, torch.ones(2, 9), keep_best=False)
    expected = torch.tensor([[moved], [1.0]]).expand(2, 9)
    torch.testing.assert_close(found, expected)


def test_losses_of_torch_need_no_reduction():
    attack = LpAttack("linf", 0.5, bounds=None, loss_fn=mse_loss)
    found = attack(torch.nn.Identity(), torch.ones(2, 3), torch.zeros(2, 3))
    torch.testing.assert_close(found, torch.full((2, 3), 1.5))
    reduced = LpAttack("linf", 0.5, loss_fn=torch.nn.MSELoss())
    with pytest.raises(ValueError, match=r"one loss for each of the 2 samples.*reduction='none'"):
        reduced(torch.nn.Identity(), torch.ones(2, 3), torch.zeros(2, 3))


@pytest.mark.parametrize(
    ("model", "x", "message"),
    [
        (network(), 3 * torch.ones(2, 6), r"`inputs` to be within `bounds`, \[0, 1\], got .* 3 to"),
        (network(), torch.full((2, 6), math.nan), "got values from nan to nan"),
        (network(), torch.ones(2, 6, dtype=torch.long), "Attack embeddings instead of tokens"),
        (lambda x: x.detach(), torch.ones(2, 6), "`model` to be differentiable"),
        (lambda x: {"scores": x}, torch.ones(2, 6), "returns a tensor, got a dict"),
    ],
    ids=["outside", "nan", "tokens", "detached", "dict"],
)
def test_what_cannot_be_attacked_is_refused(model, x, message):
    with pytest.raises(ValueError, match=message):
        LpAttack("linf", 0.1)(model, x, torch.tensor([0, 1]))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"norm": "l1"}, "`norm` to be one of linf, l2"),
        ({"eps": -0.1}, "`eps` to be a number ≥ 0"),
        ({"steps": 0}, "`steps` to be at least 1"),
        ({"bounds": (1.0, 0.0)}, "`bounds` to be two numbers"),
        ({"mean": [0.5]}, "`std` to be set if and only if `mean` is set"),
        ({"mean": [0.5], "std": [0.0]}, "`std` to be positive and of the same length"),
        ({"loss_fn": "mse_loss"}, "`loss_fn` to be a function, got 'mse_loss'"),
    ],
)
def test_bad_settings_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        LpAttack(**{"norm": "linf", "eps": 0.1, **settings})


@pytest.mark.parametrize("targets", [[0.3, 0.7], [[0.3], [0.7]], [[0.0, 1.0], [1.0, 1.0]]])
def test_numbers_as_targets_need_a_loss(targets):
    # Cross-entropy of a single column is 0 everywhere: nothing would be attacked, and nobody would know.
    model = torch.nn.Linear(6, torch.tensor(targets).shape[-1])
    with pytest.raises(
        ValueError,
        match=r"`targets` to be class indices or probabilities.*`loss_fn` for another task",
    ):
        LpAttack("linf", 0.1)(model, torch.ones(2, 6), torch.tensor(targets))


def test_probabilities_of_classes_are_targets():
    attack = LpAttack("linf", 0.5, bounds=None)
    found = [
        attack(logistic(), torch.ones(1, 2), y) for y in (POSITIVE, torch.tensor([[0.0, 1.0]]))
    ]
    torch.testing.assert_close(*found)


def test_a_mean_for_other_channels_is_refused():
    # It would broadcast three means to three copies of a single channel.
    attack = LpAttack("linf", 0.1, mean=[0.5] * 3, std=[0.2] * 3)
    with pytest.raises(ValueError, match="`mean` to be a list of 1, one for each channel"):
        attack(torch.nn.Flatten(), torch.ones(2, 1, 4, 4), torch.tensor([0, 1]))


def test_restarts_from_the_same_point_are_named():
    with pytest.warns(NoEffectWarning, match="`restarts`"):
        LpAttack("linf", 0.1, restarts=3, random_start=False)


def test_functions_with_a_module_bound_to_them_leave_it_as_it_was():
    model, (x, y) = network(), batch()
    before = snapshot(model)
    LpAttack("linf", 0.1)(partial(lambda module, points: module(points), model), x, y)
    LpAttack("linf", 0.1)(model.forward, x, y)
    assert_equal(snapshot(model), before, "the model")


def test_a_loss_that_is_a_method_does_not_keep_its_model_alive():
    class Model(torch.nn.Linear):
        def loss(self, outputs, targets, reduction="mean"):
            return torch.nn.functional.cross_entropy(outputs, targets, reduction=reduction)

    model = Model(3, 2)
    LpAttack("linf", 0.1, steps=1, loss_fn=model.loss)(
        model, torch.rand(4, 3), torch.ones(4).long()
    )
    reference = weakref.ref(model)
    del model
    gc.collect()
    assert reference() is None
