"""SignProx against minimisation by SciPy, steps by hand, and the methods that it contains."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from scipy.optimize import minimize
from support.parameters import gradients, parameters, run

from lightning_sgd import NoEffectWarning, SignProx, prox_box, prox_group, prox_l1
from lightning_sgd.functional.optim.signprox import Penalty, signprox_direction
from lightning_sgd.strategies.sharded_step.sharded_step import refuse_unsuited

IMPLEMENTATIONS = {
    "for-loop": {"foreach": False, "fused": False},
    "foreach": {"foreach": True},
    "fused": {"fused": True},
}
INF = float("inf")
PENALTIES = {
    "l1": Penalty("l1", 0.3),
    "elastic_net": Penalty("elastic_net", 0.3, 0.5),
    "group": Penalty("group", 0.3),
    "nonnegative": Penalty("nonnegative"),
    "box": Penalty("box", bounds=(-0.2, 0.4)),
}
VALUES = {
    "l1": lambda w: 0.3 * abs(w).sum(),
    "elastic_net": lambda w: 0.3 * abs(w).sum() + 0.25 * (w**2).sum(),
    "group": lambda w: 0.3 * np.linalg.norm(w, axis=1).sum(),
}
BOUNDS = {"nonnegative": (0, None), "box": (-0.2, 0.4)}


@pytest.fixture(params=IMPLEMENTATIONS, name="implementation")
def _implementation(request):
    return IMPLEMENTATIONS[request.param]


def tensor(*numbers):
    return torch.tensor(numbers, dtype=torch.float64)


def minimizer(name, x, step):
    """What a proximal operator is by definition: argmin ½‖p − x‖² + step·r(p), found by SciPy."""
    value = VALUES.get(name, lambda w: 0.0)

    def objective(flat):
        p = flat.reshape(x.shape)
        return 0.5 * ((p - x) ** 2).sum() + step * value(p)

    # Without derivatives, as the objective has kinks.
    start, bounds = np.full(x.size, 0.1), [BOUNDS.get(name, (None, None))] * x.size
    for _ in range(5):
        found = minimize(
            objective, start, method="Powell", bounds=bounds, options={"xtol": 1e-12, "ftol": 1e-15}
        )
        start = found.x
    return start.reshape(x.shape)


@pytest.mark.parametrize(
    ("name", "prox"),
    [
        ("l1", lambda x: prox_l1(x, 0.3 * 0.7)),
        ("group", lambda x: prox_group(x, 0.3 * 0.7)),
        ("nonnegative", lambda x: prox_box(x, 0.0, None)),
        ("box", lambda x: prox_box(x, -0.2, 0.4)),
    ],
)
@pytest.mark.oracle
def test_proximal_operators_minimise_what_defines_them(name, prox):
    x = np.random.default_rng(0).normal(size=(4, 2)) * np.array([[1], [0.1], [0.4], [2]])
    np.testing.assert_allclose(prox(torch.from_numpy(x)), minimizer(name, x, 0.7), atol=2e-6)


@pytest.mark.parametrize(
    ("prox", "settings", "message"),
    [
        (prox_l1, (-1.0,), "`threshold` to be a number ≥ 0"),
        (prox_group, (INF,), "`threshold` to be a number ≥ 0"),
        (prox_l1, ("much",), "`threshold` to be a number"),
        (prox_box, (None, None), "`low` to be a number"),
        (prox_box, (2.0, 1.0), "`low` to be at most `high`"),
    ],
)
def test_impossible_thresholds_and_intervals_are_refused(prox, settings, message):
    with pytest.raises(ValueError, match=message):
        prox(torch.ones(2), *settings)


@pytest.mark.parametrize("name", PENALTIES)
@pytest.mark.oracle
def test_the_direction_is_the_sign_of_the_proximal_step(name):
    # γ = 0.7 is large, so that some points come to lie on kinks, and others pass them.
    generator = np.random.default_rng(1)
    w, g = generator.normal(size=(2, 6, 2)) * 0.5
    lr, seen = 0.7, set()
    difference = w - minimizer(name, w - lr * g, lr)
    expected = np.where(abs(difference) < 1e-6, 0, np.sign(difference))
    ours = signprox_direction(torch.from_numpy(w), torch.from_numpy(g), lr, PENALTIES[name])
    np.testing.assert_array_equal(ours, expected)
    seen |= set(expected.ravel())
    assert {-1.0, 1.0} <= seen


def test_a_gradient_far_below_the_spacing_of_numbers_keeps_its_sign():
    # 1 − 1e-3·1e-7 is 1 in single precision: the difference as it is written would be zero.
    w, g = torch.ones(2), torch.tensor([1e-7, -1e-7])
    for penalty in (Penalty("l1", 0.0), Penalty("nonnegative"), Penalty("box", bounds=(-2, 2))):
        assert signprox_direction(w, g, 1e-3, penalty).tolist() == [1, -1]


def descend(steps, gradient, start, **settings):
    w = torch.nn.Parameter(tensor(*start))
    optimizer, points = SignProx([w], **settings), []
    for _ in range(steps):
        w.grad = gradient(w.detach())
        optimizer.step()
        points.append(w.tolist())
    return points


@pytest.mark.oracle
def test_lasso_by_hand(implementation):
    # f = ½(w − a)² with a = (1, 0.1) and λ = 0.3 has its minimum at (0.7, 0). γ = 0.1, from (0.95, 0.25):
    # g = (−0.05, 0.15), so g + λ is positive in both: (0.85, 0.15), and again: (0.75, 0.05).
    # g = (−0.25, −0.05), and p = soft(0.05 + 0.005, 0.03) = 0.025 is still above zero: (0.65, −0.05).
    # g + λ = −0.05 for the first, which returns; p = soft(−0.05 + 0.015, 0.03) = −0.005 is below zero, and
    # g − λ = −0.45: the second returns, too.
    points = descend(
        4,
        lambda w: w - tensor(1, 0.1),
        (0.95, 0.25),
        lr=0.1,
        strength=0.3,
        clamp_at_zero=False,
        **{**implementation, "fused": None},
    )
    expected = [(0.85, 0.15), (0.75, 0.05), (0.65, -0.05), (0.75, 0.05)]
    np.testing.assert_allclose(points, expected, atol=1e-12)


def test_by_default_a_constraint_holds_after_every_step(implementation):
    settings = {"lr": 0.1, "regularizer": "nonnegative", **implementation, "fused": None}
    points = descend(4, lambda w: tensor(1, 1), (0.25, -3.0), **settings)
    np.testing.assert_allclose(points, [(0.15, 0), (0.05, 0), (0, 0), (0, 0)], atol=1e-12)


def test_without_a_penalty_a_step_crosses_zero(implementation):
    settings = {"lr": 0.1, "strength": 0.0, **implementation, "fused": None}
    np.testing.assert_allclose(descend(1, lambda w: tensor(1), (0.03,), **settings), [[-0.07]])


def test_by_default_lasso_is_exactly_sparse(implementation):
    settings = {"lr": 0.1, "strength": 0.3, **implementation, "fused": None}
    points = descend(6, lambda w: w - tensor(1, 0.1), (0.95, 0.25), **settings)
    assert [second for _, second in points[2:]] == [0.0] * 4


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_without_a_regulariser_it_is_the_sign_of_the_average(implementation, momentum):
    # signSGD, and Signum: recursions in NumPy. The average begins with the first gradient.
    params = parameters(torch.float64)
    if not momentum:
        implementation = {**implementation, "fused": None}
    optimizer = SignProx(params, 0.01, strength=0.0, momentum=momentum, **implementation)
    points = [param.detach().numpy().copy() for param in params]
    averages = [None] * len(params)
    for t in range(8):
        for index, grad in enumerate(gradients(params, t)):
            grad = grad.numpy()
            old = grad if averages[index] is None else averages[index]
            averages[index] = momentum * old + (1 - momentum) * grad
            points[index] = points[index] - 0.01 * np.sign(averages[index])
        run(optimizer, params, steps=1, first=t)
    for param, expected in zip(params, points, strict=True):
        np.testing.assert_allclose(param.detach(), expected, rtol=0, atol=1e-14)
    assert any(optimizer.state.values()) == bool(momentum)


def test_the_first_steps_do_not_depend_on_the_momentum():
    # An average that began at zero would be outweighed by the regulariser.
    for momentum in (0.0, 0.99):
        w = torch.nn.Parameter(tensor(0.5))
        w.grad = tensor(-1.0)
        SignProx([w], 0.1, strength=0.5, momentum=momentum).step()
        assert w.item() == 0.6


@pytest.mark.parametrize("clamp", [False, True])
def test_a_box_is_left_by_one_step_at_most_and_not_at_all_with_the_clamp(implementation, clamp):
    settings = {
        "regularizer": "box",
        "bounds": (-0.25, 0.35),
        "clamp_at_zero": clamp,
        "lr": 0.1,
        **implementation,
        "fused": None,
    }
    # The loss falls for ever, in both directions.
    points = np.array(descend(12, lambda w: tensor(1, -1), (0.0, 0.0), **settings))
    slack = 0 if clamp else 0.1
    assert points.min() >= -0.25 - slack - 1e-12
    assert points.max() <= 0.35 + slack + 1e-12
    assert points.max() > 0.3
    if clamp:
        assert points[-1].tolist() == [-0.25, 0.35]


def test_groups_go_to_zero_as_whole_rows():
    generator = torch.Generator().manual_seed(0)
    target = torch.randn(4, 3, generator=generator, dtype=torch.float64)
    target[1] *= 0.05
    w = torch.nn.Parameter(target.clone())
    optimizer = SignProx([w], 0.02, "group", 0.4, clamp_at_zero=True)
    for step in range(400):
        optimizer.param_groups[0]["lr"] = 0.02 * (1 - step / 400)
        w.grad = w.detach() - target
        optimizer.step()
    # The minimum is the proximal operator itself.
    torch.testing.assert_close(w.detach(), prox_group(target, 0.4), rtol=0, atol=2e-3)
    assert (w[1] == 0).all()


def test_it_stops_exactly_where_nothing_can_be_gained(implementation):
    # Zero with |g| ≤ λ, a bound with the gradient outwards, and a row of zeros with ‖g‖ ≤ λ.
    cases = [
        (Penalty("l1", 0.3), tensor(0, 0), tensor(0.3, -0.2)),
        (Penalty("elastic_net", 0.3, 1.0), tensor(0, 0), tensor(0.3, -0.2)),
        (Penalty("box", bounds=(-1, 0.1)), tensor(0.1, -1), tensor(-0.7, 0.7)),
        (Penalty("nonnegative"), tensor(0, 0), tensor(0.7, 1e-9)),
        (Penalty("group", 0.3), tensor(0, 0)[None], tensor(0.2, 0.2)[None]),
    ]
    for penalty, w, g in cases:
        assert not signprox_direction(w, g, 0.01, penalty).any(), penalty


def test_slices_are_taken_where_rows_do_not_matter():
    refuse_unsuited([SignProx(parameters())])
    with pytest.raises(ValueError, match="sums over elements, got SignProx"):
        refuse_unsuited([SignProx(parameters(), regularizer="group")])


def test_the_buffer_of_sgd_is_taken_over_where_it_is_an_average():
    params = parameters()
    for dampening, taken in ((0.9, True), (0.0, False)):
        sgd = torch.optim.SGD(params, lr=0.1, momentum=0.9, dampening=dampening)
        run(sgd, params, steps=2)
        ours = SignProx(params)
        with pytest.warns(UserWarning, match=r"Kept: .*momentum"):
            ours.load_state_dict(sgd.state_dict())
        assert ours.param_groups[0]["momentum"] == 0.9
        assert ("momentum_buffer" in ours.state[params[0]]) == taken


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"regularizer": "l2"}, "`regularizer` to be one of l1, elastic_net"),
        ({"strength": -1.0}, "`strength` to be a number ≥ 0"),
        ({"l2_strength": float("nan")}, "`l2_strength` to be a number ≥ 0"),
        ({"momentum": 1.0}, r"`momentum` to be in \[0, 1\)"),
        ({"bounds": (1.0, -1.0)}, "`bounds` to be two numbers in ascending order"),
        ({"bounds": 1.0}, "`bounds` to be two numbers in ascending order"),
    ],
)
def test_impossible_settings_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        SignProx(parameters(), **settings)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (
            {"regularizer": "box", "strength": 0.3},
            "`strength` has no effect with regularizer='box'",
        ),
        ({"l2_strength": 0.3}, "`l2_strength` has no effect without regularizer='elastic_net'"),
        ({"bounds": (0.0, 1.0)}, "`bounds` has no effect without regularizer='box'"),
        ({"decoupled_weight_decay": True}, "`decoupled_weight_decay` has no effect while"),
    ],
)
def test_settings_without_effect_warn(settings, message):
    with pytest.warns(NoEffectWarning, match=message):
        SignProx(parameters(), **settings)


def test_half_an_infinite_box_is_a_bound():
    points = descend(3, lambda w: tensor(1), (0.0,), lr=1, regularizer="box", bounds=(-2, INF))
    assert points == [[-1.0], [-2.0], [-2.0]]


def test_a_row_of_zeros_stays_finite_at_a_rate_of_zero():
    """As in the first step of a warm-up."""
    bias = torch.nn.Parameter(torch.zeros(3))
    bias.grad = torch.ones(3)
    SignProx([bias], lr=0.0, regularizer="group", strength=0.1).step()
    assert torch.equal(bias, torch.zeros(3))
