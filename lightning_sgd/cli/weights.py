"""``lightning-sgd inspect``: ranks, dead layers and the tail of the spectrum of the weights in a saved model."""

from __future__ import annotations

import math
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from rich.table import Table
from rich.text import Text
from torch import Tensor
from torch.serialization import get_unsafe_globals_in_checkpoint, safe_globals

from lightning_sgd._run.checkpoint_checks import is_legacy_format
from lightning_sgd._system.files import Archive
from lightning_sgd._system.terminal import Name, console, printable
from lightning_sgd._tensors.serialization import load_on_cpu
from lightning_sgd.cli._applied_weights import AppliedWeights, Weight
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.cli.pretrained import (
    SAFETENSORS,
    SafeTensors,
    find_weight_files,
    read_adapter_config,
    refuse_distributed,
)
from lightning_sgd.cli.settings import missing_file
from lightning_sgd.functional.spectra.experts import as_matrices
from lightning_sgd.functional.spectra.lora import (
    FactorPair,
    describe_nonzero_start,
    pair_factors,
    product_core,
)
from lightning_sgd.functional.spectra.power_law import fit_power_law
from lightning_sgd.functional.spectra.rank_measures import (
    effective_rank,
    energy_rank,
    stable_rank,
    threshold_rank,
)
from lightning_sgd.functional.spectra.singular_values import singular_values
from lightning_sgd.report.files import ReportError, open_binary

MIN_SIDE = 2
"""Smallest number of rows and of columns of a matrix: also a head for two classes can be dead."""
MIN_EIGENVALUES = 50
"""From fewer eigenvalues no exponent can be told."""
VANISHED = 1e-6
"""A matrix is dead whose typical element is smaller than this fraction of the model's median."""
PLACES = ("state_dict", "model_state_dict", "model", "module")
"""Keys below which a checkpoint holds its weights; otherwise it is the dictionary of weights."""
LEGEND = {
    "Rank": "singular values above 0.001 of the Frobenius norm",
    "99 %": "number of singular values that hold 99 % of the squared Frobenius norm",
    "Stable": "stable rank, Σσ²/σ₁²",
    "Tail": f"power-law exponent of the largest eigenvalues of WᵀW; needs at least {MIN_EIGENVALUES}",
}
"""What the columns mean. In trained layers of large models the tail tends to be 2 to 6, in random ones larger."""
ADAPTER_LEGEND = {"Used": "effective rank of a LoRA update B·A, out of r"}
"""The additional column of a file with adapters."""


class Unread:
    """Stands for the objects of a checkpoint that are no tensors, numbers or texts: their code is not run."""

    def __new__(cls, *args: object, **kwargs: object) -> Unread:  # noqa: ARG004
        """Take any arguments."""
        return super().__new__(cls)

    def __init__(self, *args: object, **kwargs: object) -> None:
        pass

    def __setstate__(self, state: object) -> None:
        """Drop the state."""


@dataclass(frozen=True, slots=True)
class Measured:
    """What is known of one weight matrix.

    Attributes:
        name: Its name in the checkpoint.
        shape: Rows and columns.
        spectrum: Singular values, in descending order; NaN if an element is not finite.
        is_adapter: Whether it is the update B·A of a LoRA adapter, which has r singular values.
    """

    name: str
    shape: tuple[int, int]
    spectrum: Tensor
    is_adapter: bool = False

    @property
    def typical(self) -> float:
        """The root of the mean square of its elements."""
        return float(self.spectrum.square().sum().sqrt()) / math.sqrt(math.prod(self.shape))


def inspect(file: str) -> None:
    """Print a table of the weight matrices in a checkpoint.

    Args:
        file: A Lightning checkpoint, a saved ``state_dict``, a safetensors file or a Hugging Face folder.
    """
    files = find_weight_files(Path(file))
    checkpoint = _read_shards(files)
    config = read_adapter_config(files[0])
    stored = weights_in(checkpoint)
    out = console()
    applied = AppliedWeights(stored)
    weights = applied.weights
    skipped = _skipped(applied)
    pairs = list(pair_factors({name: weight.shape for name, weight in weights.items()}))
    counts = {pair: _count_experts(pair, config) for pair in pairs if min(pair.shape) > 0}
    measured: list[Measured] = []
    with out.status("Measuring") as status:
        # Tensors in safetensors files never share memory, and the address of a freed one is reused.
        for matrix in _measure(weights, counts, may_be_tied=not isinstance(stored, SafeTensors)):
            measured.append(matrix)
            status.update(f"Measured {len(measured)} matrices")
    if not measured:
        raise UsageError(_unknown_stacks(counts) or _nothing_found(file, checkpoint, skipped))
    out.print(_table(measured))
    summary = _describe(file, checkpoint, len(measured))
    caveats = describe_nonzero_start(config.get("init_lora_weights")), _unknown_stacks(counts)
    lines = summary, _adapters(measured), *caveats, _dead(measured, bool(skipped)), *skipped
    for line in filter(None, lines):
        out.print(printable(line), markup=False, highlight=False)
    legend = Table.grid(padding=(0, 2, 0, 0))
    for column, meaning in _columns(measured).items():
        legend.add_row(Text(column, style="bold"), Text(meaning))
    out.print(legend)


def _read_shards(files: Sequence[Path]) -> object:
    if len(files) == 1:
        return read_checkpoint(files[0])
    if files[0].suffix == SAFETENSORS:
        return SafeTensors(files)
    return dict(item for file in files for item in weights_in(read_checkpoint(file)).items())


def _count_experts(pair: FactorPair, config: Mapping[str, Any]) -> int:
    """Return into how many experts a pair without its base weight must still be split; 0 if that is unknown."""
    rank = config.get("r")
    if pair.num_experts > 1:
        return 1
    if config.get("target_parameters") and not config.get("rank_pattern") and isinstance(rank, int):
        return pair.rank // rank if rank > 0 and pair.rank % rank == 0 else 0
    return int(not pair.layer.replace(".base_layer", "").endswith("experts"))


def _unknown_stacks(counts: Mapping[FactorPair, int]) -> str:
    num = sum(not count for count in counts.values())
    remedy = "inspect a checkpoint with the base weights, which tell the number of experts"
    return f"Adapters of stacked experts skipped: {num}; {remedy}." if num else ""


def _measure(
    weights: Mapping[str, Weight], counts: Mapping[FactorPair, int], may_be_tied: bool
) -> Iterator[Measured]:
    """Measure one matrix at a time and each once, a LoRA adapter as its update B·A."""
    for pair in (part for whole, count in counts.items() for part in whole.split(count)):
        core = product_core(*pair.select(weights[pair.left].read(), weights[pair.right].read()))
        yield Measured(pair.name, pair.shape, singular_values([core])[0].double(), True)
    factors = {name for pair in counts for name in (pair.left, pair.right)}
    seen: set[tuple[object, ...]] = set()
    for name, weight in weights.items():
        if name in factors or (may_be_tied and (weight.addresses, weight.shape) in seen):
            continue
        seen.add((weight.addresses, weight.shape))
        for label, matrix in _matrices(name, weight.read()):
            rows, columns = matrix.shape
            if min(rows, columns) >= MIN_SIDE:
                yield Measured(label, (rows, columns), singular_values([matrix])[0].double())


def read_checkpoint(file: Path) -> object:
    """Read a safetensors or ``torch.save`` file without running code that it names."""
    refuse_distributed(file)
    if file.is_dir():
        raise UsageError(
            f"'{file}' is a folder: turn a sharded checkpoint into a file with "
            "`python -m lightning.pytorch.utilities.consolidate_checkpoint FOLDER`"
        )
    if file.suffix == SAFETENSORS:
        return SafeTensors([file])
    try:
        open_binary(file).close()
        is_zip = zipfile.is_zipfile(file)
        if is_zip:
            _refuse_compressed(file)
        unknown = get_unsafe_globals_in_checkpoint(str(file)) if is_zip else []
        with safe_globals([(Unread, name) for name in unknown]):
            return load_on_cpu(file, mmap=is_zip)
    except FileNotFoundError:
        raise UsageError(missing_file("checkpoint", str(file))) from None
    except ReportError as error:
        raise UsageError(str(error)) from error
    # What torch raises for a damaged or hostile file depends on the byte at which it gives up, and it advises to run
    # the code of the file.
    except Exception as error:
        if is_legacy_format(file):
            raise UsageError(
                f"'{file}' has the format from before torch 1.6, and torch {torch.__version__} cannot read it safely: "
                "nothing was run; if you trust it, convert it with "
                "`torch.save(torch.load(FILE, 'cpu', weights_only=False), NEW_FILE)`"
            ) from error
        raise UsageError(
            f"'{file}' is damaged, is not a checkpoint, or would run code when loaded: nothing was run"
        ) from error


def _refuse_compressed(file: Path) -> None:
    """Refuse what torch never writes: a small file that would fill the memory."""
    with Archive(file) as archive:
        if archive.is_compressed:
            raise ReportError(
                f"'{file}' is compressed, which torch.save never does: unpack it first"
            )


def _matrices(name: str, weight: Tensor) -> list[tuple[str, Tensor]]:
    """Return the matrices of a weight, a convolution as output channels by all else."""
    if name.endswith("in_proj_weight"):
        parts = zip("qkv", weight.flatten(1).tensor_split(3), strict=True)
        return [(f"{name}.{letter}", part) for letter, part in parts]
    return as_matrices(name, weight)


def weights_in(checkpoint: object) -> Mapping[Any, object]:
    """Find the dictionary of weights in what a file held; empty if there is none."""
    if not isinstance(checkpoint, Mapping):
        return {}
    inner = (checkpoint.get(place) for place in PLACES)
    return next((weights for weights in inner if isinstance(weights, Mapping)), checkpoint)


def _skipped(applied: AppliedWeights) -> list[str]:
    """Return a sentence on each kind of weight that was not measured as its layer applies it."""
    kinds = {
        "Quantized weights skipped": (applied.quantized, "Dequantize the model to measure {}."),
        "Parametrized weights skipped": (
            applied.parametrized,
            "Apply `WeightRank` to the model to measure {}.",
        ),
        "Sparse, complex or meta tensors skipped": (
            applied.unsupported,
            "Save them real and dense to measure {}.",
        ),
        "Weights measured without their custom mask": (
            applied.masked,
            "If the layer applies it, multiply it into {}.",
        ),
    }
    lines = []
    for kind, (names, remedy) in kinds.items():
        if names:
            which = f"{names[0]} and the others" if len(names) > 1 else names[0]
            lines.append(f"{kind}: {len(names)}. {remedy.format(which)}")
    return lines


def _adapters(measured: list[Measured]) -> str:
    spectra = [matrix.spectrum for matrix in measured if matrix.is_adapter]
    if not spectra:
        return ""
    if not any(spectrum.any() for spectrum in spectra):
        return "All LoRA updates B·A are zero: the adapters were saved before training or got no gradients."
    used = sum(float(effective_rank(spectrum)) / len(spectrum) for spectrum in spectra) / len(
        spectra
    )
    return f"LoRA adapters use {_number(100 * used, 0)}% of their rank (effective rank of B·A / r)."


def _nothing_found(file: str, checkpoint: object, skipped: list[str]) -> str:
    if isinstance(checkpoint, Unread):
        return (
            f"'{file}' holds a whole model, whose code is not run: save its `state_dict()` instead"
        )
    if skipped:
        return f"'{file}' holds no weight matrix that can be measured. {' '.join(skipped)}"
    return f"'{file}' holds no weight matrix with {MIN_SIDE} or more rows and columns: is it the state of an optimizer?"


def _columns(measured: list[Measured]) -> dict[str, str]:
    return LEGEND | ADAPTER_LEGEND if any(matrix.is_adapter for matrix in measured) else LEGEND


def _table(measured: list[Measured]) -> Table:
    table = Table(header_style="bold", box=None, padding=(0, 2, 0, 0))
    table.add_column("Weight", style="cyan", overflow="fold")
    for heading in ("Shape", *_columns(measured)):
        table.add_column(heading, justify="right", no_wrap=True)
    for matrix in measured:
        spectrum = matrix.spectrum
        shape = "×".join(map(str, matrix.shape)) + (
            f" r={len(spectrum)}" if matrix.is_adapter else ""
        )
        cells = [
            _count(threshold_rank(spectrum)),
            _count(energy_rank(spectrum, 0.99)),
            _number(float(stable_rank(spectrum))),
            _tail(spectrum),
        ]
        if matrix.is_adapter:
            cells.append(f"{_number(float(effective_rank(spectrum)))}/{len(spectrum)}")
        table.add_row(Name(matrix.name), shape, *cells)
    return table


def _count(value: Tensor) -> str:
    return _number(float(value), digits=0)


def _number(value: float, digits: int = 1) -> str:
    return "–" if math.isnan(value) else f"{value:.{digits}f}"


def _tail(spectrum: Tensor) -> str:
    if len(spectrum) < MIN_EIGENVALUES:
        return "–"
    law = fit_power_law(spectrum.square())
    return "–" if math.isnan(law.exponent) else f"{law.exponent:.1f} ± {law.error:.1f}"


def _describe(file: str, checkpoint: object, num_matrices: int) -> str:
    """Say what the file is and how far its training was."""
    text = f"{file}: {num_matrices} weight matri{'ces' if num_matrices > 1 else 'x'}"
    if isinstance(checkpoint, Mapping):
        known = {"global_step": "step", "epoch": "epoch", "pytorch-lightning_version": "lightning"}
        values = [(word, checkpoint.get(key)) for key, word in known.items()]
        text += "".join(
            f", {word} {value}" for word, value in values if isinstance(value, (int, str))
        )
    return f"{text}."


def _dead(measured: list[Measured], has_skipped: bool) -> str:
    sizes = torch.tensor([matrix.typical for matrix in measured])
    alive = sizes[torch.isfinite(sizes) & (sizes > 0)]
    limit = VANISHED * float(alive.median()) if len(alive) else 0.0
    dead = []
    for matrix, size in zip(measured, sizes.tolist(), strict=True):
        if math.isnan(size):
            dead.append(f"{matrix.name} (not finite)")
        elif size <= limit:
            dead.append(f"{matrix.name} ({'all zeros' if size == 0 else 'vanished'})")
    if dead:
        return f"Dead: {', '.join(dead)}."
    return "No measured matrix is dead." if has_skipped else "No matrix is dead."
