"""Check that LightningCLI works with the installed jsonargparse."""

from __future__ import annotations

import warnings
from importlib.metadata import requires, version
from pathlib import Path
from tempfile import TemporaryDirectory

from lightning_utilities.core.imports import RequirementCache
from packaging.requirements import Requirement

from lightning_sgd._run.preflight import Diagnosis
from lightning_sgd._system.commands import PROG
from lightning_sgd.cli.errors import UsageError

PARSER = "jsonargparse"
SUBJECT = "LightningCLI"
CONFIG = """
seed_everything: false
model: lightning.pytorch.demos.boring_classes.BoringModel
optimizer: {class_path: lightning_sgd.MaSS, init_args: {lr: 0.1}}
trainer:
  accelerator: cpu
  devices: 1
  logger: false
  callbacks: [{class_path: lightning_sgd.RankMonitor}]
  # The variables of a cluster job do not describe this trainer.
  plugins: [{class_path: lightning.pytorch.plugins.environments.LightningEnvironment}]
"""


def check_parser() -> None:
    """Raise a ``UsageError`` if jsonargparse is outside our requirement, and a small config does fail with it."""
    # The version alone rejects nothing, since a later Lightning may support it.
    if not RequirementCache(_requirement()):
        finding = about_parser()
        if finding.level == "problem":
            raise UsageError(finding.text)


def about_parser() -> Diagnosis:
    """Parse and instantiate a small config, and report the outcome in one line."""
    requirement = _requirement()
    is_met = bool(RequirementCache(requirement))
    installed = f"{PARSER} {version(PARSER)}"
    remedy = f'run `pip install "{requirement}"`'  # cmd.exe knows only double quotes
    try:
        _instantiate_config()
    except Exception as error:  # its type depends on the versions
        cause = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
        if is_met:
            text = f"a small config fails ({cause}): run `pip check` to find conflicting packages"
        else:
            text = f"lightning {version('lightning')} cannot use {installed} ({cause}): {remedy}"
        return Diagnosis("problem", SUBJECT, text)
    text = f"parses and instantiates a small config with {installed}"
    if is_met:
        return Diagnosis("ok", SUBJECT, text)
    return Diagnosis("warning", SUBJECT, f"{text}, but other configs may fail: {remedy}")


def _requirement() -> str:
    """Return what this package declares for jsonargparse on all platforms."""
    declared = map(Requirement, requires(PROG) or ())
    return next((str(x) for x in declared if x.name == PARSER and x.marker is None), PARSER)


def _instantiate_config() -> None:
    # Imported here, because the import itself can fail with another jsonargparse.
    from lightning_sgd.cli.training import Preview

    with TemporaryDirectory() as folder, warnings.catch_warnings():
        warnings.simplefilter("ignore")
        file = Path(folder, "config.yaml")
        file.write_text(CONFIG, encoding="utf-8")
        Preview("fit", "--config", str(file)).model.configure_optimizers()
