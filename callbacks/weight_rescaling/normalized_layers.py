"""Find the layers whose output is normalised at once, and prove that the scale of their weights does not matter."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm, _NormBase
from torch.nn.modules.conv import _ConvTransposeNd

from lightning_sgd._tensors.batches import tensors_in
from lightning_sgd.functional.layers import is_linear_or_convolution, is_transposed_linear
from lightning_sgd.functional.optim.weight_rescaling import scale_, scale_variances_
from lightning_sgd.optimizers.param_groups import NORMS, WRAPPERS

Names: TypeAlias = tuple[list[str], list[str]]
"""Layers that share a weight, and the normalisations that follow them."""

LOSS = "<loss>"
"""Stands for the module name in the record of what the step returned."""
SAMPLE_SIZE = 1024
"""Elements of an output that are compared."""
_MARK = "_lightning_sgd_layer"


class NormalizedLayer:
    """A weight whose scale does not matter, with everything that is scaled along, and what is known of its norm.

    Args:
        names: Layers that share the weight, and the normalisations that follow them.

    Attributes:
        has_filters: Whether each filter may have a factor of its own.
        target: The norm to be set, a vector with one number, or one per filter; ``None`` before it is known.
        squares: Sum of the squared norms of the gradients at norm 1.
        num_squares: Number of these gradients.
        total: Product of all factors so far.
        gain: Variance of the output in the first batch, divided by the squared norm of the weight.
    """

    def __init__(self, module: nn.Module, names: Names) -> None:
        modules = {clean(name): part for name, part in module.named_modules(remove_duplicate=False)}
        self.names, self.norm_names = names
        layers: list[Any] = [modules[name] for name in self.names]
        self.weight: nn.Parameter = layers[0].weight
        self.biases = list(dict.fromkeys(part.bias for part in layers if part.bias is not None))
        self.norms: list[Any] = [modules[name] for name in self.norm_names]
        is_transposed = any(
            isinstance(part, _ConvTransposeNd) or is_transposed_linear(part) for part in layers
        )
        self.has_filters = not is_transposed and all(
            isinstance(norm, _NormBase) and norm.num_features == len(self.weight)
            for norm in self.norms
        )
        self.target: Tensor | None = None
        self.squares: Tensor | None = None
        self.num_squares = 0
        self.total = 1.0
        self.gain = math.inf

    @property
    def name(self) -> str:
        """The name for messages and metrics."""
        return self.names[0]

    @property
    def params(self) -> list[nn.Parameter]:
        """The weight and the biases."""
        return [self.weight, *self.biases]

    @property
    def is_frozen(self) -> bool:
        """Whether rescaling would change a frozen weight or bias, or the statistics of a frozen normalisation."""
        is_trainable = all(param.requires_grad for param in self.params)
        return not is_trainable or any(map(_has_frozen_statistics, self.norms))

    def has_filters_in(self, outputs: Iterable[Output]) -> bool:
        """Return whether each filter was normalised separately in a recorded forward pass."""
        # Batch norm has its channels on axis 1. The filters are there only if the output has as many axes as the
        # weight, which is not so for a linear layer on sequences.
        pairs = zip(self.norm_names, self.norms, strict=True)
        names = {name for name, norm in pairs if isinstance(norm, _BatchNorm)}
        return self.has_filters and all(
            x.ndim == self.weight.ndim for x in outputs if x.module in names
        )

    @torch.no_grad()
    def measure_gain(self, outputs: Iterable[Output]) -> None:
        """Set :attr:`gain` from a recorded forward pass."""
        if samples := [output.sample for output in outputs if output.module in self.names]:
            self.gain = float(
                torch.cat(samples).float().var(correction=0) / self.weight.norm() ** 2
            )

    @torch.no_grad()
    def relative_eps(self) -> float:
        """Return the largest ratio of a normalisation's ``eps`` to the variance of its input."""
        # Layer, group and RMS normalisation keep no variance.
        estimate = self.gain * self.weight.norm().float() ** 2
        variances = [getattr(norm, "running_var", None) for norm in self.norms]
        return max(
            float(
                (getattr(norm, "eps", None) or 0.0)
                / (estimate if variance is None else variance.mean())
            )
            for norm, variance in zip(self.norms, variances, strict=True)
        )

    def state_dict(self) -> dict[str, Any]:
        """Return names, the norm to be set, and what leads to it."""
        return {
            "names": list(self.names),
            "norm_names": list(self.norm_names),
            "target": self.target,
            "squares": self.squares,
            "num_squares": self.num_squares,
            "total": self.total,
        }

    @classmethod
    def from_state(cls, module: nn.Module, state: dict[str, Any]) -> NormalizedLayer:
        """Find the layer of :meth:`state_dict` again."""
        layer = cls(module, (state["names"], state["norm_names"]))
        device = layer.weight.device
        layer.target, layer.squares = (
            None if value is None else value.to(device, copy=True)
            for value in (state["target"], state["squares"])
        )
        layer.num_squares = state["num_squares"]
        layer.total = state["total"]
        return layer


def _has_frozen_statistics(norm: nn.Module) -> bool:
    has_statistics = getattr(norm, "running_mean", None) is not None
    return has_statistics and not (norm.training and norm.track_running_stats)


def scale_with_weights_(layers: Sequence[NormalizedLayer], scales: Sequence[Tensor]) -> None:
    """Scale biases and running statistics after the weights, so that normalised outputs stay as they are."""
    pairs = list(zip(layers, scales, strict=True))
    biases = [(bias, scale) for layer, scale in pairs for bias in layer.biases]
    norms = [
        (norm, scale)
        for layer, scale in pairs
        for norm in layer.norms
        if getattr(norm, "running_mean", None) is not None
    ]
    means = [(norm.running_mean, scale) for norm, scale in norms]
    if vectors := [*biases, *means]:
        scale_(*zip(*vectors, strict=True))
    variances = [norm.running_var for norm, _ in norms]
    scale_variances_(variances, [scale for _, scale in norms], [norm.eps for norm, _ in norms])


class Output(NamedTuple):
    """What one call of a module returned.

    Attributes:
        layer: The layer whose output this is, if nothing has been computed from it yet.
        source: The layer whose output the module got, likewise.
        sample: Some of the elements.
    """

    module: str
    layer: str | None
    source: str | None
    sample: Tensor
    ndim: int


def record_outputs(module: nn.Module, run: Callable[[], object]) -> list[Output]:
    """Run a forward pass, and return the outputs of all modules in the order in which they came."""
    outputs: list[Output] = []

    def record(name: str, part: nn.Module, args: tuple[Any, ...], output: Any) -> None:
        if _has_weight(part) and isinstance(output, Tensor):
            # On the tensor itself: identities are used again once a tensor is gone, and keeping all takes memory.
            setattr(output, _MARK, name)
        source = getattr(args[0], _MARK, None) if args else None
        outputs.extend(
            Output(name, getattr(leaf, _MARK, None), source, _sample(leaf), leaf.ndim)
            for leaf in tensors_in(output).values()
            if leaf.is_floating_point()
        )

    parts = module.named_modules()
    handles = [part.register_forward_hook(partial(record, clean(name))) for name, part in parts]
    try:
        # The loss too: the step may use a layer's output without passing it to another module.
        record(LOSS, module, (), run())
    finally:
        for handle in handles:
            handle.remove()
    return outputs


def match_layers(module: nn.Module, outputs: Iterable[Output]) -> list[Names]:
    """Return each weight whose layers' output is the input of a normalisation."""
    modules = {clean(name): part for name, part in module.named_modules()}
    found: dict[Tensor, Names] = {}
    for output in outputs:
        if output.source is not None and isinstance(modules[output.module], NORMS):
            weight = modules[output.source].get_parameter("weight")
            for names, new in zip(
                found.setdefault(weight, ([], [])), (output.source, output.module), strict=True
            ):
                if new not in names:
                    names.append(new)
    return list(found.values())


def _sample(tensor: Tensor) -> Tensor:
    flat = tensor.detach().reshape(-1)
    # An odd distance comes to all places of a channel.
    return flat[:: flat.numel() // SAMPLE_SIZE | 1].clone()


def _has_weight(module: nn.Module) -> bool:
    """Return whether this is a layer whose weight is a parameter, and not computed from others."""
    return is_linear_or_convolution(module) and module._parameters.get("weight") is not None


def clean(name: str) -> str:
    """Return the name of a module without those of wrappers such as ``torch.compile``."""
    return WRAPPERS.sub("", f"{name}.").removesuffix(".")
