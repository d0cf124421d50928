"""What is trained on the device: every plug-in of the catalogue, and the further settings in ``cases.yaml``."""

from __future__ import annotations

import inspect
from pathlib import Path

import pytest
import yaml

import lightning_sgd
from lightning_sgd.catalogue import plugins
from support.devices import KIND
from support.settings import SETTINGS

INTERVAL = 4
"""Steps per epoch, and between two measurements of a monitor."""

TABLE = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_bytes())
KINDS = {plugin.name: plugin.kind for plugin in plugins()} | {"RandomStates": "callback"}


def of(name, /, **settings):
    return {"class_path": name, "init_args": settings}


def plain(**trainer):
    """A case without a plug-in."""
    return {
        "model": of("DigitsClassifier", architecture="cnn", hidden_sizes=[8], batch_norm=True),
        "data": of("DigitsDataModule", batch_size=16),
        "optimizer": of("torch.optim.SGD", lr=0.02),
        "trainer": {
            "devices": 1,
            "max_epochs": 2,
            "limit_train_batches": INTERVAL,
            "limit_val_batches": 1,
            "num_sanity_val_steps": 1,
            "log_every_n_steps": INTERVAL,
            **trainer,
        },
    }


def case_of(name, variant=None):
    """The plug-in with its conformance settings, what it needs around it, and the changes of a variant."""
    rows = TABLE["needs"].get(name, {}), variant or {}
    kind, settings = KINDS[name], dict(SETTINGS.get(name, {}))
    case = plain(devices=2 if kind == "strategy" else 1)
    if name.endswith("Monitor"):
        accepted = inspect.signature(getattr(lightning_sgd, name)).parameters
        often = {"every_n_steps": INTERVAL, "max_overhead": None}
        settings |= {key: value for key, value in often.items() if key in accepted}
    for row in rows:
        settings |= {key: value for key, value in row.items() if key not in ("trainer", "config")}
        case["trainer"] |= row.get("trainer", {})
        case |= row.get("config", {})
    spec = of(name, **settings)
    if kind == "callback":
        case["trainer"]["callbacks"] = [*case["trainer"].get("callbacks", []), spec]
    elif kind == "strategy":
        case["trainer"]["strategy"] = spec
    else:
        case[kind] = spec
    return case


def param(name, case, label=None):
    """Mark a case with what it needs; Lightning rejects every parallel strategy on MPS."""
    trainer = case["trainer"]
    marks = [pytest.mark.ranks] if trainer["devices"] > 1 else []
    if marks or "strategy" in trainer:
        marks.append(pytest.mark.needs("cuda"))
    elif label and KIND == "cuda" and "precision" not in trainer:
        marks.append(pytest.mark.full_matrix)  # this variant also runs with the rules of MPS
    return pytest.param(name, case, marks=marks, id=label or name)


def catalogue():
    return [param(name, case_of(name)) for name in KINDS if name not in TABLE["cpu_only"]]


def variants():
    return [
        param(name, case_of(name, variant), f"{name}-{number}")
        for name, rows in TABLE["variants"].items()
        for number, variant in enumerate(rows)
    ]
