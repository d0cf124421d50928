"""SignProx as a ``torch.optim.Optimizer``."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT, StateDict

from lightning_sgd._inputs.validation import (
    Words,
    expect,
    is_finite_at_least,
    warn_no_effect,
)
from lightning_sgd._tensors.shards import USE_FSDP2, is_sharded
from lightning_sgd.functional.optim.kernels import Lists, portions
from lightning_sgd.functional.optim.signprox import (
    BOUNDS,
    STRENGTH,
    Operators,
    Penalty,
    Regularizer,
    SignProxSettings,
    checked_penalty,
    fused_signprox_works,
    loss_gradient,
    signprox_for_loop_,
    signprox_foreach_,
    signprox_fused_,
)
from lightning_sgd.optimizers._base import GroupwiseOptimizer, Kernels, ParamGroup, lr_on
from lightning_sgd.optimizers._foreign_states import Relative, sgd_relative
from lightning_sgd.optimizers.tensors import refuse_flattened, refuse_sharded, tensors_by_type

_KERNELS = Kernels(signprox_for_loop_, signprox_foreach_, signprox_fused_, fused_signprox_works)
_PORTION = 2**16
"""Larger temporary copies get fresh memory from the system every time, which takes longer than the arithmetic."""


class SignProx(GroupwiseOptimizer):
    r"""Sign-based proximal gradient descent for regularized losses.

    With the gradient g of the loss at the parameters w, ``lr`` [γ] and the regulariser r,

    .. math:: w \leftarrow w - \gamma\,\mathrm{sgn}\big(w - \mathrm{prox}_{\gamma r}(w - \gamma g)\big) .

    Every parameter moves by at most γ. ``strength=0`` is signSGD, and with ``momentum`` Signum. Where the regulariser
    is smooth the sign is that of g + r'(w): with the norm l1, parameters with a gradient below ``strength`` [λ] move
    towards zero.

    With d parameters a step has norm :math:`\gamma\sqrt d`, even near the optimum, so ``lr`` must decay to zero.

    ====================  ======================================================  ===============================
    ``regularizer``       r(w)                                                    Makes
    ====================  ======================================================  ===============================
    ``l1``                :math:`\lambda\|w\|_1`                                  parameters small
    ``elastic_net``       :math:`\lambda\|w\|_1 + \tfrac12\lambda_2\|w\|_2^2`     the same, and large ones smaller
    ``group``             :math:`\lambda\sum\|\text{row}\|_2`                     rows of weights small as a whole
    ``nonnegative``       0 for w ≥ 0, else infinite                              parameters nonnegative
    ``box``               0 within ``bounds``, else infinite                      parameters bounded
    ====================  ======================================================  ===============================

    For :math:`r = \tfrac{\lambda}{K} \sum_k r_k`, pass a list of the K proximal operators, such as
    ``[prox_l1, prox_group]``. Each step averages ``num_sampled`` of them, drawn with replacement. ``prox(x, γλ)`` gets
    one whole parameter in float64 (float32 on MPS). The draws depend only on the step, so they are the same on all
    ranks and resume exactly. Checkpoints hold no functions: pass the same list again.

    A step stops at zero, or at the bound of a constraint, so that parameters become exactly zero and constraints hold.
    With ``clamp_at_zero=False`` it is the paper's step, which may overshoot either by up to γ.

    Shapes: parameters of any shape, real floating-point, dense gradients. Rows are slices along the first dimension.
    Cost: no state without momentum, else one buffer of the size of the parameters; about four times a step of SGD.

    Args:
        params: Parameters or parameter groups. A group may override any of the arguments below.
        lr: Learning rate [γ]: the distance that each parameter moves per step.
        regularizer: The regularizer [r]: a name from the table, or a list of proximal operators.
        strength: Regularization strength [λ], on the scale of a single gradient entry. Unused for constraints.
        l2_strength: Strength of the L2 term of ``elastic_net`` [λ₂].
        bounds: Lower and upper bound for ``box``.
        clamp_at_zero: With a penalty, stop at zero instead of crossing it. With a constraint, stay within the bounds.
        momentum: Decay rate of a moving average of the gradients that replaces g, in [0, 1).
        weight_decay: L2 penalty, added to the gradient.
        decoupled_weight_decay: Shrink the parameters by ``lr * weight_decay`` instead of adding to the gradient.
        maximize: Maximize the objective instead of minimizing it.
        foreach: Use the multi-tensor implementation. By default it is used when the fused kernel is not available.
        fused: Use torch's fused SGD kernel for the average; by default wherever it is available.
        num_sampled: Number of operators from the list that a step averages [B].

    Raises:
        ValueError: If an argument is out of range, a parameter is complex, a gradient is sparse, or sharding splits
            the rows of a ``group`` regularizer or the input of a listed operator.

    Example:
        >>> w = torch.nn.Parameter(torch.tensor([0.25, -1.0]))
        >>> optimizer = SignProx([w], lr=0.1, strength=0.5)
        >>> for _ in range(5):
        ...     loss = ((w + 1) ** 2 / 2 * torch.tensor([0.2, 1.0])).sum()
        ...     optimizer.zero_grad()
        ...     loss.backward()
        ...     _ = optimizer.step()
        ...     print([round(x, 2) for x in w.tolist()])
        [0.15, -0.9]
        [0.05, -0.8]
        [0.0, -0.7]
        [0.0, -0.6]
        [0.0, -0.5]

    Reference:
        Xiaojian Xu, Ulugbek S. Kamilov. SignProx: One-bit Proximal Algorithm for Nonconvex Stochastic Optimization.
        ICASSP 2019.
    """

    state_names = ("momentum_buffer",)
    marks = frozenset({"regularizer"})
    switches = ("clamp_at_zero", "decoupled_weight_decay", "maximize")
    suggested_lr = "Try 0.001."

    def __init__(
        self,
        params: ParamsT,
        lr: float | Tensor = 1e-3,
        regularizer: Regularizer | Operators = "l1",
        strength: float = STRENGTH,
        *,
        l2_strength: float = 0.0,
        bounds: tuple[float, float] = BOUNDS,
        clamp_at_zero: bool = True,
        momentum: float = 0.0,
        weight_decay: float = 0.0,
        decoupled_weight_decay: bool = False,
        maximize: bool = False,
        foreach: bool | None = None,
        fused: bool | None = None,
        num_sampled: int = 1,
    ) -> None:
        defaults: ParamGroup = {
            "lr": lr,
            "regularizer": regularizer,
            "strength": strength,
            "l2_strength": l2_strength,
            "bounds": bounds,
            "clamp_at_zero": clamp_at_zero,
            "momentum": momentum,
            "weight_decay": weight_decay,
            "decoupled_weight_decay": decoupled_weight_decay,
            "maximize": maximize,
            "foreach": foreach,
            "fused": fused,
            "num_sampled": num_sampled,
        }
        super().__init__(params, defaults)

    @property
    def works_on_slices(self) -> bool:  # type: ignore[override]  # of other classes it depends on no setting
        """Whether the update can run on shards that split rows."""
        names = (group["regularizer"] for group in self.param_groups)
        return all(isinstance(name, str) and name != "group" for name in names)

    def complete_group(self, group: ParamGroup) -> ParamGroup:
        """Give a group that samples operators its step count, which loaders that fill a fresh state must find."""
        is_named = isinstance({**self.defaults, **group}["regularizer"], str)
        return group if is_named else {"step": 0} | group

    def state_dict(self) -> StateDict:
        """Return the state, with the number of proximal operators in place of their list."""
        state = super().state_dict()
        for group in state["param_groups"]:
            group["regularizer"] = _saved(group["regularizer"])
        return state

    def _prepare_loading(self, given: StateDict, remarks: list[str]) -> StateDict:
        groups = [dict(saved) for saved in given.get("param_groups", ())]
        for own, saved in zip(self.param_groups, groups, strict=False):
            saved.setdefault("num_sampled", own["num_sampled"])
            ours = _saved(own["regularizer"])
            theirs = saved.get("regularizer", ours)
            if isinstance(ours, int) or isinstance(theirs, int):
                expected = (
                    f"a list of {theirs} operators" if isinstance(theirs, int) else repr(theirs)
                )
                remedy = "Pass the same one as before, or load only the weights."
                fits = ours == theirs
                got = own["regularizer"]
                expect(fits, "regularizer", f"{expected}, as in the loaded state", got, remedy)
                if "regularizer" in saved:
                    saved["regularizer"] = got
        return super()._prepare_loading(
            given | {"param_groups": groups} if groups else given, remarks
        )

    def _find_relative(self, saved_groups: list[ParamGroup]) -> Relative | None:
        """Return SGD of torch; its buffer only where it is an average and not a sum."""
        same = all(
            "dampening" in saved and math.isclose(saved["dampening"], saved["momentum"])
            for saved in saved_groups
        )
        relative = sgd_relative("momentum")
        return relative if same else relative._replace(states=frozenset())

    def check_params(self, params: list[Tensor]) -> None:
        """Raise if a parameter is not supported by the update rule."""
        super().check_params(params)
        if self.param_groups[-1]["regularizer"] == "group":
            refuse_flattened(params, "SignProx with `regularizer='group'`", USE_FSDP2)
            _refuse_cut_rows(params)
        elif not isinstance(self.param_groups[-1]["regularizer"], str):
            remedy = "The operators need whole parameters; use a named `regularizer`."
            refuse_sharded(params, "SignProx with a list of operators", remedy)

    def step_group(self, group: ParamGroup) -> None:
        """Update one parameter group."""
        momentum = group["momentum"]
        decay = group["weight_decay"]
        decoupled = group["decoupled_weight_decay"]
        # Rebuilt at every step, because a schedule may change any setting of a group.
        penalty = Penalty(
            group["regularizer"], group["strength"], group["l2_strength"], tuple(group["bounds"])
        )
        if penalty.has_components:
            group["step"] = group.get("step", 0) + 1
            penalty = penalty.sample(group["num_sampled"], group["step"])
        settings = SignProxSettings(
            penalty,
            clamp=group["clamp_at_zero"],
            momentum=momentum,
            weight_decay=0.0 if decoupled else decay,
            maximize=group["maximize"],
        )
        names = self.state_names if momentum else ()
        known = {param for param in group["params"] if self.state.get(param)}
        for kind, (owners, lists) in tensors_by_type(self, group, *names).items():
            lr = lr_on(kind.device, group["lr"])
            if decoupled and decay:
                # Before the step and apart from it, as AdamW does.
                torch._foreach_mul_(lists[0], 1 - lr * decay)
            if momentum:
                _begin_averages([owner in known for owner in owners], lists, settings)
            # torch's kernel writes no buffer without momentum.
            obstacle = None if momentum else "available without momentum"
            step = self.select_kernel(_KERNELS, group, kind, obstacle)
            for params, grads, *states in _parts(lists, penalty):
                averages = states[0] if momentum else []
                step(params, grads, averages, lr=lr, settings=settings)

    def check_group(self, group: ParamGroup) -> None:
        """Validate a group's settings, and warn about those that have no effect."""
        super().check_group(group)
        checked_penalty(
            *(group[key] for key in ("regularizer", "strength", "l2_strength", "bounds"))
        ).check_num_sampled(group["num_sampled"])
        momentum = group["momentum"]
        fits = is_finite_at_least(momentum, 0) and momentum < 1
        expect(fits, "momentum", "in [0, 1)", momentum, "Try 0.9.")
        if group["decoupled_weight_decay"] and group["weight_decay"] == 0:
            warn_no_effect("`decoupled_weight_decay` has no effect while `weight_decay` is 0.")


def _saved(regularizer: str | Operators) -> str | int:
    """Return what a checkpoint holds: functions would have to be pickled, which ``weights_only`` rejects."""
    return regularizer if isinstance(regularizer, str) else len(regularizer)


def _begin_averages(is_known: list[bool], lists: Lists, settings: SignProxSettings) -> None:
    """Let new averages begin with the first gradient: from zero the regulariser would outweigh them for some steps."""
    for known, param, grad, average in zip(is_known, *lists, strict=True):
        if not known:
            for _, ([weights], [raw], [start]) in portions(([param], [grad], [average]), None):
                start.copy_(loss_gradient(weights, raw, settings))


def _refuse_cut_rows(params: list[Tensor]) -> None:
    for param in params:
        placements = getattr(param, "placements", ()) if is_sharded(param) else ()
        cut = [each for each in placements if each.is_shard() and each.dim != 0]
        remedy = (
            "Shard along the first dimension, as FSDP2 does, so that every rank has whole rows."
        )
        expect(
            not cut,
            "params",
            "sharded by whole rows with `regularizer='group'`",
            Words(str(cut)),
            remedy,
        )


def _parts(lists: tuple[list[Tensor], ...], penalty: Penalty) -> Iterator[Sequence[list[Tensor]]]:
    """Split the lists of parameters, gradients and states into those of one call of the kernel."""
    if penalty.has_components:
        for tensors in zip(*lists, strict=True):
            yield [[tensor] for tensor in tensors]
        return
    is_group = penalty.regularizer == "group"
    for _, part in portions(lists, None if is_group else _PORTION, whole_rows=is_group):
        yield part
