"""Monitors on a module with nested-tensor buffers."""

from __future__ import annotations

import pytest
import torch
from support.callback_training import Classifier, Training

pytestmark = pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")


class Counting(Classifier):
    """Counts its training steps in a nested buffer of each layout."""

    def __init__(self):
        super().__init__()
        for name in ("strided", "jagged"):
            parts = [torch.zeros(2), torch.zeros(3)]
            self.register_buffer(
                name, torch.nested.nested_tensor(parts, layout=getattr(torch, name))
            )

    def training_step(self, batch, batch_idx):
        self.strided.values().add_(1)
        self.jagged.values().add_(1)
        return super().training_step(batch, batch_idx)


def test_extra_passes_leave_nested_buffers_unchanged(observer, tmp_path):
    run = Training(tmp_path, module=Counting(), max_steps=2)
    run.trainer.callbacks = [observer.make()]
    module = run.run().module
    assert module.strided.values().tolist() == module.jagged.values().tolist() == [2] * 5
