"""Model options on the command line override the hyperparameters in ``--ckpt_path``, in every form."""

from __future__ import annotations

import logging
from pathlib import Path

import pytest
import torch
from support.descent import Backbone, Descent

SAVED = {
    "threshold": 0.5,
    "top_k": [1, 2],
    "tiling": {"size": 64, "overlap": 8},
    "head": {"class_path": f"{__name__}.Head", "init_args": {"depth": 3, "temperature": 0.1}},
}
FROM_CHECKPOINT = {"class": "Model", "threshold": 0.5, "top_k": [1, 2], "size": 64, "overlap": 8}
FROM_CHECKPOINT |= {"head": "Head", "depth": 3, "temperature": 0.1}
FILES = {
    "run.yaml": f"""
seed_everything: 0
model: {{class_path: {__name__}.Model, init_args: {{head: {__name__}.Head}}}}
data: Numbers
trainer: {{accelerator: cpu, logger: false, enable_progress_bar: false}}
""",
    "model.yaml": f"{{class_path: {__name__}.Model, init_args: {{top_k: [7], threshold: 0.25}}}}",
    "head.yaml": "init_args: {depth: 9}",
    "listed.yaml": "model: {init_args: {top_k: [3]}}",
    "edited.yaml": "model: {init_args: {threshold: 0.75, top_k: [1, 2]}}",
}


class Head(Backbone):
    def __init__(self, depth: int = 1, temperature: float = 1.0):
        super().__init__(depth)
        self.temperature = temperature


class OtherHead(Head): ...


class Model(Descent):
    used = None

    def __init__(
        self,
        head: Head,
        threshold: float = 0.0,
        top_k: list[int] | None = None,
        tiling: dict[str, int] | None = None,
    ):
        super().__init__()
        Model.used = {"class": type(self).__name__, "threshold": threshold, "top_k": top_k}
        Model.used |= tiling
        Model.used |= {"head": type(head).__name__, "depth": head.depth}
        Model.used["temperature"] = head.temperature


class Special(Model): ...


@pytest.fixture
def used(command):
    for name, text in FILES.items():
        Path(name).write_text(text)

    def run(*words, saved=Model):
        checkpoint = {"pytorch-lightning_version": "2.6.0", "state_dict": {"w": torch.tensor(7.0)}}
        checkpoint["hyper_parameters"] = {"_class_path": f"{__name__}.{saved.__name__}", **SAVED}
        torch.save(checkpoint, "a.ckpt")
        command("test", "--config=run.yaml", "--ckpt_path=a.ckpt", *words)
        return Model.used

    return run


@pytest.mark.parametrize(
    ("words", "changes"),
    [
        ([], {}),
        (["--model.threshold", "0"], {"threshold": 0}),
        (["--model.init_args.top_k=[1,5]"], {"top_k": [1, 5]}),
        (["--model.top_k=[]"], {"top_k": []}),
        # The same with every checkpoint, also with one that this command has saved.
        (["-c", "listed.yaml", "--model.top_k+=4"], {"top_k": [3, 4]}),
        (["--model.tiling.size=128"], {"size": 128}),
        (["--model.tiling={size: 2, overlap: 3}"], {"size": 2, "overlap": 3}),
        (["--model.head.temperature=2"], {"temperature": 2}),
        (["--model.head={init_args: {depth: 5}}"], {"depth": 5}),
        ([f"--model.head={__name__}.OtherHead"], {"head": "OtherHead"}),
        (["--model.head=head.yaml"], {"depth": 9}),
        (["--model", "model.yaml"], {"top_k": [7], "threshold": 0.25}),
        (["--model={init_args: {threshold: 2}}"], {"threshold": 2}),
        ([f"--model={__name__}.Model"], {}),
    ],
    ids=str,
)
def test_an_option_overrides_its_value_and_no_other(used, words, changes):
    assert used(*words) == FROM_CHECKPOINT | changes


def test_the_subclass_in_a_checkpoint_stays(used):
    changes = {"class": "Special", "top_k": [7], "threshold": 0.25}
    assert used("--model=model.yaml", saved=Special) == FROM_CHECKPOINT | changes


def test_the_run_says_which_values_of_a_config_the_checkpoint_overrides(used, caplog):
    caplog.set_level(logging.INFO, "lightning.pytorch.utilities.rank_zero")
    used("--model.top_k=[3]")
    assert "other values" not in caplog.text
    assert used("--config=edited.yaml") == FROM_CHECKPOINT
    assert "other values than the config for `model.threshold`, and" in caplog.text
