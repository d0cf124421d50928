"""Monitor how much of each weight is orthogonal to the inputs of its layer."""

from __future__ import annotations

import copy
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import chain, islice
from statistics import fmean
from typing import Any, ClassVar, TypeAlias

import torch
from lightning.fabric.utilities.data import sized_len
from lightning.pytorch import LightningModule, Trainer
from rich.filesize import decimal
from torch import Tensor
from torch.utils.data import DataLoader

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.errors import deliberate
from lightning_sgd._inputs.validation import expect, warn_outside_intended_use
from lightning_sgd._run.finding import Finding, result
from lightning_sgd._run.message import MessageLike
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._tensors.batches import clone_batch
from lightning_sgd._tensors.distributed import reduce_max, reduce_sum
from lightning_sgd._tensors.shards import refuse_sharded_model
from lightning_sgd.callbacks._monitoring.extra_batches import (
    compute_loss,
    obstacle_to_extra_batches,
    seed_transforms,
    side_effect_free,
    spread_batches,
)
from lightning_sgd.callbacks._monitoring.gradient_collector import holds_whole_model
from lightning_sgd.callbacks._monitoring.messages import not_measured, with_progress
from lightning_sgd.callbacks._monitoring.module_state import training_devices
from lightning_sgd.callbacks._monitoring.monitor import Monitor
from lightning_sgd.callbacks._monitoring.too_few import with_too_few
from lightning_sgd.callbacks.input_span_monitor.layer_inputs import (
    Layer,
    count_rows,
    find_layers,
    recording,
)
from lightning_sgd.functional.spectra.input_span import (
    InputGram,
    decompose_weight,
    input_span_projector,
    layer_dimensions,
)
from lightning_sgd.functional.spectra.input_span_plan import LayerSize, SpanPlan, plan_spans

QUANTITIES = ("rank", "orthogonal_norm", "orthogonal_ratio")
MAX_INPUTS = 4608
"""Those of a 3 × 3 convolution of 512 channels; the eigenvalues of so many take a minute on a CPU."""

NEGLIGIBLE = 1e-6
"""Smaller parts of a weight are rounding."""

Look: TypeAlias = dict[str, Any]
"""The optimizer step, and by layer the three quantities."""


@check_arguments
class InputSpanMonitor(Monitor):
    r"""Log which part of each weight is orthogonal to the inputs of its layer, where SGD cannot change it.

    A step of SGD, with momentum or without, moves each row of a weight W inside the span of the layer's inputs. With
    the orthogonal projector P onto that span, W = WP + W(I − P). The second part [W_⊥] has no influence on the outputs
    for the training data. In the first layer, whose inputs stay the same, SGD leaves it exactly as it was initialised;
    weight decay shrinks it, without momentum by the factor 1 − ``lr`` · ``weight_decay`` per step, and Adam changes it.

    .. list-table::
        :header-rows: 1

        * - key
          - meaning
        * - ``input_span/rank``
          - dimension of the input span, averaged over layers; for a convolution, that of its patches, summed over
            groups
        * - ``input_span/orthogonal_norm``
          - Frobenius norm of the part of the weight that is orthogonal to the span
        * - ``input_span/orthogonal_ratio``
          - the same, relative to the norm of the whole weight
        * - ``input_span/<quantity>/<layer>``
          - the value for one layer, with ``log_layers``

    Trainable linear layers and convolutions are measured, LoRA factors included; frozen ones only if no selected layer
    is trainable. Every measurement uses the same samples and random numbers, so changes come from the weights. Batch
    normalisation and dropout behave as in training.

    Cost: up to ``max_batches`` forward passes, divided among the ranks. A layer with d inputs takes 2d² operations per
    input vector, up to 10d³ for the decomposition, and 8d² bytes. ``max_cost`` bounds the total. Training is bitwise
    identical with and without the monitor.

    Args:
        max_batches: Maximum number of batches per measurement, spread over the data set. Unless they cover all of it, a
            layer that gets fewer vectors than it has inputs is skipped with a warning.
        tol: Eigenvalues of the inputs' Gram matrix up to this fraction of the largest count as zero; by default the
            rounding error of float64.
        include: Patterns such as ``encoder.*``; only layers whose weight matches one are measured. By default all.
        exclude: Patterns of names to exclude.
        max_inputs: Skip layers with more inputs, with a warning. Null measures them all, regardless of ``max_cost``.
        loss_fn: Function of module and batch that returns the loss; by default what ``training_step`` returns, with
            logging switched off. Manual optimization needs it.
        log_layers: Log every layer, not only the mean.
        every_n_steps: Measurement interval in optimizer steps, instead of ``every_n_epochs``.
        every_n_epochs: Measurement interval in epochs; by default 1, or a quarter of a short run.
        max_overhead: Time budget, as a fraction of the training time; null measures at every interval.
        max_cost: Limit one measurement to the operations of this many training steps, and its Gram matrices to the size
            of the model, by using fewer samples and skipping the widest layers. Null sets no limit.

    Raises:
        ValueError: If an argument is out of range, the selection that was set is empty, or parameters are sharded.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[InputSpanMonitor()], logger=False)

    Reference:
        Ziquan Liu, Yufei Cui, Jia Wan, Yu Mao, Antoni B. Chan. The Implicit Biases of Stochastic Gradient Descent on
        Deep Neural Networks with Batch Normalization. 2021.
    """

    metric_keys: ClassVar[tuple[str, ...]] = (
        *(f"input_span/{quantity}" for quantity in QUANTITIES),
        "input_span/*/*",
    )
    _takes_passes = True
    _saves_measurements = False

    def __init__(
        self,
        max_batches: int = 64,
        tol: float | None = None,
        include: Sequence[str] | None = None,
        exclude: Sequence[str] | None = None,
        max_inputs: int | None = MAX_INPUTS,
        loss_fn: Callable[[LightningModule, Any], Tensor] | None = None,
        log_layers: bool = True,
        every_n_steps: int | None = None,
        every_n_epochs: int | None = None,
        max_overhead: float | None = 0.01,
        max_cost: float | None = 20.0,
    ) -> None:
        expect(
            max_cost is None or max_cost > 0,
            "max_cost",
            "positive",
            max_cost,
            "None sets no limit.",
        )
        expect(max_batches >= 1, "max_batches", "at least 1", max_batches, "The default is 64.")
        remedy = "None uses the rounding error of float64; try 1e-4 for inputs in bfloat16."
        expect(tol is None or 0 <= tol < 1, "tol", "in [0, 1)", tol, remedy)
        remedy = "None measures layers of any size."
        expect(
            max_inputs is None or max_inputs >= 1, "max_inputs", "at least 1", max_inputs, remedy
        )
        super().__init__(
            every_n_steps=every_n_steps, every_n_epochs=every_n_epochs, max_overhead=max_overhead
        )
        self.max_batches = max_batches
        self.tol = tol
        self.max_inputs = max_inputs
        self.include = include
        self.exclude = exclude
        self.loss_fn = loss_fn
        self.log_layers = log_layers
        self.max_cost = max_cost
        self._candidates: list[Layer] = []  # frozen ones included
        self.layers: list[Layer] = []
        self.reset()

    def reset(self) -> None:
        """Clear the first and the last measurement."""
        self.looks: list[Look] = []
        self._num_batches = self.max_batches
        self._warned = False

    def _identity(self) -> dict[str, Any]:
        """Return the selection of layers, the samples and the interval."""
        names = ("max_batches", "tol", "include", "exclude", "max_inputs")
        own = {name: getattr(self, name) for name in names}
        return {**own, "loss_fn": getattr(self.loss_fn, "__name__", None), **super()._identity()}

    def on_fit_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Find the layers."""
        super().on_fit_start(trainer, pl_module)
        remedy = "Measure with a strategy that replicates parameters, such as `ddp`."
        refuse_sharded_model(pl_module, type(self).__name__, remedy)
        self._candidates = self._small(find_layers(pl_module, self.include, self.exclude))
        self.layers = self._trainable()
        limit = None if self.max_inputs == MAX_INPUTS else self.max_inputs
        with self._inferring(self.include, self.exclude, limit):
            if not self.layers:
                raise deliberate(
                    ValueError(
                        f"Expected `include`, `exclude` and `max_inputs` to leave InputSpanMonitor at least one linear "
                        f"layer or convolution, got {self.include}, {self.exclude} and {self.max_inputs} for "
                        f"{type(pl_module).__name__}. Widen the patterns, or raise `max_inputs`."
                    )
                )

    def _trainable(self) -> list[Layer]:
        trainable = [layer for layer in self._candidates if layer.matrices[0].is_trainable]
        return trainable or self._candidates

    def _small(self, layers: Sequence[Layer]) -> list[Layer]:
        """Leave out layers whose decomposition would take longer than anybody expects of a monitor."""
        largest = {layer.name: layer.matrices[0].shape[1] for layer in layers}
        limit = math.inf if self.max_inputs is None else self.max_inputs
        large = {name: size for name, size in largest.items() if size > limit}
        if large:
            name, size = max(large.items(), key=lambda item: item[1])
            warn_outside_intended_use(
                f"InputSpanMonitor skips {len(large)} of {len(layers)} layers with more than {limit} inputs, such "
                f"as `{name}` with {size}, whose Gram matrix takes {decimal(8 * size**2)}. Raise `max_inputs` to "
                "measure them."
            )
        return [layer for layer in layers if layer.name not in large]

    def measure(self, trainer: Trainer, pl_module: LightningModule) -> Mapping[str, float]:
        """Add up the inputs of every layer, and split its weight."""
        if not (grams := self._collect(trainer, pl_module)):
            return {}
        table = self._measure(trainer, grams).tolist()
        # Of layers that the forward pass does not call there is nothing to say.
        found = {layer.name: row for layer, row in zip(self.layers, table, strict=True) if any(row)}
        if not found:
            return {}
        self.looks[1:] = [{"step": trainer.global_step, "layers": found}]
        means = [fmean(column) for column in zip(*found.values(), strict=True)]
        rows = {"": means}
        if self.log_layers:
            rows |= {f"/{name}": row for name, row in found.items()}
        return {
            f"input_span/{quantity}{name}": value
            for name, row in rows.items()
            for quantity, value in zip(QUANTITIES, row, strict=True)
        }

    def _describe_start(self, trainer: Trainer, pl_module: LightningModule) -> MessageLike:
        """Return how many layers are measured."""
        return f"spans of the inputs of {_count(len(self.layers))}, from up to {self._num_batches} batches"

    def compute_findings(self, trainer: Trainer, pl_module: LightningModule) -> list[Finding]:
        """Describe the layer with the largest orthogonal component, and how that component changed."""
        if not self.layers:
            advice = "Raise `max_batches`, or set `max_cost=None`."
            return [not_measured("all layers were skipped.", action=advice)]
        finding = self._interpret_spans()
        return [with_too_few(finding, trainer, self._schedule, len(self.looks), enough=2)]

    def _interpret_spans(self) -> Finding:
        if not self.looks:
            return not_measured("no inputs were measured.")
        first, last = self.looks[0], self.looks[-1]
        ratios = {name: row[2] for name, row in last["layers"].items() if math.isfinite(row[2])}
        if not ratios:
            return not_measured(f"no input was finite at step {last['step']}.")
        name = max(ratios, key=lambda each: ratios[each])
        rank, norm, ratio = last["layers"][name]
        if ratio < NEGLIGIBLE:
            return result(f"the inputs of {_count(len(ratios))} span all directions.")
        (num_inputs,) = (layer.num_inputs for layer in self._candidates if layer.name == name)
        begin = first["layers"].get(name, [math.nan] * 3)[1]
        has_changed = first is not last and math.isfinite(begin)
        before = f"{begin:.4g} at step {first['step']} and " if has_changed else ""
        details = (
            f"The part of the weight orthogonal to them had the norm {before}{norm:.4g} at step {last['step']}, "
            f"{ratio:.1%} of the whole. It does not affect the outputs on these samples."
        )
        return result(
            f"the inputs of {name} span {rank:.0f} of {num_inputs} directions; "
            f"{ratio:.1%} of the weight's norm lies outside.",
            action="Use weight decay to shrink that part.",
            details=details,
        )

    def state_dict(self) -> dict[str, Any]:
        """Return the first and the last measurement, and the state of the schedule."""
        return {**super().state_dict(), "looks": copy.deepcopy(self.looks)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        super().load_state_dict(state_dict)
        self.looks = copy.deepcopy(state_dict["looks"])

    def _obstacle(self, trainer: Trainer, pl_module: LightningModule) -> str | None:
        """Return why extra forward passes are not possible; ``None`` if they are."""
        if not holds_whole_model(trainer):
            return f"with {type(trainer.strategy).__name__} ranks may have models of their own; use `ddp`"
        return self._unsupported or obstacle_to_extra_batches(trainer, pl_module, self.loss_fn)

    def _collect(self, trainer: Trainer, pl_module: LightningModule) -> list[InputGram]:
        """Return the Gram matrices of the inputs over the batches of all ranks."""
        loader: DataLoader[Any] = trainer.train_dataloader  # type: ignore[assignment]  # see `obstacle`
        # So that augmentation and dropout are those of the last measurement.
        seed_transforms(trainer.global_rank, training_devices(trainer))
        batches = spread_batches(trainer, loader, self.max_batches)
        with (
            side_effect_free(pl_module, True, loader),
            # A module that was compiled before there were hooks would not call them.
            torch.compiler.set_stance("force_eager"),
            closing(batches),  # ends its workers
        ):
            first = next(batches)
            plan = self._plan(trainer, pl_module, clone_batch(first))
            if not self.layers:
                return []
            pairs = zip(self.layers, plan.fractions.values(), strict=True)
            grams = [
                InputGram(layer.module, pl_module.device, fraction) for layer, fraction in pairs
            ]
            planned = islice(chain([first], batches), plan.num_batches)
            with recording(grams):
                for batch in with_progress(self, planned, plan.num_batches):
                    compute_loss(trainer, pl_module, batch, self.loss_fn)
        for total in grams:
            reduce_sum(total.gram, trainer.world_size)
        return grams

    def _plan(self, trainer: Trainer, pl_module: LightningModule, batch: Any) -> SpanPlan:
        """Choose layers and samples from one forward pass; a collective with the same result on all ranks."""
        layers = self._trainable()
        begin = time.perf_counter()
        with random_states_kept(training_devices(trainer)):
            rows, operations = count_rows(
                pl_module, partial(compute_loss, trainer, pl_module, batch, self.loss_fn)
            )
        seconds = time.perf_counter() - begin
        length = sized_len(trainer.train_dataloader) or math.inf
        forward, length, *counts = reduce_max(
            trainer, [operations, length, *(rows[each.module] for each in layers)]
        )
        sizes = [
            LayerSize(*layer_dimensions(layer.module)[:2], int(count))
            for layer, count in zip(layers, counts, strict=True)
        ]
        plan = plan_spans(
            sizes,
            max_batches=math.ceil(self.max_batches / trainer.world_size),
            epoch_batches=length,
            num_ranks=trainer.world_size,
            forward=forward,
            max_steps=math.inf
            if self.max_cost is None or self.max_inputs is None
            else self.max_cost,
            model_bytes=sum(param.nbytes for param in pl_module.parameters()),
        )
        self.layers = [layers[index] for index in plan.fractions]
        self._num_batches = plan.num_batches * trainer.world_size
        if len(self.layers) < len(layers) and not self._warned:
            self._warned = True
            warn_outside_intended_use(_describe_skipped(plan, len(layers)))
        snapshot = sum(param.nbytes for param in pl_module.parameters() if param.requires_grad)
        # The time of a tiny forward pass is overhead, and says nothing about the speed of the device.
        passes = plan.num_batches + plan.operations / max(forward, 1e8)
        self._expect_cost(trainer, seconds * passes, plan.num_bytes + snapshot)
        return plan

    def _measure(self, trainer: Trainer, grams: Sequence[InputGram]) -> Tensor:
        """Return a table of shape (layers, quantities), equal on all ranks, which share the decompositions."""
        table = grams[0].gram.new_zeros(len(grams), len(QUANTITIES))
        pairs = with_progress(self, zip(self.layers, grams, strict=True), len(grams), "layers")
        for index, (layer, total) in enumerate(pairs):
            if index % trainer.world_size == trainer.global_rank and total.gram.any():
                weight = torch.stack([matrix.read() for matrix in layer.matrices])
                # A pattern may have chosen some of the groups only.
                gram = total.gram[[matrix.block for matrix in layer.matrices]]
                table[index] = _split(weight, gram, self.tol, total.num_rows * trainer.world_size)
        return reduce_sum(table, trainer.world_size)


def _describe_skipped(plan: SpanPlan, num_layers: int) -> str:
    num_skipped = num_layers - len(plan.fractions)
    reasons = []
    if plan.undersampled:
        reasons.append(
            f"{len(plan.undersampled)} with fewer samples than inputs (raise `max_batches` and `max_cost`)"
        )
    if num_costly := num_skipped - len(plan.undersampled):
        reasons.append(
            f"{num_costly} for time or memory (select fewer with `include`, or set `max_cost=None`)"
        )
    return f"InputSpanMonitor skips {num_skipped} of {num_layers} layers: {' and '.join(reasons)}."


def _count(num_layers: int) -> str:
    return f"{num_layers} layer{'' if num_layers == 1 else 's'}"


def _split(weight: Tensor, gram: Tensor, tol: float | None, num_rows: int) -> Tensor:
    """Return the quantities of one layer."""
    if tol is None:  # the sum over the rows adds its own rounding to that of the decomposition
        tol = max(num_rows, gram.shape[-1]) * torch.finfo(gram.dtype).eps
    projector = input_span_projector(gram, tol)
    inside, orthogonal = (part.norm() for part in decompose_weight(weight, projector))
    rank = projector.diagonal(dim1=-2, dim2=-1).sum().round()
    whole = torch.hypot(inside, orthogonal)  # zero for a new LoRA factor B
    return torch.stack([rank, orthogonal, torch.where(whole == 0, 0.0, orthogonal / whole)])
