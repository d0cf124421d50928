"""``RowLoss`` over the tokens of sequences, against autograd on one sequence at a time."""

import pytest
import torch
from torch.nn import functional

from lightning_sgd.functional.sampling.loss_elements import RowLoss


@pytest.mark.parametrize("lengths", [[3, 3, 3], [5, 1, 3]])
@pytest.mark.parametrize("function", [functional.cross_entropy, functional.nll_loss])
def test_each_sequence_has_the_loss_and_the_gradient_that_it_has_alone(function, lengths):
    logits = torch.randn(9, 7, generator=torch.Generator().manual_seed(0), requires_grad=True)
    target = torch.tensor([0, 1, -100, 3, 4, 5, 6, -100, 2])
    inputs = logits.log_softmax(1) if function is functional.nll_loss else logits
    sequence_of_row = torch.repeat_interleave(torch.tensor(lengths))
    tokens = RowLoss(function, {"input": inputs, "target": target}, sequence_of_row, len(lengths))
    pairs = zip(inputs.split(lengths), target.split(lengths), strict=True)
    alone = [function(x, y, reduction="sum") for x, y in pairs]
    norms = [torch.autograd.grad(loss, logits, retain_graph=True)[0].norm() for loss in alone]
    for with_graph in (False, True):
        found = tokens.losses(with_graph)
        torch.testing.assert_close(found.losses, torch.stack(alone))
        assert found.losses.requires_grad == with_graph
        assert found.masses.tolist() == [(y != -100).sum() for y in target.split(lengths)]
    torch.testing.assert_close(tokens.gradient_norms(), torch.stack(norms))
