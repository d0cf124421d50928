"""One small training per plug-in, interrupted in the middle of an epoch, whose checkpoints are kept as files.

``tests/checkpoints/<plug-in>/middle.ckpt`` was written after five of fourteen steps by the version that introduced the
plug-in, ``end.ckpt`` by the same training at its end. Later versions must resume the first and arrive at the second.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from unittest import mock

import torch
from lightning.pytorch import Callback, LightningDataModule, seed_everything
from torch.nn.functional import mse_loss
from torch.utils._pytree import keystr, tree_flatten_with_path

import lightning_sgd
from lightning_sgd import LpAttack, ResumableDataLoader
from lightning_sgd.functional.distributed import quantization
from lightning_sgd.strategies._averaging.fresh_statistics import FreshStatistics
from support.callback_training import end_children, stopped_clock, using_clock
from support.strategy_training import FORK, samples, sgd
from support.training import NormalizedRegression, Regression, trainer
from support.watching import assert_equal

STEPS, INTERRUPTED_AT = 14, 5
COMPARED = ("state_dict", "optimizer_states", "lr_schedulers", "callbacks")
NEEDS_STRATEGY = {
    "CommunicationMonitor": "LocalSGDStrategy",
    "ByzantineMonitor": "ByzantineStrategy",
}
NEEDS_NORMALIZATION = {"WeightRescaling"}
OF_REGRESSION = {
    "AdversarialTraining": {"attack": LpAttack("linf", 0.1, steps=2, bounds=None, loss_fn=mse_loss)}
}
"""Settings that depend on the task, in place of those of the other suites."""


class Samples(LightningDataModule):
    """Seven batches an epoch for all ranks together, whose position is in the checkpoint.

    Args:
        num_ranks: Number of processes.
    """

    def __init__(self, num_ranks):
        super().__init__()
        self.batch_size = 8 // num_ranks

    def train_dataloader(self):
        return ResumableDataLoader(samples(), self.batch_size)


class Scheduled(Regression):
    """Steps its scheduler after every optimizer step."""

    def configure_optimizers(self):
        optimizer = self.make(self.parameters())
        return [optimizer], [{"scheduler": self.schedule(optimizer), "interval": "step"}]


class Save(Callback):
    """Writes the two checkpoints, on all ranks as the Trainer wants it.

    Args:
        folder: Where they go.
    """

    def __init__(self, folder):
        self.folder, self.due = folder, {INTERRUPTED_AT: "middle.ckpt", STEPS: "end.ckpt"}

    def on_train_batch_end(self, trainer, *_):
        # Once, at the end of the step: later batches may accumulate, and Lightning does not save their gradients.
        if name := self.due.pop(trainer.global_step, None):
            trainer.save_checkpoint(self.folder / name)


class SaveLoaded(Save):
    """Writes ``loaded.ckpt`` before the first step, and stops."""

    def on_train_start(self, trainer, pl_module):
        trainer.save_checkpoint(self.folder / "loaded.ckpt")
        trainer.should_stop = True


class SaveHere(Save):
    """Writes to the working directory after steps 23 and 35. Stored configs name this class."""

    def __init__(self):
        super().__init__(Path())
        self.due = {23: "middle.ckpt", 35: "end.ckpt"}


def train(plugin, settings, folder, resume=None, saver=Save, change=None):
    """Train with the plug-in for fourteen steps, or for what is left of them, and write checkpoints to ``folder``.

    Args:
        plugin: Its record in the catalogue.
        settings: With which it is built, by name of the plug-in.
        folder: Where the checkpoints go.
        resume: The checkpoint to go on from.
        saver: The class of the callback that writes checkpoints.
        change: Is applied to the module before the run.
    """

    def build(name, **more):
        arguments = {**settings.get(name, {}), **OF_REGRESSION.get(name, {})}
        return partial(getattr(lightning_sgd, name), **{**arguments, **more})

    kind = NormalizedRegression if plugin.name in NEEDS_NORMALIZATION else Regression
    module, callbacks, strategy, num_ranks = kind(sgd), [], "auto", 1
    strategy_name = NEEDS_STRATEGY.get(plugin.name, plugin.name)
    if plugin.kind == "optimizer":
        module = Regression(build(plugin.name))
    elif plugin.kind == "lr_scheduler":
        module = Scheduled(partial(torch.optim.SGD, lr=0.1), build(plugin.name))
    elif plugin.kind == "callback":
        callbacks = [build(plugin.name)()]
    if plugin.kind == "strategy" or plugin.name in NEEDS_STRATEGY:
        strategy, num_ranks = build(strategy_name, **FORK)(), 2
    if change is not None:
        change(module)
    seed_everything(0, verbose=False)
    with using_clock(stopped_clock):
        try:
            trainer(
                folder,
                devices=num_ranks,
                strategy=strategy,
                callbacks=[*callbacks, saver(folder)],
                max_epochs=-1,
                max_steps=STEPS,
            ).fit(module, datamodule=Samples(num_ranks), ckpt_path=resume)
        finally:
            end_children()


def round_as_in_0_5_0(monkeypatch):
    """Let blocks cross tensors, and few bits feed back all of a biased error, so that results compare exactly."""

    def send(wire, fed, errors, out):
        levels, norms = wire._round(fed, out)
        scales = (norms / (16 * wire.bits)).bfloat16()  # from the root mean square
        torch.addcmul(fed, levels, scales, value=-1, out=errors)
        out[:, -2:] = scales.view(torch.uint8)

    monkeypatch.setattr(quantization.WireFormat, "alignment", 1)
    monkeypatch.setattr(quantization, "_DELAY", 1)
    monkeypatch.setattr(quantization._FewBits, "_send_", send)


def statistics_as_in_0_7_0():
    """Keep the batch statistics of training after an outer step, so that a final model compares exactly."""
    return mock.patch.object(FreshStatistics, "_measure", return_value={})


def with_last_iterate(ours, expected):
    """Take the average out of the ``state_dict`` of today's checkpoint, if an earlier version did not write it."""
    ours = dict(ours)
    last = ours.pop("last_iterate", {})
    for key, state in ours.get("callbacks", {}).items():
        if "last_iterate" not in expected["callbacks"].get(key, {}):
            last = state.get("last_iterate") or last
    return {**ours, "state_dict": type(ours["state_dict"])({**ours["state_dict"], **last})}


def content(file):
    """What a checkpoint holds, without what names a version or an hour."""
    saved = torch.load(file, weights_only=True)
    # Up to 0.8.0. These norms migrate into the workers' records, as `test_rule_choice.py` checks.
    saved.get("lightning_sgd", {}).get("shared", {}).get("faults", {}).pop("norms", None)
    for part in saved, *saved.get("lightning_sgd", {}).get("ranks", ()):
        for state in part.get("callbacks", {}).values():
            if "nearer" in state.get("zeros", ()):  # fields that ByzantineMonitor never used there
                assert (state["zeros"].pop("num_measured"), state["zeros"].pop("nearer")) == (0, [])
    own = [key for key in saved if key.startswith("lightning_sgd")]
    return {key: saved[key] for key in (*COMPARED, "last_iterate", *own) if key in saved}


def as_earlier(ours, expected):
    """Keep of a checkpoint of today what an earlier version wrote, in its kinds of containers."""
    if isinstance(ours, dict) and isinstance(expected, dict):
        kept = {key: as_earlier(ours[key], expected[key]) for key in expected if key in ours}
        return type(ours)(kept)
    sequences = list, tuple
    if torch.is_tensor(ours) and isinstance(expected, sequences):
        ours = ours.tolist()
    if isinstance(ours, sequences) and isinstance(expected, sequences):
        kept = [as_earlier(*pair) for pair in zip(ours, expected, strict=False)]
        return type(expected)(kept + list(ours[len(kept) :]))
    return ours


def assert_nearly_equal(ours, expected):
    """Compare floating-point numbers up to rounding, and all else exactly."""
    ours, expected = (
        {keystr(path): value for path, value in tree_flatten_with_path(each)[0]}
        for each in (ours, expected)
    )
    assert ours.keys() == expected.keys()
    for place, value in expected.items():
        if isinstance(value, float) or (torch.is_tensor(value) and value.is_floating_point()):
            torch.testing.assert_close(
                ours[place],
                value,
                rtol=1e-4,
                atol=1e-5,
                equal_nan=True,
                msg=f"{place}: {{}}".format,
            )
        else:
            assert_equal(ours[place], value, place)


def plain_sgd():
    """Weights after plain SGD on the same data, which show how differently two machines round."""
    seed_everything(0, verbose=False)
    module = Regression(sgd)
    optimizer = sgd(module.parameters())
    for batch in torch.utils.data.DataLoader(samples(), 8):
        optimizer.zero_grad()
        module.training_step(batch, 0).backward()
        optimizer.step()
    return torch.cat([param.detach().reshape(-1) for param in module.parameters()])
