"""``docs/internals.md`` lists every patch, and ``fit`` leaves none behind however it ends."""

from __future__ import annotations

import ast
import re
import signal
from contextlib import nullcontext
from functools import cache
from importlib import import_module
from itertools import product
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from support.settings import SETTINGS
from torch import nn
from torch.utils.checkpoint import CheckpointFunction
from torch.utils.data import DataLoader, TensorDataset

import lightning_sgd
from lightning_sgd._lightning import patches
from lightning_sgd.catalogue import plugins

ROOT = Path(__file__).parents[1]
NAMES = [x.name for x in plugins() if x.kind in ("callback", "strategy")]
NAMES = sorted({*NAMES, "RandomStates"} - {"TeacherAlignmentMonitor"})  # it needs a teacher
EXTRA_PASSES = "Monitor", "PrioritySampling", "TailAveraging", "WeightRescaling"
ENDINGS = [
    "returns",
    "setup",
    "on_fit_start",
    "on_train_start",
    "training_step",
    "validation_step",
    "on_train_end",
]


@cache
def listed():
    """Owner, attribute, who applies the patch, and for how long."""
    page = (ROOT / "docs" / "internals.md").read_text(encoding="utf-8")
    page = page[page.index("## What the plug-ins patch") :]
    rows = (line.strip("| ").split(" | ") for line in page.splitlines() if line.startswith("| `"))
    return [
        (owner, name, plugin, duration)
        for owners, names, plugin, duration in rows
        for owner in re.findall(r"`(\w+)`", owners)
        for name in re.findall(r"`(\w+)`", names)
    ]


def patched_names(path):
    """The attributes that a file passes to ``Patches``, whatever the branch, and an assigned ``__class__``."""
    module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removeprefix("lightning_sgd.")
    tree = ast.parse(path.read_text(encoding="utf-8"))
    # `Patches` cannot replace the class of an object, so the source assigns it.
    for attribute in (node for node in ast.walk(tree) if isinstance(node, ast.Attribute)):
        if attribute.attr == "__class__" and isinstance(attribute.ctx, ast.Store):
            yield attribute.attr
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        if getattr(call.func, "attr", "") in ("wrap", "replace") and len(call.args) == 3:
            owner, name, _ = call.args
            if isinstance(owner, ast.Constant) or ast.unparse(owner) in ("self", "package"):
                continue  # `str.replace`, or an object of ours
            if isinstance(name, ast.Constant):
                yield name.value
            elif name.id.isupper():
                yield getattr(import_module(f"lightning_sgd.{module}"), name.id)
            else:  # one of the strings that are assigned to it
                assigned = (x for x in ast.walk(tree) if isinstance(x, ast.Assign))
                (value,) = (x.value for x in assigned if ast.unparse(x.targets[0]) == name.id)
                yield from (x.value for x in ast.walk(value) if isinstance(x, ast.Constant))


def test_the_page_lists_the_attributes_that_the_source_patches_and_no_others():
    paths = (
        x
        for top in ("lightning_sgd", "callbacks", "strategies")
        for x in (ROOT / top).rglob("*.py")
    )
    found = {name for path in paths for name in patched_names(path)}
    assert found == {name for _, name, _, _ in listed()}


class FailureError(Exception):
    pass


class Failing(Callback):
    """Runs after the plug-in, whose hook has applied its patches by then."""

    def __init__(self, hook):
        setattr(self, hook, self.fail)

    def fail(self, *args, **kwargs):
        raise FailureError


class Model(LightningModule):
    """With blocks, normalization, and the hooks that call for further patches."""

    def __init__(self, ending):
        super().__init__()
        block = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU())
        self.blocks, self.head = nn.ModuleList([block]), nn.Linear(8, 3)
        self.ending, self.batch_size = ending, 4
        self.data = TensorDataset(torch.rand(32, 4), torch.arange(32) % 3)

    def forward(self, x):
        return self.head(self.blocks[0](x))

    def training_step(self, batch):
        if self.ending == "training_step" and self.global_step >= 2:
            raise FailureError
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def validation_step(self, batch):
        if self.ending == "validation_step" and self.global_step:
            raise FailureError

    def on_train_batch_start(self, batch, batch_idx):
        pass

    def on_after_batch_transfer(self, batch, dataloader_idx):
        return batch

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.01)

    def train_dataloader(self):
        return DataLoader(self.data, self.batch_size, shuffle=True)

    def val_dataloader(self):
        return DataLoader(self.data, 32)


def leftovers(trainer, model):
    """What shadows a method of an object of the run, or is hooked into torch, however it got there."""
    found, objects, seen = [], [trainer, *model.modules()], set()
    while objects:
        each = objects.pop()
        if id(each) in seen or isinstance(each, (type, Failing)) or not hasattr(each, "__dict__"):
            continue
        seen.add(id(each))
        for name, value in vars(each).items():
            is_shadow = callable(getattr(type(each), name, None)) and callable(value)
            if is_shadow or (
                name.endswith("hooks")
                and isinstance(value, dict)
                and "state_dict" not in name
                and value
            ):
                found.append(f"{type(each).__name__}.{name}")
            parts = value if isinstance(value, list) else [value]
            packages = "lightning.", "pytorch_lightning.", "torch.optim", "torch.utils.data"
            objects += [
                x for x in parts if any(k.__module__.startswith(packages) for k in type(x).__mro__)
            ]
    found += [
        name
        for name, p in model.named_parameters()
        if p._backward_hooks or p._post_accumulate_grad_hooks
    ]
    found += ["CheckpointFunction.apply"] * ("apply" in vars(CheckpointFunction))
    found += map(repr, torch.overrides._get_current_function_mode_stack())
    handlers = map(signal.getsignal, (signal.SIGINT, signal.SIGTERM))
    return sorted(found + [repr(x) for x in handlers if "lightning_sgd" in repr(x)])


def is_listed(patch, plugin):
    owner = patch.owner if isinstance(patch.owner, type) else type(patch.owner)
    names = [f"`{plugin}`", *["Strategies"] * plugin.endswith("Strategy")]
    names += ["Extra passes"] * plugin.endswith(EXTRA_PASSES)
    names += ["Plug-ins with findings"] * hasattr(getattr(lightning_sgd, plugin), "findings")
    return any(
        name == patch.name and any(x in who for x in names) and duration != "the process"
        for listed_owner, name, who, duration in listed()
        if listed_owner in (cls.__name__ for cls in owner.__mro__)
    )


def trainer_with(name, ending, max_epochs, folder):
    plugin, is_strategy = (
        getattr(lightning_sgd, name)(**SETTINGS.get(name, {})),
        name.endswith("Strategy"),
    )
    return Trainer(
        accelerator="cpu",
        devices=1,
        strategy=plugin if is_strategy else "auto",
        callbacks=[plugin] * (not is_strategy) + [Failing(ending)] * hasattr(Callback, ending),
        max_epochs=max_epochs,
        limit_train_batches=3,
        default_root_dir=folder,
        logger=False,
    )


@pytest.mark.filterwarnings("ignore::UserWarning")  # of runs that are too short to measure
@pytest.mark.parametrize("name", NAMES)
def test_a_fit_applies_only_listed_patches_and_leaves_none(name, tmp_path, monkeypatch):
    (first := trainer_with(name, "returns", 1, tmp_path)).fit(Model("returns"))
    first.save_checkpoint(checkpoint := tmp_path / "first.ckpt")
    applied, apply = [], patches._Patch.apply
    monkeypatch.setattr(patches._Patch, "apply", lambda *x: (applied.append(x[0]), apply(*x)))
    for case in product(ENDINGS, [None, checkpoint]):
        ending, start = case
        trainer, model = trainer_with(name, ending, 2, tmp_path), Model(ending)
        with nullcontext() if ending == "returns" else pytest.raises(FailureError):
            trainer.fit(model, ckpt_path=start)
        assert not {(type(x.owner), x.name) for x in applied if not is_listed(x, name)}, case
        assert not [x.name for x in applied if not x.is_removed], case
        assert leftovers(trainer, model) == [], case
