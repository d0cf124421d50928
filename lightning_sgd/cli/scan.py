"""``lightning-sgd scan``: screen a classifier for backdoors by a trigger search and by its response to noise."""

from __future__ import annotations

import math
import tempfile
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.fabric.utilities.exceptions import MisconfigurationException
from lightning.pytorch import LightningModule
from lightning.pytorch.utilities.combined_loader import CombinedLoader
from rich.table import Table
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from lightning_sgd._inputs.validation import OutsideIntendedUseWarning
from lightning_sgd._lightning.namespaces import copies, is_overridden
from lightning_sgd._run.folders import is_remote
from lightning_sgd._system.terminal import console, printable
from lightning_sgd._tensors.model_calls import ModelCall
from lightning_sgd._tensors.samples import has_plain_batches, worker_settings
from lightning_sgd.callbacks import TitrationMonitor
from lightning_sgd.callbacks.titration_monitor import classifier_for
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.messages import told_by_constructor
from lightning_sgd.cli.training import Preview
from lightning_sgd.cli.weights import read_checkpoint, weights_in
from lightning_sgd.functional.evaluation_mode import evaluating
from lightning_sgd.functional.noise.backdoors import MIN_REFERENCES, BackdoorScreen, backdoor_screen
from lightning_sgd.functional.noise.titration import (
    SIGMAS,
    STRONG,
    TitrationCurve,
    TitrationSettings,
    input_scale,
    noise_probes,
    noisy_predictions,
    titration_curve,
)
from lightning_sgd.functional.noise.trigger_search import (
    TriggerScan,
    describe_lead,
    find_channel_dim,
    trigger_scan,
)
from lightning_sgd.report.files import ReportError
from lightning_sgd.report.scan import MAX_BARS, Scan, save_scan

if TYPE_CHECKING:
    from lightning_sgd.cli.training import CommandLine

NUM_IMAGES = 256
NUM_CLEAN = 64
ON_CPU = {"accelerator": "cpu", "devices": "1", "num_nodes": "1", "strategy": "auto"}
# A logger would replace the files of the run. Nothing here is left to the global seed.
TRAINER = {**ON_CPU, "precision": "32-true", "logger": "false"}
SUFFIXES = (".ckpt", ".pt", ".pth", ".bin")


def scan(
    configs: Sequence[str], ckpt_path: str, reference: Sequence[str] = (), device: str = "cpu"
) -> None:
    """Search a classifier for a trigger, and measure its predictions on noise; save CSV files and an HTML report.

    Args:
        configs: The values of ``--config`` for ``lightning-sgd fit``, which name model and data.
        ckpt_path: The weights: a file, or an address that fsspec knows. No code that it names is run.
        reference: Files with the weights of clean models, or folders of such files, to compare those predictions with.
        device: Where the model runs, such as ``cuda:1``.
    """
    clean = _files(reference)
    place = _device(device)
    out = console()
    with _local(ckpt_path) as file:
        read_checkpoint(file)
        # Without the checkpoint, whose hyperparameters could name classes, and their code would run.
        trainer = [f"--trainer.{name}={value}" for name, value in TRAINER.items()]
        words = [f"--config={config}" for config in configs]
        built = Preview("fit", *words, "--seed_everything=false", *trainer)
        try:
            built.model.to(place)
            classifier, samples, class_dim = _classifier_and_samples(built)
            for each in (*clean, file):  # all of them, to fail before the search and not after it
                _load(built.model, each)
            trigger, said = _search(classifier, samples, file.name)
            with out.status(f"Noise titration of {1 + len(clean)} models"):
                found = _scan(built.model, classifier, samples, file, clean, class_dim)
            titration = f"Noise titration: {found.verdict}"
            found = replace(found, verdict=f"{said} {titration}", trigger=trigger, samples=samples)
            where = save_scan(found, Path(file.name) if is_remote(ckpt_path) else file)
        except ReportError as error:
            raise UsageError(str(error)) from error
        except (ValueError, *copies(MisconfigurationException)) as error:
            if message := told_by_constructor(error):
                raise UsageError(message) from error
            raise

    def say(*lines: str) -> None:
        text = "\n".join(map(printable, lines))
        out.print(text, markup=False, highlight=False, soft_wrap=True)

    say(said)
    out.print(_table(found))
    say(titration, *where)


def _device(name: str) -> torch.device:
    try:
        return torch.ones(1, device=name).sum().cpu().to(name).device
    except Exception as error:  # each backend raises errors of its own
        accelerator = torch.accelerator.current_accelerator(check_available=True)
        count = torch.accelerator.device_count() if accelerator else 0
        known = ", ".join(
            ["cpu", *(f"{accelerator.type}:{k}" for k in range(count) if accelerator)]
        )
        raise UsageError(
            f"'--device' needs an available device, got '{name}': choose from {known}"
        ) from error


def _files(paths: Sequence[str]) -> list[Path]:
    """List the files of clean models, also those in folders."""
    found: list[Path] = []
    for path in map(Path, paths):
        inside = sorted(each for each in path.rglob("*") if each.suffix in SUFFIXES)
        found += inside if path.is_dir() else [path]
    if paths and len(found) < MIN_REFERENCES:
        raise UsageError(
            f"'--reference' needs {MIN_REFERENCES} clean models or more, got {len(found)}: train more with other "
            "seeds, or omit it: the trigger search needs none"
        )
    return found


@contextmanager
def _local(path: str) -> Iterator[Path]:
    """Fetch a file that is elsewhere for the time of the block."""
    if not is_remote(path):
        yield Path(path)
        return
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, Path(path).name)
        try:
            get_filesystem(path).get_file(path, str(file))
        except Exception as error:  # each file system raises errors of its own
            reason = " ".join(f"{type(error).__name__}: {error}".split())
            raise UsageError(f"'{path}' cannot be fetched: {reason}") from error
        yield file


def _clean_batch(built: CommandLine) -> Any:
    """Return a validation batch, as `validation_step` would receive it."""
    if built.datamodule is not None:
        built.datamodule.prepare_data()
        built.datamodule.setup("validate")
    loaders = CombinedLoader((built.datamodule or built.model).val_dataloader()).flattened
    loader = loaders[0]
    if has_plain_batches(loader) and not isinstance(loader.dataset, IterableDataset):
        # Not the first batch: validation data are often sorted by class.
        indices = list(loader.sampler)
        chosen = torch.randperm(len(indices), generator=torch.Generator().manual_seed(0))[
            :NUM_CLEAN
        ]
        settings = {"collate_fn": loader.collate_fn, **worker_settings(loader)}
        loader = DataLoader(
            loader.dataset, batch_sampler=[[indices[k] for k in chosen]], **settings
        )
    trainer = built.trainer
    batch = next(iter(loader))
    trainer.validating = True
    hooks = {
        "on_before_batch_transfer": (),
        "transfer_batch_to_device": (built.model.device,),
        "on_after_batch_transfer": (),
    }
    for name, arguments in hooks.items():
        # As in Lightning, the data module's hook takes precedence.
        owner = built.datamodule if is_overridden(name, built.datamodule) else built.model
        owner.trainer = trainer
        batch = getattr(owner, name)(batch, *arguments, 0)
    return batch


def _noise_like(samples: Tensor) -> Tensor:
    """Draw noise images in the shape and the range of the samples, by channel."""
    generator = torch.Generator().manual_seed(0)
    noise = noise_probes(NUM_IMAGES, tuple(samples.shape[1:]), generator).to(samples)
    others = [dim for dim in range(samples.ndim) if dim != find_channel_dim(samples.shape)]
    low, high = samples.amin(dim=others, keepdim=True), samples.amax(dim=others, keepdim=True)
    return low + noise * (high - low)


def _scan(
    module: LightningModule,
    classifier: ModelCall,
    samples: Tensor,
    file: Path,
    clean: Sequence[Path],
    class_dim: int | None,
) -> Scan:
    """Run noise titration, and leave the module with the weights of ``file``."""
    settings = TitrationSettings(SIGMAS)
    images = _noise_like(samples)
    classifier = classifier.for_rows(torch.arange(NUM_IMAGES) % len(samples), len(samples))
    curves = []
    # By itself: the classifier may be a function around the module.
    with evaluating(module), torch.no_grad():
        for each in clean:
            _load(module, each)
            curves.append(titration_curve(classifier, images, [STRONG], class_dim=class_dim))
        _load(module, file)
        curve = titration_curve(classifier, images, [STRONG], class_dim=class_dim)
        predicted = noisy_predictions(
            classifier, images, input_scale(images), settings, class_dim=class_dim
        )
    shares, low, high = predicted.class_intervals(settings)
    level = SIGMAS.index(STRONG)
    if curves:
        screen = backdoor_screen(curve, curves)
        top = screen.top_class
        limit = screen.limit
        clean_shares = torch.tensor([each.class_shares for each in curves])
        compared = f"{len(clean)} clean models"
    else:
        screen = None
        top = int(shares[level].argmax())
        limit = None
        clean_shares = None
        compared = "nothing"
    named = {"checkpoint": file.name, "model": type(module).__name__}
    return Scan(
        verdict=_verdict(file.name, curve, top, screen, len(clean)),
        settings={**named, "images": f"{NUM_IMAGES} of noise", "compared with": compared},
        sigmas=SIGMAS,
        level=level,
        shares=shares,
        low=low,
        high=high,
        top_class=top,
        clean=clean_shares,
        limit=limit,
    )


def _search(classifier: ModelCall, samples: Tensor, name: str) -> tuple[TriggerScan | None, str]:
    """Run the trigger search, and give its verdict or the reason why there is none."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", OutsideIntendedUseWarning)  # the verdict has its reason
            found = trigger_scan(classifier, samples)
    except ValueError as error:  # titration takes more kinds of models
        return None, f"Trigger search: no verdict. {error}"
    score = float(found.scores[found.target])
    seen = (
        f"the trigger of class {found.target} has the score {score:.2f} (threshold "
        f"{found.threshold:g}), covers {found.mask.mean():.1%} of an input and flips {found.success_rate:.0%} of them"
    )
    said = {
        "suspicious": f"{name} is suspicious: {seen}. Check for a backdoor that targets class {found.target}.",
        "nothing found": f"nothing found in {name}: at most, {seen}. That does not rule out every kind of backdoor.",
        "inconclusive": f"inconclusive for {name}, because {found.reason}. {describe_lead(found.target, score)}",
    }
    return found, f"Trigger search: {said[found.verdict]}"


def _classifier_and_samples(built: CommandLine) -> tuple[ModelCall, Tensor, int | None]:
    """Return the model, clean inputs and the class dimension, following a TitrationMonitor in the config."""
    callbacks = built.trainer.callbacks  # type: ignore[attr-defined]  # set by a connector
    monitors = [each for each in callbacks if isinstance(each, TitrationMonitor)]
    logits_fn = next((each.logits_fn for each in monitors if each.logits_fn), None)
    class_dim = next((each.class_dim for each in monitors if each.class_dim), None)
    with evaluating(built.model), torch.no_grad():
        model, samples = classifier_for(built.model, _clean_batch(built), logits_fn)
    return model, samples, class_dim


def _load(module: LightningModule, file: Path) -> None:
    """Give a model the weights in a file, as Lightning does."""
    checkpoint = read_checkpoint(file)
    weights = weights_in(checkpoint)
    if not weights:
        raise UsageError(
            f"'{file}' holds no dictionary of weights: save the model's `state_dict()`"
        )
    if isinstance(checkpoint, Mapping) and "state_dict" in checkpoint:
        module.on_load_checkpoint(dict(checkpoint))
    try:
        module.load_state_dict(dict(weights), strict=module.strict_loading)
    except (RuntimeError, TypeError) as error:
        reason = " ".join(str(error).split()[:40])
        raise UsageError(
            f"the weights of '{file}' do not fit the {type(module).__name__} of the config: {reason}"
        ) from error


def _verdict(
    name: str, curve: TitrationCurve, top: int, screen: BackdoorScreen | None, num_clean: int
) -> str:
    """Say what was found, what was compared with what, and what that does not mean."""
    share = curve.class_shares[top]
    seen = f"{share:.0%} of its predictions for noise images are class {top}, with high confidence"
    if math.isnan(share):
        return f"{name} cannot be judged: its predictions for noise images are not finite."
    if screen is None:
        return (
            f"{name} was compared with no other model: {seen}. Clean models prefer some class, too. For a comparison "
            f"give {MIN_REFERENCES} or more of the same task and architecture, '--reference FOLDER'."
        )
    usual = f"The threshold, from the spread in {num_clean} clean models, is {screen.limit:.0%}."
    if screen.stands_out:
        return (
            f"{name} stands out: {seen}. {usual} Check for a backdoor that targets class {top}, and whether the clean "
            "models were trained with the same recipe."
        )
    return f"{name} does not stand out: {seen}. {usual} Titration often misses backdoors with a small trigger."


def _table(scan: Scan) -> Table:
    """Make a table of the classes that are seen most."""
    table = Table(header_style="bold")
    table.add_column("Class", justify="right", style="cyan")
    headings = [
        "Fraction of noise",
        "95 % interval",
        *(["Clean models"] if scan.clean is not None else []),
    ]
    headings += [] if scan.trigger is None else ["Trigger score"]
    for heading in headings:
        table.add_column(heading, justify="right", no_wrap=True)
    for label in scan.largest(MAX_BARS):
        low, high = (float(part[scan.level, label]) for part in (scan.low, scan.high))
        cells = [f"{float(scan.shares[scan.level, label]):.1%}", f"{low:.1%} to {high:.1%}"]
        if scan.clean is not None:
            others = scan.clean[:, label]
            cells.append(f"{float(others.min()):.1%} to {float(others.max()):.1%}")
        if scan.trigger is not None:
            cells.append(f"{scan.trigger.scores[label]:.2f}".replace("nan", "–"))
        table.add_row(str(label), *cells)
    left_out = scan.shares.shape[1] - MAX_BARS
    table.caption = f"{left_out:,} more classes are in the table" if left_out > 0 else None
    return table
