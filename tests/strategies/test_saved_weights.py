"""A checkpoint that omits trainable parameters is reported, and the documented filter omits none."""

from __future__ import annotations

import re

import pytest
from support.strategy_training import Regression, Run, sgd
from torch import nn

from lightning_sgd import ShardedStepStrategy
from lightning_sgd.strategies._checkpoints.saved_weights import SavedWeights


def tied_model():
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2), nn.BatchNorm1d(2, affine=False))
    model[1].weight = model[0].weight
    model[0].bias.requires_grad_(False)
    return model


@pytest.mark.parametrize(
    "hook",
    [
        lambda state: state,
        lambda state: {f"_{k}": x for k, x in state.items()},
        lambda state: {"nested": {f"_{k}": x.half() for k, x in state.items()}},
        lambda state: {k: x + 1 for k, x in state.items()},
    ],
    ids=["filtered", "renamed", "copied", "averaged"],
)
@pytest.mark.parametrize(
    ("dropped", "missing"),
    [("0.bias", []), ("0.weight", []), ("1.weight", []), ("1.bias", ["1.bias"])],
)
def test_only_lost_trainable_parameters_are_missing(hook, dropped, missing):
    model = tied_model()
    written = SavedWeights(model.state_dict())
    del written.state[dropped]
    assert written.missing_trainable({"state_dict": hook(written.state)}, model) == missing


def test_the_strategy_warns_once(tmp_path):
    class Headless(Regression):
        def on_save_checkpoint(self, checkpoint):
            del checkpoint["state_dict"]["net.2.weight"]

    trainer = Run(tmp_path, ShardedStepStrategy(), Headless(sgd), ranks=1).trainer
    with pytest.warns(UserWarning, match=r"omits 1 of .* `net\.2\.weight`"):
        trainer.save_checkpoint(tmp_path / "first.ckpt")
    trainer.save_checkpoint(tmp_path / "second.ckpt")  # warnings are errors


def test_the_documented_filter_keeps_trainable_parameters_and_buffers(root):
    page, names = (root / "docs/checkpoints.md").read_text(encoding="utf-8"), {}
    exec(re.search(r"def on_save_checkpoint[^`]*", page)[0], names)
    model = tied_model()
    model[0].requires_grad_(False)
    checkpoint = {"state_dict": model.state_dict()}
    names["on_save_checkpoint"](model, checkpoint)
    assert set(checkpoint["state_dict"]) == {"1.bias", *dict(model.named_buffers())}
