"""What every callback must do, whatever it is for; one function per promise.

Callbacks that observe are compared, bit by bit, with the same training without them. The others, which are there to
change training, are compared with a second run of themselves: they must repeat.
"""

from __future__ import annotations

import csv
import functools
import tempfile
import warnings
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from pathlib import Path

import torch
from lightning.pytorch import Callback
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

from lightning_sgd._run.preflight import HEADING
from support import terminal
from support.callback_training import (
    NUM_BATCHES,
    NUM_EPOCHS,
    Classifier,
    ManualClassifier,
    Training,
    UnevenClock,
)
from support.waiting import HANG_SECONDS
from support.watching import assert_equal, assert_same_trace, num_hooks

SHORT = {"limit_train_batches": 3}
"""For checks of a setting that acts on every step alike. The run still has two epochs."""


@dataclass(frozen=True)
class Subject:
    """A callback under test.

    Attributes:
        make: Builds it with the settings of the suite, and with those that are given instead.
        metric_keys: Patterns of the keys that it logs.
        observes: Whether it leaves training as it is.
        other_settings: What distinguishes a second instance in the same Trainer.
        name: Subjects of one name share their run with default settings.
    """

    make: Callable[..., Callback]
    metric_keys: tuple[str, ...] = ()
    observes: bool = True
    other_settings: Mapping[str, object] = field(default_factory=dict)
    name: str | None = None

    def matches(self, key):
        """Whether a key is one of those that it is known to log."""
        return any(fnmatchcase(key, pattern) for pattern in self.metric_keys)


def compare(subject, folder, *, make_module=Classifier, entry="fit", **settings):
    """Run with the callback and without it, and compare every hook on every rank; returns both runs."""

    def run():
        return Training(folder, subject.make(), module=make_module(), **settings).run(entry)

    ours, other = run(), plain(entry, make_module, **settings) if subject.observes else run()
    for with_it, expected in zip(ours.records, other.records, strict=True):
        assert_same_trace(with_it.trace, expected.trace)
    assert_equal(num_hooks(ours.module), num_hooks(other.module), "the number of hooks")
    return ours, other


@functools.cache
def plain(entry="fit", make_module=Classifier, **settings):
    """Run without a callback, once for all callbacks that are compared with it."""
    settings.pop("clock", None)  # nobody looks at it
    with tempfile.TemporaryDirectory() as folder:
        return Training(Path(folder), module=make_module(), **settings).run(entry)


_WITH_DEFAULTS = {}


def with_defaults(subject, folder):
    """The record of a run with default settings, which several checks read."""
    if subject.name is None or subject.name not in _WITH_DEFAULTS:
        _WITH_DEFAULTS[subject.name] = Training(folder, subject.make()).run().record
    return _WITH_DEFAULTS[subject.name]


def compiled_classifier():
    """Build the module whose first layer is compiled."""
    return Classifier(compiled=True)


def keys_of(subject, folder):
    """The keys that the callback adds to those of the module."""
    return with_defaults(subject, folder).keys - plain().record.keys


def check_training_is_unchanged(subject, folder):
    """Losses, gradients, weights, momentum, buffers, modes, batches, random states: at every hook as without it."""
    compare(subject, folder)


def check_metric_keys(subject, folder):
    """What is logged is what the catalogue says, all of it, and never while Lightning tries the validation out."""
    usual, record = plain().record, with_defaults(subject, folder)
    logged = (record.keys | record.metrics) - (usual.keys | usual.metrics)
    unknown = {key for key in logged if not subject.matches(key)}
    assert not unknown, f"logged, but not in the catalogue: {sorted(unknown)}"
    for pattern in subject.metric_keys:
        assert any(fnmatchcase(key, pattern) for key in record.keys), f"never logged: {pattern}"


def check_progress_bar(subject, folder):
    """The progress bar belongs to the user."""
    usual, record = plain().record, with_defaults(subject, folder)
    assert record.bar == usual.bar, f"on the progress bar: {sorted(record.bar - usual.bar)}"


def check_lines(subject, folder):
    """One line at the start says what is going to happen, one at the end what came of it.

    The examination before the first step is no line of a callback: all plug-ins of the package share it. The warning
    of an idle monitor takes the place of its start line.
    """
    with warnings.catch_warnings(record=True) as idle:
        warnings.filterwarnings("always", ".*Monitor is idle")
        said = Training(folder, subject.make()).run().record.lines
    # Not the shared run: what Lightning says depends on the levels of its loggers, which tests change.
    usual = Counter(text for _, text in Training(folder).run().record.lines)
    lines = []
    for num_batches, text in said:
        if usual[text]:
            usual[text] -= 1
        else:
            lines.append((num_batches, text))
    examinations = [line for line in lines if line[1].startswith(HEADING)]
    lines = [line for line in lines if line not in examinations]
    assert [num_batches for num_batches, _ in examinations] in ([], [0]), "examined more than once"
    lines[:0] = [(0, "a warning") for each in idle if "Monitor is idle" in str(each.message)]
    assert len(lines) == 2, f"expected one line at the start and one at the end, got {lines}"
    terminal.check_layout(*(text for _, text in lines))
    assert [num_batches for num_batches, _ in lines] == [0, NUM_BATCHES * NUM_EPOCHS]


def check_no_logger(subject, folder):
    """Most people try without a logger first."""
    compare(subject, folder, logger=False, **SHORT)


def check_csv_logger(subject, folder):
    """Every value arrives in the file."""
    Training(folder, subject.make(), logger=CSVLogger(folder, name="csv"), **SHORT).run()
    (file,) = folder.glob("csv/*/metrics.csv")
    with file.open() as lines:
        _assert_arrived(subject, next(csv.reader(lines)))


def check_tensorboard_logger(subject, folder):
    """Every value arrives in the event file."""
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    Training(
        folder, subject.make(), logger=TensorBoardLogger(folder, name="tensorboard"), **SHORT
    ).run()
    (version,) = folder.glob("tensorboard/*")
    _assert_arrived(subject, EventAccumulator(str(version)).Reload().Tags()["scalars"])


def _assert_arrived(subject, keys):
    for pattern in subject.metric_keys:
        assert any(fnmatchcase(key, pattern) for key in keys), f"missing in the log: {pattern}"


def check_fast_dev_run(subject, folder):
    """One batch of everything, without loggers and checkpoints."""
    compare(subject, folder, fast_dev_run=True)


def check_sanity_check(subject, folder):
    """Validation comes before training then, and must neither be logged nor change what follows."""
    with_it, _ = compare(subject, folder, num_sanity_val_steps=1)
    early = {key for _, key, _, checking in with_it.record.entries if checking}
    assert not early, f"logged in the sanity check: {sorted(early)}"
    entries = (
        [entry for entry in record.entries if subject.matches(entry[1])]
        for record in (with_it.record, with_defaults(subject, folder))
    )
    assert_equal(*entries, "what is logged after a sanity check")


def check_limited_batches(subject, folder):
    """A part of an epoch, and no training at all."""
    for limit in (0.5, 2, 0):
        compare(subject, folder, limit_train_batches=limit)


def check_accumulation(subject, folder):
    """Steps are not batches: nothing is logged twice for the same step, also not for the incomplete last group."""
    with_it, _ = compare(subject, folder, accumulate_grad_batches=3)
    counts = Counter((step, key) for step, key, *_ in with_it.record.entries)
    # At 0 stands the look before the first step, and beside it the one after, as Lightning counts steps from 0.
    twice = [
        (step, key)
        for (step, key), count in counts.items()
        if count > (2 if step == 0 else 1) and subject.matches(key)
    ]
    assert not twice, f"logged more than once for a step: {twice[:5]}"


def check_clipping(subject, folder):
    """Clipping by norm and by value."""
    for value, algorithm in ((0.05, "norm"), (0.01, "value")):
        compare(
            subject, folder, gradient_clip_val=value, gradient_clip_algorithm=algorithm, **SHORT
        )


def check_manual_optimization(subject, folder):
    """Two optimizers that step at different times."""
    compare(subject, folder, make_module=ManualClassifier)


def check_bf16_mixed(subject, folder):
    """Autocast is on around the steps of the module, not around those of a callback."""
    compare(subject, folder, precision="bf16-mixed", **SHORT)


def check_compiled_modules(subject, folder):
    """The eager backend traces without a C++ compiler; layers keep the names that they have in the user's code."""
    with_it, without = compare(subject, folder, make_module=compiled_classifier)
    keys = with_it.record.keys - without.record.keys
    if subject.observes:
        # A compiled layer shows RankMonitor no input.
        hidden = {
            f"rank/{key}/net.1.weight"
            for key in ("feature_rank", "feature_variation", "dead_fraction")
        }
        assert keys == keys_of(subject, folder) - hidden, sorted(keys)


def check_two_ranks(subject, folder, timeout=HANG_SECONDS):
    """Training is unchanged on both, only the first one speaks, and clocks that disagree do not end in a deadlock."""
    settings = {"ranks": 2, "timeout": timeout, "limit_train_batches": 4}
    with_it, without = compare(subject, folder, clock=UnevenClock(), **settings)
    usual = without if subject.observes else plain(**settings)
    (first, second), (_, silent) = with_it.records, usual.records
    said = Counter(text for _, text in second.lines) - Counter(text for _, text in silent.lines)
    assert not said, f"said on the second rank: {list(said)}"
    for pattern in subject.metric_keys:
        assert any(fnmatchcase(key, pattern) for key in first.keys), f"never logged: {pattern}"


def check_two_instances(subject, folder):
    """Both have a place of their own in the checkpoint, and their own findings."""
    pair = [subject.make(), subject.make(**subject.other_settings)]
    training = Training(folder, *pair).run()
    states = [callback.state_dict() for callback in pair]
    if hasattr(pair[0], "findings"):
        assert all(callback.findings for callback in pair)
        name = f"{type(pair[1]).__name__}_2: "
        assert any(text.startswith(name) for _, text in training.record.lines)
    if subject.observes:
        assert_same_trace(training.record.trace, plain().record.trace)
    if any(states):
        assert pair[0].state_key != pair[1].state_key
        assert pair[0].state_key == subject.make().state_key, "the key changes from run to run"
        training.trainer.save_checkpoint(folder / "two.ckpt")
        saved = torch.load(folder / "two.ckpt", weights_only=True)["callbacks"]
        for callback, state in zip(pair, states, strict=True):
            assert_equal(saved[callback.state_key], state, "the state of one of two")


def check_entries_without_training(subject, folder):
    """Validation, test and prediction alone need no optimizers, no training data and no steps."""
    for entry in ("validate", "test", "predict"):
        compare(subject, folder, entry=entry)
