"""Follow the features that enter layers, in the training steps before a measurement and in validation steps."""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import torch
from lightning.pytorch import Trainer
from torch import Tensor
from torch.nn.functional import pad

from lightning_sgd._lightning.loops import validation_loaders
from lightning_sgd._tensors.distributed import gather_texts, reduce_max, reduce_sum
from lightning_sgd._tensors.samples import batch_size_of
from lightning_sgd.callbacks.rank_monitor.collapse import CollapseJudge
from lightning_sgd.callbacks.rank_monitor.dead_units import DeadUnitJudge
from lightning_sgd.callbacks.rank_monitor.heat_map import Panel
from lightning_sgd.callbacks.rank_monitor.layer_graph import LayerGraph
from lightning_sgd.callbacks.rank_monitor.layers import (
    layers_of_matrices,
    steps_until_settled,
    trainable_layers,
)
from lightning_sgd.callbacks.rank_monitor.observer import FeatureObserver, Readers
from lightning_sgd.callbacks.rank_monitor.outputs import OutputReader
from lightning_sgd.callbacks.rank_monitor.summaries import (
    MAX_ROWS,
    MIN_ROWS,
    Features,
    RowPicker,
    RowSampler,
    Summary,
    collapse_limit,
)
from lightning_sgd.callbacks.rank_monitor.variation import Observation, VariationReader
from lightning_sgd.callbacks.rank_monitor.verdict import PATIENCE, Mode, Outcome, Verdict
from lightning_sgd.functional.precision import widest_dtype
from lightning_sgd.functional.spectra.weight_matrices import WeightMatrix

MAX_ELEMENTS = 2**26
"""Elements in the samples of all layers."""


class FeatureTracker:
    """Observe batches on rank 0, and keep a history of :class:`Features` that is equal on all ranks.

    Attributes:
        tables: The history, each of shape (matrices, fields).
        window: The number of batches that give each layer enough rows, even if the last one is short.
        num_batches: The batches observed for the next measurement; 0 begins another one.
        num_collapsed: The number of collapsed or dead layers at the last collective.
    """

    def __init__(self) -> None:
        self.observer = FeatureObserver()
        self._unmixed: Observation | None = None  # the batches of a validation, while of one class
        self.load_state_dict({})
        self.track([])

    @property
    def verdict(self) -> Verdict:
        """Whether the model has collapsed; other ranks than 0 learn it in :meth:`share_verdict`."""
        return self._collapse.verdict

    def track(self, matrices: Sequence[WeightMatrix]) -> None:
        """Find the layers of these matrices."""
        self._names = [matrix.name for matrix in matrices]
        self._firsts = layers_of_matrices(matrices)
        self._layers = {name: layer for name, layer in self._firsts.items() if layer.width}
        width = sum(layer.width for layer in self._layers.values())
        self._max_rows = min(max(MAX_ELEMENTS // max(width, 1), MIN_ROWS), MAX_ROWS)
        self.num_bytes = 4 * width * self._max_rows

    # Steps.

    def skip_batch(self) -> None:
        """Leave the next training step alone, and forget the batches that no measurement has followed."""
        self.observer.cancel()
        self._summaries.clear()
        self.num_batches = 0

    def begin_batch(self, trainer: Trainer, batch: Any) -> None:
        """Observe the next training step, unless the measurement is long overdue."""
        self.observer.cancel()
        if trainer.is_global_zero and self.num_batches < 4 * self.window:
            if not self.num_batches:
                self._restart()
            make_readers = partial(self._training_readers, trainer, batch)
            self.observer.begin(trainer, Mode.TRAINING, make_readers)

    def begin_confirming_batch(self, trainer: Trainer, batch: Any) -> None:
        """Observe the next training step for the verdict alone."""

        def make_readers() -> Readers:
            picker = RowPicker(batch)
            return Readers(variation=self._variation_reader(trainer, Mode.TRAINING, batch, picker))

        if trainer.is_global_zero:
            self.observer.begin(trainer, Mode.TRAINING, make_readers)

    def end_batch(self, step: int) -> list[str] | None:
        """Summarize a training step, and return the layers that showed no input; ``None`` if it gave no rows."""
        return self.observer.end(Mode.TRAINING, partial(self._add_training_batch, step))

    def begin_validation_batch(self, trainer: Trainer, batch: Any) -> None:
        """Observe the next validation step, whose batch is one of the first loader."""

        def make_readers() -> Readers:
            picker = RowPicker(batch)
            reader = self._variation_reader(trainer, Mode.VALIDATION, batch, picker)
            return Readers(variation=reader)

        if trainer.is_global_zero:
            self.observer.begin(trainer, Mode.VALIDATION, make_readers)

    def end_validation_batch(self, trainer: Trainer) -> bool | None:
        """Judge a validation step, and return whether that takes other samples; ``None`` if it was not observed."""
        return self.observer.end(Mode.VALIDATION, partial(self._add_validation_batch, trainer))

    def end_validation(self) -> None:
        """Release the batches that later ones were compared with."""
        self._unmixed = None

    # Results.

    def measure(self, trainer: Trainer, is_final: bool) -> bool:
        """Append what was observed to the history, and return whether there was anything; a collective."""
        step = trainer.global_step
        if self.times[-1:] == [step]:
            return False
        before = self.latest()
        rows = {
            name: self._judge(name, before.get(name, Features()), step, is_final)
            for name in self._names
        }
        self._restart()

        device = trainer.strategy.root_device
        numbers = [number for row in rows.values() for number in row]
        shared = torch.tensor(numbers, dtype=widest_dtype(device), device=device)
        if not trainer.is_global_zero:
            shared.zero_()
        shared = reduce_sum(shared, trainer.world_size).cpu()
        table = shared.view(len(rows), len(Features._fields))
        if table[:, Features._fields.index("order")].isnan().all():
            return False
        self.times.append(step)
        self.tables.append(table)
        return True

    def share_count(self, trainer: Trainer, end: int | None) -> None:
        """Give all ranks :attr:`num_collapsed`; a collective. ``end`` is the last step, once training has ended."""
        count = self._count_collapsed(end) if trainer.is_global_zero else 0
        self.num_collapsed = int(reduce_max(trainer, [count])[0])

    def share_verdict(self, trainer: Trainer, end: int | None) -> None:
        """Give all ranks that count, and all else that rank 0 has found; a collective."""
        text = ""
        if trainer.is_global_zero:
            count = self._count_collapsed(end)
            text = json.dumps([self.verdict.state_dict(), count, self.observer.failure])
        verdict, count, failure = json.loads(gather_texts(trainer, text)[0])
        self.num_collapsed = count
        self.observer.failure = failure
        self._collapse.verdict = Verdict.from_state_dict(verdict)

    def latest(self) -> dict[str, Features]:
        """Return the last measurement by matrix; matrices that were unfrozen since then are missing."""
        rows = self.tables[-1].tolist() if self.tables else []
        return {name: Features(*row) for name, row in zip(self._names, rows, strict=False)}

    def first_collapse(self) -> int | None:
        """Return the step of the first collapse or dead layer that the monitor has warned of."""
        since = Features._fields.index("since")
        steps = [
            step
            for step, table in zip(self.times, self.tables, strict=True)
            if not table[:, since].isnan().all()
        ]
        if self.verdict.first_collapse is not None:
            steps.append(self.verdict.first_collapse)
        return min(steps, default=None)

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
        return {
            "times": list(self.times),
            "tables": list(self.tables),
            "summaries": {name: asdict(summary) for name, summary in self._summaries.items()},
            "batches": [self.num_batches, self.window],
            "num_collapsed": self.num_collapsed,
            "collapse": self._collapse.state_dict(),
            "num_zero_batches": dict(self._dead_units.num_zero_batches),
            "seconds": {mode.value: seconds for mode, seconds in self.observer.seconds.items()},
        }

    def load_state_dict(self, state_dict: dict[str, Any], names: Sequence[str] = ()) -> None:
        """Restore :meth:`state_dict` for the matrices of these names, or start anew from an empty one."""
        self.times: list[int] = list(state_dict.get("times", ()))
        self.tables: list[Tensor] = list(state_dict.get("tables", ()))
        self._summaries: dict[str, Summary] = defaultdict(Summary)
        for name, summary in state_dict.get("summaries", {}).items():
            self._summaries[name] = Summary(**summary)
        self.num_batches, self.window = state_dict.get("batches", (0, 2))
        self.num_collapsed = state_dict.get("num_collapsed", 0)
        self._dead_units = DeadUnitJudge(state_dict.get("num_zero_batches"))
        for mode in Mode:
            self.observer.seconds[mode] = state_dict.get("seconds", {}).get(mode.value, 0.0)
        self._collapse = CollapseJudge()
        if "collapse" in state_dict:
            self._collapse.load_state_dict(state_dict["collapse"])
        elif self.tables:
            # 0.6.0 knew only the variation between all rows, which bounds that between samples.
            rows = zip(names, self.tables[-1].tolist(), strict=False)
            firsts = {name: Features(*row).first_variation for name, row in rows}
            known = {name: first for name, first in firsts.items() if not math.isnan(first)}
            self._collapse.note_baseline(Mode.TRAINING, known)

    # Mechanism.

    def _training_readers(self, trainer: Trainer, batch: Any) -> Readers:
        # One batch gives rank and variation. Later ones add rows for the dead units, and confirm a collapse.
        done = {name for name, summary in self._summaries.items() if summary.max_rank > 0}
        limits = {name: 0 if name in done else self._max_rows for name in self._layers}
        picker = RowPicker(batch)
        rows = RowSampler(self._layers, limits, picker)
        is_awaited = self.verdict.awaits_training_batch(trainer.global_step)
        if self.num_batches and not (is_awaited or Mode.TRAINING in self.verdict.streaks):
            return Readers(rows)
        return Readers(rows, self._variation_reader(trainer, Mode.TRAINING, batch, picker))

    def _variation_reader(
        self, trainer: Trainer, mode: Mode, batch: Any, picker: RowPicker
    ) -> VariationReader:
        root = trainer.lightning_module
        layers = trainable_layers(root, self._layers)
        if mode is Mode.TRAINING:
            graph = LayerGraph(layers)
            loader = trainer.train_dataloader
        else:
            graph = None
            loader = next(iter(validation_loaders(trainer)), None)
        batch_size = batch_size_of(batch, loader)
        needs_ranks = mode is Mode.TRAINING or self.verdict.needs_validation_ranks
        outputs = OutputReader(
            root,
            layers,
            graph,
            known=self._collapse.known_outputs,
            ranked=self._collapse.structure.last_layers if needs_ranks else [],
            reads_all_layers=trainer.global_step < PATIENCE and not trainer.sanity_checking,
            batch_size=batch_size,
            picker=picker,
        )
        device = trainer.strategy.root_device
        return VariationReader(
            layers, graph, outputs, batch=batch, batch_size=batch_size, device=device
        )

    def _add_training_batch(self, step: int, readers: Readers) -> list[str] | None:
        if readers.variation is not None:
            self._collapse.add(Mode.TRAINING, step, readers.variation.finish())
        if readers.rows is None:
            return None
        inputs = readers.rows.inputs
        has_bfloat16 = any(each.extremes[0].dtype == torch.bfloat16 for each in inputs.values())
        for order, (name, each) in enumerate(inputs.items()):
            self._summaries[name].add(each, order, self._max_rows, collapse_limit(has_bfloat16))
            self._dead_units.add(name, is_zero=each.is_zero)
        if not self.num_batches:
            fewest = min((each.num_rows for each in inputs.values()), default=MIN_ROWS)
            self.window = math.ceil(MIN_ROWS / fewest) + 1
        self.num_batches += 1
        return [name for name in self._firsts if name not in inputs]

    def _add_validation_batch(self, trainer: Trainer, readers: Readers) -> bool:
        assert readers.variation is not None
        observation = readers.variation.finish()
        if self._unmixed is not None:
            observation = observation.pooled(self._unmixed)
        settled_at = steps_until_settled(trainer.lightning_module)
        outcome = self._collapse.add(
            Mode.VALIDATION, trainer.global_step, observation, settled_at=settled_at
        )
        if outcome is Outcome.EQUAL_INPUTS:
            return True
        for name, reading in observation.readings.items():
            self._dead_units.add(name, is_zero=reading.is_zero)
        # In a sorted set, the samples of a batch have one class, and may rightly have one output.
        is_constant = outcome in (Outcome.COLLAPSED, Outcome.PARTLY_CONSTANT)
        is_unmixed = is_constant and not self._collapse.has_mixed_samples(observation)
        self._unmixed = observation if is_unmixed else None
        return is_unmixed

    def _judge(self, name: str, before: Features, step: int, is_final: bool) -> Features:
        summary = self._summaries.get(name, Summary())
        streak = self.verdict.streaks.get(Mode.TRAINING)
        is_total = streak is not None and streak.is_total
        collapsed = self._collapse.collapsed_layers.get(Mode.TRAINING, ())
        return self._dead_units.judge(
            name,
            summary.after(before),
            step,
            limit=summary.limit,
            is_final=is_final,
            reaches_last_layers=is_total and name in collapsed,
        )

    def _count_collapsed(self, end: int | None) -> int:
        names = {name for name, features in self.latest().items() if features.is_known_dead}
        if (mode := self.verdict.collapsed_mode(end)) is not None:
            names.update(self._collapse.collapsed_layers[mode])
        return len(names)

    def _restart(self) -> None:
        """Keep only the summaries that have too few rows, as with small batches and a short interval."""
        short = {name: each for name, each in self._summaries.items() if each.num_rows < MIN_ROWS}
        self._summaries.clear()
        self._summaries |= {name: replace(each, max_rank=math.nan) for name, each in short.items()}
