"""Every optimizer on Hugging Face models: a frozen base, tied weights and ``BatchEncoding`` batches."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import seed_everything
from support.freezing import LAYERS, Scheduled
from support.pretrained import CausalLM, tiny_gpt2
from support.strategy_training import Run, flat
from support.training import trainer


def fit(tmp_path, make, lora_rank):
    seed_everything(0, verbose=False)
    module, running = CausalLM(tiny_gpt2(lora_rank), make), trainer(tmp_path, max_steps=6)
    running.fit(module)
    return module, running.optimizers[0]


@pytest.mark.parametrize("lora_rank", [2, None], ids=["frozen base", "tied weights"])
def test_only_trainable_parameters_move_and_have_state(make, tmp_path, lora_rank):
    module, optimizer = fit(tmp_path, make, lora_rank)
    for new, old in zip(module.parameters(), tiny_gpt2(lora_rank).parameters(), strict=True):
        assert new.isfinite().all()
        assert bool(optimizer.state.get(new)) == new.requires_grad != torch.equal(new, old)


def test_listing_frozen_parameters_changes_nothing(make, tmp_path):
    usual, _ = fit(tmp_path, make, 2)
    filtered, _ = fit(tmp_path, lambda params: make([p for p in params if p.requires_grad]), 2)
    assert torch.equal(flat(usual), flat(filtered))


def test_a_layer_stays_still_while_it_is_frozen(make, tmp_path):
    run = Run(tmp_path, "auto", Scheduled({0: [], 5: [0], 10: []}, make), ranks=1)
    layer = [weights[LAYERS[0]] for (weights,) in run.trace]
    assert [step for step in range(1, 14) if torch.equal(layer[step - 1], layer[step])] == [
        5,
        6,
        7,
        8,
        9,
    ]
