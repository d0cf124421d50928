"""Write the scores of all samples, and show the hardest ones."""

from __future__ import annotations

import csv
import json
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from lightning.pytorch import Trainer
from torch import Tensor

from lightning_sgd._capture.row_values import as_array
from lightning_sgd._run.folders import log_folder, path_of
from lightning_sgd._run.run import Run
from lightning_sgd._run.shared_scores import send_scores
from lightning_sgd._system.run_files import HARD_SAMPLES
from lightning_sgd._system.terminal import printable
from lightning_sgd._tensors.batches import leaves
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.callbacks._monitoring.figures import publish_if_possible
from lightning_sgd.callbacks._monitoring.origins import Origins, loading, origins_in, path_in
from lightning_sgd.callbacks.hard_sample_monitor.findings import failed_samples
from lightning_sgd.callbacks.hard_sample_monitor.table import SampleTable

if TYPE_CHECKING:
    from pathlib import Path

    from matplotlib.figure import Figure
    from numpy.typing import NDArray

STEM = "hard_samples"
NUM_SHOWN = 32
NUM_COLUMNS = 8
MAX_TEXT = 400
ROWS_PER_WRITE = 10_000
# Inches for each sample in the figure.
CELL_WIDTH = 1.3
CELL_HEIGHT = 1.9
CAPTION_HEIGHT = 0.65
IMAGE_SIZE = 1.2


@dataclass(slots=True)
class Sample:
    """One of the hardest samples, as it is shown."""

    index: int
    score: float
    label: str
    prediction: str
    text: str = ""
    image: NDArray[Any] | None = None
    original: int = -1


def publish(trainer: Trainer, table: SampleTable, save_figure: bool, suffix: str = "") -> str:
    """Write the files on rank 0, and return the sentences that say where; to be called on all ranks."""
    folder = log_folder(trainer)
    said = ""
    stem = STEM + suffix
    samples: list[Sample] = []
    if trainer.is_global_zero:
        run = Run.of(trainer)
        origins = origins_in(trainer, torch.arange(len(table.counts), device="cpu"))
        first, _ = failed_samples(trainer, table)
        with run.reporting(f"{stem}.csv and {stem}.pt cannot be written to {folder}"):
            with run.folder(folder).new_file(f"{stem}.csv") as part:
                _write_table(table, part, origins, first)
            with run.folder(folder).new_file(f"{stem}.pt") as part, part.open("wb") as file:
                torch.save(_columns(table, origins), file)
            scores = path_of(folder, f"{stem}.csv")
            said = f" All scores: {scores}"
            run.uploads.send(partial(send_scores, scores, stem))
        with run.reporting("The hardest samples cannot be shown"):
            samples = _hardest(trainer, table, origins, first)
            rows = [[_index(x), f"{x.score:.3g}", x.label, x.prediction, x.text] for x in samples]
            name = HARD_SAMPLES.format(suffix=suffix)
            run.folder(folder).save(name, json.dumps(rows).encode())
    images = [sample for sample in samples if sample.image is not None]
    # Only rank 0 knows whether there are images, and publishing is a collective.
    if save_figure and reduce_max(trainer, [len(images)])[0]:
        draw = partial(_draw, images)
        figure = publish_if_possible(
            trainer, draw, STEM, f"{STEM}/hardest", suffix=suffix, shows_samples=True
        )
        if said and f"{stem}.png" in figure:  # names the folder already
            said = f" All scores: {stem}.csv"
        said = figure + said
    return said


def _index(sample: Sample) -> str:
    is_other = sample.original not in (-1, sample.index)
    return f"{sample.original} ({sample.index} of the subset)" if is_other else str(sample.index)


def _columns(table: SampleTable, origins: Origins) -> dict[str, Tensor]:
    columns = {
        "score": table.scores,
        "visits": table.counts,
        "label": table.labels,
        "prediction": table.predictions,
        "original_index": origins.indices,
    }
    if table.is_relative:
        columns["ranking_score"] = table.ranking_scores
    return columns


def _write_table(
    table: SampleTable, path: Path, origins: Origins, first: Sequence[int] = ()
) -> None:
    columns = _columns(table, origins)
    header = ["index", *columns]
    if origins.files:
        header.append("path")
    with path.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
        writer = csv.writer(file, lineterminator="\n")
        writer.writerow(header)
        for part in table.ranking(first=first).split(ROWS_PER_WRITE):
            is_visited = table.counts[part] > 0
            cells = [_cells(column[part], is_visited) for column in columns.values()]
            if origins.files:
                cells.append([_cell(origins.files[k]) for k in origins.indices[part].tolist()])
            writer.writerows(zip(part.tolist(), *cells, strict=True))


def _cells(values: Tensor, is_visited: Tensor) -> list[Any]:
    """Return a column, with empty cells for a score without a visit and for a class or an index of -1."""
    if values.is_floating_point():
        pairs = zip(values.tolist(), is_visited.tolist(), strict=True)
        return [f"{value:.7g}" if has_score else "" for value, has_score in pairs]
    return [value if value >= 0 else "" for value in values.tolist()]


def _cell(entry: Any) -> str:
    """Format a path. With ``./`` before it, a spreadsheet takes none for a formula or a number."""
    text = str(path_in(entry))
    return text if text[:1].isalpha() else os.path.join(os.curdir, text)  # noqa: PTH118  # keeps the dot


def _name(label: int, classes: Any = None) -> str:
    if label < 0:
        return ""
    if isinstance(classes, (list, tuple)) and label < len(classes):
        return printable(classes[label])
    return str(label)


def _hardest(
    trainer: Trainer, table: SampleTable, origins: Origins, first: list[int]
) -> list[Sample]:
    loader: Any = trainer.train_dataloader
    owners = (
        loader.collate_fn,
        loader.dataset,
        getattr(trainer, "datamodule", None),
        trainer.lightning_module,
    )
    tokenizers = (getattr(owner, "tokenizer", None) for owner in owners)
    tokenizer = next((each for each in tokenizers if hasattr(each, "decode")), None)
    samples = []
    with loading(trainer):
        for index in table.ranking(NUM_SHOWN, first).tolist():
            names = (
                _name(int(x[index]), origins.classes) for x in (table.labels, table.predictions)
            )
            item = loader.dataset[index]
            score = float(table.sums[index] / table.counts[index])
            shown = _text(item, tokenizer), _image(item), int(origins.indices[index])
            samples.append(Sample(index, score, next(names), next(names), *shown))
    return samples


def _text(item: Any, tokenizer: Any) -> str:
    """Return the strings of a sample, or else its decoded tokens."""
    fields = list(
        leaves(item, lambda each: isinstance(each, list) and all(isinstance(x, int) for x in each))
    )
    texts = [leaf for _, leaf in fields if isinstance(leaf, str)]
    if not texts and tokenizer is not None:
        tokens = [leaf for place, leaf in fields if place[-1:] == ("input_ids",)]
        texts = [tokenizer.decode(each, skip_special_tokens=True) for each in tokens]
    text = " | ".join(texts)
    return text if len(text) <= MAX_TEXT else f"{text[:MAX_TEXT]}…"


def _image(item: Any) -> NDArray[Any] | None:
    """Return the first image of a sample, of shape (H, W) or (H, W, 3), scaled to [0, 1]."""
    for _, leaf in leaves(item, lambda each: hasattr(each, "getbands")):
        array = np.asarray(leaf.convert("RGB")) if hasattr(leaf, "getbands") else as_array(leaf)
        if array is None or isinstance(leaf, list):
            continue
        if array.ndim == 3 and len(array) in (1, 3):
            array = np.moveaxis(array, 0, -1)
        if array.ndim >= 2 and min(array.shape[:2]) > 3 and array.shape[2:] in ((), (1,), (3,)):
            pixels = np.nan_to_num(array.squeeze().astype(np.float32))
            scaled: NDArray[Any] = (pixels - pixels.min()) / (np.ptp(pixels) or 1.0)
            return scaled
    return None


def _draw(samples: list[Sample]) -> Figure:
    from matplotlib.figure import Figure

    width = CELL_WIDTH * NUM_COLUMNS
    height = CELL_HEIGHT * math.ceil(len(samples) / NUM_COLUMNS)
    figure = Figure(figsize=(width, height))
    # One `Axes`, measured in inches: creating and laying out one for each sample is slow.
    axes = figure.add_axes((0, 0, 1, 1))
    axes.set_axis_off()
    for place, sample in enumerate(samples):
        assert sample.image is not None
        row, column = divmod(place, NUM_COLUMNS)
        center = (column + 0.5) * CELL_WIDTH
        top = row * CELL_HEIGHT + CAPTION_HEIGHT
        rows, columns = sample.image.shape[:2]
        pixel = IMAGE_SIZE / max(rows, columns)
        extent = center - columns * pixel / 2, center + columns * pixel / 2, top + rows * pixel, top
        axes.imshow(sample.image, cmap="gray", vmin=0, vmax=1, extent=extent)
        caption = _caption(sample)
        axes.text(center, top - 0.04, caption, ha="center", va="bottom", size=8, parse_math=False)
    axes.set(xlim=(0, width), ylim=(height, 0))
    return figure


def _caption(sample: Sample) -> str:
    index = sample.index if sample.original < 0 else sample.original
    lines = [f"#{index}", f"loss {sample.score:.3g}"]
    if sample.label:
        lines += [f"label {sample.label:.14}", f"predicted {sample.prediction:.12}"]
    return "\n".join(lines)
