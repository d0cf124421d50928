"""The monitor that ``CONTRIBUTING.md`` shows measures what it says, and passes the checks of every callback."""

from __future__ import annotations

import math
import re
from functools import partial
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Trainer
from support import callback_checks as checks
from support import callback_interruptions as interruptions
from support.descent import Descent, Numbers

GUIDE = (Path(__file__).parents[2] / "CONTRIBUTING.md").read_text(encoding="utf-8")
exec(re.search(r"### Writing a monitor.*?```python\n(.*?)```", GUIDE, re.DOTALL)[1])
make = partial(globals()["LargestWeightMonitor"], every_n_steps=1, max_overhead=None)
SUBJECT = checks.Subject(make, make.func.metric_keys, other_settings={"every_n_steps": 2})


class ThereAndBack(Descent):
    """SGD takes the weight from 0 to -1, -2, -3, -2, -1 and 0."""

    def __init__(self, slope=1.0):
        super().__init__()
        self.slope = slope

    def training_step(self, batch, batch_idx):
        return self.w * (self.slope if self.global_step < 3 else -self.slope)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1.0)


def fit(monitor, folder, num_epochs=2, slope=1.0, ckpt_path=None):
    trainer = Trainer(
        accelerator="cpu",
        callbacks=[monitor],
        default_root_dir=folder,
        enable_checkpointing=False,
        logger=False,
        max_epochs=num_epochs,
    )
    trainer.fit(ThereAndBack(slope), Numbers(), ckpt_path=ckpt_path)
    return trainer


@pytest.mark.parametrize(
    ("limit", "slope", "severity", "peak"),
    [(3, 1.0, "ok", 3.0), (2.5, 1.0, "warning", 3.0), (100, math.nan, "warning", None)],
)
def test_it_reports_the_peak(limit, slope, severity, peak, tmp_path):
    monitor = make(limit=limit)
    fit(monitor, tmp_path, slope=slope)
    (finding,) = monitor.findings
    assert (finding.severity, finding.values) == (severity, {"peak": peak})


def test_the_peak_survives_a_resume_and_not_a_new_fit(tmp_path):
    trainer = fit(make(), tmp_path)
    assert trainer.callback_metrics["largest_weight/value"] == 0
    trainer.save_checkpoint(tmp_path / "last.ckpt")
    monitor = make()
    fit(monitor, tmp_path, num_epochs=3, slope=0.0, ckpt_path=tmp_path / "last.ckpt")
    assert monitor.peak == 3
    fit(monitor, tmp_path, slope=0.5)
    assert monitor.peak == 1.5


# The resumed run keeps its files apart on purpose.
@pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning")
@pytest.mark.parametrize(
    "check",
    [
        checks.check_training_is_unchanged,
        checks.check_metric_keys,
        checks.check_lines,
        checks.check_two_instances,
        interruptions.check_failure_inside,
        interruptions.check_copies,
        interruptions.check_resume,
        pytest.param(checks.check_two_ranks, marks=[pytest.mark.ranks, pytest.mark.full_matrix]),
    ],
)
def test_it_passes_the_conformance_checks(check, tmp_path):
    check(SUBJECT, tmp_path)
