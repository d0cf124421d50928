"""The names of the files in a run's folder. Does not import torch."""

from __future__ import annotations

import re

METRICS = "metrics.csv"
EVENTS = "events.out.tfevents."
"""How TensorBoard's files begin."""
HPARAMS = "hparams.yaml"
CONFIG = "config.yaml"
NUMBERED_CONFIG = "saved_config_{number}.yaml"
"""Where ``fit`` saves its config if the usual name belongs to the user."""
FINDINGS = "findings.json"
"""File in which a run stores its plug-in messages for ``report``."""
RANK_FINDINGS = "findings_rank_{rank}.json"
"""What a rank other than 0 has found alone when the run failed."""
HARD_SAMPLES = "hard_samples{suffix}.json"
"""The samples that HardSampleMonitor lists for the HTML report, beside the metrics of a run."""
SCORES = re.compile(r"hard_samples(_\d+)?\.csv")
RESULTS = re.compile(
    r"findings(_rank_\d+)?\.json"
    r"|hard_samples(_\d+)?\.(csv|pt|json)"
    r"|communication(_\d+)?\.md"
    r"|scan(_triggers)?\.csv"
    r"|report\.(html|png)"
)
"""What plug-ins, ``scan`` and ``report`` write, apart from the figures that the findings list."""


def config_number(name: str) -> int | None:
    """Return the place of a file among the configs in a run's folder, of which the last is that of the run.

    Example:
        >>> [config_number(name) for name in ("config.yaml", "saved_config_2.yaml", "other.yaml")]
        [0, 2, None]
    """
    if match := re.fullmatch(NUMBERED_CONFIG.format(number=r"([1-9]\d{0,8})"), name):
        return int(match[1])
    return 0 if name == CONFIG else None
