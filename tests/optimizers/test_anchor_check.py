"""Replacing the weights within a stage warns; harmless writes do not."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from support.training import Regression, batches, trainer

from lightning_sgd import TRSGD, TrajectoryRegularization


@pytest.mark.parametrize("optimizer", [TRSGD, torch.optim.SGD])
@pytest.mark.parametrize(
    ("factor", "resets", "warns"),
    [(-1, False, True), (-1, True, False), (1, False, False), (0.99, False, False)],
)
def test_loading_weights(tmp_path, recwarn, optimizer, factor, resets, warns):
    def load(running, module, batch, batch_idx):
        if batch_idx == 3:
            module.load_state_dict({key: factor * x for key, x in module.state_dict().items()})
            if resets:
                (staged or running.optimizers)[0].reset_stage()

    staged = [] if optimizer is TRSGD else [TrajectoryRegularization()]
    callbacks = [*staged, LambdaCallback(on_train_batch_start=load)]
    module = Regression(partial(optimizer, lr=0.01))
    trainer(tmp_path, callbacks=callbacks, max_epochs=1).fit(module, batches())
    assert any("`reset_stage()`" in str(w.message) for w in recwarn) == warns
