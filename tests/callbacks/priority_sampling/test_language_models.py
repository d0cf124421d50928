"""Priority sampling on a Hugging Face causal language model's own loss."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from support import priority_training
from support.pretrained import CausalLM, collate_tokens, token_sequences
from support.priority_training import quiet
from support.watching import assert_equal
from torch.utils.data import DataLoader

from lightning_sgd import LocalSGDStrategy, Presampling

SEQUENCES = token_sequences(8)
fit = partial(priority_training.fit, watch=False)


def pack(sequences, **settings):
    from transformers import DataCollatorWithFlattening

    by_length = sorted(sequences, key=len)  # the order has to be found, too
    return DataCollatorWithFlattening(**settings)(
        [{"input_ids": each.tolist()} for each in by_length]
    )


class Constant(CausalLM):
    """Keeps its weights, so that a sequence has the same loss in every step."""

    def __init__(self):
        super().__init__(optimizer=partial(torch.optim.SGD, lr=0.0))
        self.losses = []

    def training_step(self, batch, batch_idx):
        loss = self(
            **batch, use_cache=False
        ).loss  # with a cache, packed sequences attend to each other
        self.draw = self.trainer.callbacks[0].run._draw
        self.losses.append(loss.item())
        return loss

    @torch.no_grad()
    def losses_one_by_one(self):
        return torch.stack(
            [self(input_ids=each[None], labels=each[None]).loss for each in SEQUENCES]
        )


@pytest.mark.parametrize("collate", [collate_tokens, pack])
@pytest.mark.parametrize("refresh", [None, 1])
def test_scores_and_weighted_losses_match_the_model_on_single_sequences(tmp_path, collate, refresh):
    callback = quiet(
        score="loss_per_token", alpha=8.0, half_life=None, refresh_every_n_epochs=refresh
    )
    module, _, _ = fit(tmp_path, callback, Constant(), DataLoader(SEQUENCES, 4, collate_fn=collate))
    expected = module.losses_one_by_one()
    torch.testing.assert_close(callback.run.sampler.table.scores, expected)
    indices, weights = module.draw.indices, (8 * module.draw.probabilities) ** -1
    masses = weights * torch.tensor([len(SEQUENCES[index]) - 1 for index in indices])
    weighted = weights.mean() * (masses * expected[indices]).sum() / masses.sum()
    assert module.losses[-1] == pytest.approx(weighted.item(), rel=1e-5)


@pytest.mark.usefixtures("verbose")
def test_hardness_is_reported_per_token_whatever_the_score(tmp_path, caplog):
    caplog.set_level("INFO")
    module, _, _ = fit(
        tmp_path,
        callback := quiet(),
        Constant(),
        DataLoader(SEQUENCES, 4, collate_fn=collate_tokens),
    )
    assert callback.findings[0].code == "length_bias"
    named = caplog.messages[-1].split("by loss per token: ")[1].split(", ")
    assert [int(entry.split()[0]) for entry in named] == module.losses_one_by_one().argsort(
        descending=True
    ).tolist()
    assert "Set `score` to `loss_per_token`" in named[-1]


def test_packed_rows_without_boundaries_are_rejected(tmp_path):
    data = DataLoader(SEQUENCES, 2, collate_fn=partial(pack, return_position_ids=False))
    module = Constant()
    module.model.transformer.wpe = torch.nn.Embedding(16, module.model.config.n_embd)
    with (
        pytest.warns(UserWarning, match="cannot tell"),
        pytest.raises(RuntimeError, match="`position_ids`"),
    ):
        fit(tmp_path, quiet(), module, data)


def test_selection_rejects_packed_rows(tmp_path):
    with pytest.raises(ValueError, match="`collate_fn` to be one that pads"):
        fit(
            tmp_path,
            quiet(selection=Presampling()),
            Constant(),
            DataLoader(SEQUENCES, 4, collate_fn=pack),
        )


class SaveState(Callback):
    def on_train_end(self, trainer, pl_module):
        torch.save(
            trainer.callbacks[0].state_dict(),
            f"{trainer.default_root_dir}/{trainer.global_rank}.pt",
        )


@pytest.mark.ranks
def test_every_rank_has_the_losses_per_token_of_all_samples(tmp_path):
    module, data = Constant(), DataLoader(SEQUENCES, 2, collate_fn=collate_tokens)
    strategy = LocalSGDStrategy(period=2, start_method="fork")
    fit(tmp_path, quiet(), module, data, callbacks=[SaveState()], strategy=strategy, devices=2)
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    assert_equal(first, second, "the state")
    torch.testing.assert_close(first["token_losses"], module.losses_one_by_one())
