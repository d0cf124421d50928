"""Follow the features that enter layers in the batches before each measurement."""

from __future__ import annotations

import math
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import asdict, replace
from functools import partial
from itertools import compress
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.nn.functional import pad
from torch.nn.modules.conv import _ConvNd

from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.distributed import reduce_sum
from lightning_sgd._tensors.samples import batch_size_of
from lightning_sgd.callbacks.rank_monitor.collapse import MIN_ROWS, Features, Summary
from lightning_sgd.callbacks.rank_monitor.feature_hooks import FeatureHooks, Layer
from lightning_sgd.callbacks.rank_monitor.heat_map import Panel
from lightning_sgd.functional.layers import is_linear
from lightning_sgd.functional.precision import widest_dtype
from lightning_sgd.functional.spectra.weight_matrices import LoRAUpdate, WeightMatrix

MAX_ROWS, MAX_ELEMENTS = 256, 2**26
"""Rows in the sample of a layer, and elements in the samples of all layers."""


class FeatureTracker:
    """Observe the batches of rank 0, and keep a history of :class:`Features` that is equal on all ranks."""

    def __init__(self) -> None:
        self.times: list[int] = []
        self.tables: list[Tensor] = []  # of shape (matrices, fields)
        self._rows_per_sample: dict[str, float] = {}  # the last field, which has no history
        self.window = 2  # batches that give each layer enough rows, even if the last one is short
        self.num_batches = 0  # observed for the next measurement; 0 begins another
        self.seconds = 0.0  # not charged yet
        self._summaries: dict[str, Summary] = defaultdict(Summary)
        self._hooks: FeatureHooks | None = None
        self._batch_size: float = math.nan  # of the batch that the hooks observe
        self._patches = Patches()
        self.track([])

    def track(self, matrices: Sequence[WeightMatrix]) -> None:
        """Find the layers of these matrices, and name each after its first one."""
        firsts: dict[nn.Module, tuple[str, Layer]] = {}
        for matrix in matrices:
            layer = _layer_of(matrix)
            firsts.setdefault(layer.module, (matrix.name, layer))
        self._names, self._firsts = [each.name for each in matrices], dict(firsts.values())
        self._layers = {name: each for name, each in self._firsts.items() if each.width}
        width = sum(each.width for each in self._layers.values())
        self._max_rows = min(max(MAX_ELEMENTS // max(width, 1), MIN_ROWS), MAX_ROWS)
        self.num_bytes = 4 * width * self._max_rows

    def begin_batch(
        self, trainer: Trainer, batch: Any, is_near: bool, attempt: Callable[..., Any]
    ) -> None:
        """Observe the next training step if a measurement ``is_near``, unless that is long overdue."""
        self.remove_hooks()
        if not is_near:
            self._summaries.clear()
            self.num_batches = 0
        elif trainer.is_global_zero and self.num_batches < 4 * self.window:
            if not self.num_batches:
                self._restart()
            done = {name for name, each in self._summaries.items() if each.max_rank > 0}
            limits = {name: 0 if name in done else self._max_rows for name in self._layers}
            self._hooks = FeatureHooks(self._layers, limits, batch, attempt)
            self._batch_size = batch_size_of(batch, trainer.train_dataloader) or math.nan
            run = partial(self._hooks.run, trainer.lightning_module)
            self._patches.wrap(trainer.strategy, "training_step", run)

    def end_batch(self) -> list[str] | None:
        """Summarize the batch, and return the layers that showed no input; ``None`` if it was not observed."""
        if (hooks := self._hooks) is None:
            return None
        self.remove_hooks()
        inputs, begin = hooks.wait(), time.perf_counter()
        has_bfloat16 = any(each.extremes[0].dtype == torch.bfloat16 for each in inputs.values())
        for order, (name, each) in enumerate(inputs.items()):
            self._summaries[name].add(each, order, self._max_rows, has_bfloat16)
            self._summaries[name].rows_per_sample = each.num_rows / self._batch_size
        if not self.num_batches:
            fewest = min((each.num_rows for each in inputs.values()), default=MIN_ROWS)
            self.window = math.ceil(MIN_ROWS / fewest) + 1
        self.num_batches += 1
        self.seconds += hooks.seconds + time.perf_counter() - begin
        return [name for name in self._firsts if name not in inputs]

    def remove_hooks(self) -> None:
        """Observe no further step."""
        self._patches.remove()
        self._hooks = None

    def measure(self, trainer: Trainer, is_final: bool) -> bool:
        """Append what was observed to the history, and return whether there was anything; a collective."""
        step, device = trainer.global_step, trainer.strategy.root_device
        if self.times[-1:] == [step]:
            return False
        before, rows = self.latest(), []
        for name in self._names:
            summary = self._summaries.get(name, Summary())
            rows.append(summary.judge(before.get(name, Features()), step, is_final))
        table = torch.tensor(rows, dtype=widest_dtype(device), device=device)
        reduce_sum(table if trainer.is_global_zero else table.zero_(), trainer.world_size)
        self._restart()
        if has_values := not table[:, Features._fields.index("order")].isnan().all():
            self.times.append(step)
            table = table.cpu()
            self.tables.append(table[:, :-1].clone())
            self._rows_per_sample = dict(zip(self._names, table[:, -1].tolist(), strict=True))
        return has_values

    def latest(self) -> dict[str, Features]:
        """Return the last measurement by matrix; matrices that were unfrozen since then are missing."""
        rows = self.tables[-1].tolist() if self.tables else []
        latest = {}
        for name, row in zip(self._names, rows, strict=False):
            row.append(self._rows_per_sample.get(name, math.nan))
            latest[name] = Features(*row)
        return latest

    def first_collapse(self) -> int | None:
        """Return the step of the first measurement that found a collapse, if one did."""
        since = Features._fields.index("since")
        collapsed = (bool((table[:, since] >= 0).any()) for table in self.tables)
        return next(compress(self.times, collapsed), None)

    def panels(self, num_matrices: int) -> list[Panel]:
        """Return the history for the heat map."""
        if not self.tables:
            return []
        tables = [pad(x, (0, 0, 0, num_matrices - len(x)), value=math.nan) for x in self.tables]
        rank, variation, dead, max_rank, *_ = torch.stack(tables).unbind(-1)
        return [
            Panel("Feature rank", "fraction of max. rank", self.times, rank / max_rank),
            Panel("Variation", "log₁₀", self.times, variation.log10().clamp_min(-8), (-8, 0)),
            Panel("Dead units", "fraction", self.times, dead, (1, 0)),
        ]

    def state_dict(self) -> dict[str, Any]:
        """Return the history, and the summaries of a measurement in progress, which hold no sample."""
        summaries = {name: asdict(each) for name, each in self._summaries.items()}
        return {
            "times": list(self.times),
            "tables": list(self.tables),
            "rows_per_sample": dict(self._rows_per_sample),
            "summaries": summaries,
            "batches": [self.num_batches, self.window],
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`, or start anew from an empty one."""
        self.times, self.tables = (list(state_dict.get(key, ())) for key in ("times", "tables"))
        self._rows_per_sample = dict(state_dict.get("rows_per_sample", {}))
        summaries = state_dict.get("summaries", {}).items()
        self._summaries = defaultdict(Summary, {name: Summary(**x) for name, x in summaries})
        self.num_batches, self.window = state_dict.get("batches", (0, 2))

    def _restart(self) -> None:
        """Keep only the summaries that have too few rows, as with small batches and a short interval."""
        short = {name: each for name, each in self._summaries.items() if each.num_rows < MIN_ROWS}
        self._summaries.clear()
        self._summaries |= {name: replace(each, max_rank=math.nan) for name, each in short.items()}


def _layer_of(matrix: WeightMatrix) -> Layer:
    """Return the layer of a matrix, with a width of 0 unless its first argument is known to meet the matrix."""
    path = matrix.factors.layer if isinstance(matrix, LoRAUpdate) else ""
    module = matrix.module.get_submodule(path) if path else matrix.module
    for part in (module, *module.children()) if path else (module,):
        if isinstance(part, _ConvNd):
            return Layer(module, -1 - len(part.kernel_size), part.in_channels)
    if isinstance(module, (nn.RNNBase, nn.RNNCellBase)):
        return Layer(module, -1, module.input_size)
    is_known = path or is_linear(module) or isinstance(module, nn.MultiheadAttention)
    return Layer(module, -1, matrix.shape[1] if is_known else 0)
