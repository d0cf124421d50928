"""Every callback of the catalogue under the settings of the Trainer, against the same training without it."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest
from support import callback_checks as checks
from support.settings import SETTINGS

from lightning_sgd.catalogue import plugins

CALLBACKS = list(plugins("callback"))
AUTOMATIC = [plugin for plugin in CALLBACKS if plugin.name == "BatchSizeDoubling"]
"""Those that decide when the Trainer makes a step."""


def name_of(plugin):
    return plugin.name


@pytest.mark.compatible("no logger, CSV, TensorBoard")
def test_no_logger(subject, tmp_path):
    checks.check_no_logger(subject, tmp_path)


@pytest.mark.compatible("no logger, CSV, TensorBoard")
def test_csv_logger(subject, plugin, tmp_path):
    draws = {"save_figure": True} if "save_figure" in SETTINGS[plugin.name] else {}
    checks.check_csv_logger(replace(subject, make=partial(subject.make, **draws)), tmp_path)
    assert bool(draws) == bool(list(tmp_path.rglob("*.png")))


@pytest.mark.compatible("no logger, CSV, TensorBoard")
def test_tensorboard_logger(subject, tmp_path):
    checks.check_tensorboard_logger(subject, tmp_path)


@pytest.mark.compatible("fast_dev_run and sanity check")
def test_fast_dev_run(subject, tmp_path):
    checks.check_fast_dev_run(subject, tmp_path)


@pytest.mark.compatible("fast_dev_run and sanity check")
def test_sanity_check(subject, tmp_path):
    checks.check_sanity_check(subject, tmp_path)


@pytest.mark.compatible("limited batches")
def test_limited_batches(subject, tmp_path):
    checks.check_limited_batches(subject, tmp_path)


@pytest.mark.compatible("gradient accumulation")
def test_accumulation_also_of_an_incomplete_group(subject, tmp_path):
    checks.check_accumulation(subject, tmp_path)


@pytest.mark.compatible("gradient clipping")
def test_clipping(subject, tmp_path):
    checks.check_clipping(subject, tmp_path)


@pytest.mark.compatible("manual optimization, two optimizers")
@pytest.mark.parametrize("plugin", [p for p in CALLBACKS if p not in AUTOMATIC], ids=name_of)
def test_manual_optimization_with_two_optimizers(subject, tmp_path):
    checks.check_manual_optimization(subject, tmp_path)


@pytest.mark.compatible("manual optimization, two optimizers", "refused")
@pytest.mark.parametrize("plugin", AUTOMATIC, ids=name_of)
def test_manual_optimization_is_refused_with_a_remedy(subject, tmp_path):
    with pytest.raises(ValueError, match=r"Expected .* got manual optimization\. [A-Z]"):
        checks.check_manual_optimization(subject, tmp_path)


@pytest.mark.compatible("bf16-mixed precision")
def test_bf16_mixed(subject, tmp_path):
    checks.check_bf16_mixed(subject, tmp_path)


# torch looks at `.grad` of whatever a compiled layer gets, in any training, and warns itself.
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor that is not a leaf")
@pytest.mark.compatible("torch.compile of a submodule (eager backend)")
def test_compiled_modules(subject, tmp_path):
    checks.check_compiled_modules(subject, tmp_path)


@pytest.mark.compatible("validate, test, predict alone")
def test_entries_without_training(subject, tmp_path):
    checks.check_entries_without_training(subject, tmp_path)
