"""What a forked rank leaves for the main process belongs to one ``fit``, and its loss is a finding."""

from __future__ import annotations

import copy
import os
import pickle
import tempfile
from contextlib import nullcontext
from functools import partial
from unittest import mock

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from support.training import Regression, trainer
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import HardSampleMonitor, TailAveraging

sgd = partial(torch.optim.SGD, lr=0.05)


@pytest.fixture
def temporary(tmp_path, monkeypatch):
    (folder := tmp_path / "temporary").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    return lambda: sorted(folder.glob("*lightning_sgd_*"))


def fit(folder, size, *callbacks, **settings):
    module = Regression(sgd)
    data = torch.rand(size, module.net[0].in_features)
    loader = DataLoader(TensorDataset(data, module.net(data).detach() + 1), 4)
    trainer(folder, callbacks=list(callbacks), **settings).fit(module, loader)


def as_in_a_rank():
    """Let the plug-ins write their files as in another process."""
    return mock.patch("lightning_sgd._run.worker_results.WorkerResults.is_in_worker", True)


def codes(plugin):
    return [each.code for each in plugin.findings]


def test_unread_results_do_not_replace_those_of_the_next_fit(tmp_path, temporary):
    monitor = HardSampleMonitor()
    with as_in_a_rank():
        fit(tmp_path, 16, monitor)
    assert len(temporary()) == 2
    fit(tmp_path, 8, monitor)
    assert not temporary()
    assert len(monitor.scores) == 8


def test_a_copy_has_the_unread_results_and_takes_none_away(tmp_path, temporary):
    monitor = HardSampleMonitor()
    with as_in_a_rank():
        fit(tmp_path, 16, monitor)
    monitor.reset()
    copies = copy.deepcopy(monitor), pickle.loads(pickle.dumps(monitor))
    assert not temporary()
    assert [len(each.scores) for each in (*copies, monitor)] == [16] * 3


@pytest.mark.parametrize("fate", ["removed", "cut", "never written"])
def test_lost_results_are_a_warning_until_the_next_fit(tmp_path, temporary, fate):
    monitor, averaging = HardSampleMonitor(), TailAveraging(start=1)
    is_full = fate == "never written"
    with (
        as_in_a_rank(),
        mock.patch("torch.save", side_effect=OSError("full")) if is_full else nullcontext(),
        pytest.warns(UserWarning, match="cannot be") if is_full else nullcontext(),
    ):
        fit(tmp_path, 16, monitor, averaging)
    for file in temporary():
        if fate == "removed":
            file.unlink()
        else:
            os.truncate(file, 100)
    assert codes(monitor) == codes(averaging) == ["results_lost"]
    assert monitor.findings[0].severity == "warning"
    assert (len(monitor.scores), averaging.num_averaged, temporary()) == (0, 0, [])
    fit(tmp_path, 8, monitor, averaging)
    assert (codes(monitor), codes(averaging)) == (["run_too_short"], ["result"])


def test_a_rank_that_fails_leaves_no_scores_of_the_fit_before(tmp_path, temporary):
    monitor = HardSampleMonitor()
    failing = LambdaCallback(on_fit_end=lambda *_: 1 / 0)
    with as_in_a_rank():
        fit(tmp_path, 8, monitor)
        with pytest.raises(ZeroDivisionError):
            fit(tmp_path, 16, failing, monitor)
    assert len(monitor.scores) == 0
    assert (codes(monitor), temporary()) == (["run_too_short"], [])
