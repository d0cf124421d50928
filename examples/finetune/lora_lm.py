"""A Hugging Face causal language model with LoRA adapters, and a text file to fine-tune it on.

Both classes are ordinary Lightning code. The strategy and the callbacks are added in ``config.yaml``.
"""

from __future__ import annotations

import codecs
import random
from pathlib import Path
from pydoc_data.topics import topics
from typing import Any

from lightning.pytorch import LightningDataModule, LightningModule
from peft import LoraConfig, get_peft_model
from torch import Tensor
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer, BatchEncoding

from lightning_sgd import ResumableDataLoader

PRETRAINED = "distilbert/distilgpt2"
IGNORE_INDEX = -100
MIN_SAMPLES = 20


class LoraLanguageModel(LightningModule):
    """A frozen pretrained model with trainable adapters. Checkpoints hold the adapters only.

    Args:
        pretrained: Name on the Hugging Face Hub, or a local folder.
        lora_rank: Rank r of each adapter.
    """

    def __init__(self, pretrained: str = PRETRAINED, lora_rank: int = 8) -> None:
        super().__init__()
        base = AutoModelForCausalLM.from_pretrained(pretrained)
        lora = LoraConfig(
            task_type="CAUSAL_LM",
            r=lora_rank,
            lora_alpha=2 * lora_rank,
            fan_in_fan_out=base.config.model_type == "gpt2",
        )
        self.model = get_peft_model(base, lora).train()
        self.strict_loading = False

    def forward(self, **inputs: Tensor) -> Any:
        """Return logits and, given labels, the loss."""
        return self.model(**inputs)

    def training_step(self, batch: BatchEncoding) -> Tensor:
        """Return the mean loss per token."""
        loss: Tensor = self(**batch).loss
        self.log("train/loss", loss, prog_bar=True, batch_size=len(batch["labels"]))
        return loss

    def validation_step(self, batch: BatchEncoding) -> None:
        """Log the mean loss per token."""
        num_tokens = int((batch["labels"][:, 1:] != IGNORE_INDEX).sum())
        loss = self(**batch).loss
        self.log("val/loss", loss, prog_bar=True, batch_size=num_tokens, sync_dist=True)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        """Drop the frozen weights, which ``from_pretrained`` restores."""
        params = self.named_parameters(remove_duplicate=False)  # every name of a tied weight
        frozen = {name for name, param in params if not param.requires_grad}
        state = checkpoint["state_dict"]
        checkpoint["state_dict"] = {key: state[key] for key in state if key not in frozen}


class TextData(LightningDataModule):
    """The distinct lines of a text file, tokenized and split at random into training and validation samples.

    Args:
        path: A UTF-8 or UTF-16 text file. Default: a chapter of the language reference that ships with Python.
        tokenizer: Name on the Hugging Face Hub, or a local folder.
        max_length: Tokens per sample. A longer line becomes several samples.
        batch_size: Samples per batch on each rank.
        num_val_samples: Samples held out for validation, at most a fifth of all.
    """

    def __init__(
        self,
        path: str | None = None,
        tokenizer: str = PRETRAINED,
        max_length: int = 48,
        batch_size: int = 4,
        num_val_samples: int = 64,
    ) -> None:
        super().__init__()
        # Duplicates would leak from training into validation.
        lines = list(dict.fromkeys(" ".join(line.split()) for line in read_lines(path)))
        self.batch_size = batch_size
        self.tokenizer = AutoTokenizer.from_pretrained(tokenizer, padding_side="right")
        self.tokenizer.pad_token = self.tokenizer.pad_token or self.tokenizer.eos_token
        samples: Any = [
            {"input_ids": tokens[start : start + max_length]}
            for tokens in self.tokenizer(lines, verbose=False)["input_ids"]
            for start in range(0, len(tokens) - 1, max_length)  # a single token predicts nothing
        ]
        if len(samples) < MIN_SAMPLES:
            raise ValueError(
                f"Expected `path` to give at least {MIN_SAMPLES} samples, got {len(samples)} in {path}. "
                "Use a longer text."
            )
        random.Random(0).shuffle(samples)
        split = min(num_val_samples, len(samples) // 5)
        self.val_samples, self.train_samples = samples[:split], samples[split:]

    def collate(self, samples: list[dict[str, list[int]]]) -> BatchEncoding:
        """Pad a batch, and exclude the padding from the loss."""
        batch = self.tokenizer.pad(samples, return_tensors="pt")
        batch["labels"] = batch["input_ids"].masked_fill(batch["attention_mask"] == 0, IGNORE_INDEX)
        return batch

    def train_dataloader(self) -> DataLoader[Any]:
        """Return a shuffled loader that resumes in mid-epoch."""
        return ResumableDataLoader(
            self.train_samples, self.batch_size, shuffle=True, collate_fn=self.collate
        )

    def val_dataloader(self) -> DataLoader[Any]:
        """Return the loader of the held-out samples."""
        return DataLoader(self.val_samples, self.batch_size, collate_fn=self.collate)


def read_lines(path: str | None) -> list[str]:
    """Read the lines of a file or, by default, the paragraphs of Python's reference on special methods."""
    if path is None:
        paragraphs = topics["specialnames"].split("\n\n")
        return [text for text in paragraphs if text.strip().endswith(".")]
    try:
        content = Path(path).expanduser().read_bytes()
        is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
        return content.decode("utf-16" if is_utf16 else "utf-8-sig").splitlines() or [""]
    except (OSError, UnicodeDecodeError) as error:
        raise ValueError(
            f"Expected `path` to be a readable text file, got {path} ({error}). Check the name, and save it as UTF-8."
        ) from None
