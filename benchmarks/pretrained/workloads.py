"""Three Hugging Face models, with random inputs: cost does not depend on the content of a batch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
import transformers
from lightning.pytorch import LightningModule
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from torch.utils.data import DataLoader, StackDataset

NUM_SAMPLES = 2048


def adamw(parameters: Any) -> Any:
    """Build the optimizer of the baseline."""
    return torch.optim.AdamW(parameters, lr=1e-4)


class FineTune(LightningModule):
    """A module as users write it: keyword inputs, the model's own loss, an optimizer over all parameters."""

    def __init__(self, model: nn.Module, batch_size: int, **columns: Any) -> None:
        super().__init__()
        self.model, self.batch_size = model.train(), batch_size
        self.samples: StackDataset[Any] = StackDataset(**columns)
        self.make_optimizer: Callable[[Any], Any] = adamw

    def forward(self, **inputs: Tensor) -> Any:
        """Call the model."""
        return self.model(**inputs)

    def training_step(self, batch: dict[str, Tensor], batch_idx: int) -> Any:
        """Return the loss."""
        return self(**batch).loss

    validation_step = training_step

    def configure_optimizers(self) -> Any:
        """Pass all parameters, frozen ones included."""
        return self.make_optimizer(self.parameters())

    def train_dataloader(self) -> DataLoader[Any]:
        """Shuffle the samples."""
        return DataLoader(self.samples, self.batch_size, shuffle=True)

    def val_dataloader(self) -> DataLoader[Any]:
        """Provide the probes of TitrationMonitor."""
        return DataLoader(self.samples, self.batch_size)


def distilgpt2() -> FineTune:
    """Pretrained distilgpt2 with LoRA adapters of rank 8, on batches of 2 × 16 tokens."""
    base = transformers.AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
    model = get_peft_model(base, LoraConfig(task_type="CAUSAL_LM", r=8, fan_in_fan_out=True))
    tokens = torch.randint(base.config.vocab_size, (NUM_SAMPLES, 16))
    return FineTune(model, 2, input_ids=tokens, labels=tokens)


def minilm() -> FineTune:
    """Pretrained MiniLM-L6 as a fully trainable classifier, on batches of 8 × 16 tokens."""
    name = "sentence-transformers/all-MiniLM-L6-v2"
    model = transformers.AutoModelForSequenceClassification.from_pretrained(name)
    tokens = torch.randint(model.config.vocab_size, (NUM_SAMPLES, 16))
    return FineTune(model, 8, input_ids=tokens, labels=torch.randint(2, (NUM_SAMPLES,)))


def resnet18() -> FineTune:
    """A randomly initialised, fully trainable ResNet-18, on batches of 8 images of 64 × 64 pixels."""
    config = transformers.ResNetConfig(
        layer_type="basic", depths=[2, 2, 2, 2], hidden_sizes=[64, 128, 256, 512], num_labels=10
    )
    model = transformers.ResNetForImageClassification(config)
    images = torch.rand(NUM_SAMPLES, 3, 64, 64)
    return FineTune(model, 8, pixel_values=images, labels=torch.randint(10, (NUM_SAMPLES,)))


WORKLOADS = {build.__name__: build for build in (distilgpt2, minilm, resnet18)}
