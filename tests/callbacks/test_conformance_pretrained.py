"""Every callback of the catalogue meets a frozen base, tied weights and ``BatchEncoding`` batches."""

from __future__ import annotations

import copy
from functools import cache, partial
from tempfile import TemporaryDirectory

import pytest
import torch
from support.pretrained import CausalLM, tiny_gpt2
from support.pretrained_classifiers import Classifier
from support.training import trainer
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

MODELS = {
    "lora": lambda: CausalLM(tiny_gpt2(dropout=0.1)),
    "tied": lambda: CausalLM(tiny_gpt2(lora_rank=None)),
    "resnet": Classifier,
}
NEEDS_IMAGES = {"AdversarialTraining", "TitrationMonitor", "WeightRescaling"}
"""They need continuous inputs, or layers that are followed by a normalization."""
CHEAPER = {"TangentKernelMonitor": {"log_change": False}}

assert_identical = partial(torch.testing.assert_close, rtol=0, atol=0, equal_nan=True)


@cache
def initial(model):
    return MODELS[model]()


def fit(model, *callbacks, convert=lambda batch: batch):
    """Train for two epochs of two steps; return the module and the last logged values."""
    module = copy.deepcopy(initial(model))
    module.make_optimizer = partial(torch.optim.SGD, lr=0.05, weight_decay=0.01)
    own = module.train_dataloader()
    data = DataLoader(own.dataset[:8], 4, collate_fn=lambda rows: convert(own.collate_fn(rows)))
    module.train_dataloader = lambda: data
    torch.manual_seed(0)
    with TemporaryDirectory() as folder:
        running = trainer(folder, max_epochs=2, callbacks=list(callbacks), log_every_n_steps=1)
        running.fit(module)
    return module, dict(running.callback_metrics)


@cache
def plain_weights(model):
    return fit(model)[0].state_dict()


@pytest.fixture
def make(subject, plugin):
    """Build the callback without a time budget, which would make its values depend on the clock."""
    schedule = {"max_overhead": None, "every_n_steps": 4} if plugin.name.endswith("Monitor") else {}
    return partial(subject.make, **schedule, **CHEAPER.get(plugin.name, {}))


def test_frozen_base_and_batch_encoding(make, plugin):
    model = "resnet" if plugin.name in NEEDS_IMAGES else "lora"
    callback = make()
    module, values = fit(model, callback)

    state = [each.flatten() for each in tree_leaves(callback.state_dict()) if torch.is_tensor(each)]
    saved = torch.cat([torch.zeros(0), *(each.float() for each in state)])
    for (name, param), before in zip(
        module.named_parameters(), initial(model).parameters(), strict=True
    ):
        assert param.requires_grad == before.requires_grad, name
        if not param.requires_grad:
            assert torch.equal(param, before), name
            # Matrices are random, so their values identify them in any layout.
            assert param.ndim < 2 or torch.isin(param, saved).float().mean() < 0.5, name

    if plugin.name.endswith("Monitor"):
        assert_identical(module.state_dict(), plain_weights(model))

    on_dicts, values_on_dicts = fit(model, make(), convert=dict)
    assert_identical(module.state_dict(), on_dicts.state_dict())
    assert bool(values) == bool(plugin.metric_keys)
    if plugin.name != "CommunicationMonitor":  # which logs times
        assert_identical(values, values_on_dicts)


@pytest.mark.filterwarnings("ignore::lightning_sgd._inputs.validation.NoEffectWarning")
def test_tied_weights_stay_tied(make, plugin):
    if plugin.name == "AdversarialTraining":
        with pytest.raises(ValueError, match="Token ids cannot be perturbed"):
            fit("tied", make())
        return
    module, _ = fit("tied", make())
    assert module.model.lm_head.weight is module.model.transformer.wte.weight
    assert not torch.equal(module.model.lm_head.weight, initial("tied").model.lm_head.weight)
    if plugin.name.endswith("Monitor"):
        assert_identical(module.state_dict(), plain_weights("tied"))
