"""Checkpoints of earlier versions load exactly, and the run continues as it did there.

Kernels differ between processors, so continued runs are compared up to rounding. Bitwise resume on one machine is
tested in the conformance suites.
"""

from __future__ import annotations

import shutil
from collections import OrderedDict
from functools import partial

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
    with_last_iterate,
)
from support.settings import STORED_SETTINGS
from support.watching import assert_equal

from lightning_sgd.catalogue import plugins

KEY = "lightning_sgd"
PLUGINS = [plugin for plugin in plugins() if plugin.kind not in ("model", "data")]

# The resumed run keeps its files apart on purpose.
pytestmark = [
    pytest.mark.stored,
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
                train(plugin, STORED_SETTINGS, written)
                (files / plugin.name).mkdir(parents=True)
                for file in written.glob("*.ckpt"):  # not the figures
                    shutil.copy(file, files / plugin.name)
    return files


def test_plain_sgd_differs_between_machines_by_no_more_than_rounding(folder):
    assert_nearly_equal(plain_sgd(), torch.load(folder / "plain_sgd.pt", weights_only=True))


@pytest.mark.ranks
@pytest.mark.parametrize("plugin", PLUGINS, ids=lambda plugin: plugin.name)
@pytest.mark.core
def test_a_checkpoint_of_an_earlier_version_loads_exactly(plugin, folder, tmp_path):
    file = folder / plugin.name / "middle.ckpt"
    train(plugin, STORED_SETTINGS, tmp_path, resume=file, saver=SaveLoaded)
    expected = content(file)
    ranks = expected.get(KEY, {}).get("ranks", [])
    # The next test covers these two.
    for rank in ranks:
        del rank[KEY]["random"]  # applied only at the first batch
    for part in (expected, *ranks):
        for state in part.get("callbacks", {}).values():
            state.pop("pending", None)  # CommunicationMonitor also counts the traffic of this save
    ours = with_last_iterate(content(tmp_path / "loaded.ckpt"), expected)
    assert_equal(as_earlier(ours, expected), expected, "the state")


@pytest.mark.ranks
@pytest.mark.parametrize("plugin", PLUGINS, ids=lambda plugin: plugin.name)
@pytest.mark.core
def test_a_checkpoint_of_an_earlier_version_resumes(plugin, folder, tmp_path):
    middle = folder / plugin.name / "middle.ckpt"
    train(plugin, STORED_SETTINGS, tmp_path, resume=middle)
    ours, expected = (content(place / "end.ckpt") for place in (tmp_path, folder / plugin.name))
    assert torch.load(tmp_path / "end.ckpt", weights_only=True)["global_step"] == STEPS
    assert set(ours) == set(expected)
    if plugin.name == "TitrationMonitor":
        # This run has no validation data. The stored one counted its empty measurements, which are now skipped.
        for state in expected["callbacks"].values():
            del state["schedule"]["last_full"]
    assert_nearly_equal(as_earlier(with_last_iterate(ours, expected), expected), expected)
    with pytest.raises(AssertionError):  # the comparison can fail
        assert_nearly_equal(content(middle)["state_dict"], expected["state_dict"])


def nest_network(part, module):
    """With ``_orig_mod``, the parameters get the names that ``torch.compile`` gives, without the cost of compiling."""
    module.net, module.part = torch.nn.Sequential(OrderedDict({part: module.net})), part
    module.__class__ = type(type(module).__name__, (Renaming, type(module)), {})


def resume_renamed(plugin, part, folder, tmp_path):
    middle = folder / plugin.name / "middle.ckpt"
    train(plugin, STORED_SETTINGS, tmp_path, middle, change=partial(nest_network, part))


class Renaming:
    def on_load_checkpoint(self, checkpoint):
        weights = checkpoint["state_dict"].items()
        checkpoint["state_dict"] = {k.replace("net.", f"net.{self.part}."): x for k, x in weights}


@pytest.mark.ranks
@pytest.mark.drill
@pytest.mark.parametrize("plugin", PLUGINS, ids=lambda plugin: plugin.name)
@pytest.mark.parametrize("part", ["_orig_mod", "inner"])
@pytest.mark.matrix
def test_a_checkpoint_resumes_with_renamed_weights(plugin, part, folder, tmp_path):
    if (part, plugin.name) == ("inner", "RankMonitor"):  # its metric keys contain the names
        with pytest.warns(UserWarning, match="starts a new history"):
            resume_renamed(plugin, part, folder, tmp_path)
        return
    resume_renamed(plugin, part, folder, tmp_path)
    ours, expected = (content(place / "end.ckpt") for place in (tmp_path, folder / plugin.name))
    ours = with_last_iterate(ours, expected)
    assert_nearly_equal(*(list(each["state_dict"].values()) for each in (ours, expected)))
    for key, state in expected.get("callbacks", {}).items():
        for name in state.keys() & {"parts", "times", "values", "last_values"}:
            assert_nearly_equal(as_earlier(ours["callbacks"][key][name], state[name]), state[name])


def test_weight_rescaling_names_a_layer_that_it_cannot_follow(folder, tmp_path):
    def rename_copies(module):
        nest_network("inner", module)
        module.on_load_checkpoint = lambda checkpoint: checkpoint.update(
            state_dict=module.state_dict()
        )

    (plugin,) = (each for each in PLUGINS if each.name == "WeightRescaling")
    with pytest.warns(UserWarning, match="WeightRescaling discards its state, .* no layer `net.0`"):
        train(
            plugin,
            STORED_SETTINGS,
            tmp_path,
            folder / plugin.name / "middle.ckpt",
            change=rename_copies,
        )
