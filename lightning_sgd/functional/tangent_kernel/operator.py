"""Products of vectors with the tangent kernel of a network, without its Jacobian.

For a network with parameters θ, N inputs and C outputs for each of them, J is the Jacobian of all outputs, shape
(N·C, p), and the kernel is

    K = J J^T / N.

K v takes one product with J^T, which is a backward pass, and one with J. J u is the derivative of w ↦ ⟨J^T w, u⟩, a
second backward pass through the first one, whose graph serves all products; or a forward pass that carries a derivative
along, which needs no such graph. J itself would take N·C·p numbers.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.nn.attention import SDPBackend, sdpa_kernel

from lightning_sgd._inputs.arguments import check_arguments
from lightning_sgd._inputs.validation import Words, expect, expect_whole
from lightning_sgd._tensors.activation_checkpointing import without_checkpointing
from lightning_sgd._tensors.model_calls import logits_of
from lightning_sgd.functional.evaluation_mode import evaluating
from lightning_sgd.functional.precision import full_precision

Named: TypeAlias = dict[str, Tensor]
ForwardFunction: TypeAlias = Callable[[Any, Any], Tensor]


class SymmetricOperator(Protocol):
    """What is known of a symmetric matrix by its products with vectors; a matrix is one itself."""

    @property
    def shape(self) -> torch.Size:
        """The shape, (n, n)."""

    @property
    def device(self) -> torch.device:
        """Where vectors have to be."""

    def __matmul__(self, vector: Tensor, /) -> Tensor:
        """Multiply a vector, and keep its dtype."""


@check_arguments
class TangentKernelOperator:
    """The empirical neural tangent kernel (NTK) as a linear operator that never materializes the Jacobian.

    The kernel is K = J J^T / N for the Jacobian J of the C outputs at each of N inputs, with respect to all trained
    parameters. Gradient descent on half the mean squared error changes the residual r of these inputs to (I − lr · K) r
    in a step, to first order. With ``scales`` D the kernel is J D J^T / N.

    Dropout and batch normalization run in evaluation mode, activation checkpointing is off, and half precision is
    upcast to float32. The module is not modified; its weights must not change between products.

    Cost of a product: about two training steps on the inputs. Memory: ``num_bytes``.

    Args:
        module: The network, on the device of the inputs.
        inputs: N samples along the first dimension, as the network takes them.
        forward_fn: Function of module and inputs that returns the outputs, shape (N, …); by default ``module(inputs)``,
            or the ``logits`` in it.
        batch_size: Inputs per pass. With N or more the first pass is kept for all products, which saves time.
        scales: Maps parameter names to factors for their squared derivatives, such as relative learning rates [D]. Each
            is a number or a tensor of the parameter's shape; the default is 1.

    Attributes:
        outputs: What the network returns, shape (N, …).
        shape: Shape of the kernel, (N·C, N·C).
        activation_bytes: Activation memory per input.
        num_bytes: Estimated memory of a product, excluding the module: one batch of activations, two gradients and the
            outputs. Available before the first product.

    Raises:
        ValueError: If an argument is out of range, no parameter is trainable, or the outputs have the wrong shape.

    Example:
        >>> layer = nn.Linear(2, 1, bias=False)
        >>> kernel = TangentKernelOperator(layer, torch.tensor([[1.0, 0.0], [1.0, 1.0]]))
        >>> kernel @ torch.tensor([1.0, 0.0])
        tensor([0.5000, 0.5000])

    Reference:
        Lili Su, Pengkun Yang. On Learning Over-parameterized Neural Networks: A Functional Approximation Perspective.
        NeurIPS 2019.
    """

    def __init__(
        self,
        module: nn.Module,
        inputs: Tensor,
        forward_fn: ForwardFunction | None = None,
        batch_size: int = 256,
        scales: Mapping[str, float | Tensor] | None = None,
    ) -> None:
        expect_whole(batch_size, 1, "batch_size", "The default is 256.")
        expect(
            len(inputs) > 0, "inputs", "one sample at least", len(inputs), "Pass a non-empty batch."
        )
        self._network = _Network(module, forward_fn)
        tensors = {**dict(self._network.named_parameters()), **dict(self._network.named_buffers())}
        self._params = {name: _wide(p) for name, p in tensors.items() if p.requires_grad}
        # Given to each call, too: beside wide parameters those in half precision would be refused.
        self._fixed = {name: _wide(p) for name, p in tensors.items() if not p.requires_grad}
        remedy = "Set requires_grad=True on at least one parameter."
        got = Words(f"a {type(module).__name__} without")
        expect(bool(self._params), "module", "one with trained parameters", got, remedy)
        self._scales = {f"module.{name}": scale for name, scale in (scales or {}).items()}
        unknown = [name.removeprefix("module.") for name in self._scales.keys() - tensors.keys()]
        remedy = "Use names from `module.named_parameters()`."
        expect(not unknown, "scales", "by names of parameters", unknown, remedy)
        self._batches = _wide(inputs).split(batch_size)
        # With a single batch the graph of its first pass serves all products, and is the faster way.
        self._ways: list[type[_ForwardMode] | type[_DoubleBackward]] = [
            _DoubleBackward,
            _ForwardMode,
        ]
        if len(self._batches) > 1:
            self._ways.reverse()
        self._kept: _ForwardMode | _DoubleBackward | None = None
        self.activation_bytes = self._examine()
        with self._passes(), torch.no_grad():
            self.outputs = torch.cat([self._call(self._params, x) for x in self._batches])
        self.shape = torch.Size([self.outputs.numel()] * 2)
        self.num_bytes = len(self._batches[0]) * self.activation_bytes + 3 * _num_bytes(
            self.outputs
        )
        self.num_bytes += 2 * sum(map(_num_bytes, self._params.values()))
        wide = {**self._fixed, **self._params}
        self.num_bytes += sum(
            _num_bytes(wide[n]) for n in wide if wide[n].dtype != tensors[n].dtype
        )

    @property
    def device(self) -> torch.device:
        """The device of the outputs."""
        return self.outputs.device

    def __matmul__(self, vector: Tensor) -> Tensor:
        """Compute K v for a vector of length N·C; the result has its dtype."""
        fits = vector.shape == self.shape[:1]
        expected = f"of shape ({self.shape[0]},)"
        expect(fits, "vector", expected, tuple(vector.shape), "Pass one value per output.")
        rows = vector.to(self.outputs.dtype).reshape(self.outputs.shape)
        with self._passes():
            try:
                product = self._multiply(rows)
            except torch.OutOfMemoryError:
                raise
            except RuntimeError:
                # Some operations have a derivative in one of the two ways only, such as custom functions.
                if len(self._ways) == 1:
                    raise
                del self._ways[0]
                self._kept = None
                product = self._multiply(rows)
        return product.flatten().to(vector.dtype) / len(self.outputs)

    def _multiply(self, rows: Tensor) -> Tensor:
        """Compute J D J^T w for w in the shape of the outputs."""
        total: Named = {}
        parts = rows.split(len(self._batches[0]))
        for inputs, part in zip(self._batches, parts, strict=True):
            gradient = self._derivatives(inputs).pull_back(part)
            total = {name: total[name] + g for name, g in gradient.items()} if total else gradient
        for name in self._scales.keys() & total.keys():
            total[name] = total[name] * self._scales[name]
        return torch.cat([self._derivatives(x).push_forward(total) for x in self._batches])

    def _derivatives(self, inputs: Tensor) -> _ForwardMode | _DoubleBackward:
        """Return the derivatives at one batch, from the last call if there is only this batch."""
        if self._kept is not None:
            return self._kept
        found = self._ways[0](partial(self._call, inputs=inputs), self._params)
        if len(self._batches) == 1:
            self._kept = found
        return found

    def _call(self, params: Named, inputs: Tensor) -> Tensor:
        outputs: Tensor = functional_call(self._network, {**self._fixed, **params}, (inputs,))
        return outputs

    @contextmanager
    def _passes(self) -> Iterator[None]:
        # Fused attention has no second derivatives, and cuDNN's recurrent layers have none in evaluation.
        recurrent = any(isinstance(part, nn.RNNBase) for part in self._network.modules())
        with (
            evaluating(self._network),
            full_precision(),
            without_checkpointing(),
            sdpa_kernel(SDPBackend.MATH),
            _without_cudnn() if recurrent else nullcontext(),
        ):
            yield

    def _examine(self) -> int:
        """Reject other outputs than rows, and return the bytes that a forward pass keeps for one input."""
        there = (*self._params.values(), *self._fixed.values(), self._batches[0])
        own = {
            tensor.untyped_storage().data_ptr()
            for tensor in there
            if tensor.layout == torch.strided
        }
        kept: dict[int, int] = {}

        def count(tensor: Tensor) -> Tensor:
            if tensor.layout == torch.strided:  # jagged and sparse tensors have no single storage
                storage = tensor.untyped_storage()
                kept[storage.data_ptr()] = storage.nbytes()
            return tensor

        hooks = torch.autograd.graph.saved_tensors_hooks(count, lambda tensor: tensor)
        params = {name: p.detach().requires_grad_() for name, p in self._params.items()}
        with self._passes(), torch.enable_grad(), hooks:
            row = self._call(params, self._batches[0][:1])
            self._expect_row(row)
            if len(self._batches) == 1:
                with suppress(RuntimeError):  # then the other way is taken
                    self._ways[0](partial(self._call, inputs=self._batches[0][:1]), params)
        return sum(size for address, size in kept.items() if address not in own)

    @staticmethod
    def _expect_row(row: object) -> None:
        got = tuple(row.shape) if isinstance(row, Tensor) else type(row).__name__
        fits = isinstance(row, Tensor) and row.ndim > 0 and len(row) == 1
        remedy = "Pass `forward_fn(module, inputs)` to extract the outputs."
        expect(fits, "module", "one that returns a row of outputs for each input", got, remedy)


class _Network(nn.Module):
    """A network whose forward pass is a function of the user."""

    def __init__(self, module: nn.Module, forward_fn: ForwardFunction | None) -> None:
        super().__init__()
        self.module = module
        self.forward_fn = forward_fn

    def forward(self, inputs: Tensor) -> Any:
        if self.forward_fn is not None:
            return self.forward_fn(self.module, inputs)
        return logits_of(self.module(inputs))


class _ForwardMode:
    """Products with J^T by a backward pass, and with J by a forward pass that carries a derivative along."""

    def __init__(self, function: Callable[[Named], Tensor], params: Named) -> None:
        self._function = function
        self._params = params
        self._backward: Callable[[Tensor], tuple[Named]] | None = None

    def pull_back(self, rows: Tensor) -> Named:
        if self._backward is None:
            self._backward = torch.func.vjp(self._function, self._params)[1]
        assert self._backward is not None
        return self._backward(rows)[0]

    def push_forward(self, tangents: Named) -> Tensor:
        with warnings.catch_warnings():
            # torch compiles some derivatives in a way that it has deprecated itself.
            warnings.filterwarnings("ignore", "`torch.jit.script` is ")
            product: Tensor = torch.func.jvp(self._function, (self._params,), (tangents,))[1]
        return product


class _DoubleBackward:
    """Products with J^T by a backward pass, and with J by a backward pass through another one."""

    def __init__(self, function: Callable[[Named], Tensor], params: Named) -> None:
        self._params = {name: p.detach().requires_grad_() for name, p in params.items()}
        with torch.enable_grad():
            self._outputs = function(self._params)
            self._weights = torch.zeros_like(self._outputs, requires_grad=True)
            self._gradients = self._gradient(self._weights, create_graph=True)

    def pull_back(self, rows: Tensor) -> Named:
        return dict(zip(self._params, self._gradient(rows), strict=True))

    def push_forward(self, tangents: Named) -> Tensor:
        pairs = zip(self._gradients, tangents.values(), strict=True)
        # Parameters without influence on the outputs have no graph.
        used = [(gradient, tangent) for gradient, tangent in pairs if gradient.requires_grad]
        if not used:
            return torch.zeros_like(self._outputs)
        gradients, others = zip(*used, strict=True)
        found = torch.autograd.grad(gradients, self._weights, others, retain_graph=True)
        return found[0]

    def _gradient(self, rows: Tensor, create_graph: bool = False) -> tuple[Tensor, ...]:
        return torch.autograd.grad(
            self._outputs,
            list(self._params.values()),
            rows,
            retain_graph=True,
            create_graph=create_graph,
            materialize_grads=True,
        )


@contextmanager
def _without_cudnn() -> Iterator[None]:
    # Not by `cudnn.flags`, which sets all other flags to their defaults.
    was_enabled, torch.backends.cudnn.enabled = torch.backends.cudnn.enabled, False
    try:
        yield
    finally:
        torch.backends.cudnn.enabled = was_enabled


def _wide(tensor: Tensor) -> Tensor:
    """Return a tensor without its history, and in float32 where it is in half precision."""
    if not tensor.is_floating_point():
        return tensor.detach()
    return tensor.detach().to(torch.promote_types(tensor.dtype, torch.float32))


def _num_bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()
