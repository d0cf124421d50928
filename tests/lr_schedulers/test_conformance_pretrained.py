"""Every scheduler on Hugging Face models: a frozen base, tied weights and ``BatchEncoding`` batches."""

from __future__ import annotations

import pytest
import torch
from support.pretrained import CausalLM, collate_tokens, tiny_gpt2, token_sequences
from support.strategy_training import flat
from support.training import trainer
from torch.utils.data import DataLoader


@pytest.mark.parametrize("lora_rank", [2, None], ids=["frozen base", "tied weights"])
def test_training_equals_a_plain_loop_over_the_trainable_parameters(make, tmp_path, lora_rank):
    def configure(params):
        optimizer = torch.optim.SGD(params, lr=0.1)
        return [optimizer], [{"scheduler": make(optimizer), "interval": "step"}]

    batches = DataLoader(token_sequences(16), 4, collate_fn=collate_tokens)
    module, model = CausalLM(tiny_gpt2(lora_rank), configure), tiny_gpt2(lora_rank)
    trainer(tmp_path, max_epochs=1).fit(module, batches)
    (optimizer,), (config,) = configure([p for p in model.parameters() if p.requires_grad])
    for batch in batches:
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()
        config["scheduler"].step()
    assert torch.equal(flat(module), flat(model))
    assert not torch.equal(flat(module), flat(tiny_gpt2(lora_rank)))
