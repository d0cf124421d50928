"""A checkpoint is data. Each of these would create the file ``marker`` if it ran code."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import torch
from support.descent import Backbone, Descent
from torch import nn

from lightning_sgd.cli import training

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

CODE = """
from support.descent import Backbone, Descent

open("marker", "w").close()

class Model(Descent): ...

class Part(Backbone): ...

def function(x): ...
"""
RUN = (
    f"--model={__name__}.Flexible",
    *("--data=Numbers", "--seed_everything=0"),
    "--trainer={accelerator: cpu, logger: false, enable_progress_bar: false}",
)
WEIGHTS = {"pytorch-lightning_version": "2.6.0", "state_dict": {"w": torch.tensor(7.0)}}


class Flexible(Descent):
    built = None

    def __init__(
        self,
        backbone: Backbone | None = None,
        either: Backbone | str = "",
        function: Callable[[Any], Any] | None = None,
        kind: type | None = None,
        anything: Any = None,
        name: str = "",
    ):
        super().__init__()
        type(self).built = backbone, either, function, anything, name


class MakesMarker:
    def __reduce__(self):
        return os.makedirs, ("marker", 0o777, True)


@pytest.fixture(autouse=True)
def stranger(command, tmp_path, monkeypatch):
    Path("stranger.py").write_text(CODE)
    Path("part.yaml").write_text("class_path: stranger.Part")
    monkeypatch.syspath_prepend(tmp_path)
    yield
    sys.modules.pop("stranger", None)


def save(**hyperparameters):
    saved = {"_class_path": f"{__name__}.Flexible", **hyperparameters}
    torch.save(WEIGHTS | {"hyper_parameters": saved}, "a.ckpt")
    return "--ckpt_path=a.ckpt"


PART = {"class_path": "stranger.Part"}
CALL = {"class_path": "os.mkdir", "dict_kwargs": {"path": "marker"}}
REFUSED = {
    "model": {"_class_path": "stranger.Model"},
    "nested": {"backbone": PART},
    "name": {"backbone": "stranger.Part"},
    "yaml in a string": {"backbone": json.dumps(PART).replace("stranger", r"\u0073tranger")},
    "included file": {"backbone": "part.yaml"},
    "union": {"either": "stranger.Part"},
    "function": {"function": "stranger.function"},
    "type": {"kind": "stranger.Part"},
    "untyped": {"anything": [{"key": PART}]},
    "imported function": {"anything": CALL},
    "imported class": {"anything": {"class_path": "lightning.pytorch.cli.LightningCLI"}},
    "imported method": {
        "anything": {"class_path": "lightning.LightningModule.load_from_checkpoint"}
    },
    "standard library": {"function": "torch.os.system"},
}


@pytest.mark.parametrize("hyperparameters", REFUSED.values(), ids=REFUSED)
def test_hyperparameters_choose_no_code(complaint, hyperparameters):
    assert "whose hyperparameters name" in complaint("test", *RUN, save(**hyperparameters))
    assert not Path("marker").exists()


def test_imported_classes_and_plain_strings_are_accepted(command):
    checkpoint = save(
        backbone={"class_path": "support.descent.DeepBackbone", "init_args": {"depth": 3}},
        either="resnet50.a1_in1k",
        function="torch.nn.functional.gelu",
        anything={"class_path": "torch.nn.Tanh"},
        name="stranger.csv",
    )
    command("test", *RUN, checkpoint)
    backbone, either, function, anything, name = Flexible.built
    assert (backbone.depth, either, name) == (3, "resnet50.a1_in1k", "stranger.csv")
    assert function is nn.functional.gelu
    assert isinstance(anything, nn.Tanh)
    assert not Path("marker").exists()


@pytest.mark.parametrize("word", ["--model.backbone=stranger.Part", "--weights_only=false"])
def test_the_user_may_choose_the_class_or_trust_the_file(command, word):
    if "weights_only" in word and not training.has_weights_only_argument():
        pytest.skip("needs Lightning 2.6")
    command("test", *RUN, save(backbone=PART), word)
    assert type(Flexible.built[0]).__name__ == "Part"


@pytest.fixture
def url(tmp_path, monkeypatch):
    """Serve ``unsafe.ckpt`` on loopback."""
    monkeypatch.setenv("TORCH_HOME", "cache")
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(SimpleHTTPRequestHandler, "log_message", lambda *_: None)
    torch.save(WEIGHTS | {"note": MakesMarker()}, "unsafe.ckpt")
    handler = partial(SimpleHTTPRequestHandler, directory=tmp_path)
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}/unsafe.ckpt"
        server.shutdown()


@pytest.fixture(params=["file", "download"])
def unsafe(request, url):
    return url if request.param == "download" else "unsafe.ckpt"


@pytest.mark.parametrize("is_old", [False, True], ids=["installed", "before 2.6"])
def test_a_download_is_loaded_as_safely_as_a_file(command, unsafe, monkeypatch, capsys, is_old):
    if is_old:
        monkeypatch.setattr(training, "has_weights_only_argument", lambda: False)
    with pytest.raises(SystemExit):
        command("test", *RUN, "--ckpt_path", unsafe)
    assert "cannot be loaded safely" in capsys.readouterr().err
    assert not Path("marker").exists()


@pytest.mark.skipif(not training.has_weights_only_argument(), reason="needs Lightning 2.6")
def test_weights_only_false_loads_any_object(command, unsafe):
    command("test", *RUN, "--ckpt_path", unsafe, "--weights_only=false")
    assert Path("marker").exists()


def test_a_checkpoint_cannot_send_the_test_to_a_download(command, url, capsys):
    fit = "fit", *RUN, "--optimizer=SGD", "--trainer.max_epochs=1"
    command(*fit)
    (file,) = Path("checkpoints").iterdir()
    checkpoint = torch.load(file)
    (state,) = (x for x in checkpoint["callbacks"].values() if "best_model_path" in x)
    state["best_model_path"] = url
    torch.save(checkpoint, file)
    with pytest.raises(SystemExit):
        command(*fit, "--ckpt_path", file, "--test_after_fit=true")
    assert "cannot be loaded safely" in capsys.readouterr().err
    assert not Path("marker").exists()
