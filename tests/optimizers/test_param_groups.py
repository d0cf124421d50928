"""Parameter groups by names, against groups that are written by hand for torch."""

from __future__ import annotations

import pytest
import torch
from support.settings import SETTINGS
from torch import nn

import lightning_sgd
from lightning_sgd import param_groups
from lightning_sgd.catalogue import plugins

# LBFGS takes no groups, SparseAdam no dense gradients, and Muon matrices alone.
TORCH = [
    name
    for name, cls in vars(torch.optim).items()
    if isinstance(cls, type) and name not in {"Optimizer", "LBFGS", "SparseAdam", "Muon"}
]
OWN = [plugin.name for plugin in plugins("optimizer")]


class Net(nn.Module):
    """Two layers, an embedding that is the last layer's weight too, and a norm over a whole image."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(5, 4)
        self.backbone = nn.Sequential(nn.Linear(4, 4), nn.LayerNorm((3, 4)))
        self.scale = nn.Parameter(torch.ones(()))
        self.head = nn.Linear(4, 5)
        self.head.weight = self.embed.weight

    def forward(self, words):
        return self.scale * self.head(self.backbone(self.embed(words)))


@pytest.fixture
def net():
    torch.manual_seed(0)
    return Net()


def train(net, optimizer):
    words = torch.tensor([[0, 1, 2], [4, 3, 2]])
    for _ in range(3):
        optimizer.zero_grad()
        net(words).logsumexp(-1).square().sum().backward()
        optimizer.step()
    return torch.cat([param.detach().flatten() for param in net.parameters()])


def build(name, groups):
    if name in OWN:
        return getattr(lightning_sgd, name)(groups, **SETTINGS[name])
    return getattr(torch.optim, name)(groups, lr=0.1)


@pytest.mark.parametrize("name", [*TORCH, *OWN])
def test_training_is_that_of_groups_written_by_hand(name, net):
    has_decay = "weight_decay" in build(name, net.parameters()).defaults
    decay = {"weight_decay": 0.25} if has_decay else {}
    chosen = param_groups(net, [{"params": "^backbone", "lr": 1e-3}, {"params": "scale", **decay}])
    by_names = train(net, build(name, chosen))
    torch.manual_seed(0)
    other = Net()
    by_hand = [
        {"params": list(other.backbone.parameters()), "lr": 1e-3},
        {"params": [other.scale], **decay},
        {"params": [other.embed.weight, other.head.bias]},
    ]
    assert torch.equal(by_names, train(other, build(name, by_hand)))
    torch.manual_seed(0)
    other = Net()
    assert not torch.equal(by_names, train(other, build(name, other.parameters())))


def names(net, groups):
    known = {param: name for name, param in net.named_parameters()}
    return [[known[param] for param in group["params"]] for group in groups]


def test_norms_biases_and_scales_go_without_decay_in_every_group(net):
    groups = param_groups(net, [{"params": "^backbone", "lr": 1}], decay_norms_and_biases=False)
    assert names(net, groups) == [
        ["backbone.0.weight"],
        ["backbone.0.bias", "backbone.1.weight", "backbone.1.bias"],
        ["embed.weight"],
        ["scale", "head.bias"],
    ]
    assert [group.get("weight_decay") for group in groups] == [None, 0, None, 0]
    assert [group.get("lr") for group in groups] == [1, 1, None, None]


def test_the_first_group_that_matches_gets_a_parameter(net):
    groups = param_groups(net, [{"params": "bias$", "lr": 1}, {"params": ["^head", "^back"]}])
    assert names(net, groups) == [
        ["backbone.0.bias", "backbone.1.bias", "head.bias"],
        # The tied weight is found by its second name, and is in one group.
        ["embed.weight", "backbone.0.weight", "backbone.1.weight"],
        ["scale"],
    ]


def test_numbers_may_be_text_as_yaml_reads_them(net):
    (group, _) = param_groups(net, [{"params": "head", "lr": "1e-3", "betas": ["9e-1", 0.99]}])
    assert (group["lr"], group["betas"]) == (1e-3, [0.9, 0.99])


def test_names_are_those_of_the_model_when_it_is_compiled(net):
    # `torch.compile` keeps the module that it was given under this name.
    net.backbone = nn.ModuleDict({"_orig_mod": net.backbone})
    assert len(param_groups(net, [{"params": r"^backbone\.0"}])[0]["params"]) == 2


@pytest.mark.parametrize(
    ("groups", "complaint"),
    [
        ([{"params": "bakbone"}], r"got 'bakbone'. The nearest names are backbone.0.weight"),
        ([{"params": r"^backbone\.0\.wieght$"}], r"nearest names are backbone.0.weight"),
        ([{"params": "xyz"}], r"got 'xyz'. Names are scale, embed.weight, "),
        (
            [{"params": "^b"}, {"params": "^backbone"}],
            "no earlier group has taken, got '.backbone'",
        ),
        ([{"params": "("}], "a regular expression, or a list of them, got '\\('. Missing"),
        ([{"params": 3}], "a regular expression, or a list of them, got 3"),
        ([{"params": []}], "a regular expression, or a list of them, got \\[\\]"),
        ([{"lr": 3}], "a list of dictionaries, each with `params`, got {'lr': 3}"),
        (["head"], "a list of dictionaries, each with `params`, got 'head'"),
        ([{"params": "head", "weight_decy": 3}], "the key 'weight_decy'. Did you mean 'weight_dec"),
    ],
)
def test_what_would_have_no_effect_is_refused(net, groups, complaint):
    with pytest.raises(ValueError, match=complaint):
        param_groups(net, groups)


def test_a_flattened_model_has_no_norms_to_find(net):
    # As FSDP1 marks what it leaves of the parameters: pieces of one dimension.
    net.scale._fsdp_flattened = True
    with pytest.raises(ValueError, match="got one that flattens and shards them"):
        param_groups(net, decay_norms_and_biases=False)
    assert len(param_groups(net, [{"params": "head"}])) == 2
