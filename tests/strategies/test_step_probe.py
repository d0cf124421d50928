"""What the probe finds in optimizers whose rules are known, and the step that LocalSGDStrategy scales accordingly."""

import copy
import importlib
from functools import partial

import pytest
import torch
from torch import optim

from lightning_sgd import MaSS, NovoGrad
from lightning_sgd.strategies._averaging.scaled_step import Kind, ScaledStep, probe


def weights():
    return [torch.nn.Parameter(torch.full((3, 5), 2.0))]


class Adam(optim.Optimizer):
    """Despite its name: sign descent with decay on the weight of a model, and gradient descent on its bias."""

    def __init__(self, model):
        groups = [{"params": [model.weight], "signs": True}, {"params": [model.bias]}]
        super().__init__(groups, {"lr": 0.1, "weight_decay": 0.5, "signs": False})

    @torch.no_grad()
    def step(self, closure):
        closure()
        for group in self.param_groups:
            for x in group["params"]:
                x -= group["lr"] * (
                    (x.grad.sign() if group["signs"] else x.grad) + group["weight_decay"] * x
                )


class Wrapper(optim.Optimizer):
    def __init__(self, params):
        self.inner = optim.AdamW(params)
        self.param_groups, self.state = self.inner.param_groups, self.inner.state


KNOWN = {
    Kind.PROPORTIONAL: [partial(optim.SGD, momentum=0.9), partial(optim.Adam, eps=1.0), MaSS],
    Kind.NORMALIZED: [optim.Adam, optim.Adagrad, optim.RAdam, optim.RMSprop, NovoGrad],
    Kind.NORMALIZED_WITH_DECAY: [
        partial(optim.AdamW, lr=0.0, weight_decay=0.0),
        partial(optim.AdamW, lr=torch.tensor(0.1), fused=True, capturable=True),
        partial(optim.AdamW, betas=(torch.tensor(0.9), torch.tensor(0.99))),
        partial(optim.Adam, decoupled_weight_decay=True),
        optim.Muon,
        Wrapper,
    ],
}


@pytest.mark.parametrize(("make", "kind"), [(x, kind) for kind in KNOWN for x in KNOWN[kind]])
def test_the_kind_of_step_is_found_without_a_trace(make, kind):
    optimizer, random = make(weights()), torch.get_rng_state()
    before = repr((optimizer.param_groups, optimizer.state))
    with torch.no_grad(), torch.autocast("cpu"):  # as inside a step
        assert probe(optimizer) == [kind]
    assert repr((optimizer.param_groups, optimizer.state)) == before
    assert torch.equal(random, torch.get_rng_state())


def test_a_compiled_update_with_a_tensor_lr_is_compiled_once():
    graphs, addresses = [], set()

    @torch.compile(
        backend=lambda graph, _: graphs.append(graph) or graph, fullgraph=True, dynamic=False
    )
    def update(weight, gradient, lr, decay):
        weight.sub_(lr * (decay * weight + gradient.sign()))

    class Compiled(optim.Optimizer):
        def step(self, closure):
            closure()
            for group in self.param_groups:
                (x,) = group["params"]
                update(x.detach(), x.grad, torch.as_tensor(group["lr"]), group["weight_decay"])

    params, lr = weights() + weights(), torch.tensor(0.125)  # which both groups share
    step = ScaledStep(Compiled([{"params": x} for x in params], {"lr": lr, "weight_decay": 0.5}))
    kinds, expected = step.kinds(), 2.0
    graphs.clear()
    sum(params).sum().backward()
    for factor in 1.0, 1.5, 2.0:
        restore = step.scale(factor, kinds)
        step.optimizer.step(lambda: None)
        addresses.add(step.optimizer.param_groups[0]["lr"])
        restore()
        expected -= 0.125 * (factor + 0.5 * expected)
    assert [x[0, 0].item() for x in params] == pytest.approx([expected] * 2)
    assert (len(graphs), len(addresses), lr) == (1, 1, 0.125)


def test_only_normalized_steps_are_scaled_and_not_their_decay():
    model = torch.nn.Linear(1, 1)
    for param in model.parameters():
        param.detach().fill_(2.0)
        param.grad = torch.full_like(param, 4.0)
    step = ScaledStep(optimizer := Adam(model))
    before = copy.deepcopy(optimizer.state_dict())
    restore = step.scale(3.0, step.kinds())
    optimizer.step(lambda: None)
    restore()
    assert [x.item() for x in model.parameters()] == pytest.approx([2 - 0.3 - 0.1, 2 - 0.4 - 0.1])
    assert optimizer.state_dict() == before
    assert step.describe() == "compensated for Adam in 1 of 2 groups"
    optimizer.add_param_group({"params": weights(), "signs": True})
    assert step.describe() == "compensated for Adam in 2 of 3 groups"


@pytest.mark.parametrize(
    ("make", "reason"), [(optim.Rprop, "not proportional"), (optim.SparseAdam, "raised")]
)
def test_an_optimizer_that_cannot_be_scaled_warns(make, reason):
    with pytest.warns(UserWarning, match=f"no effect on {make.__name__}, because .*{reason}"):
        assert ScaledStep(make(weights())).describe() == f"not compensated for {make.__name__}"


def test_an_optimizer_without_a_learning_rate_is_told_to_set_one():
    adafactor = importlib.import_module("transformers.optimization").Adafactor
    with pytest.warns(UserWarning, match="because its `lr` is None. Set it, .*relative_step=False"):
        assert not ScaledStep(adafactor(weights())).normalizes()
    assert ScaledStep(adafactor(weights(), lr=1e-3, relative_step=False)).normalizes()
