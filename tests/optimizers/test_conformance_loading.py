"""What happens while a state is loaded: hooks of the user, states of other optimizers, and what is no state."""

from __future__ import annotations

import copy

import pytest
import torch
from support.parameters import gradients, parameters, run
from support.settings import ONE_GRAPH
from torch.distributed.checkpoint.state_dict import (
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)

import lightning_sgd
from lightning_sgd import NoEffectWarning

STRANGERS = {
    "MaSS": torch.optim.Adam,
    "NovoGrad": torch.optim.Adam,
    "TRSGD": torch.optim.Adam,
    "TRAdam": lambda params, lr: torch.optim.SGD(params, lr=lr, momentum=0.9),
    "MLBFGS": torch.optim.Adam,
    "SignProx": torch.optim.Adam,
}


def trained(make, steps=3, **settings):
    params = parameters()
    optimizer = make(params, **settings)
    run(optimizer, params, steps)
    return params, optimizer


def test_hooks_before_loading_may_replace_the_state(make):
    # As those that rename the parameters of an older model: what they return is what is loaded and checked.
    _, source = trained(make)
    halved = copy.deepcopy(source.state_dict())
    for group in halved["param_groups"]:
        group["lr"] /= 2
    _, target = trained(make, steps=1)
    seen = []
    target.register_load_state_dict_pre_hook(lambda _, state: seen.append(state) or halved)
    target.load_state_dict({})  # the hook gives everything
    assert seen == [{}]
    assert target.param_groups[0]["lr"] == source.param_groups[0]["lr"] / 2


def test_hooks_after_loading_meet_an_optimizer_that_is_ready(make, plugin):
    # And what they change stays: entries beside those of the parameters, other settings, other tensors.
    params, source = trained(make)
    state = source.state_dict()
    params, target = trained(make, steps=1)
    name = target.state_names[0]

    def hook(optimizer):
        assert optimizer.state[params[0]][name] is not state["state"][0][name]
        optimizer.state[params[0]][name].fill_(0.25)
        optimizer.state["note"] = True
        optimizer.param_groups[0]["lr"] = 0.5

    target.register_load_state_dict_post_hook(hook)
    target.load_state_dict(state)
    assert (target.state[params[0]][name] == 0.25).all()
    assert target.param_groups[0]["lr"] == 0.5
    # The entry is saved with the rest, and loads again.
    again = make(parameters())
    again.load_state_dict(target.state_dict())
    assert again.state["note"] is True
    assert not target._optimizer_load_state_dict_pre_hooks, "nothing of ours stays behind"


def test_a_refused_state_leaves_the_hooks_as_they_were(make):
    _, optimizer = trained(make)
    with pytest.raises(ValueError, match="different number of parameter groups"):
        optimizer.load_state_dict({"state": {}, "param_groups": []})
    assert not optimizer._optimizer_load_state_dict_pre_hooks
    assert not optimizer._optimizer_load_state_dict_post_hooks


@pytest.mark.parametrize("state", [{}, {"state": {}}, {"optimizer_states": []}], ids=str)
def test_what_is_no_state_is_refused(make, state):
    _, optimizer = trained(make)
    with pytest.raises(
        ValueError,
        match=r"Expected `state_dict` to be an optimizer state dict .*`optimizer_states`",
    ):
        optimizer.load_state_dict(state)


def test_of_a_stranger_only_the_step_size_is_taken_over(make, plugin):
    # Adam's decay rates are none for NovoGrad, its step count is none for SGD.
    params = parameters()
    stranger = STRANGERS[plugin.name](params, lr=0.0625)
    run(stranger, params, steps=2)
    optimizer, untouched = make(params), make(parameters())
    with pytest.warns(UserWarning, match=r"of another optimizer\. Kept: lr\. Dropped: .*"):
        optimizer.load_state_dict(stranger.state_dict())
    kept = {
        **untouched.param_groups[0],
        "lr": 0.0625,
        "params": optimizer.param_groups[0]["params"],
    }
    assert optimizer.param_groups[0] == kept
    assert not any(optimizer.state.values())
    run(optimizer, params, steps=2)
    assert all(p.isfinite().all() for p in params)


@pytest.mark.parametrize("amsgrad", [False, True])
def test_adam_goes_on_as_tradam(amsgrad):
    # With stages of one step TRAdam is Adam but for the place of ε, so the trajectory has no seam.
    settings = {"lr": 0.02, "betas": (0.5, 0.9), "eps": 1e-30, "amsgrad": amsgrad}
    ours_from, theirs = parameters(torch.float64), parameters(torch.float64)
    adams = [torch.optim.Adam(p, **settings) for p in (ours_from, theirs)]
    for adam, params in zip(adams, (ours_from, theirs), strict=True):
        run(adam, params, steps=3)
    run(adams[1], theirs, steps=3, first=3)
    ours = lightning_sgd.TRAdam(ours_from, lambda_w=0.0, inner_steps=1)
    with pytest.warns(UserWarning, match="Kept: amsgrad, betas, eps"):
        ours.load_state_dict(adams[0].state_dict())
    run(ours, ours_from, steps=3, first=3)
    for a, b in zip(ours_from, theirs, strict=True):
        torch.testing.assert_close(a, b, rtol=1e-10, atol=1e-12)


def test_the_decay_of_adamw_is_not_taken_for_an_l2_penalty():
    params = parameters()
    adamw = torch.optim.AdamW(params, lr=0.02, weight_decay=0.125)
    run(adamw, params, steps=1)
    optimizer = lightning_sgd.TRAdam(params)
    with pytest.warns(UserWarning, match="Dropped: .*weight_decay"):
        optimizer.load_state_dict(adamw.state_dict())
    assert optimizer.param_groups[0]["weight_decay"] == 1e-4


def test_names_and_keys_of_the_user_in_a_group_survive_a_stranger(make, plugin):
    params = parameters()
    named = list(zip("abc", params, strict=True))
    stranger = STRANGERS[plugin.name](named, lr=0.0625)
    stranger.param_groups[0]["family"] = "theirs"
    optimizer = make([{"params": named, "family": "mine"}])
    with pytest.warns(UserWarning, match="another optimizer"):
        optimizer.load_state_dict(stranger.state_dict())
    assert optimizer.param_groups[0]["param_names"] == ["a", "b", "c"]
    assert optimizer.param_groups[0]["family"] == "theirs"


def test_counts_may_be_tensors_or_numbers(make, implementation):
    # Tools that convert checkpoints turn tensors of one number into numbers, and the other way round.
    params, source = trained(make)
    others = [torch.nn.Parameter(p.detach().clone()) for p in params]
    state = copy.deepcopy(source.state_dict())
    for values in state["state"].values():
        for name, value in values.items():
            if torch.is_tensor(value) and value.ndim == 0 and name not in source.state_names:
                values[name] = value.item()
            elif name == "step":
                values[name] = torch.tensor(float(value))
    target = make(others)
    target.load_state_dict(state)
    run(source, params, steps=2, first=3)
    run(target, others, steps=2, first=3)
    assert all(torch.equal(a, b) for a, b in zip(params, others, strict=True))


def test_a_fresh_optimizer_loads_a_distributed_checkpoint(make):
    # torch makes a step with zero gradients and step size zero first, to see which states there are.
    def built():
        torch.manual_seed(0)
        module = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Tanh(), torch.nn.Linear(3, 1))
        return module, make(module.parameters())

    def train(module, optimizer, steps):
        for _ in range(steps):
            optimizer.zero_grad()
            module(torch.linspace(-1, 1, 32).view(8, 4)).square().mean().backward()
            optimizer.step()

    module, optimizer = built()
    train(module, optimizer, 5)
    saved = copy.deepcopy((module.state_dict(), get_optimizer_state_dict(module, optimizer)))
    train(module, optimizer, 4)
    other, fresh = built()
    other.load_state_dict(saved[0])
    set_optimizer_state_dict(other, fresh, saved[1])
    train(other, fresh, 4)
    for a, b in zip(module.parameters(), other.parameters(), strict=True):
        assert torch.equal(a, b)


@pytest.mark.parametrize("lr", [float("nan"), float("inf"), -1.0])
def test_a_tensor_that_is_no_step_size_is_refused(make, lr):
    with pytest.raises(ValueError, match="Expected `lr` to be a number ≥ 0, got"):
        make(parameters(), lr=torch.tensor(lr))


@pytest.mark.parametrize("lr", [True, torch.tensor(True)], ids=["bool", "tensor"])
def test_a_truth_value_is_no_step_size(make, lr):
    with pytest.raises(ValueError, match="Expected `lr` to be a number ≥ 0, got True"):
        make(parameters(), lr=lr)


def test_a_step_size_without_content_is_taken():
    # On the meta device there is no number to check.
    lr = torch.tensor(0.1, device="meta")
    assert lightning_sgd.MaSS(parameters(), lr=lr).param_groups[0]["lr"] is lr


@pytest.mark.parametrize("value", ["yes", "False", 1])
def test_what_is_neither_true_nor_false_is_refused(make, value):
    # "False" as text would count as true.
    optimizer = make(parameters())
    switches = ("foreach", "fused", *optimizer.switches)
    assert {"maximize"} <= set(switches)
    assert {k for k, v in optimizer.defaults.items() if isinstance(v, bool)} <= set(switches)
    for switch in switches:
        with pytest.raises(ValueError, match=f"Expected `{switch}` to be True"):
            make(parameters(), **{switch: value})


def test_a_misspelt_setting_of_a_group_is_named(make):
    with pytest.warns(NoEffectWarning, match="`weight_decy` .*Did you mean 'weight_decay'"):
        make([{"params": parameters(), "weight_decy": 0.1}])


def test_keys_of_users_and_schedulers_in_a_group_are_none_of_our_business(make):
    group = {"params": parameters(), "name": "head", "layer_depth": 3}
    keys = {"initial_lr": 0.1, "max_lr": 0.1, "min_lr": 0.0, "max_momentum": 0.9, "swa_lr": 0.1}
    assert make([{**group, **keys}]).param_groups[0]["layer_depth"] == 3


@pytest.mark.filterwarnings("ignore:Dynamo detected a call to a `functools.lru_cache`")
@pytest.mark.parametrize("plugin", ONE_GRAPH, ids=lambda plugin: plugin.name)
def test_a_compiled_step_is_one_graph_and_is_not_compiled_for_ever(make):
    # From the third stage on nothing is new; beyond eight graphs torch gives up and runs the step uncompiled.
    params, eager = parameters()[:1], parameters()[:1]
    optimizer, reference = make(params, fused=True), make(eager, fused=True)
    torch._dynamo.reset()
    counters = torch._dynamo.utils.counters
    counters.clear()
    compiled = torch.compile(optimizer.step, backend="eager")
    graphs = []
    for t in range(12):
        for its, step in ((params, compiled), (eager, reference.step)):
            for param, grad in zip(its, gradients(its, t), strict=True):
                param.grad = grad
            step()
        graphs.append(counters["stats"]["unique_graphs"])
    assert not counters["graph_break"]
    assert graphs[-1] == graphs[-4] <= 8
    for a, b in zip(params, eager, strict=True):
        torch.testing.assert_close(a, b)


def test_mass_takes_no_buffer_of_plain_momentum():
    # Its buffer has another gain: even plain SGD is MaSS with a buffer of zeros.
    params = [torch.nn.Parameter(torch.ones(3))]
    theirs = torch.optim.SGD(params, lr=0.3, momentum=0.9)
    params[0].grad = torch.ones(3)
    theirs.step()
    ours = lightning_sgd.MaSS(params, lr=0.1)
    saved = theirs.state_dict()
    saved["state"]["note"] = True  # users may keep entries of their own
    with pytest.warns(UserWarning, match=r"Dropped: .*momentum_buffer"):
        ours.load_state_dict(saved)
    assert ours.param_groups[0]["lr"] == 0.3
    assert not ours.state[params[0]]


def test_names_of_parameters_stay_text(make):
    layers = torch.nn.ParameterList([torch.ones(2), torch.ones(3)])
    assert make(layers.named_parameters()).param_groups[0]["param_names"] == ["0", "1"]


def test_the_bias_of_a_loaded_buffer_can_be_read_before_a_step():
    params = [torch.nn.Parameter(torch.ones(3))]
    theirs = torch.optim.SGD(params, lr=0.3, momentum=0.5, nesterov=True)
    params[0].grad = torch.ones(3)
    theirs.step()
    ours = lightning_sgd.MaSS(params, lr=0.3, gamma=0.5, eta2=0.0)
    with pytest.warns(UserWarning, match=r"Kept: .*momentum_buffer"):
        ours.load_state_dict(theirs.state_dict())
    # Of Nesterov's two sequences SGD holds the one ahead: w = u + η·γ·v.
    before = params[0].detach().clone()
    with ours.swap_to_w():
        torch.testing.assert_close(params[0].detach(), before + 0.3 * 0.5 * torch.ones(3))
    assert torch.equal(params[0].detach(), before)
