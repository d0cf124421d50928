"""Fine-tune the last three blocks of distilgpt2 on Python's language reference, within minutes on a CPU.

Two shortcuts save computation and change no traffic: the output of the frozen blocks is cached, and the softmax covers
only the tokens that occur in the text. :class:`WholeModel` has neither, and serves for timing.
"""

import hashlib
import os
from functools import cache
from pathlib import Path
from typing import Any

import torch
from lightning.pytorch import LightningDataModule
from torch import Tensor, nn
from torch.utils.data import DataLoader, Subset, TensorDataset
from transformers import AutoModel, AutoTokenizer

from lightning_sgd.study.data import read_reference
from lightning_sgd.study.models import Classifier

NAME = "distilbert/distilgpt2"
NUM_FROZEN, LENGTH, NUM_FOLDS = 3, 64, 20
NUM_HELD_OUT = 64
"""Sequences for validation, and as many for the test. The number of ranks divides it, so that none counts twice."""
CACHE = Path("runs/distilgpt2")


def pretrained() -> Any:
    """Load the model without dropout, and with the fused kernel of its activation function."""
    dropout = dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    return AutoModel.from_pretrained(
        NAME, activation_function="gelu_pytorch_tanh", use_cache=False, **dropout
    )


@cache
def sequences() -> Tensor:
    """Return the text in non-overlapping rows of ``LENGTH + 1`` tokens."""
    # Some paragraphs differ only in their white space, and would leak into the test set.
    paragraphs = (" ".join(x.split()) for x in read_reference().decode().split("\n\n"))
    text = "\n\n".join(dict.fromkeys(paragraphs))
    tokens = AutoTokenizer.from_pretrained(NAME)(text, verbose=False).input_ids
    return torch.tensor(tokens).unfold(0, LENGTH + 1, LENGTH + 1)


@torch.no_grad()
def frozen_features() -> Tensor:
    """Return the output of the frozen blocks for all sequences, from a file that the first call writes."""
    inputs = sequences()[:, :-1]
    file = CACHE / f"{hashlib.sha256(inputs.numpy().tobytes()).hexdigest()[:16]}_{NUM_FROZEN}.pt"
    if not file.exists():
        model = pretrained()
        model.h, model.ln_f = model.h[:NUM_FROZEN], nn.Identity()
        CACHE.mkdir(parents=True, exist_ok=True)
        unfinished = file.with_suffix(f".{os.getpid()}")
        torch.save(torch.cat([model(x).last_hidden_state for x in inputs.split(16)]), unfinished)
        unfinished.replace(file)
    features: Tensor = torch.load(file, mmap=True)
    return features


class UpperBlocks(Classifier):
    """The trainable blocks and the final normalization, under the frozen output layer."""

    net: Any

    def __init__(self) -> None:
        model = pretrained().train()
        model.h = model.h[NUM_FROZEN:]
        model.wte = nn.Embedding.from_pretrained(model.wte.weight.detach()[sequences().unique()])
        # The features already contain the positions.
        model.wpe = nn.Embedding.from_pretrained(torch.zeros(LENGTH, model.embed_dim))
        super().__init__(model)

    def forward(self, inputs: Tensor) -> Tensor:
        """Map frozen features to logits over the text's vocabulary."""
        hidden = self.net(inputs_embeds=inputs).last_hidden_state
        return nn.functional.linear(hidden, self.net.wte.weight)


class WholeModel(Classifier):
    """The same trainable weights as :class:`UpperBlocks`, with the frozen blocks and the whole vocabulary."""

    net: Any

    def __init__(self) -> None:
        model = pretrained().train()
        for frozen in (model.wte, model.wpe, model.h[:NUM_FROZEN]):
            frozen.requires_grad_(False)
        super().__init__(model)

    def forward(self, inputs: Tensor) -> Tensor:
        """Map tokens to logits."""
        return nn.functional.linear(self.net(inputs).last_hidden_state, self.net.wte.weight)


class FrozenFeatures(LightningDataModule):
    """Batches ``(features, next_tokens)``. Of every 20 sequences, two are held out.

    Args:
        batch_size: Training sequences per batch and rank.
    """

    def __init__(self, batch_size: int) -> None:
        super().__init__()
        self.batch_size = batch_size
        labels = sequences().unique(return_inverse=True)[1][:, 1:]
        dataset, rows = TensorDataset(frozen_features(), labels), range(len(labels))
        self.train_set = Subset(dataset, [row for row in rows if row % NUM_FOLDS > 1])
        self.val_set, self.test_set = (
            Subset(dataset, rows[fold::NUM_FOLDS][:NUM_HELD_OUT]) for fold in (0, 1)
        )

    def train_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        """Return the training dataloader, whose sampler Lightning distributes and seeds."""
        return DataLoader(self.train_set, self.batch_size, shuffle=True, drop_last=True)

    def val_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        """Return the validation dataloader."""
        return DataLoader(self.val_set, 16)

    def test_dataloader(self) -> DataLoader[tuple[Tensor, ...]]:
        """Return the test dataloader."""
        return DataLoader(self.test_set, 16)
