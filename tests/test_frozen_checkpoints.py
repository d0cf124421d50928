"""Checkpoints of earlier versions load exactly, and the run continues as it did there.

Kernels differ between processors, so continued runs are compared up to rounding. Bitwise resume on one machine is
tested in the conformance suites.
"""

from __future__ import annotations

import shutil

import pytest
import torch
from support.frozen_checkpoints import (
    STEPS,
    SaveLoaded,
    as_earlier,
    assert_nearly_equal,
    content,
    plain_sgd,
    train,
)
from support.settings import SETTINGS
from support.watching import assert_equal

from lightning_sgd.catalogue import plugins

KEY = "lightning_sgd"
PLUGINS = [plugin for plugin in plugins() if plugin.kind not in ("model", "data")]

pytestmark = [
    pytest.mark.core,
    # The resumed run keeps its files apart on purpose.
    pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning"),
]


@pytest.fixture(scope="module")
def folder(root, request, tmp_path_factory):
    """Where the files are; with ``--write-checkpoints`` those that are missing are written first."""
    files = root / "tests" / "checkpoints"
    if request.config.getoption("--write-checkpoints"):
        for plugin in PLUGINS:
            if not (files / plugin.name).exists():
                written = tmp_path_factory.mktemp(plugin.name)
                train(plugin, SETTINGS, written)
                (files / plugin.name).mkdir(parents=True)
                for file in written.glob("*.ckpt"):  # not the figures
                    shutil.copy(file, files / plugin.name)
    return files


def test_plain_sgd_differs_between_machines_by_no_more_than_rounding(folder):
    assert_nearly_equal(plain_sgd(), torch.load(folder / "plain_sgd.pt", weights_only=True))


@pytest.mark.ranks
@pytest.mark.parametrize("plugin", PLUGINS, ids=lambda plugin: plugin.name)
def test_a_checkpoint_of_an_earlier_version_loads_exactly(plugin, folder, tmp_path):
    file = folder / plugin.name / "middle.ckpt"
    train(plugin, SETTINGS, tmp_path, resume=file, saver=SaveLoaded)
    expected = content(file)
    ranks = expected.get(KEY, {}).get("ranks", [])
    # The next test covers these two.
    for rank in ranks:
        del rank[KEY]["random"]  # applied only at the first batch
    for part in (expected, *ranks):
        for state in part.get("callbacks", {}).values():
            state.pop("pending", None)  # CommunicationMonitor also counts the traffic of this save
    assert_equal(as_earlier(content(tmp_path / "loaded.ckpt"), expected), expected, "the state")


@pytest.mark.ranks
@pytest.mark.parametrize("plugin", PLUGINS, ids=lambda plugin: plugin.name)
def test_a_checkpoint_of_an_earlier_version_resumes(plugin, folder, tmp_path):
    middle = folder / plugin.name / "middle.ckpt"
    train(plugin, SETTINGS, tmp_path, resume=middle)
    ours, expected = (content(place / "end.ckpt") for place in (tmp_path, folder / plugin.name))
    assert torch.load(tmp_path / "end.ckpt", weights_only=True)["global_step"] == STEPS
    assert set(ours) == set(expected)
    if plugin.name == "TitrationMonitor":
        # This run has no validation data. The stored one counted its empty measurements, which are now skipped.
        for state in expected["callbacks"].values():
            del state["schedule"]["last_full"]
    assert_nearly_equal(as_earlier(ours, expected), expected)
    with pytest.raises(AssertionError):  # the comparison can fail
        assert_nearly_equal(content(middle)["state_dict"], expected["state_dict"])
