"""``lightning-sgd doctor``: one line per finding on versions, known problems, this machine, and a config."""

from __future__ import annotations

import os
import platform
import shutil
import warnings
from collections.abc import Iterator, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING

import torch
from packaging.version import InvalidVersion, Version
from rich.filesize import decimal

from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._run.preflight import (
    Diagnosis,
    Level,
    about_random_states,
    about_version,
)
from lightning_sgd._system.terminal import console as terminal
from lightning_sgd._system.terminal import printable
from lightning_sgd.catalogue import plugins
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.installation import about_parser

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.cli.training import CommandLine

ADVISORY = "GHSA-w37p-236h-pfx3"
MALICIOUS = (Version("2.6.2"), Version("2.6.3"))
SAFE_CHECKPOINTS = Version("2.6.6")
SAFE_RESUME = Version("2.6")
SAFE_TORCH = Version("2.10")
TESTED = {"Python": ("3.11", "3.15"), "torch": ("2.9", "2.13", "2.16")}
"""The minor versions of the stacks in ``docs/compatibility.md``, oldest first."""
STYLES: dict[Level, str] = {"ok": "green", "warning": "yellow", "problem": "bold red"}
SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - looked at, not written to
ENOUGH_SHARED_MEMORY = 2**30
ONE_REPLICA = ("num_replicas=1", "replica_id=0", "min_replicas=1")


def examine(configs: Sequence[str] = (), dry_run: bool = True) -> None:
    """Print the findings.

    Args:
        configs: The values of ``--config`` for ``lightning-sgd fit``, which are examined too.
        dry_run: Whether to train that config for two steps.

    Raises:
        SystemExit: With code 1 if there is a problem.
    """
    console = terminal()
    problems = 0
    parser = about_parser()
    findings = [*examine_machine(), parser]
    if configs and parser.level != "problem":
        findings += examine_config(configs, dry_run)
    elif configs:
        findings.append(Diagnosis("warning", "config", "skipped, since it needs LightningCLI"))
    for finding in findings:
        style = STYLES[finding.level]
        console.print(f"[{style}]{finding.level:8}[/]", end=" ")
        console.print(
            printable(f"{finding.subject}: {finding.text}"),
            markup=False,
            highlight=False,
            soft_wrap=True,
        )
        problems += finding.level == "problem"
    if problems:
        raise SystemExit(1)


def examine_machine() -> Iterator[Diagnosis]:
    """Examine versions, advisories, GPU and shared memory."""
    names = ("torch", "lightning", "lightning-sgd")
    versions = [f"python {platform.python_version()}", *(f"{n} {version(n)}" for n in names)]
    yield Diagnosis("ok", "versions", ", ".join(versions))
    yield from about_version("lightning", version("lightning"))
    yield about_tested("Python", platform.python_version())
    yield about_tested("torch", version("torch"))
    yield about_lightning(version("lightning"))
    yield from about_torch(version("torch"))
    yield _about_gpus()
    free = shutil.disk_usage(SHARED_MEMORY).free if SHARED_MEMORY.exists() else None
    yield about_shared_memory(free)


def about_tested(name: str, installed: str) -> Diagnosis:
    """Say whether a minor version of Python or torch is tested, and warn if it is newer than all tested ones."""
    minor = ".".join(installed.split(".")[:2])
    *earlier, newest = TESTED[name]
    subject = f"{name} version"
    if minor in TESTED[name]:
        return Diagnosis("ok", subject, f"{minor} is tested")
    text = f"{minor} is untested: lightning-sgd is tested with {', '.join(earlier)} and {newest}"
    if Version(minor) < Version(newest):
        return Diagnosis("ok", subject, text)
    return Diagnosis("warning", subject, f"{text}; upgrade lightning-sgd, or use {name} {newest}")


def about_lightning(installed: str) -> Diagnosis:
    """Look a version of lightning up in the advisories.

    Example:
        >>> about_lightning("2.6.2").level, about_lightning("2.6.6").level
        ('problem', 'ok')
    """
    try:
        number = Version(installed)
    except InvalidVersion:
        text = f"'{installed}' is not a valid version of lightning, so advisories cannot be checked; reinstall it"
        return Diagnosis("warning", "advisories", text)
    # Also what somebody built again from the same source, such as 2.6.3.post1.
    if Version(number.base_version) in MALICIOUS:
        text = (
            f"lightning {installed} is a malicious release that steals credentials ({ADVISORY}): uninstall it, and "
            "replace every secret that this machine holds"
        )
        return Diagnosis("problem", "advisories", text)
    if number < SAFE_CHECKPOINTS:
        where = "`load_from_checkpoint`" + (" and `ckpt_path`" if number < SAFE_RESUME else "")
        text = (
            f"lightning {installed} can run code from a checkpoint in {where}: load only checkpoints that you trust, "
            "or upgrade to 2.6.6"
        )
        return Diagnosis("warning", "advisories", text)
    return Diagnosis("ok", "advisories", f"none that we know of for lightning {installed}")


def about_torch(installed: str) -> list[Diagnosis]:
    """Warn of a version of torch in which ``weights_only=True`` is no protection.

    Example:
        >>> [each.level for each in about_torch("2.9.1+cu128")], about_torch("2.10.0+cpu")
        (['warning'], [])
    """
    if Version(installed) >= SAFE_TORCH:
        return []
    text = (
        f"torch {installed} can run code from a crafted checkpoint even with `weights_only=True` "
        "(GHSA-63cw-57p8-fm3p): use only checkpoints and ranks that you trust, or upgrade to 2.10"
    )
    return [Diagnosis("warning", "torch", text)]


def _about_gpus() -> Diagnosis:
    if torch.backends.mps.is_available():
        text = "Apple MPS; strategies with several ranks need `accelerator: cpu`"
        return Diagnosis("ok", "GPU", text)
    if not torch.cuda.is_available():
        return Diagnosis("ok", "GPU", "none; training runs on the CPU")
    properties = [torch.cuda.get_device_properties(i) for i in range(torch.cuda.device_count())]
    each = ", ".join(f"{p.name} ({decimal(p.total_memory)})" for p in properties)
    return Diagnosis("ok", "GPU", each)


def about_shared_memory(free: int | None) -> Diagnosis:
    """Judge the free space through which processes pass tensors to each other.

    Args:
        free: Bytes; ``None`` where the system has no ``/dev/shm``.

    Example:
        >>> about_shared_memory(64 * 2**20).level
        'warning'
    """
    if free is None:
        return Diagnosis("ok", "shared memory", f"this system has no {SHARED_MEMORY}")
    size = f"{decimal(free)} free in {SHARED_MEMORY}"
    if free >= ENOUGH_SHARED_MEMORY:
        return Diagnosis("ok", "shared memory", size)
    text = f"{size}; DataLoader workers may crash; in Docker pass `--shm-size=8g`"
    return Diagnosis("warning", "shared memory", text)


def examine_config(configs: Sequence[str], dry_run: bool = True) -> Iterator[Diagnosis]:
    """Instantiate a config and check its data loader, strategy, plug-ins and memory."""
    from lightning_sgd.cli.dry_run import about_warnings
    from lightning_sgd.cli.training import Preview

    words = [f"--config={config}" for config in configs]
    name = " with ".join(configs)
    try:
        for config in configs:
            _expect_no_pipe(config)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            built = Preview("fit", *words)
    except UsageError as error:
        yield Diagnosis("problem", "config", str(error))
        return
    except UnicodeDecodeError as error:
        yield Diagnosis("problem", "config", f"{name} is not UTF-8 text: {error}")
        return
    yield Diagnosis("ok", "config", f"{name} builds a {type(built.model).__name__}")
    findings = [
        _about_loader(built),
        about_random_states(built.trainer),
        about_strategy(built.trainer),
        *about_warnings(caught),
    ]
    if dry_run and all(each.level != "problem" for each in findings):
        findings += _dry_run(words, built)
    else:
        findings.append(
            Diagnosis("warning", "dry run", "skipped; plug-ins and memory are unchecked")
        )
    yield from dict.fromkeys(findings)


def _dry_run(options: Sequence[str], built: CommandLine) -> list[Diagnosis]:
    """Make the dry run on the devices of this node."""
    from lightning_sgd.cli.dry_run import dry_run, dry_run_on_ranks
    from lightning_sgd.strategies import ElasticLocalSGDStrategy

    trainer = built.trainer
    words = [*options, "--trainer.num_nodes=1"]
    findings = []
    if isinstance(trainer.strategy, ElasticLocalSGDStrategy):
        # With its own settings it would wait for the lighthouse, or join a running job.
        cls = type(trainer.strategy)
        words.append(f"--trainer.strategy.class_path={cls.__module__}.{cls.__qualname__}")
        words += [f"--trainer.strategy.{setting}" for setting in ONE_REPLICA]
        text = "trained one replica alone; the lighthouse and the other replicas were not contacted"
        findings.append(Diagnosis("warning", "dry run", text))
    elif trainer.strategy.launcher is None:
        return dry_run(built)
    if trainer.num_nodes > 1:
        text = f"used 1 of {trainer.num_nodes} nodes"
        if about_strategy(trainer, trainer.num_devices).level == "problem":
            words.append("--trainer.strategy=auto")
            text += ", and left out the strategy, which needs more ranks"
        findings.append(Diagnosis("warning", "dry run", text))
    return [*findings, *dry_run_on_ranks(*words)]


def _expect_no_pipe(config: str) -> None:
    # Not the methods of `Path`, which raise for inline YAML that is too long for a name.
    if os.path.exists(config) and not os.path.isfile(config):  # noqa: PTH110, PTH113
        raise UsageError(f"'{config}' is not a file, which the dry run could read again")


def _about_loader(built: CommandLine) -> Diagnosis:
    """Say whether the training loader can continue in the middle of an epoch."""
    from lightning.pytorch.utilities.combined_loader import CombinedLoader

    from lightning_sgd.callbacks import PrioritySampling
    from lightning_sgd.data.sample_orders import saves_position, why_not_indexed

    source = built.datamodule or built.model
    try:
        if built.datamodule is not None:
            built.datamodule.prepare_data()
            built.datamodule.setup("fit")
        loaders = CombinedLoader(source.train_dataloader()).flattened
    # Code of the user: whatever it raises is the finding, also `sys.exit`.
    except (Exception, SystemExit) as error:
        text = (
            f"`train_dataloader` of {type(source).__name__} fails: {type(error).__name__}: {error}"
        )
        return Diagnosis("problem", "data", text)
    if any(isinstance(callback, PrioritySampling) for callback in built.trainer.callbacks):  # type: ignore[attr-defined]
        return Diagnosis(
            "ok", "data", "PrioritySampling resumes its draws in the middle of an epoch"
        )
    reasons = (why_not_indexed(loader) for loader in loaders if not saves_position(loader))
    if reason := next(filter(None, reasons), None):
        text = f"{reason}, so a run resumed mid-epoch repeats or skips samples"
        return Diagnosis("warning", "data", f"{text}; save checkpoints at the end of an epoch")
    return Diagnosis("ok", "data", "the training loader resumes in the middle of an epoch")


def about_strategy(trainer: Trainer, ranks: int | None = None) -> Diagnosis:
    """Say whether the strategy of a trainer suits its number of ranks and its devices."""
    from lightning.pytorch.accelerators import CPUAccelerator

    from lightning_sgd.strategies import (
        ByzantineStrategy,
        ElasticLocalSGDStrategy,
        GossipPGAStrategy,
    )
    from lightning_sgd.strategies._weights.replica_layout import replica_size
    from lightning_sgd.strategies.elastic_local_sgd.lighthouse import import_torchft

    strategy = trainer.strategy
    ranks = ranks or trainer.world_size
    name = type(strategy).__name__
    cores = os.cpu_count() or 1
    count = f"{ranks} ranks" if ranks > 1 else f"{ranks} rank"
    alone = ranks == 1
    try:
        size = getattr(strategy, "ranks_per_replica", 1)
        replicas = trainer.num_nodes if size == "node" else ranks // replica_size(size, 1, ranks)
        if isinstance(strategy, ByzantineStrategy):
            alone = ranks == 1 and strategy.workers == "rank"
            per_rank = 1 if strategy.workers == "rank" else trainer.accumulate_grad_batches
            strategy.rule.check(replicas * per_rank)
        if isinstance(strategy, GossipPGAStrategy) and not alone:
            strategy.topology.on(replicas)
    except ValueError as error:
        return Diagnosis("problem", "strategy", f"{name} on {count}: {error}")
    if isinstance(strategy, ElasticLocalSGDStrategy):
        alone = False
        count = f"{count} per replica"
        try:
            import_torchft()
        except ImportError as error:  # a single replica trains without it
            level: Level = "problem" if strategy.num_replicas > 1 else "warning"
            return Diagnosis(level, "strategy", str(error))
    if alone and name in {plugin.name for plugin in plugins("strategy")}:
        text = f"{name} on one rank has nothing to exchange with: raise `trainer.devices` or `num_nodes`"
        return Diagnosis("warning", "strategy", text)
    if is_instance(trainer.accelerator, CPUAccelerator) and trainer.num_devices > cores:
        text = f"{name} starts {trainer.num_devices} processes on {cores} CPU cores: they will compete for them"
        return Diagnosis("warning", "strategy", text)
    return Diagnosis("ok", "strategy", f"{name} on {count}")
