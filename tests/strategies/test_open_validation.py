"""Going back to the start of a validation calls only the hooks that restore the weights."""

from __future__ import annotations

from contextlib import nullcontext

import pytest
import torch
from lightning.pytorch import Callback
from support.strategy_training import flat, sgd
from support.training import Regression, batches, trainer

from lightning_sgd._lightning.patches import Patches
from lightning_sgd.strategies._stopping.open_validation import OpenValidation


class Swapping(Regression):
    """Negates its weights in two hooks, and computes its metrics at the end of the epoch."""

    def __init__(self, *hooks):
        super().__init__(sgd)
        self.hooks, self.calls = hooks, []

    @torch.no_grad()
    def call(self, hook):
        self.calls.append(hook)
        for param in self.parameters() if hook in self.hooks else ():
            param.neg_()

    def on_validation_start(self):
        self.call("start")

    def on_validation_epoch_start(self):
        self.call("epoch_start")

    def validation_step(self, batch):
        torch.rand(1)

    def on_validation_epoch_end(self):
        self.call("epoch_end")

    def on_validation_end(self):
        self.call("end")


class GoBack(Callback):
    def on_train_start(self, trainer, module):
        def start(original):
            self.validation, self.weights = OpenValidation(trainer), flat(module).clone()
            self.random = torch.get_rng_state()
            self.validation.run_start_hooks(original)

        Patches().wrap(trainer.fit_loop.epoch_loop.val_loop, "on_run_start", start)

    def on_validation_batch_start(self, trainer, module, batch, index):
        if index == 2:
            module.calls.clear()
            weights, random = flat(module).clone(), torch.get_rng_state()
            with self.validation.undone():
                assert torch.equal(flat(module), self.weights)
                assert torch.equal(torch.get_rng_state(), self.random)
            assert torch.equal(flat(module), weights)
            assert torch.equal(torch.get_rng_state(), random)
            self.calls = list(module.calls)


@pytest.mark.parametrize(
    ("hooks", "calls"),
    [
        ((), []),
        (("start", "end"), ["end", "start"]),
        (("epoch_start", "epoch_end"), ["epoch_end", "epoch_start"]),
        (("epoch_start", "end"), ["epoch_end", "end", "epoch_start"]),
    ],
)
def test_hooks_are_called_until_the_weights_are_back(tmp_path, hooks, calls):
    run = trainer(tmp_path, max_epochs=1, num_sanity_val_steps=0, callbacks=[back := GoBack()])
    warns = pytest.warns(UserWarning, match="the metrics of this validation may be wrong")
    with warns if "epoch_end" in calls else nullcontext():
        run.fit(Swapping(*hooks), batches(), batches())
    assert back.calls == calls
