"""The residuals of two losses against dense algebra, and against gradient descent on these losses."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss, one_hot

from lightning_sgd import ErrorCurve, TangentKernelOperator
from lightning_sgd.functional.tangent_kernel.error_curve import DescentStep
from lightning_sgd.functional.tangent_kernel.losses import residual_of

X = torch.randn(12, 5, generator=torch.Generator().manual_seed(0)).double()
LABELS = torch.arange(12) % 4


def network():
    torch.manual_seed(0)
    return nn.Linear(5, 4).double()


def whole(operator):
    """The matrix behind an operator."""
    return torch.stack(
        [operator @ row for row in torch.eye(operator.shape[0], dtype=torch.float64)]
    )


def test_cross_entropy_has_the_gauss_newton_matrix():
    module = network()
    kernel = TangentKernelOperator(module, X)
    matrix, residual = residual_of(kernel, LABELS)
    probabilities = module(X).softmax(dim=1).detach()
    hessians = torch.diag_embed(probabilities) - probabilities[:, :, None] * probabilities[:, None]
    error = one_hot(LABELS, 4) - probabilities
    expected = (
        torch.einsum("ni,nij,nj->", error, torch.linalg.pinv(hessians, rtol=1e-9), error) / 12
    )
    assert float(residual @ residual) == pytest.approx(float(expected))
    assert float(residual @ residual) == pytest.approx(
        float((1 / probabilities[range(12), LABELS] - 1).mean())
    )
    found = torch.linalg.eigvalsh(whole(matrix))
    product = torch.block_diag(*hessians) @ whole(kernel)
    others = torch.linalg.eigvals(product).real.sort().values
    torch.testing.assert_close(found, others, rtol=1e-9, atol=1e-12)


@pytest.mark.parametrize("class_dim", [1, 2], ids=["as for images", "as for texts"])
def test_an_input_may_have_several_labels_and_some_may_be_missing(class_dim):
    torch.manual_seed(0)
    module = nn.Sequential(nn.Linear(5, 8), nn.Unflatten(1, (4, 2) if class_dim == 1 else (2, 4)))
    module.double()
    labels = torch.arange(24).reshape(12, 2) % 4
    labels[3:5, 1] = -100
    kernel = TangentKernelOperator(module, X)
    matrix, residual = residual_of(kernel, labels)

    def loss(outputs):
        return cross_entropy(outputs.movedim(class_dim, 1), labels)

    outputs = module(X).detach()
    hessian = torch.autograd.functional.hessian(loss, outputs).reshape(96, 96)
    # The Gauss–Newton matrix, but for zeros; the kernel is divided by the number of inputs.
    expected = torch.linalg.eigvals(12 * hessian @ whole(kernel)).real.sort().values
    torch.testing.assert_close(torch.linalg.eigvalsh(whole(matrix)), expected, atol=1e-9, rtol=1e-9)
    right = outputs.movedim(class_dim, 1).log_softmax(dim=1)
    right = right.gather(1, labels.clamp(min=0)[:, None])[:, 0][labels >= 0]
    assert float(residual @ residual) == pytest.approx(float(((-right).exp() - 1).mean()))


@pytest.mark.parametrize(("lr", "error"), [(1e-2, 5e-3), (1e-3, 5e-4), (1e-4, 5e-5)])
def test_a_step_on_cross_entropy_moves_the_residual_as_predicted(lr, error):
    module = network()
    matrix, residual = residual_of(TangentKernelOperator(module, X), LABELS)
    before = matrix.probabilities
    expected = residual - lr * (matrix @ residual)
    cross_entropy(module(X), LABELS).backward()
    torch.optim.SGD(module.parameters(), lr).step()
    # In the measure of the weights before the step.
    now = (one_hot(LABELS, 4) - module(X).softmax(dim=1).detach()) / (before * 12).sqrt()
    change, predicted = now.flatten() - residual, expected - residual
    assert (change - predicted).norm() < error * change.norm()


def test_the_mean_squared_error_is_its_curve():
    module, targets = network(), torch.randn(12, 4).double()
    matrix, residual = residual_of(TangentKernelOperator(module, X), targets)
    low, high = ErrorCurve.measure(matrix, residual, 30).bounds(range(20), DescentStep(0.4))
    optimizer, losses = torch.optim.SGD(module.parameters(), lr=0.4), []
    for _ in range(20):
        loss = mse_loss(module(X), targets)
        losses.append(loss.item())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
    assert low.tolist() == pytest.approx(losses, rel=1e-10)
    assert high.tolist() == pytest.approx(losses, rel=1e-10)


def test_soft_labels_are_those_of_classes():
    kernel = TangentKernelOperator(network(), X)
    soft = residual_of(kernel, one_hot(LABELS, 4).double(), "cross_entropy")[1]
    torch.testing.assert_close(soft, residual_of(kernel, LABELS)[1])


def test_a_class_with_hardly_any_probability_has_a_finite_residual():
    module = network()
    with torch.no_grad():
        module.bias[0] = -500.0
    residual = residual_of(TangentKernelOperator(module, X), LABELS)[1]
    assert residual.isfinite().all()


@pytest.mark.parametrize(
    ("targets", "loss", "message"),
    [
        (LABELS + 1, None, r"from 1 to 4 of shape \(12,\) for outputs of shape \(12, 4\)"),
        (LABELS[:3], None, r"`targets` to be class indices .* of shape \(3,\)"),
        (torch.zeros(12, 3), None, r"`targets` to be of shape \(12, 4\), like the outputs"),
        (
            torch.zeros(12, 3),
            "cross_entropy",
            r"`targets` to be class indices or probabilities .* of shape \(12, 3\)",
        ),
        (LABELS, "hinge", "`loss` to be one of cross_entropy, mse"),
    ],
)
def test_targets_that_do_not_fit_are_refused(targets, loss, message):
    with pytest.raises(ValueError, match=message):
        residual_of(TangentKernelOperator(network(), X), targets, loss)
