"""The weight matrices of a module: find, name and read them without side effects."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.conv import _ConvNd
from torch.nn.parameter import is_lazy
from torch.nn.utils import parametrize
from torch.nn.utils.prune import BasePruningMethod
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.nn.utils.weight_norm import WeightNorm

from lightning_sgd._inputs.errors import is_out_of_memory
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    warn_no_effect,
    warn_outside_intended_use,
)
from lightning_sgd._tensors.shards import full_tensor, local_part
from lightning_sgd.functional.layers import is_transposed_linear, plain_name
from lightning_sgd.functional.spectra.experts import expert_suffixes, read_expert
from lightning_sgd.functional.spectra.gram import normalize
from lightning_sgd.functional.spectra.lora import (
    FACTOR,
    FactorPair,
    describe_nonzero_start,
    pair_factors,
    product_core,
)
from lightning_sgd.functional.spectra.quantization import (
    SCALE,
    dequantize,
    is_quantized,
    is_weight_scale,
)

GATES = {
    nn.LSTM: ("input", "forget", "cell", "output"),
    nn.LSTMCell: ("input", "forget", "cell", "output"),
    nn.GRU: ("reset", "update", "new"),
    nn.GRUCell: ("reset", "update", "new"),
}
"""The gates whose weights torch stacks into one tensor, in the order of its rows."""

LAZY = "Run one forward pass first."


@dataclass(frozen=True, slots=True)
class WeightMatrix:
    """One weight matrix of a module.

    Attributes:
        name: Name of the weight in the module, with the name of the block if the weight holds several matrices.
        shape: Numbers of rows and columns.
        module: The module that owns the weight.
        weight: Name of the weight in that module.
        block: Index of the block of rows that is the matrix.
        num_blocks: Number of these blocks.
        is_expert: Whether the weight is a stack of experts, and ``block`` indexes its first dimension.
    """

    name: str
    shape: tuple[int, int]
    module: nn.Module = field(repr=False)
    weight: str = field(repr=False)
    block: int = field(default=0, repr=False)
    num_blocks: int = field(default=1, repr=False)
    is_expert: bool = field(default=False, repr=False)

    @property
    def max_rank(self) -> int:
        """The largest rank that the matrix can have."""
        return min(self.shape)

    @property
    def is_transposed(self) -> bool:
        """Whether the module stores the transpose of this matrix."""
        return self.weight == "weight" and is_transposed_linear(self.module)

    @property
    def is_trainable(self) -> bool:
        """Whether the weight currently requires gradients; LoRA factors count for their :class:`LoRAUpdate` only."""
        sources = _sources(self.module).get(self.weight, {})
        return any(
            param.requires_grad and (name == self.weight or not FACTOR.search(name))
            for name, param in sources.items()
        )

    def read_compact(self) -> Tensor:
        """Read a matrix with the same nonzero singular values, which may be much smaller; see :meth:`read`."""
        return self.read()

    def read(self) -> Tensor:
        """Read the current values, as a detached tensor that shares memory with the parameter if possible.

        A weight that is computed from others is computed as in evaluation mode, so that reading it advances no power
        iteration. Gradients, buffers, random states and modes stay unchanged. A float8 weight is converted to float32,
        with its scale. A sharded weight is gathered: a collective operation that all its ranks must call.
        """
        with torch.no_grad():
            weight = _effective_weight(self.module, self.weight).detach()
            scales = _scales(self.module) if is_quantized(weight) else {}
            if self.is_expert:
                return dequantize(read_expert(weight, self.block), scales)
            weight = dequantize(full_tensor(weight), scales)
            # The unfolding of the authors' code for convolutions. The operator on the input grid has far more singular
            # values.
            rows = weight.mT if self.is_transposed else weight.flatten(1)
            return rows.tensor_split(self.num_blocks)[self.block]

    def _parameters(self) -> Iterator[nn.Parameter]:
        return iter(_sources(self.module).get(self.weight, {}).values())


@dataclass(frozen=True, slots=True)
class LoRAUpdate(WeightMatrix):
    """The update B·A of a LoRA adapter, multiplied by the ``scaling`` attribute of its layer if there is one.

    Attributes:
        factors: The factors, named relative to ``module``.
    """

    factors: FactorPair = field(repr=False, kw_only=True)

    @property
    def max_rank(self) -> int:
        """The adapter's r, or the short side of the layer if that is smaller."""
        return min(*self.shape, self.factors.rank)

    @property
    def is_trainable(self) -> bool:
        """Whether either factor currently requires gradients."""
        return any(factor.requires_grad for factor in self._parameters())

    def read(self) -> Tensor:
        """Compute the dense update."""
        left, right = self._read_factors()
        return self._scaling() * left.flatten(1) @ right.flatten(1)

    def read_compact(self) -> Tensor:
        """Compute an r × r matrix with the singular values of the update."""
        return self._scaling() * product_core(*self._read_factors())

    def _read_factors(self) -> tuple[Tensor, Tensor]:
        factors = (dequantize(full_tensor(param.detach())) for param in self._parameters())
        return self.factors.select(*factors)

    def _parameters(self) -> Iterator[nn.Parameter]:
        return map(self.module.get_parameter, (self.factors.left, self.factors.right))

    def _scaling(self) -> float:
        scaling = getattr(self.module.get_submodule(self.factors.layer), "scaling", None)
        if isinstance(scaling, dict):
            scaling = scaling.get(self.factors.adapter)
        return scaling if isinstance(scaling, (int, float)) else 1.0


def without_frozen(matrices: Sequence[WeightMatrix]) -> list[WeightMatrix]:
    """Return the trainable matrices, or all of them if none is trainable."""
    return [matrix for matrix in matrices if matrix.is_trainable] or list(matrices)


def without_unreadable(matrices: Sequence[WeightMatrix]) -> list[WeightMatrix]:
    """Warn of the matrices that cannot be read, and return the others; a collective if they are sharded."""
    # As strings, since a traceback would keep the matrix in memory.
    failures = {each.name: str(error) for each in matrices if (error := _try_reading(each))}
    _warn_skipped(failures)
    return [each for each in matrices if each.name not in failures]


def _try_reading(matrix: WeightMatrix) -> Exception | None:
    try:
        if not all(map(_is_plain, matrix._parameters())):
            normalize(matrix.read_compact(), torch.float32)[1].item()
    except Exception as error:  # a tensor subclass may raise anything
        return _as_failure(error)
    return None


def _as_failure(error: Exception) -> Exception:
    """Raise again what may happen on one rank only: all ranks must skip the same matrices."""
    if is_out_of_memory(error):
        raise error
    return error


def _is_plain(parameter: nn.Parameter) -> bool:
    local = local_part(parameter.detach())
    has_elements = type(local) is Tensor and local.layout == torch.strided and not local.is_meta
    return has_elements and not is_quantized(local)


def _warn_skipped(failures: Mapping[str, object]) -> None:
    if failures:
        (name, error), *others = failures.items()
        reason = str(error).split("\n")[0].split(". ")[0].removesuffix(".")
        more = f" and {len(others)} more matrices" if others else ""
        warn_outside_intended_use(
            f"The rank of `{name}`{more} is not measured: {reason}. "
            "Convert or initialize the layer first, or name it in `exclude`."
        )


def find_weight_matrices(
    module: nn.Module,
    *,
    include: Sequence[str] | None = None,
    exclude: Sequence[str] | None = None,
    min_side: int = 8,
    lora_updates: bool = False,
) -> list[WeightMatrix]:
    """Find every weight of a module that acts as a matrix.

    ===================================== ==================================================================
    weight of                             matrices
    ===================================== ==================================================================
    ``Linear``                            the weight as it is
    Hugging Face's ``Conv1D``             the transposed weight, so that rows are outputs as for ``Linear``
    convolution                           C_out × (C_in·kernel), with groups one matrix per group
    transposed convolution                C_in × (C_out·kernel), with groups one matrix per group
    ``MultiheadAttention``                ``in_proj_weight.q``, ``.k`` and ``.v``
    ``LSTM``, ``GRU`` and their cells     one per gate, such as ``weight_hh_l0.forget``
    stacked experts                       one per expert, such as ``experts.up_proj.expert3``
    embedding                             left out, unless a pattern of ``include`` names it
    any other with two or more dimensions the first dimension by all others
    ===================================== ==================================================================

    Parametrized, weight-normalized, spectrally normalized and pruned weights count as the weight that the forward pass
    uses. A weight with several names counts once, under the first that is asked for. Names lose the ``_orig_mod.`` that
    ``torch.compile`` adds. Complex and integer weights are left out, the former with a warning.

    Args:
        module: The module to search.
        include: Patterns such as ``encoder.*``; only matrices whose name matches one are taken. By default all.
        exclude: Patterns of names to leave out.
        min_side: Smallest number of rows and of columns; depthwise convolutions have a single row per group.
        lora_updates: Return each LoRA adapter as one matrix B·A, named ``lora_BA``, instead of its two factors.
            ``min_side`` then applies to the layer, not to r. Patterns that match only a factor still select it.

    Returns:
        The matrices in the order of ``module.named_modules()``, LoRA updates first.

    Raises:
        ValueError: If an argument is out of range, or a weight has no shape yet.

    Example:
        >>> net = nn.Sequential(nn.Conv2d(8, 16, 3), nn.Flatten(), nn.Linear(64, 10), nn.Linear(10, 2))
        >>> find_weight_matrices(net)
        [WeightMatrix(name='0.weight', shape=(16, 72)), WeightMatrix(name='2.weight', shape=(10, 64))]
    """
    return search_matrices(module, include, exclude, min_side, lora_updates, tolerant=False)


def search_matrices(
    module: nn.Module,
    include: Sequence[str] | None,
    exclude: Sequence[str] | None,
    min_side: int,
    lora_updates: bool = True,
    tolerant: bool = True,
) -> list[WeightMatrix]:
    """If ``tolerant``, a weight that cannot be computed, such as a lazy one, is skipped with a warning."""
    _validate(include, exclude, min_side)
    failures: dict[str, Exception] = {}
    patterns = {*(include or ()), *(exclude or ())}
    found: dict[tuple[int, ...], WeightMatrix] = {}
    updates = list(_lora_candidates(module)) if lora_updates else []
    factors = {
        source
        for update in updates
        if _is_chosen(update.matrix.name, include, None)
        for source in update.sources
    }
    for candidate in (*updates, *_candidates(module, failures)):
        matrix = candidate.matrix
        if min(matrix.shape) < min_side or (candidate.is_embedding and include is None):
            continue
        # Before the choice: a pattern that matches what another one excludes is no typing error.
        patterns -= {pattern for pattern in patterns if fnmatchcase(matrix.name, pattern)}
        is_factor = not isinstance(matrix, LoRAUpdate) and factors.issuperset(candidate.sources)
        if is_factor or not _is_chosen(matrix.name, include, exclude):
            continue
        if candidate.is_complex:
            warn_outside_intended_use(f"The complex weight `{matrix.name}` is skipped.")
        else:
            found.setdefault((*candidate.sources, matrix.block), matrix)
    if failures and not tolerant:
        raise next(iter(failures.values()))
    _warn_skipped(
        {name: error for name, error in failures.items() if _is_chosen(name, include, exclude)}
    )
    for pattern in sorted(
        each for each in patterns if not any(fnmatchcase(x, each) for x in failures)
    ):
        warn_no_effect(
            f"The pattern {pattern!r} matches no weight matrix with at least {min_side} rows and columns."
        )
    return list(found.values())


def _validate(include: Sequence[str] | None, exclude: Sequence[str] | None, min_side: int) -> None:
    for argument, patterns in (("include", include), ("exclude", exclude)):
        expect(
            not isinstance(patterns, str),
            argument,
            "a list of patterns",
            patterns,
            "Wrap it in a list.",
        )
    expect(min_side >= 1, "min_side", "at least 1", min_side, "The default is 8.")


def _is_chosen(name: str, include: Sequence[str] | None, exclude: Sequence[str] | None) -> bool:
    included = include is None or any(fnmatchcase(name, pattern) for pattern in include)
    return included and not any(fnmatchcase(name, pattern) for pattern in exclude or ())


class _Candidate(NamedTuple):
    """A matrix before the choice.

    Attributes:
        sources: Identities of the parameters that it is made from.
        is_embedding: Whether a row is a vector of its own.
    """

    matrix: WeightMatrix
    sources: tuple[int, ...]
    is_embedding: bool
    is_complex: bool


def _lora_candidates(root: nn.Module) -> Iterator[_Candidate]:
    params = dict(root.named_parameters(remove_duplicate=False))
    shapes = {name: param.shape for name, param in params.items() if not is_lazy(param)}
    for pair in pair_factors(shapes):
        left, right = params[pair.left], params[pair.right]
        update = LoRAUpdate(plain_name(pair.name), pair.shape, root, "", pair.expert, factors=pair)
        yield _Candidate(update, (id(left), id(right)), False, left.is_complex())
    configs = (c for each in root.modules() for c in vars(each).get("peft_config", {}).values())
    for caveat in {describe_nonzero_start(getattr(c, "init_lora_weights", "")) for c in configs}:
        if caveat:
            warn_outside_intended_use(caveat)


def _candidates(root: nn.Module, failures: dict[str, Exception]) -> Iterator[_Candidate]:
    for path, module, name, parameters in _weights(root):
        try:
            is_ready = not any(map(is_lazy, parameters))
            expect(is_ready, "module", "initialized", Words(f"the lazy {path}"), LAZY)
            with torch.no_grad():
                weight = _effective_weight(module, name)
        except Exception as error:  # a parametrization runs the user's code
            if name != "bias":
                failures[path] = _as_failure(error)
            continue
        if weight.ndim < 2 or not (weight.is_floating_point() or weight.is_complex()):
            continue
        if name == "weight" and is_transposed_linear(module):
            weight = weight.mT
        experts = () if isinstance(module, _ConvNd) else expert_suffixes(path, weight.shape)
        blocks = experts or _blocks(module, name) or ("",)
        size = weight.shape[1:] if experts else weight.shape
        shape = (size[0] if experts else size[0] // len(blocks), size[1:].numel())
        for index, block in enumerate(blocks):
            yield _Candidate(
                WeightMatrix(path + block, shape, module, name, index, len(blocks), bool(experts)),
                tuple(map(id, parameters)),
                isinstance(module, (nn.Embedding, nn.EmbeddingBag)),
                weight.is_complex(),
            )


def _weights(root: nn.Module) -> Iterator[tuple[str, nn.Module, str, tuple[nn.Parameter, ...]]]:
    """Yield every weight that a forward pass uses: path, module, name in the module, parameters it is made from."""
    hidden: set[nn.Module] = set()
    # With duplicates: a shared module may be asked for under its second name; `sources` tells that it is the same
    # weight.
    for path, module in root.named_modules(remove_duplicate=False):
        # Modules inside parametrizations hold the sources of a weight, not weights of their own.
        if module in hidden:
            continue
        if parametrize.is_parametrized(module):
            hidden.update(module.get_submodule("parametrizations").modules())
        prefix = plain_name(f"{path}.").removeprefix(".")
        has_scales = any(map(is_quantized, module.parameters(recurse=False)))
        for name, sources in _sources(module).items():
            # A parametrized buffer has no sources.
            if sources and not (has_scales and SCALE.search(name)):
                yield prefix + name, module, name, tuple(sources.values())


def _sources(module: nn.Module) -> dict[str, dict[str, nn.Parameter]]:
    """Return, for each weight of one module, the named parameters that it is computed from."""
    found = {name: {name: param} for name, param in module.named_parameters(recurse=False)}
    for name in _computing_hooks(module):
        # Parameters of torch's hooks: weight norm has g and v, spectral norm and pruning have orig, also of a part.
        found[name] = {}
        for suffix in ("_g", "_v", "_orig", "_v_orig", "_orig_orig"):
            found[name] |= found.pop(name + suffix, {})
    if parametrize.is_parametrized(module):
        for name, parts in module.get_submodule("parametrizations").named_children():
            found[name] = dict(parts.named_parameters())
    return found


def _scales(module: nn.Module) -> dict[str, Tensor]:
    tensors = (*module.named_parameters(recurse=False), *module.named_buffers(recurse=False))
    return {name: full_tensor(each.detach()) for name, each in tensors if is_weight_scale(name)}


def _effective_weight(module: nn.Module, name: str) -> Tensor:
    """Compute the weight as a forward pass in evaluation mode does."""
    weight: Tensor
    if parametrize.is_parametrized(module, name):
        # Not by attribute: inside `parametrize.cached()` that would leave a weight without gradient in the cache.
        parametrization = module.get_submodule(f"parametrizations.{name}")
        # In training mode spectral norm would advance its power iteration.
        with _evaluating(parametrization):
            weight = parametrization()
    else:
        hooks = _computing_hooks(module)
        weight = hooks[name]() if name in hooks else getattr(module, name)
    return weight


@contextmanager
def _evaluating(module: nn.Module) -> Iterator[None]:
    """Set evaluation mode by the flags only: an overridden `Module.train` may have side effects."""
    training = [child for child in module.modules() if child.training]
    try:
        for child in training:
            child.training = False
        yield
    finally:
        for child in training:
            child.training = True


def _computing_hooks(module: nn.Module) -> dict[str, Callable[[], Tensor]]:
    """Find the weights that forward pre-hooks write, each with a function that computes it without writing."""
    found: dict[str, Callable[[], Tensor]] = {}
    for hook in module._forward_pre_hooks.values():
        if isinstance(hook, WeightNorm):
            found[hook.name] = partial(hook.compute_weight, module)
        elif isinstance(hook, SpectralNorm):
            # A power iteration would change the buffers that the next forward pass starts from.
            found[hook.name] = partial(hook.compute_weight, module, do_power_iteration=False)
        elif isinstance(hook, BasePruningMethod):
            found[hook._tensor_name] = partial(hook.apply_mask, module)
    return found


def _blocks(module: nn.Module, name: str) -> tuple[str, ...]:
    """Return the suffixes of the matrices that are stacked in one weight; none for a single matrix."""
    if isinstance(module, nn.MultiheadAttention) and name == "in_proj_weight":
        return (".q", ".k", ".v")
    if isinstance(module, _ConvNd) and name == "weight" and module.groups > 1:
        return tuple(f".group{index}" for index in range(module.groups))
    if name.startswith(("weight_ih", "weight_hh")):
        for kind, gates in GATES.items():
            if isinstance(module, kind):
                return tuple(f".{gate}" for gate in gates)
    return ()
