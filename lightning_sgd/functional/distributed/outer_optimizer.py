r"""Outer optimizers: the mean displacement of a round is a gradient.

All ranks begin a round at the shared weights z, and rank i arrives at :math:`x_i`. Local SGD continues from the mean,

.. math::
    z \leftarrow \bar x = z - \Delta, \qquad \Delta = z - \frac1n \sum_i x_i,

which is a step of gradient descent with learning rate one along :math:`\Delta`. Any other optimizer can take that step
instead: with Nesterov momentum this is DiLoCo, with Adam FedAdam.

The weights may be exchanged in fragments, each of which has rounds of its own. Fragment k of P, counted from 0, is due
H(k + 1)/P steps after the beginning, and then every H steps, so that no step exchanges more than one of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Literal, TypeAlias

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import Words, expect, expect_one_of, is_finite_at_least
from lightning_sgd._tensors.devices import chunks
from lightning_sgd._tensors.shards import LocalRows, first_row, is_sharded, rows_of
from lightning_sgd.functional.distributed.flat_buffers import (
    FlatBuffers,
    elements,
    runs,
    same_tensors,
    subtract,
    unique,
)

OuterOptimizerName: TypeAlias = Literal["average", "nesterov", "adam"]
MakeOptimizer: TypeAlias = Callable[[Iterable[Tensor]], Optimizer]

PRESETS: Mapping[str, Callable[..., Optimizer]] = {
    "nesterov": partial(torch.optim.SGD, lr=0.7, momentum=0.9, nesterov=True),
    "adam": partial(torch.optim.Adam, lr=0.01, betas=(0.9, 0.99), eps=1e-3),
}
"""By name; an average needs no optimizer."""


def read_outer_optimizer(
    outer_optimizer: OuterOptimizerName | MakeOptimizer, lr: float | None
) -> MakeOptimizer | None:
    """Return what builds the outer optimizer; ``None`` for an average.

    Args:
        outer_optimizer: A name, or a function of parameters that returns an optimizer.
        lr: Overrides the learning rate of a named optimizer.

    Raises:
        ValueError: If there is no such name, the function returns no optimizer, or ``lr`` is not positive.

    Example:
        >>> make = read_outer_optimizer("nesterov", 0.5)
        >>> make([torch.zeros(1)]).defaults["lr"]
        0.5
    """
    if not callable(outer_optimizer):
        remedy = "Or give an optimizer: functools.partial(torch.optim.SGD, lr=0.5), for example."
        expect_one_of(outer_optimizer, OuterOptimizerName, "outer_optimizer", remedy)
        if lr is not None:
            valid = is_finite_at_least(lr, 0.0) and lr > 0
            expect(valid, "outer_lr", "positive", lr, "0.7 is usual with Nesterov momentum.")
        make = PRESETS.get(outer_optimizer)
        return make if make is None or lr is None else partial(make, lr=lr)
    built = outer_optimizer([torch.zeros(1, requires_grad=True)])
    remedy = (
        "Give a class such as torch.optim.SGD with its settings, or a function of the parameters."
    )
    got = Words(f"a function that returns {type(built).__name__}")
    expect(isinstance(built, Optimizer), "outer_optimizer", "an optimizer", got, remedy)
    return outer_optimizer


def describe_outer_step(make: MakeOptimizer) -> str:
    """Describe the step that follows an average.

    Example:
        >>> describe_outer_step(partial(torch.optim.SGD, lr=0.7, momentum=0.9))
        'moved by SGD with learning rate 0.7'
    """
    optimizer = make([torch.zeros(1, requires_grad=True)])
    lr = optimizer.param_groups[0].get("lr")
    size = "" if lr is None else f" with learning rate {float(lr):g}"
    return f"moved by {type(optimizer).__name__}{size}"


def due_fragments(step: int, period: int, num_fragments: int) -> list[int]:
    """Return which fragments are exchanged after a step.

    Args:
        step: Number of the step, counted from 1.
        period: Steps from one exchange of a fragment to its next [H].
        num_fragments: Number of fragments [P], at most H.

    Example:
        >>> [due_fragments(step, 4, 2) for step in range(1, 9)]
        [[], [0], [], [1], [], [0], [], [1]]
    """
    offsets = [period * (k + 1) // num_fragments for k in range(num_fragments)]
    return [k for k, offset in enumerate(offsets) if (step - offset) % period == 0]


def fragment_of(tensor: Tensor, fragment: int, num_fragments: int) -> Tensor:
    """Return a view of the rows of a tensor that belong to a fragment.

    Every tensor is cut, so that fragments are of equal size whatever the sizes of the layers, and stay the same when
    layers are added. Of a ``DTensor``, the view holds those rows of the fragment that this rank has, possibly none.

    Example:
        >>> fragment_of(torch.arange(5), 1, 2)
        tensor([3, 4])
    """
    if is_sharded(tensor):
        span = _fragment_rows(len(tensor), fragment, num_fragments)
        first = first_row(tensor)
        return elements(tensor)[max(span.start - first, 0) : max(span.stop - first, 0)]
    whole = tensor.detach()
    if num_fragments == 1:
        return whole
    rows = whole if whole.dim() else whole.reshape(1)
    span = _fragment_rows(rows.shape[0], fragment, num_fragments)
    return rows[span.start : span.stop]


def fragments_of(tensors: Sequence[Tensor], fragment: int, num_fragments: int) -> list[Tensor]:
    """Return new views of a fragment, since user code may give a parameter other memory; whole ones as they are."""
    if num_fragments == 1:
        return list(tensors)
    return [fragment_of(tensor, fragment, num_fragments) for tensor in tensors]


def _fragment_rows(num_rows: int, fragment: int, num_fragments: int) -> range:
    size, rest = divmod(num_rows, num_fragments)  # as `tensor_split` cuts
    start = fragment * size + min(fragment, rest)
    return range(start, start + size + (fragment < rest))


def fragment_to_save(
    values: Tensor, tensor: Tensor, fragment: int, num_fragments: int
) -> Tensor | LocalRows:
    """Return values in the shape of :func:`fragment_of`, with their place in the full fragment if it is sharded."""
    if not is_sharded(tensor):
        return values
    rows = _fragment_rows(len(tensor), fragment, num_fragments)
    return LocalRows(values, min(max(first_row(tensor) - rows.start, 0), len(rows)), len(rows))


def saved_fragment(
    saved: Tensor | LocalRows, tensor: Tensor, fragment: int, num_fragments: int
) -> Tensor:
    """Return this rank's part of what :func:`fragment_to_save` returned, however it was sharded then."""
    place = fragment_to_save(
        fragment_of(tensor, fragment, num_fragments), tensor, fragment, num_fragments
    )
    if isinstance(place, LocalRows):
        return rows_of(saved, place.begin, len(place.local)).clone()
    assert isinstance(saved, Tensor)
    return saved.contiguous()  # as the weights, which fused optimizers require


def join_fragments(parts: Sequence[Tensor], shape: torch.Size) -> Tensor:
    """Return a tensor of the given shape from its fragments.

    Example:
        >>> join_fragments([torch.tensor([0, 1, 2]), torch.tensor([3, 4])], torch.Size([5]))
        tensor([0, 1, 2, 3, 4])
    """
    flat = [part.detach().flatten() for part in parts]
    return (flat[0] if len(flat) == 1 else torch.cat(flat)).view(shape)


class OuterOptimizer:
    """The weights at which all ranks began the round, in float32 or better, and the optimizer that moves them.

    Args:
        make: Builds the optimizer from the weights; ``None`` for an average, which needs none.
        num_fragments: Number of fragments that are moved one by one.
        alignment: That of the :class:`FlatBuffers`.

    Attributes:
        weights: By parameter, one tensor per fragment.
        flats: By fragment, the buffers of which the weights are views.

    Example:
        >>> weight = torch.tensor([4.0])
        >>> outer = OuterOptimizer(partial(torch.optim.SGD, lr=0.5))
        >>> _ = outer.include([weight])
        >>> outer.step([weight], means=[torch.tensor([2.0])])
        [tensor([3.])]
    """

    def __init__(
        self, make: MakeOptimizer | None, num_fragments: int = 1, *, alignment: int | None = None
    ) -> None:
        self.make = make
        self.alignment = alignment
        self.num_fragments = num_fragments
        self.optimizer: Optimizer | None = None
        self.weights: dict[Tensor, list[Tensor]] = {}
        self.flats = [FlatBuffers([]) for _ in range(num_fragments)]

    def include(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Begin at the present values of parameters that are not included yet, and return the new weights."""
        missing = unique([tensor for tensor in tensors if tensor not in self.weights])
        if missing:
            self._lay_out([*self.weights, *missing])
        weights = [part for tensor in missing for part in self.weights[tensor]]
        if self.optimizer is None:
            self.optimizer = self.make(weights) if self.make and weights else None
        elif weights:
            self.optimizer.add_param_group({"params": weights})
        return weights

    def retain(self, tensors: Sequence[Tensor]) -> None:
        """Keep the weights and optimizer state of these included parameters only, in this order."""
        if not self.weights or same_tensors(list(self.weights), tensors):
            return
        self._lay_out(tensors)
        weights = [part for parts in self.weights.values() for part in parts]
        state = {} if self.optimizer is None else self.optimizer.state
        # Rebuilt, so that it numbers its parameters as the optimizer of a resumed run does.
        self.optimizer = self.make(weights) if self.make and weights else None
        if self.optimizer is not None:
            self.optimizer.state.update({part: state[part] for part in weights if part in state})

    def _lay_out(self, tensors: Sequence[Tensor]) -> None:
        """Move the weights of these parameters into new buffers; the optimizer keeps its tensor objects."""
        old, self.weights = self.weights, {tensor: [] for tensor in tensors}
        for k in range(self.num_fragments):
            sources = [
                old[x][k] if x in old else fragment_of(x, k, self.num_fragments) for x in tensors
            ]
            flat = FlatBuffers(sources, alignment=self.alignment)
            self.flats[k] = flat
            flat.pack()
            flat.tensors = flat.views  # or it would keep the memory of the sources alive
            for tensor, view in zip(tensors, flat.views, strict=True):
                weight = old[tensor][k] if tensor in old else view.detach().requires_grad_()
                weight.data = view
                self.weights[tensor].append(weight)

    def step(
        self, tensors: Sequence[Tensor], means: Sequence[Tensor], fragment: int = 0
    ) -> list[Tensor]:
        """Move a fragment, and return its new weights, one per parameter."""
        weights = self.fragment(tensors, fragment)
        self.move(tensors, self._flat_copies(means, weights), fragment, is_finite=False)
        return weights

    @torch.no_grad()
    def move(
        self, tensors: Sequence[Tensor], means: Sequence[Tensor], fragment: int, *, is_finite: bool
    ) -> None:
        """Take the :meth:`step`, with the gradients in the memory of the means.

        Args:
            tensors: Included parameters.
            means: Views of flat buffers, one per parameter.
            fragment: The fragment of which they are the means.
            is_finite: Whether the weights are known to have no infinite entry.
        """
        optimizer = self.optimizer
        weights = [self.weights[tensor][fragment] for tensor in tensors]
        if optimizer is not None and not type(optimizer).__module__.startswith("torch.optim."):
            means = self._flat_copies(means, weights)  # it may keep a gradient without cloning it
        for dtype, run in runs(tensors, weights, means, alignment=self.alignment):
            for begin, end in chunks(*run):
                # Parameters of 16 bits began at rounded weights; what rounding did to them is no displacement.
                if optimizer is not None:
                    subtract(begin.to(dtype), end, end, is_finite=is_finite)
                elif dtype != begin.dtype:
                    begin.sub_(subtract(begin.to(dtype), end, end, is_finite=is_finite))
                else:
                    begin.copy_(end)
        if optimizer is not None and weights:
            for weight, gradient in zip(weights, means, strict=True):
                weight.grad = gradient
            # Optimizers skip weights without a gradient, which are those of the other fragments.
            optimizer.step()
            optimizer.zero_grad()

    def _flat_copies(self, values: Sequence[Tensor], like: Sequence[Tensor]) -> list[Tensor]:
        flat = FlatBuffers(like, alignment=self.alignment)
        flat.pack(values)
        return flat.views

    def places(self, fragment: int) -> list[dict[Tensor, int]]:
        """Return for each buffer of a fragment its parameters, in order, with their numbers of elements in it."""
        params = list(self.weights)
        flat = self.flats[fragment]
        return [{params[i]: flat.views[i].numel() for i in each} for each in flat.members]

    def fragment(self, tensors: Sequence[Tensor], fragment: int) -> list[Tensor]:
        """Return views of the weights of a fragment, one per included parameter."""
        return [self.weights[tensor][fragment].detach() for tensor in tensors]

    def whole(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return the weights of parameters, each in one piece; of those not included yet the present values."""
        return [
            join_fragments(self.weights.get(tensor, [elements(tensor)]), elements(tensor).shape)
            for tensor in tensors
        ]

    def state_dict(self) -> dict[str, Any]:
        """Return the weights and the state of the optimizer."""
        if not self.weights:
            return {}
        flat = [
            _flat_to_save(torch.cat([part.detach().flatten() for part in parts]), tensor)
            for tensor, parts in self.weights.items()
        ]
        state = {} if self.optimizer is None else self.optimizer.state_dict()["state"]
        return {
            "weights": flat,
            "kind": self._kind,
            "state": self._map_state(fragment_to_save, state),
        }

    def _map_state(
        self, convert: Callable[..., Any], state: Mapping[int, Any]
    ) -> Mapping[int, Any]:
        """Convert the per-element optimizer state of sharded parameters; scalars are equal on all ranks."""
        tensors = list(self.weights)

        def converted(index: int, value: Any) -> Any:
            tensor = tensors[index // self.num_fragments]
            fragment = index % self.num_fragments
            has_rows = isinstance(value, LocalRows) or (isinstance(value, Tensor) and value.dim())
            return convert(value, tensor, fragment, self.num_fragments) if has_rows else value

        return {i: {key: converted(i, x) for key, x in each.items()} for i, each in state.items()}

    def load_state_dict(self, tensors: Sequence[Tensor], state: Mapping[str, Any]) -> bool:
        """Restore :meth:`state_dict`, and tell whether the state of the optimizer could be used.

        Args:
            tensors: Parameters, in the same order.
            state: Possibly of another optimizer or number of fragments; then only the weights are taken.
        """
        if not state:
            self.optimizer = None
            self._lay_out([])
            return True
        known = tensors[: len(state["weights"])]
        self.include(known)
        for tensor, saved in zip(known, state["weights"], strict=True):
            _fill(
                self.weights[tensor],
                rows_of(saved, _first_element(tensor), elements(tensor).numel()),
            )
        if state["kind"] != self._kind or self.optimizer is None:
            return bool(state["kind"] == self._kind)
        groups = self.optimizer.state_dict()["param_groups"]
        self.optimizer.load_state_dict(
            {"state": self._map_state(saved_fragment, state["state"]), "param_groups": groups}
        )
        return True

    def fragment_state(self, fragment: int) -> dict[str, Any]:
        """Return views of all that a step of one fragment changes."""
        state = {} if self.optimizer is None else self.optimizer.state_dict()["state"]
        return {
            "weights": self.fragment(list(self.weights), fragment),
            "state": {i: each for i, each in state.items() if i % self.num_fragments == fragment},
        }

    def load_fragments(self, tensors: Sequence[Tensor], fragments: Mapping[int, Any]) -> None:
        """Restore the :meth:`fragment_state` of every fragment, for these parameters or the first of them."""
        self.include(tensors[: len(fragments[0]["weights"])])
        for fragment, each in fragments.items():
            self.flats[fragment].pack(each["weights"])
        if self.optimizer is not None:
            state = {i: x for each in fragments.values() for i, x in each["state"].items()}
            self.optimizer.load_state_dict(self.optimizer.state_dict() | {"state": state})

    @property
    def _kind(self) -> str:
        # An average is a step of SGD.
        name = "SGD" if self.optimizer is None else type(self.optimizer).__name__
        return f"{name} of {self.num_fragments}"


def _first_element(tensor: Tensor) -> int:
    return first_row(tensor) * tensor.shape[1:].numel() if is_sharded(tensor) else 0


def _flat_to_save(values: Tensor, tensor: Tensor) -> Tensor | LocalRows:
    return (
        LocalRows(values, _first_element(tensor), tensor.numel()) if is_sharded(tensor) else values
    )


@torch.no_grad()
def _fill(parts: Sequence[Tensor], values: Tensor) -> None:
    sizes = [part.numel() for part in parts]
    for part, value in zip(parts, values.split(sizes), strict=True):
        part.copy_(value.view(part.shape))
