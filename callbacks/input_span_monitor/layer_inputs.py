"""Find the layers that have an input span, and observe their inputs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, NamedTuple

from torch import Tensor, nn

from lightning_sgd._inputs.errors import own_code
from lightning_sgd.functional.spectra.input_span import InputGram, has_input_span, layer_dimensions
from lightning_sgd.functional.spectra.weight_matrices import WeightMatrix, find_weight_matrices


class Layer(NamedTuple):
    """A layer with its weight, which groups divide into several matrices."""

    name: str
    module: nn.Module
    matrices: list[WeightMatrix]

    @property
    def num_inputs(self) -> int:
        """The input dimension, or the size of a patch, summed over the groups."""
        return sum(matrix.shape[1] for matrix in self.matrices)


def find_layers(
    module: nn.Module, include: Sequence[str] | None, exclude: Sequence[str] | None
) -> list[Layer]:
    """Find the linear layers and convolutions whose weights match the patterns."""
    found: dict[nn.Module, Layer] = {}
    for matrix in find_weight_matrices(module, include=include, exclude=exclude, min_side=1):
        if has_input_span(matrix.module) and matrix.weight == "weight":
            name = matrix.name.removesuffix(f".group{matrix.block}")
            found.setdefault(matrix.module, Layer(name, matrix.module, [])).matrices.append(matrix)
    return list(found.values())


def count_rows(module: nn.Module, run: Callable[[], object]) -> tuple[Counter[nn.Module], int]:
    """Run a forward pass; return how many input vectors each layer got, and the multiply-adds of all layers."""
    rows: Counter[nn.Module] = Counter()
    operations = []

    @own_code
    def count(layer: nn.Module, _: object, output: object) -> None:
        if isinstance(output, Tensor):
            _, num_inputs, num_outputs = layer_dimensions(layer)
            rows[layer] += output.numel() // num_outputs
            operations.append(output.numel() * num_inputs)

    with ExitStack() as hooks:
        for layer in filter(has_input_span, module.modules()):
            hooks.enter_context(layer.register_forward_hook(count))
        run()
    return rows, sum(operations)


@contextmanager
def recording(grams: Sequence[InputGram]) -> Iterator[None]:
    """Add the inputs of each layer to its Gram matrix during forward passes."""
    with ExitStack() as hooks:
        for total in grams:
            hook = partial(_record, total)
            hooks.enter_context(total.layer.register_forward_pre_hook(hook, with_kwargs=True))
        yield


@own_code
def _record(total: InputGram, _: nn.Module, inputs: tuple[Any, ...], named: dict[str, Any]) -> None:
    total.add(inputs[0] if inputs else next(iter(named.values())))
