"""mL-BFGS against dense BFGS, ``torch.optim.LBFGS``, steps by hand and the authors' recursion."""

from __future__ import annotations

import math
from unittest import mock

import numpy as np
import pytest
import torch
from support.parameters import gradients, parameters, run, snapshot

from lightning_sgd import MLBFGS, NoEffectWarning
from lightning_sgd.functional.optim.ml_bfgs import (
    Damping,
    add_rows_,
    invert_hessian,
    multiply_rows,
    push_row_,
)

PLAIN = {
    "curvature_every_n_steps": 1,
    "beta": 0.0,
    "damping": 0.0,
    "sigma_low": -math.inf,
    "sigma_high": math.inf,
    "momentum": 0.0,
    "max_norm_ratio": None,
}
"""The settings with which it is L-BFGS."""


def quadratic(size, seed=0):
    """A positive definite matrix."""
    matrix = torch.randn(
        size, size, dtype=torch.float64, generator=torch.Generator().manual_seed(seed)
    )
    return matrix @ matrix.T / size + 0.1 * torch.eye(size, dtype=torch.float64)


def descend(optimizer, w, hessian, steps=1):
    """Make steps along the exact gradient of ½ wᵀAw."""
    for _ in range(steps):
        w.grad = hessian @ w.detach()
        optimizer.step()


# The direction


def two_loops(gradient, steps, changes):
    """The recursion as textbooks print it."""
    q, kept = gradient.copy(), []
    for s, y in zip(reversed(steps), reversed(changes), strict=True):
        kept.append(s @ q / (s @ y))
        q = q - kept[-1] * y
    q = q * (steps[-1] @ changes[-1]) / (changes[-1] @ changes[-1])
    for s, y in zip(steps, changes, strict=True):
        q = q + (kept.pop() - y @ q / (s @ y)) * s
    return q


def dense_inverse(steps, changes):
    """The inverse Hessian of BFGS, updated pair by pair."""
    last, identity = changes[-1], np.eye(len(steps[0]))
    inverse = steps[-1] @ last / (last @ last) * identity
    for s, y in zip(steps, changes, strict=True):
        rho = 1 / (s @ y)
        left = identity - rho * np.outer(s, y)
        inverse = left @ inverse @ left.T + rho * np.outer(s, s)
    return inverse


def direction(gradient, steps, changes):
    pairs = torch.cat([steps, changes])
    hessian = invert_hessian(multiply_rows(pairs, changes))
    result = gradient.clone()
    coefficients = hessian.coefficients(multiply_rows(pairs, gradient[None]).flatten())
    add_rows_(result, pairs, coefficients, scale=hessian.gamma)
    return result


@pytest.mark.parametrize("num_missing", [0, 2])
@pytest.mark.oracle
def test_the_direction_is_that_of_dense_bfgs_and_of_the_recursion(num_missing):
    rng = np.random.default_rng(0)
    steps = rng.normal(size=(4, 6))
    changes = steps @ quadratic(6).numpy()
    gradient = rng.normal(size=6)
    # Missing pairs are rows of zeros, before those that are there.
    rows = [torch.from_numpy(np.vstack([np.zeros((num_missing, 6)), x])) for x in (steps, changes)]
    ours = direction(torch.from_numpy(gradient), *rows).numpy()
    np.testing.assert_allclose(ours, two_loops(gradient, steps, changes), rtol=1e-12)
    inverse = dense_inverse(steps, changes)
    np.testing.assert_allclose(ours, inverse @ gradient, rtol=1e-12)
    # The secant condition: the last change is explained by the last step.
    np.testing.assert_allclose(
        direction(torch.from_numpy(changes[-1]), *rows).numpy(), steps[-1], rtol=1e-12
    )


def test_long_rows_are_summed_up_exactly():
    # 12·2¹⁶ + 5 elements, more than are multiplied at a time; in one sum of float32 the error is 1e-4.
    rows = torch.rand(2, 12 * 2**16 + 5, generator=torch.Generator().manual_seed(0))
    exact = rows.double() @ rows.double().T
    torch.testing.assert_close(multiply_rows(rows, rows), exact, rtol=1e-6, atol=0)
    vector, weights = rows[0].clone(), torch.tensor([0.5, -2.0], dtype=torch.float64)
    add_rows_(vector, rows, weights, scale=3.0)
    expected = 3 * rows[0].double() + weights @ rows.double()
    torch.testing.assert_close(vector.double(), expected, rtol=1e-5, atol=1e-6)


def test_a_history_without_pairs_has_no_hessian():
    assert invert_hessian(torch.zeros(6, 3, dtype=torch.float64)) is None


def test_rows_move_up():
    rows = torch.arange(6.0).view(3, 2)
    push_row_(rows, torch.tensor([9.0, 9.0]))
    assert rows.tolist() == [[2.0, 3.0], [4.0, 5.0], [9.0, 9.0]]


@pytest.mark.parametrize(
    ("change", "weight", "damped"),
    [
        ((-1.0, 2.0), 0.495, (0.01, 0.99)),
        ((0.5, 1.0), 0.99, (0.505, 0.99)),
        ((4.0, 0.0), 1 / 6, (1.5, 0.0)),
        ((0.005, 1.0), 0.99, (0.01495, 0.99)),
    ],
)
@pytest.mark.oracle
def test_damping_by_hand(change, weight, damped):
    step, change = np.array([1.0, 0.0]), np.array(change)
    tau = Damping(weight=0.99, low=0.01, high=1.5).choose_weight(step @ change)
    assert tau == pytest.approx(weight)
    np.testing.assert_allclose(tau * change + (1 - tau) * step, damped, atol=1e-15)


# The optimizer


def test_it_contains_the_lbfgs_of_torch():
    hessian = quadratic(8)
    start = 0.02 * torch.randn(8, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    ours, theirs = (torch.nn.Parameter(start.clone()) for _ in range(2))
    optimizer = MLBFGS([ours], lr=0.5, history_size=5, **PLAIN)
    settings = {"max_iter": 1, "history_size": 5, "tolerance_grad": 0, "tolerance_change": 0}
    peer = torch.optim.LBFGS([theirs], lr=0.5, **settings)

    def loss():
        peer.zero_grad()
        value = theirs @ hessian @ theirs / 2
        value.backward()
        return value

    # Later torch leaves out pairs because of their absolute size.
    for _ in range(20):
        descend(optimizer, ours, hessian)
        peer.step(loss)
        torch.testing.assert_close(ours, theirs, rtol=1e-10, atol=1e-16)


@pytest.mark.parametrize("num_steps", [9, 10])
def test_before_the_first_pair_it_is_sgd_with_momentum(num_steps):
    params, others = parameters(), parameters()
    ours = MLBFGS(params, lr=0.02, curvature_every_n_steps=5, weight_decay=0.1)
    run(ours, params, steps=num_steps)
    run(torch.optim.SGD(others, lr=0.02, momentum=0.9, weight_decay=0.1), others, steps=num_steps)
    same = all(torch.allclose(a, b, rtol=1e-6) for a, b in zip(params, others, strict=True))
    assert same == (num_steps < 10)


@pytest.mark.oracle
def test_averages_by_hand():
    # β = ¾, and steps of 1 along the gradients 1 and 5: w̄ = ¾·8 + ¼·7 and ḡ = ¾·1 + ¼·5.
    w = torch.nn.Parameter(torch.tensor([8.0]))
    optimizer = MLBFGS([w], lr=1.0, **PLAIN | {"beta": 0.75, "curvature_every_n_steps": 10})
    for gradient in (1.0, 5.0):
        w.grad = torch.tensor([gradient])
        optimizer.step()
    assert optimizer.state[w]["averages"][:2].flatten().tolist() == [7.75, 2.0]


@pytest.mark.oracle
def test_averages_keep_the_curvature_of_a_quadratic():
    # An average is linear: what it says of the weights it says of the gradients, whatever its decay rate.
    hessian = quadratic(6)
    w = torch.nn.Parameter(torch.ones(6, dtype=torch.float64))
    settings = PLAIN | {"beta": 0.9, "curvature_every_n_steps": 3, "momentum": 0.5}
    optimizer = MLBFGS([w], lr=0.05, history_size=4, **settings)
    descend(optimizer, w, hessian, steps=18)
    steps, changes = optimizer.state[w]["pairs"].chunk(2)
    assert steps.abs().amax(dim=1).min() > 0
    torch.testing.assert_close(changes, steps @ hessian, rtol=1e-11, atol=1e-14)


def test_curvature_of_pairs_stays_within_the_bounds():
    params = parameters(torch.float64)
    optimizer = MLBFGS(params, lr=0.1, history_size=6, curvature_every_n_steps=1, beta=0.0)
    for t in range(30):
        for param, grad in zip(params, gradients(params, t), strict=True):
            param.grad = grad * 10
        before = torch.cat([p.detach().flatten() for p in params])
        optimizer.param_groups[0]["momentum"] = 0.0
        optimizer.step()
        moved = before - torch.cat([p.detach().flatten() for p in params])
        assert moved @ torch.cat([p.grad.flatten() for p in params]) > 0  # a direction of descent
    pairs = torch.cat([optimizer.state[p]["pairs"].flatten(1) for p in params], dim=1)
    steps, changes = pairs.chunk(2)
    curvatures = (steps * changes).sum(dim=1) / (steps * steps).sum(dim=1)
    assert curvatures.min() >= 0.01 - 1e-12
    assert curvatures.max() <= 1.5 + 1e-12


def reference(w, gradient_of, *, lr, beta, every, mmm, damping, decay, momentum, steps):
    """What the authors' program computes for one block, vector by vector."""
    average_w = average_g = old_w = old_g = None
    pairs, buffer, path = [], np.zeros_like(w), []
    for t in range(1, steps + 1):
        g = gradient_of(w, t)
        average_w = w.copy() if average_w is None else beta * average_w + w
        history_g = (1 + decay) * g
        average_g = history_g if average_g is None else beta * average_g + history_g
        if t % every == 0:
            if old_w is not None:
                s, y = average_w - old_w, average_g - old_g
                if pairs:
                    s, y = (
                        (1 - mmm) * new + mmm * old
                        for new, old in zip((s, y), pairs[-1], strict=True)
                    )
                mu, phi = s @ y / (s @ s), 1.0
                if mu < 0.01:
                    phi = 0.99 / (1 - mu)
                elif mu > 1.5:
                    phi = 0.5 / (mu - 1)
                phi = min(phi, 1 - damping)
                pairs.append((s, phi * y + (1 - phi) * s))
            old_w, old_g, average_g = average_w, average_g, history_g
        d = g + decay * w
        if pairs:
            d = two_loops(d, *map(list, zip(*pairs, strict=True)))
            d = d / np.linalg.norm(d)
        buffer = momentum * buffer + d
        w = w - lr * buffer
        path.append(w)
    return path


def test_the_reference_is_what_the_authors_program_computes():
    hessian = quadratic(5)
    noise = np.random.default_rng(0).normal(size=(20, 5)) / 10
    start = np.ones(5)
    settings = {"lr": 0.05, "damping": 0.01, "momentum": 0.9}
    path = reference(
        start,
        lambda w, t: hessian.numpy() @ w + noise[t - 1],
        **settings,
        beta=0.8,
        every=3,
        mmm=0.4,
        decay=0.02,
        steps=20,
    )
    w = torch.nn.Parameter(torch.from_numpy(start))
    optimizer = MLBFGS(
        [w],
        **settings,
        history_size=20,
        beta=0.8,
        curvature_every_n_steps=3,
        pair_momentum=0.4,
        weight_decay=0.02,
        variant="reference",
    )
    for t, expected in enumerate(path):
        w.grad = hessian @ w.detach() + torch.from_numpy(noise[t])
        optimizer.step()
        np.testing.assert_allclose(w.detach().numpy(), expected, rtol=1e-9, err_msg=f"step {t + 1}")


def test_with_a_measured_scale_the_size_of_the_loss_does_not_matter():
    hessian, path = quadratic(6), []
    for factor in (1.0, 64.0):
        w = torch.nn.Parameter(torch.ones(6, dtype=torch.float64))
        settings = {"curvature_every_n_steps": 2, "curvature_scale": "auto", "momentum": 0.0}
        # Before the first pair a step has the length of the gradient.
        optimizer = MLBFGS([w], lr=0.05 / factor, **settings)
        descend(optimizer, w, factor * hessian, steps=3)
        optimizer.param_groups[0]["lr"] = 0.3
        descend(optimizer, w, factor * hessian, steps=10)
        path.append(w.detach())
    torch.testing.assert_close(*path, rtol=1e-10, atol=0)


@pytest.mark.parametrize("norm", ["unit", "graft"])
def test_directions_can_have_a_length(norm):
    hessian = quadratic(4)
    w = torch.nn.Parameter(torch.ones(4, dtype=torch.float64))
    optimizer = MLBFGS([w], lr=0.1, direction_norm=norm, **PLAIN)
    for t in range(4):
        before = w.detach().clone()
        descend(optimizer, w, hessian)
        # Without a pair there is nothing but the gradient.
        length = 1.0 if norm == "unit" and t else w.grad.norm().item()
        assert (w.detach() - before).norm().item() == pytest.approx(0.1 * length)


def test_directions_are_not_much_longer_than_the_gradient():
    # The gradient grows in the direction of descent: such a pair is damped to the curvature 0.01, whose inverse is 100.
    w = torch.nn.Parameter(torch.zeros(2, dtype=torch.float64))
    settings = {"lr": 0.1, "curvature_every_n_steps": 1, "beta": 0.0, "momentum": 0.0}
    ratios = {}
    for limit in (None, 10.0):
        optimizer = MLBFGS([w], max_norm_ratio=limit, **settings)
        for gradient in ([1.0, 0.0], [2.0, 0.0]):
            w.grad = torch.tensor(gradient, dtype=torch.float64)
            optimizer.step()
        ratios[limit] = optimizer.curvature_stats().norm_ratio
    assert ratios[None] > 90
    assert ratios[10.0] == pytest.approx(10)


@pytest.mark.parametrize("norm", ["unit", "graft"])
def test_without_a_gradient_there_is_no_direction_to_stretch(norm):
    hessian = quadratic(4)
    w = torch.nn.Parameter(torch.ones(4, dtype=torch.float64))
    optimizer = MLBFGS([w], lr=0.1, direction_norm=norm, **PLAIN)
    descend(optimizer, w, hessian, steps=3)
    before, w.grad = w.detach().clone(), torch.zeros_like(w)
    optimizer.step()
    assert torch.equal(w, before)


def test_what_is_not_finite_does_not_enter_the_history():
    params = parameters()
    optimizer = MLBFGS(params, lr=0.02, curvature_every_n_steps=1)
    run(optimizer, params, steps=4)
    kept, weights = (
        [optimizer.state[p][name].clone() for p in params for name in ("averages", "pairs")],
        snapshot(params),
    )
    params[0].grad[0, 0] = math.inf
    optimizer.step()
    assert params[0].isnan().any()
    after = [optimizer.state[p][name] for p in params for name in ("averages", "pairs")]
    assert all(torch.equal(a, b) for a, b in zip(kept, after, strict=True))
    stats = optimizer.curvature_stats()
    assert (stats.num_pairs, stats.num_skipped) == (4, 1)
    # Who puts the weights back can go on.
    with torch.no_grad():
        for param, weight in zip(params, weights, strict=True):
            param.copy_(weight)
            optimizer.state[param]["momentum_buffer"].zero_()
    run(optimizer, params, steps=3, first=4)
    assert all(param.isfinite().all() for param in params)


# Blocks


def layers():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Tanh(), torch.nn.Linear(4, 2))


def train(net, optimizer, steps=9):
    x = torch.randn(8, 3, generator=torch.Generator().manual_seed(0))
    for _ in range(steps):
        optimizer.zero_grad()
        net(x).square().mean().backward()
        optimizer.step()
    return [param.detach() for param in net.parameters()]


@pytest.mark.parametrize(
    ("blocks", "with_names"),
    [
        ("layer", True),
        ("layer", False),
        ([["0.weight", "0.bias"], ["2.weight", "2.bias"]], True),
        # Here no block is larger than the largest layer.
        ("auto", False),
    ],
)
def test_blocks_train_like_groups_of_their_own(blocks, with_names):
    settings = {"lr": 0.1, "curvature_every_n_steps": 2}
    net, other = layers(), layers()
    named = net.named_parameters() if with_names else net.parameters()
    ours = train(net, MLBFGS(named, blocks=blocks, **settings))
    groups = [{"params": layer.parameters()} for layer in (other[0], other[2])]
    expected = train(other, MLBFGS(groups, **settings))
    assert all(torch.equal(a, b) for a, b in zip(ours, expected, strict=True))
    single = train(net := layers(), MLBFGS(net.parameters(), **settings))
    assert not torch.equal(single[0], ours[0])


def test_what_no_block_names_is_trained_by_sgd():
    settings = {"lr": 0.1, "momentum": 0.5, "weight_decay": 0.1}
    params, others = parameters()[:2], parameters()[:2]
    named = list(zip("ab", params, strict=True))
    ours = MLBFGS(named, blocks=[["a"]], curvature_every_n_steps=1, **settings)
    theirs = torch.optim.SGD(others, **settings)
    for t in range(5):
        for mine, its, grad in zip(params, others, gradients(params, t), strict=True):
            mine.grad = its.grad = grad
        ours.step()
        theirs.step()
        # So that the gradients, which depend on the weights, stay the same.
        others[0].data.copy_(params[0].data)
    torch.testing.assert_close(params[1], others[1])
    assert "pairs" not in ours.state[params[1]]


@pytest.mark.parametrize(
    ("blocks", "named", "words"),
    [
        ("layers", True, "Expected `blocks` to be .*Did you mean 'layer'"),
        ([["a"]], False, r"Pass `model.named_parameters\(\)`"),
        ([["c"]], True, r"Expected `blocks` to be names among \['a', 'b'\], got \['c'\]"),
        ([["a"], ["a"]], True, "free of duplicate names"),
        (3, True, "a rule or lists of parameter names"),
    ],
)
def test_impossible_blocks_are_refused(blocks, named, words):
    params = parameters()[:2]
    with pytest.raises(ValueError, match=words):
        MLBFGS(zip("ab", params, strict=True) if named else params, blocks=blocks)


# States


def test_the_history_can_be_kept_in_half_precision():
    params, others = parameters(), parameters()
    half = MLBFGS(params, lr=0.02, curvature_every_n_steps=2, history_dtype="bfloat16")
    run(half, params, steps=8)
    run(MLBFGS(others, lr=0.02, curvature_every_n_steps=2), others, steps=8)
    assert half.state[params[0]]["pairs"].dtype == torch.bfloat16
    assert half.state[params[0]]["averages"].dtype == torch.float32
    for a, b in zip(params, others, strict=True):
        torch.testing.assert_close(a, b, rtol=0.05, atol=0.02)
        assert not torch.equal(a, b)


def test_a_history_that_does_not_fit_is_refused_before_it_is_made():
    w = torch.nn.Parameter(torch.ones(1000))
    w.grad = torch.ones(1000)
    free = "lightning_sgd.optimizers.ml_bfgs.history.free_bytes"
    with mock.patch(free, return_value=50_000):
        # (4 averages + 1 direction + 2 · 10 rows) · 1000 · 4 bytes = 100 kB
        with pytest.raises(ValueError, match=r"Expected `history_size` .* needs 100\.0 kB"):
            MLBFGS([w]).step()
        MLBFGS([w], history_size=3).step()


def test_a_forgotten_history_is_like_none():
    hessian = quadratic(4)
    w = torch.nn.Parameter(torch.ones(4, dtype=torch.float64))
    optimizer = MLBFGS([w], lr=0.1, curvature_every_n_steps=2, momentum=0.0)
    descend(optimizer, w, hessian, steps=7)
    optimizer.reset_history()
    other = torch.nn.Parameter(w.detach().clone())
    fresh = MLBFGS([other], lr=0.1, curvature_every_n_steps=2, momentum=0.0)
    descend(optimizer, w, hessian, steps=7)
    descend(fresh, other, hessian, steps=7)
    assert torch.equal(w, other)


def test_a_layer_that_is_unfrozen_joins():
    net = layers()
    net[0].requires_grad_(False)
    optimizer = MLBFGS(
        net.parameters(), lr=0.1, curvature_every_n_steps=2, curvature_scale="auto", blocks="layer"
    )
    train(net, optimizer, steps=5)
    before = optimizer.state[net[2].weight]["pairs"].clone()
    net[0].requires_grad_(True)
    train(net, optimizer, steps=1)
    # The step was the sixth, with which a pair was due.
    steps, _ = optimizer.state[net[2].weight]["pairs"].chunk(2)
    assert torch.equal(steps[:-1], before.chunk(2)[0][1:])
    train(net, optimizer, steps=6)
    assert optimizer.state[net[0].weight]["pairs"].abs().sum() > 0


@pytest.mark.filterwarnings("ignore:Dynamo detected a call to a `functools.lru_cache`")
def test_a_compiled_step_is_the_same():
    # What is decided on the host runs uncompiled.
    params, eager = parameters(), parameters()
    settings = {"lr": 0.02, "curvature_every_n_steps": 2}
    optimizer, reference = MLBFGS(params, **settings), MLBFGS(eager, **settings)
    torch._dynamo.reset()
    compiled = torch.compile(optimizer.step, backend="eager")
    for t in range(8):
        for its, step in ((params, compiled), (eager, reference.step)):
            for param, grad in zip(its, gradients(its, t), strict=True):
                param.grad = grad
            step()
    for a, b in zip(params, eager, strict=True):
        torch.testing.assert_close(a, b)


@pytest.mark.parametrize(
    "settings",
    [
        {"history_size": 0},
        {"curvature_every_n_steps": 0},
        {"beta": 1.0},
        {"pair_momentum": -0.1},
        {"damping": 1.0},
        {"momentum": 1.0},
        {"sigma_low": 1.0},
        {"sigma_high": 1.0},
        {"sigma_high": math.nan},
        {"curvature_scale": 0.0},
        {"curvature_scale": "automatic"},
        {"min_curvature": -1.0},
        {"max_norm_ratio": 0.0},
        {"direction_norm": "grafted"},
        {"history_dtype": "half"},
        {"variant": "authors"},
    ],
    ids=str,
)
def test_impossible_settings_are_refused(settings):
    (name,) = settings
    with pytest.raises(ValueError, match=f"Expected `{name}` to be"):
        MLBFGS(parameters(), **settings)


def test_a_length_beside_the_reference_has_no_effect():
    with pytest.warns(NoEffectWarning, match="always normalizes directions"):
        MLBFGS(parameters(), variant="reference", direction_norm="graft")


def test_a_torch_dtype_is_stored_by_name():
    first, second = (torch.nn.Parameter(torch.ones(2)) for _ in range(2))
    groups = [{"params": [first]}, {"params": [second], "history_dtype": torch.half}]
    optimizer = MLBFGS(groups, history_dtype=torch.bfloat16)
    stored = [optimizer.defaults, *optimizer.state_dict()["param_groups"]]
    assert [each["history_dtype"] for each in stored] == ["bfloat16", "bfloat16", "float16"]
    with pytest.raises(ValueError, match="`history_dtype` to be one of"):
        MLBFGS([first], history_dtype=torch.int8)


# Underflow and overflow


@pytest.mark.parametrize("size", [1e-3, 1e4])
def test_a_float16_history_follows_float32_where_its_squares_are_out_of_range(size):
    ends = []
    for dtype in ("float16", "float32"):
        w = torch.nn.Parameter(torch.full((6,), size))
        optimizer = MLBFGS([w], lr=0.1, history_dtype=dtype, history_size=2, **PLAIN)
        descend(optimizer, w, quadratic(6).float(), steps=8)
        assert optimizer.curvature_stats().num_skipped == 0
        ends.append(w.detach() / size)
    torch.testing.assert_close(*ends, rtol=0, atol=5e-3)


@pytest.mark.parametrize(
    ("dtype", "size"),
    [("float16", 1e-7), ("float16", 1e7), ("float32", 1e-21), ("float64", 1e-158)],
)
def test_pairs_out_of_range_are_skipped_which_leaves_gradient_descent(dtype, size):
    w = torch.nn.Parameter(torch.full((2,), size, dtype=torch.float64))
    optimizer = MLBFGS([w], lr=0.5, history_dtype=dtype, **PLAIN)
    descend(optimizer, w, 0.5 * torch.eye(2).double(), steps=4)
    assert optimizer.curvature_stats().num_skipped == 3
    assert (w / size).tolist() == pytest.approx([0.75**4] * 2)


def test_the_measured_scale_does_not_decay_while_the_weights_rest():
    w, hessian = torch.nn.Parameter(torch.ones(2)), 4 * torch.eye(2)
    optimizer = MLBFGS([w], lr=0.1, curvature_scale="auto", **PLAIN)
    descend(optimizer, w, hessian, steps=3)
    optimizer.param_groups[0]["lr"] = 0.0
    descend(optimizer, w, hessian, steps=10)
    assert optimizer.param_groups[0]["records"]["0"]["scale"] == pytest.approx(4)
