"""Tiny Hugging Face classifiers with a frozen base: a ResNet on images, and a BERT on padded embeddings."""

from __future__ import annotations

import torch
from torch.utils.data import DataLoader, default_collate

from support.pretrained import MAX_LENGTH, VOCABULARY, WIDTH, CausalLM

NUM_SAMPLES, NUM_CLASSES = 16, 3


def tiny_resnet():
    """Only the last stage and the head are trainable."""
    import transformers

    config = transformers.ResNetConfig(
        embedding_size=6,
        hidden_sizes=[6, 8],
        depths=[1, 1],
        layer_type="basic",
        num_labels=NUM_CLASSES,
    )
    model = transformers.ResNetForImageClassification(config)
    model.resnet.requires_grad_(False).encoder.stages[-1].requires_grad_()
    return model, {"pixel_values": torch.rand(NUM_SAMPLES, 3, 16, 16)}


def tiny_bert():
    """Only the head is trainable."""
    import transformers

    config = transformers.BertConfig(
        vocab_size=VOCABULARY,
        hidden_size=WIDTH,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=WIDTH,
        num_labels=NUM_CLASSES,
        initializer_range=0.5,
    )
    model = transformers.BertForSequenceClassification(config)
    model.bert.requires_grad_(False)
    mask = torch.arange(MAX_LENGTH) < torch.randint(2, MAX_LENGTH, (NUM_SAMPLES, 1))
    return model, {
        "attention_mask": mask.long(),
        "inputs_embeds": torch.rand(NUM_SAMPLES, MAX_LENGTH, WIDTH),
    }


class Classifier(CausalLM):
    """The same user code, around ``resnet`` or ``bert``."""

    def __init__(self, name: str = "resnet"):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            model, inputs = {"resnet": tiny_resnet, "bert": tiny_bert}[name]()
        super().__init__(model)
        self.fields = {**inputs, "labels": torch.arange(NUM_SAMPLES) % NUM_CLASSES}

    def validation_step(self, batch, batch_idx):
        return self(**batch).loss

    def train_dataloader(self):
        from transformers import BatchEncoding

        rows = [
            {key: value[row] for key, value in self.fields.items()} for row in range(NUM_SAMPLES)
        ]
        return DataLoader(
            rows, self.batch_size, collate_fn=lambda items: BatchEncoding(default_collate(items))
        )

    def val_dataloader(self):
        return self.train_dataloader()
