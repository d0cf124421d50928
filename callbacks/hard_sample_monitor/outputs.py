"""Write the scores of all samples, and show the hardest ones."""

from __future__ import annotations

import json
import math
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from lightning.fabric.utilities.cloud_io import get_filesystem
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.utils.data import Subset

from lightning_sgd._capture.row_values import as_array
from lightning_sgd._run._message import detail, path
from lightning_sgd._run.log import log_folder, reporting, save_file
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._system.commands import HARD_SAMPLES
from lightning_sgd._system.terminal import printable
from lightning_sgd._tensors.batches import leaves
from lightning_sgd._tensors.distributed import reduce_max
from lightning_sgd.callbacks._monitoring.figures import publish_if_possible
from lightning_sgd.callbacks._monitoring.module_state import module_state_kept, training_devices
from lightning_sgd.callbacks.hard_sample_monitor import _csv_rows
from lightning_sgd.callbacks.hard_sample_monitor.table import SampleTable

if TYPE_CHECKING:
    from matplotlib.figure import Figure
    from numpy.typing import NDArray

STEM, NUM_SHOWN, NUM_COLUMNS = "hard_samples", 32, 8
MAX_TEXT, ROWS_PER_WRITE = 400, 10_000


@dataclass(slots=True)
class Sample:
    """One of the hardest samples, as it is shown."""

    index: str
    score: float
    label: str
    prediction: str
    text: str = ""
    image: NDArray[Any] | None = None


def publish(trainer: Trainer, table: SampleTable, save_figure: bool) -> str:
    """Write the files on rank 0, and return the sentences that say where; to be called on all ranks."""
    folder, said = log_folder(trainer), ""
    samples: list[Sample] = []
    if trainer.is_global_zero:
        with reporting(trainer, f"{STEM}.csv and {STEM}.pt cannot be written to {folder}"):
            said = _write_scores(table, folder, dataset_of(trainer))
        with reporting(trainer, "The hardest samples cannot be shown"):
            samples = _hardest(trainer, table)
            rows = [[x.index, f"{x.score:.3g}", x.label, x.prediction, x.text] for x in samples]
            save_file(folder, HARD_SAMPLES, json.dumps(rows).encode())
    images = [sample for sample in samples if sample.image is not None]
    # Only rank 0 knows whether there are images, and publishing is a collective.
    if save_figure and reduce_max(trainer, [len(images)])[0]:
        figure = publish_if_possible(trainer, partial(_draw, images), STEM, f"{STEM}/hardest")
        said += detail(figure)
    return said


def dataset_of(trainer: Trainer) -> Any:
    """Return the training data set, if there is one."""
    return getattr(trainer.train_dataloader, "dataset", None)


def original_index(dataset: Any, index: int) -> int:
    """Return the index in the data set from which ``random_split`` or ``Subset`` made this one."""
    while isinstance(dataset, Subset):
        dataset, index = dataset.dataset, int(dataset.indices[index])
    return index


def describe_index(dataset: Any, index: int) -> str:
    """Return the index, and in parentheses the original one if the data set is a subset."""
    return (
        f"{index} ({original_index(dataset, index)})" if isinstance(dataset, Subset) else str(index)
    )


def _write_scores(table: SampleTable, folder: str, dataset: Any) -> str:
    """Write numbers only, so that no cell can be a spreadsheet formula; return the sentence that says where."""
    files, stem = get_filesystem(folder), f"{folder.rstrip('/')}/{STEM}"
    original = torch.arange(len(table.counts), device="cpu")
    while isinstance(dataset, Subset):
        dataset, original = (
            dataset.dataset,
            torch.as_tensor(dataset.indices, device="cpu")[original],
        )
    columns = {
        "score": table.scores,
        "visits": table.counts,
        "label": table.labels,
        "prediction": table.predictions,
        "original_index": original,
    }
    files.makedirs(folder, exist_ok=True)
    with files.open(f"{stem}.csv", "wb") as file:
        file.write(f"index,{','.join(columns)}\n".encode())
        for part in map(Tensor.numpy, table.ranking().split(ROWS_PER_WRITE)):
            file.write(_lines(part, *(x.numpy().take(part) for x in columns.values())))
    with files.open(f"{stem}.pt", "wb") as file:
        torch.save(columns, file)
    return path("All scores", f"{stem}.csv")


def _lines(*columns: NDArray[Any]) -> bytes:
    """Format rows, with empty cells for a score without a visit and for the class -1."""
    index, scores, visits, labels, predictions, original = columns
    score_cells = _csv_rows.floats(np.where(visits > 0, scores, 1)) * (visits > 0)
    classes = (_csv_rows.integers(each) * (each >= 0) for each in (labels, predictions))
    first, counts, last = map(_csv_rows.integers, (index, visits, original))
    return _csv_rows.lines([first, score_cells, counts, *classes, last])


def _name(label: int, classes: Any = None) -> str:
    is_named = isinstance(classes, (list, tuple)) and 0 <= label < len(classes)
    return printable(classes[label]) if is_named else "" if label < 0 else str(label)


def _hardest(trainer: Trainer, table: SampleTable) -> list[Sample]:
    loader: Any = trainer.train_dataloader
    owners = (
        loader.collate_fn,
        loader.dataset,
        getattr(trainer, "datamodule", None),
        trainer.lightning_module,
    )
    tokenizers = (getattr(owner, "tokenizer", None) for owner in owners)
    tokenizer = next((each for each in tokenizers if hasattr(each, "decode")), None)
    classes = getattr(getattr(loader.dataset, "dataset", loader.dataset), "classes", None)
    samples = []
    with random_states_kept(training_devices(trainer)), module_state_kept(nn.Module(), loader):
        for index in table.ranking(NUM_SHOWN).tolist():
            label, prediction = (
                _name(int(each[index]), classes) for each in (table.labels, table.predictions)
            )
            item, score = loader.dataset[index], float(table.sums[index] / table.counts[index])
            samples.append(
                Sample(
                    describe_index(loader.dataset, index),
                    score,
                    label,
                    prediction,
                    _text(item, tokenizer),
                    _image(item),
                )
            )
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

    num_rows = math.ceil(len(samples) / NUM_COLUMNS)
    figure = Figure(figsize=(1.3 * NUM_COLUMNS, 1.9 * num_rows), layout="constrained")
    for place, sample in enumerate(samples, start=1):
        axes = figure.add_subplot(num_rows, NUM_COLUMNS, place)
        assert sample.image is not None
        axes.imshow(sample.image, cmap="gray", vmin=0, vmax=1)
        classes = (
            f"\nlabel {sample.label:.14}\npredicted {sample.prediction:.12}" if sample.label else ""
        )
        axes.set_title(
            f"#{sample.index}\nloss {sample.score:.3g}{classes}", fontsize=8, parse_math=False
        )
        axes.set_axis_off()
    return figure
