"""What the command prints of a training: each plug-in once, in one block, and nothing that is said in every run."""

from __future__ import annotations

import logging
import warnings

import pytest
from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._run.preflight import HEADING
from lightning_sgd.cli.console import END_HEADING, Console

NOISE = "available: False", "Tip:", "Seed set", "values go to", "  ok ", "Measurements took"
# The last is idle on one rank, so it warns instead of printing a start line, but it has an overhead to report.
NAMES = "TailIndexMonitor", "TailAveraging", "CommunicationMonitor"
PLUGINS = [f"--trainer.callbacks+={name}" for name in NAMES]


@pytest.fixture
def said(caplog):
    """What goes to the handlers of any logger."""
    caplog.set_level(logging.INFO)
    return lambda: "\n".join(record.getMessage() for record in caplog.records)


def test_the_lines_of_all_plugins_are_one_block_at_the_start_and_one_at_the_end(fit, said):
    fit("--trainer.max_epochs=1", *PLUGINS)
    lines = said().splitlines()
    assert not [line for line in lines if any(word in line for word in NOISE)]
    for heading, expected in ((HEADING, NAMES[:2]), (END_HEADING, NAMES)):
        assert lines.count(heading) == 1
        below = lines[lines.index(heading) + 1 :]
        names = [x.split(":")[0] for x in below if not x.startswith(("  warning", "    "))]
        assert names[: len(expected)] == [f"  {name}" for name in expected]


def test_verbose_shows_all(fit, said):
    fit("--trainer.max_epochs=1", "--verbose", *PLUGINS)
    assert not [word for word in NOISE if word not in said()]


@pytest.mark.parametrize("imported_last", ["lightning.pytorch", "pytorch_lightning"])
def test_what_a_user_can_act_on_stays(imported_last, said, monkeypatch):
    logger = logging.getLogger(f"{imported_last}.utilities.rank_zero")
    monkeypatch.setattr("lightning_utilities.core.rank_zero.log", logger)
    with Console(is_quiet=True) as console:
        console.begin()
        rank_zero_info("GPU available: False, used: False")
        rank_zero_info("GPU available: True (cuda), used: True")
        rank_zero_info("`Trainer.fit` stopped: `max_epochs=1` reached.")
        with pytest.warns(UserWarning, match="GPU available but not used"):
            warnings.warn("GPU available but not used", UserWarning, stacklevel=1)
    rank_zero_info("GPU available: False, after the command")
    assert said().splitlines() == [
        "GPU available: True (cuda), used: True",
        "`Trainer.fit` stopped: `max_epochs=1` reached.",
        "GPU available: False, after the command",
    ]
