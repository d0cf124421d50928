"""mL-BFGS as a ``torch.optim.Optimizer``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain, groupby
from operator import is_
from types import MappingProxyType
from typing import Any, Literal, NamedTuple, TypeAlias

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT, StateDict

from lightning_sgd._inputs.arguments import plain_group
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_one_of,
    expect_whole,
    is_finite_at_least,
    is_number,
    warn_no_effect,
)
from lightning_sgd._tensors.shards import USE_FSDP2, whole_shape
from lightning_sgd.functional.optim.kernels import portions
from lightning_sgd.functional.optim.momentum_steps import (
    fused_sgd_works,
    sgd_for_loop_,
    sgd_foreach_,
    sgd_fused_,
)
from lightning_sgd.optimizers._base import (
    GroupwiseOptimizer,
    Kernels,
    ParamGroup,
    lr_on,
    refuse_capture,
)
from lightning_sgd.optimizers._foreign_states import sgd_relative
from lightning_sgd.optimizers._shards import bucket_of
from lightning_sgd.optimizers.ml_bfgs.block import (
    Block,
    CurvatureStats,
    describe,
    learn,
    new_record,
    rescale,
    shorten,
    turn,
)
from lightning_sgd.optimizers.ml_bfgs.history import Slice
from lightning_sgd.optimizers.tensors import (
    refuse_flattened,
    restore_wide_states,
    scalar_dtype,
    tensors_by_type,
)

Variant: TypeAlias = Literal["paper", "reference"]
DirectionNorm: TypeAlias = Literal["unit", "graft"]
HistoryType: TypeAlias = Literal["bfloat16", "float16", "float32", "float64"]

_SHARES = {
    "beta": "Try 0.9.",
    "pair_momentum": "Use 0 to disable it.",
    "damping": "Try 0.2.",
    "momentum": "Try 0.9.",
}
"""Settings in [0, 1), and what to try."""

_AUTHORS_LR = 0.1
"""The learning rate of the authors' script, whose directions have norm 1."""

_KERNELS = Kernels(sgd_for_loop_, sgd_foreach_, sgd_fused_, fused_sgd_works)
BlockRule: TypeAlias = Literal["single", "layer", "auto"]
Blocks: TypeAlias = BlockRule | list[list[str]]

NUM_AUTO_BLOCKS = 8


class _Built(NamedTuple):
    """The blocks of a group, and the parameters for which they were built."""

    params: list[Tensor]
    types: set[tuple[torch.device, torch.dtype]]
    blocks: list[Block]


class MLBFGS(GroupwiseOptimizer):
    r"""L-BFGS for mini-batch training, with curvature estimated from moving averages of weights and gradients.

    Each step updates the averages, with ``beta`` [β] and the gradient g at the weights w, including weight decay:

    .. math:: \bar w \leftarrow \beta\bar w + (1-\beta)\,w, \qquad \bar g \leftarrow \beta\bar g + (1-\beta)\,g .

    Every ``curvature_every_n_steps`` [T] steps, the changes s and y of these averages form a curvature pair. The pair
    is damped so that its curvature :math:`\mu = s^\top y / s^\top s` stays between ``sigma_low`` [σ_L] and
    ``sigma_high`` [σ_H],

    .. math:: \hat y = \tau\,y + (1-\tau)\,s, \qquad \tau \le \tau_0 = 1 - \text{damping},

    and joins the last ``history_size`` [M] pairs, from which the two-loop recursion of L-BFGS gives the inverse Hessian
    H. With ``momentum`` [μ_b] and ``lr`` [η] a step is

    .. math:: b \leftarrow \mu_b\,b + H g, \qquad w \leftarrow w - \eta\,b .

    Until the first pair is formed at step 2T, H is the identity and the method is SGD with momentum.

    Curvatures are absolute: σ_L, σ_H and the identity are in units of the loss's second derivative. If the curvature is
    far above σ_H, the updates reduce to SGD. ``curvature_scale='auto'`` estimates the scale.

    Shapes: parameters of any shape, real floating-point, dense gradients; optionally sharded by FSDP2, where every
    rank keeps the history of its part.
    Cost: 2M + 6 buffers of the size of the parameters, 26 for M = 10, where Adam has two; two passes over the 2M
    of the history per step, and, if parameters are sharded, three all-reduces of at most 2M numbers. On an
    accelerator, one host synchronization per step, and three in a step that adds a pair.

    Args:
        params: Parameters or parameter groups. A group has its own history and may override any argument below.
        lr: Learning rate [η]. ``None`` chooses it for each group: the authors' 0.1 if directions are normalized, and
            otherwise 0.1 divided by the amplification of flat directions, which gives 0.02 with the other defaults.
            That amplification is 1 / ``damping``, at most ``max_norm_ratio``, over a numeric ``curvature_scale``.
        history_size: Maximum number of curvature pairs [M].
        curvature_every_n_steps: Number of steps between curvature pairs [T].
        beta: Decay rate of the moving averages [β], in [0, 1). 0 disables averaging.
        pair_momentum: Weight of the previous pair in a new one, in [0, 1).
        damping: Minimum weight of the identity in a pair [1 − τ₀], in [0, 1).
        sigma_low: Smallest curvature of a damped pair [σ_L], below 1.
        sigma_high: Largest curvature of a damped pair [σ_H], above 1.
        momentum: Momentum factor for the update directions [μ_b], in [0, 1).
        weight_decay: L2 penalty, added to the gradient.
        blocks: Which parameters of a group share a Hessian: ``single`` for all, ``layer`` for each layer, ``auto``
            for about eight blocks of adjacent layers, or lists of names. Unlisted parameters are trained with SGD.
        direction_norm: Rescale the update direction to the gradient norm (``graft``) or to norm 1 (``unit``).
        curvature_scale: The unit of curvature, or ``auto`` to use the largest recent curvature.
        history_dtype: Storage dtype of the pairs, or its name. Defaults to float32, or float64 for float64 parameters.
            Pairs that would underflow or overflow in it are skipped.
        min_curvature: Pairs whose damped curvature is at or below this value are skipped.
        max_norm_ratio: Clip each block's direction to this multiple of its gradient norm. ``None`` disables
            clipping, as in the paper. In flat directions the ratio is about 1 / ``damping``, which is 5 by default.
        variant: ``paper``, or ``reference`` to match the authors' code, which uses sums instead of averages,
            restarts the gradient sum after every pair, applies decay to the gradients in the history and normalizes
            directions.
        maximize: Maximize the objective instead of minimizing it.
        foreach: Use the multi-tensor implementation for the momentum update. By default it is used when the fused
            kernel is not available.
        fused: Use torch's fused SGD kernel for the momentum update; by default wherever it is available.

    Raises:
        ValueError: If an argument is out of range, the history does not fit in memory, a parameter is complex or
            flattened by FSDP1, or a gradient is sparse.
        RuntimeError: If a step is captured in a CUDA graph.

    Example:
        >>> w = torch.nn.Parameter(torch.tensor([1.0, -2.0]))
        >>> optimizer = MLBFGS([w], lr=0.5, curvature_every_n_steps=2, momentum=0.0)
        >>> for _ in range(6):
        ...     loss = (w**2 * torch.tensor([0.5, 0.1])).sum()
        ...     optimizer.zero_grad()
        ...     loss.backward()
        ...     _ = optimizer.step()
        ...     print(f"{loss.item():.3f}")
        0.900
        0.449
        0.294
        0.220
        0.152
        0.110

    Reference:
        Yue Niu, Zalan Fabian, Sunwoo Lee, Mahdi Soltanolkotabi, Salman Avestimehr. mL-BFGS: A Momentum-based L-BFGS
        for Distributed Large-Scale Neural Network Optimization. TMLR 2023.
    """

    state_names = ("momentum_buffer",)
    marks = frozenset({"curvature_every_n_steps"})
    _relative = sgd_relative("momentum")
    works_on_slices = True
    suggested_lr = "Try 0.02."
    # Of the class: torch pickles no attributes of an optimizer but its groups and states.
    _built: Mapping[int, _Built] = MappingProxyType({})
    """Blocks by group index."""
    _directions: Mapping[Tensor, Tensor] = MappingProxyType({})
    """Update directions of the current step, by parameter."""
    _chooses_lr = False
    """Whether the constructor got no ``lr``, so that each group's follows from its own settings."""

    def __init__(
        self,
        params: ParamsT,
        lr: float | Tensor | None = None,
        *,
        history_size: int = 10,
        # The authors' script has 50, and averages of 0.999.
        curvature_every_n_steps: int = 50,
        beta: float = 0.9,
        pair_momentum: float = 0.0,
        damping: float = 0.2,
        sigma_low: float = 0.01,
        sigma_high: float = 1.5,
        momentum: float = 0.9,
        weight_decay: float = 0.0,
        blocks: Blocks = "single",
        direction_norm: DirectionNorm | None = None,
        curvature_scale: float | Literal["auto"] = 1.0,
        history_dtype: HistoryType | torch.dtype | None = None,
        min_curvature: float = 1e-10,
        max_norm_ratio: float | None = 10.0,
        variant: Variant = "paper",
        maximize: bool = False,
        foreach: bool | None = None,
        fused: bool | None = None,
    ) -> None:
        defaults: ParamGroup = {
            "lr": lr,
            "history_size": history_size,
            "curvature_every_n_steps": curvature_every_n_steps,
            "beta": beta,
            "pair_momentum": pair_momentum,
            "damping": damping,
            "sigma_low": sigma_low,
            "sigma_high": sigma_high,
            "momentum": momentum,
            "weight_decay": weight_decay,
            "blocks": blocks,
            "direction_norm": direction_norm,
            "curvature_scale": curvature_scale,
            "history_dtype": history_dtype,
            "min_curvature": min_curvature,
            "max_norm_ratio": max_norm_ratio,
            "variant": variant,
            "maximize": maximize,
            "foreach": foreach,
            "fused": fused,
        }
        self._chooses_lr = lr is None
        if lr is None:
            # A number, because schedulers and wrappers read `defaults`.
            defaults["lr"] = _default_lr(plain_group(defaults))
        super().__init__(params, self.complete_group(defaults))

    def __getstate__(self) -> dict[str, Any]:
        """Let a copy choose the learning rate of new groups as the original does."""
        return {**super().__getstate__(), "_chooses_lr": self._chooses_lr}

    def complete_group(self, group: ParamGroup) -> ParamGroup:
        """Store a ``torch.dtype`` by name, because checkpoints and configs hold plain data."""
        if isinstance(dtype := group.get("history_dtype"), torch.dtype):
            return {**group, "history_dtype": str(dtype).removeprefix("torch.")}
        return group

    def add_param_group(self, param_group: ParamGroup) -> None:
        """Add a parameter group, which may override any constructor argument."""
        if self._chooses_lr and "lr" not in param_group:
            lr = _default_lr({**self.defaults, **plain_group(param_group)})
            param_group = {**param_group, "lr": lr}
        super().add_param_group(param_group)
        group = self.param_groups[-1]
        # In the group, hence in checkpoints.
        group.setdefault("num_steps", 0)
        group.setdefault("records", {})

    def check_params(self, params: list[Tensor]) -> None:
        """Raise if a parameter is not supported, or if ``blocks`` names an unknown one."""
        super().check_params(params)
        refuse_flattened(params, "MLBFGS", USE_FSDP2)
        group = self.param_groups[-1]
        check_blocks(group["blocks"], group.get("param_names"))

    # Accepting a pair is data-dependent control flow on the host, which would break the graph.
    @torch.compiler.disable  # type: ignore[untyped-decorator]  # torch has no annotations here
    def measure_gradients(self) -> None:
        """Compute the update directions of all groups, sharing collectives between them."""
        refuse_capture("MLBFGS")
        with torch.no_grad():
            blocks_of = []
            for index, group in enumerate(self.param_groups):
                moving = [param for param in group["params"] if param.grad is not None]
                if moving:
                    group["num_steps"] += 1
                    for param in moving:
                        state = self.state[param]
                        state["step"] = state.get("step", 0) + 1
                    blocks_of.append(self._find_blocks(index))
            blocks = list(chain.from_iterable(blocks_of))
            for block in blocks:
                block.read_gradient()
            learn(blocks, self.state)
            turn(blocks)
            shorten(blocks)
            for own in blocks_of:
                rescale(own)

    def _find_blocks(self, index: int) -> list[Block]:
        """Return a group's blocks, rebuilding them if its parameters or state were replaced."""
        group = self.param_groups[index]
        params = [param for param in group["params"] if param.requires_grad]
        types = {(param.device, param.dtype) for param in params}
        built = self._built.get(index)
        if (
            built is not None
            and built.types == types
            and len(built.params) == len(params)
            and all(map(is_, built.params, params))
            and all(part.is_kept_by(self.state) for block in built.blocks for part in block.parts)
        ):
            return built.blocks
        divided = _divide(group)
        inside = {param for own in divided for param in own}
        outside = [param for param in params if param not in inside]
        slices = [self._slices(own, group, group["history_size"]) for own in divided]
        if outside:
            slices.append(self._slices(outside, group, 0))
        # By the place of the first parameter: the number of a block changes where others are unfrozen.
        places = {param: str(place) for place, param in enumerate(group["params"])}
        blocks = [
            Block(own, group, group["records"].setdefault(places[own[0].params[0]], new_record()))
            for own in slices
        ]
        self._built = {**self._built, index: _Built(params, types, blocks)}
        self._directions = {
            param: view
            for each in self._built.values()
            for part in chain.from_iterable(block.parts for block in each.blocks)
            for param, view in zip(part.params, part.views, strict=True)
        }
        return blocks

    def _slices(self, params: list[Tensor], group: ParamGroup, num_pairs: int) -> list[Slice]:
        """Give parameters of one kind and place a common history of ``num_pairs`` pairs."""
        by_place: dict[Any, list[Tensor]] = {}
        for param in params:
            place = param.device, scalar_dtype(param), bucket_of(param)
            by_place.setdefault(place, []).append(param)
        kept = group["history_dtype"]
        return [
            Slice(own, self.state, num_pairs, dtype, getattr(torch, kept) if kept else dtype)
            for (_, dtype, _), own in by_place.items()
        ]

    def step_group(self, group: ParamGroup) -> None:
        """Update one parameter group."""
        for kind, (owners, lists) in tensors_by_type(self, group, "momentum_buffer").items():
            params, _, buffers = lists
            # The kernel gets the directions, cast below, instead of the gradients.
            step = self.select_kernel(_KERNELS, group, kind._replace(grad_dtype=kind.dtype))
            lr = lr_on(kind.device, group["lr"])
            directions = [self._directions[owner] for owner in owners]
            for _, (weights, wide, momenta) in portions((params, directions, buffers), None):
                own = [direction.to(kind.dtype) for direction in wide]
                # The decay is in the directions already.
                step(weights, own, momenta, lr=lr, momentum=group["momentum"], weight_decay=0.0)

    def finish_loading(self, loaded: StateDict) -> None:
        """Convert the loaded state to the form that ``step`` expects."""
        super().finish_loading(loaded)
        # torch has rounded the histories of half-precision parameters to their type.
        restore_wide_states(self, loaded, "averages", "pairs")
        for state in self.state.values():
            if isinstance(state, dict) and "step" in state:
                state["step"] = int(state["step"])
        self._built = {}

    def curvature_stats(self) -> CurvatureStats | None:
        """Return curvature and direction statistics over all blocks, or ``None`` before the first step.

        With sharded parameters, all ranks must call this together.
        """
        blocks = [
            block for built in self._built.values() for block in built.blocks if block.has_history
        ]
        return describe(blocks) if blocks else None

    def reset_history(self) -> None:
        """Clear all curvature pairs and moving averages.

        Call this after modifying the weights externally, for example by loading, averaging, pruning or rescaling.
        """
        for group in self.param_groups:
            group["num_steps"] = 0
            group["records"] = {}
            for state in (self.state[param] for param in group["params"] if param in self.state):
                state["step"] = 0
                state.pop("averages", None)
                state.pop("pairs", None)
        self._built = {}

    def check_group(self, group: ParamGroup) -> None:
        """Validate a group's settings, and warn about those that have no effect."""
        super().check_group(group)
        expect_whole(group["history_size"], 1, "history_size", "Try 10.")
        expect_whole(group["curvature_every_n_steps"], 1, "curvature_every_n_steps", "Try 50.")
        for name, remedy in _SHARES.items():
            fits = is_finite_at_least(group[name], 0) and group[name] < 1
            expect(fits, name, "in [0, 1)", group[name], remedy)
        low, high, scale = (group[name] for name in ("sigma_low", "sigma_high", "curvature_scale"))
        # Infinity switches a bound off.
        expect(is_number(low) and low < 1, "sigma_low", "a number below 1", low, "Try 0.01.")
        expect(is_number(high) and high > 1, "sigma_high", "a number above 1", high, "Try 1.5.")
        fits = scale == "auto" or (is_finite_at_least(scale, 0) and scale > 0)
        expect(fits, "curvature_scale", "a number above 0 or 'auto'", scale, "The paper uses 1.0.")
        least = group["min_curvature"]
        expect(is_finite_at_least(least, 0), "min_curvature", "a number ≥ 0", least, "Try 1e-10.")
        ratio = group["max_norm_ratio"]
        fits = ratio is None or (is_number(ratio) and ratio > 0)
        expect(fits, "max_norm_ratio", "a number above 0 or None", ratio, "Try 10.")
        expect_one_of(group["variant"], Variant, "variant", "The default is 'paper'.")
        for name, choices in (("direction_norm", DirectionNorm), ("history_dtype", HistoryType)):
            if group[name] is not None:
                expect_one_of(group[name], choices, name, "Omit it to use the default.")
        if group["variant"] == "reference" and group["direction_norm"] == "graft":
            warn_no_effect(
                "`direction_norm` has no effect: `variant='reference'` always normalizes directions."
            )


def _default_lr(group: ParamGroup) -> float:
    """Return the learning rate at which a step in a flat direction is as long as SGD's at the authors' rate."""
    if group["direction_norm"] is not None or group["variant"] == "reference":
        return _AUTHORS_LR

    def positive(name: str, otherwise: float) -> float:
        # Invalid values are left to `check_group`, which names them.
        value = group[name]
        return float(value) if is_finite_at_least(value, 0) and value > 0 else otherwise

    # Without damping and clipping, only the default `sigma_low` of 0.01 is left as a bound.
    amplification = min(1 / positive("damping", 0.01), positive("max_norm_ratio", 100.0))
    return _AUTHORS_LR / max(1.0, amplification / positive("curvature_scale", 1.0))


def _divide(group: ParamGroup) -> list[list[Tensor]]:
    """Return the parameters of each block of a group that can have a gradient."""
    blocks: list[list[Tensor]] = []
    for block in divide(group["params"], group.get("param_names"), group["blocks"]):
        # What half precision rounds away must not look like curvature of the others.
        by_type: dict[torch.dtype, list[Tensor]] = {}
        for param in block:
            if param.requires_grad:
                by_type.setdefault(param.dtype, []).append(param)
        blocks += by_type.values()
    return blocks


def check_blocks(blocks: Blocks, names: Sequence[str] | None) -> None:
    """Raise unless ``blocks`` is a known rule or lists of existing parameter names."""
    remedy = "Use 'single' for one block, or 'layer' for one block per layer."
    if isinstance(blocks, str):
        expect_one_of(blocks, BlockRule, "blocks", remedy)
        return
    fits = isinstance(blocks, (list, tuple)) and all(
        isinstance(block, (list, tuple)) and all(isinstance(name, str) for name in block)
        for block in blocks
    )
    expect(fits, "blocks", "a rule or lists of parameter names", blocks, remedy)
    expect(
        names is not None,
        "params",
        "named parameters when `blocks` lists names",
        Words("parameters without names"),
        "Pass `model.named_parameters()` instead of `model.parameters()`.",
    )
    listed = [name for block in blocks for name in block]
    unknown = [name for name in listed if name not in (names or ())]
    expect(not unknown, "blocks", f"names among {list(names or ())}", unknown, remedy)
    expect(
        len(set(listed)) == len(listed),
        "blocks",
        "free of duplicate names",
        listed,
        "Blocks must not overlap.",
    )


def divide(params: list[Tensor], names: Sequence[str] | None, blocks: Blocks) -> list[list[Tensor]]:
    """Return the parameters of each block; those that a list of names leaves out are in none."""
    if not isinstance(blocks, str):
        by_name = dict(zip(names or (), params, strict=True))
        return [[by_name[name] for name in block] for block in blocks if block]
    if blocks == "single":
        return [params] if params else []
    layers = list(_layers(params, names))
    return layers if blocks == "layer" else _joined(layers)


def _layers(params: list[Tensor], names: Sequence[str] | None) -> Iterable[list[Tensor]]:
    if names is not None:
        owners = [name.rpartition(".")[0] for name in names]
    else:
        # Without names a matrix begins a layer, and the vectors after it, biases and norms, belong to it.
        owners = []
        current = 0
        for param in params:
            current += len(whole_shape(param)) > 1
            owners.append(str(current))
    for _, pairs in groupby(zip(owners, params, strict=True), key=lambda pair: pair[0]):
        yield [param for _, param in pairs]


def _joined(layers: list[list[Tensor]]) -> list[list[Tensor]]:
    """Join neighbouring layers up to an eighth of all elements, or the size of the largest layer."""
    sizes = [sum(whole_shape(param).numel() for param in layer) for layer in layers]
    limit = max([sum(sizes) / NUM_AUTO_BLOCKS, *sizes])
    joined: list[list[Tensor]] = []
    current = 0
    for layer, size in zip(layers, sizes, strict=True):
        if not joined or current + size > limit:
            joined.append([])
            current = 0
        joined[-1] += layer
        current += size
    return joined
