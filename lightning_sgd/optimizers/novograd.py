"""NovoGrad as a ``torch.optim.Optimizer``."""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

import torch
from torch import Tensor
from torch.optim.optimizer import ParamsT, StateDict

from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    is_finite_at_least,
    warn_no_effect,
    warn_outside_intended_use,
)
from lightning_sgd._tensors.shards import USE_FSDP2
from lightning_sgd.functional.optim.kernels import squared_norms
from lightning_sgd.functional.optim.novograd import (
    NovoGradSettings,
    NovoGradVariant,
    fused_novograd_works,
    novograd_coefficients_,
    novograd_for_loop_,
    novograd_foreach_,
    novograd_fused_,
)
from lightning_sgd.optimizers._base import (
    GroupwiseOptimizer,
    Kernels,
    ParamGroup,
    check_betas,
    lr_on,
)
from lightning_sgd.optimizers._shards import global_squared_norms, is_any_cut
from lightning_sgd.optimizers.tensors import (
    TensorType,
    refuse_flattened,
    restore_scalar_states,
    scalar_buffer,
    scalar_dtype,
    tensors_by_type,
)

_KERNELS = Kernels(novograd_for_loop_, novograd_foreach_, novograd_fused_, fused_novograd_works)


class NovoGrad(GroupwiseOptimizer):
    r"""SGD with momentum and layer-wise gradient normalization.

    Every parameter tensor w, called a layer, keeps a momentum m of its shape and one number v. With its gradient
    g, ``lr`` [λ], ``betas`` [β₁, β₂], ``eps`` [ε] and ``weight_decay`` [d],

    .. math::
        v &\leftarrow \beta_2 v + (1-\beta_2)\,\|g\|^2, \qquad v \leftarrow \|g\|^2 \text{ in the first step} \\
        m &\leftarrow \beta_1 m + \Big(\frac{g}{\sqrt v+\epsilon} + d\,w\Big) \\
        w &\leftarrow w - \lambda m .

    The update is invariant to the scale of the loss. A step moves a layer by at most
    :math:`\lambda/((1-\beta_1)\sqrt{1-\beta_2})`, regardless of its size, and by :math:`\lambda/(1-\beta_1)` (20 ``lr``
    by default) for a constant gradient. Learning rates therefore do not transfer from Adam, and the effective decay per
    step is 20 ``lr * weight_decay``.

    Shapes: parameters of any shape, real floating-point, dense gradients; optionally sharded by FSDP2.
    Cost: one buffer of the size of the parameters and one number per tensor, half of what Adam keeps; one more pass
    over the gradients than SGD with momentum, and, if they are sharded, one all-reduce of one number per tensor.
    Numbers are kept in float32 for parameters of half precision.

    Args:
        params: Parameters or parameter groups. A group may override any of the arguments below.
        lr: Learning rate [λ].
        betas: Decay rates of momentum and second moments [β₁, β₂], each in [0, 1).
        eps: Term added to the square root of the second moment [ε].
        weight_decay: Weight decay [d], added to the normalized gradient. Typically 0.001, and 0 for biases and
            norms.
        grad_averaging: Scale the momentum's input by 1 − β₁, as Adam does, starting at the second step.
        amsgrad: Use the running maximum of the second moment (AMSGrad).
        decoupled_weight_decay: Shrink the parameters by ``lr * weight_decay`` instead of adding to the momentum.
        variant: ``paper``; ``openseq2seq`` for ε inside the root and averaging from the first step on; ``apex`` for a
            momentum of the raw gradients that is normalised when it is used, bias corrections and decoupled decay.
        maximize: Maximize the objective instead of minimizing it.
        foreach: Use the multi-tensor implementation. By default it is used when the fused kernel is not available.
        fused: Use torch's fused SGD kernel; by default wherever it is available on the CPU.

    Raises:
        ValueError: If an argument is out of range, a parameter is complex or flattened by FSDP1, or a gradient is
            sparse.

    Example:
        >>> w = torch.nn.Parameter(torch.tensor([1.0, -2.0]))
        >>> optimizer = NovoGrad([w], lr=0.1)
        >>> for _ in range(5):
        ...     loss = (w**2).sum()
        ...     optimizer.zero_grad()
        ...     loss.backward()
        ...     _ = optimizer.step()
        ...     print(f"{loss.item():.3f}")
        5.000
        4.563
        3.785
        2.813
        1.813

    Reference:
        Boris Ginsburg and others. Training Deep Networks with Stochastic Gradient Normalized by Layerwise Adaptive
        Second Moments. arXiv 1905.11286, 2020.
    """

    state_names = ("momentum_buffer",)
    marks = frozenset({"grad_averaging", "variant"})
    switches = ("grad_averaging", "amsgrad", "decoupled_weight_decay", "maximize")
    works_on_slices = True
    suggested_lr = "Try 0.01."
    # Of the class: torch pickles no attributes of an optimizer but its groups and states.
    _squares: Mapping[Tensor, Tensor] = MappingProxyType({})
    """Squared norms of this step by parameter; empty where no gradient is sharded."""

    def __init__(
        self,
        params: ParamsT,
        lr: float | Tensor = 0.01,
        # Of OpenSeq2Seq, the code of the paper's authors; other packages have other defaults.
        betas: tuple[float, float] = (0.95, 0.98),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        *,
        grad_averaging: bool = False,
        amsgrad: bool = False,
        decoupled_weight_decay: bool = False,
        variant: NovoGradVariant = "paper",
        maximize: bool = False,
        foreach: bool | None = None,
        fused: bool | None = None,
    ) -> None:
        defaults: ParamGroup = {
            "lr": lr,
            "betas": betas,
            "eps": eps,
            "weight_decay": weight_decay,
            "grad_averaging": grad_averaging,
            "amsgrad": amsgrad,
            "decoupled_weight_decay": decoupled_weight_decay,
            "variant": variant,
            "maximize": maximize,
            "foreach": foreach,
            "fused": fused,
        }
        super().__init__(params, defaults)

    def check_params(self, params: list[Tensor]) -> None:
        """Raise if a parameter is not supported by the update rule."""
        super().check_params(params)
        refuse_flattened(params, "NovoGrad", USE_FSDP2)

    def measure_gradients(self) -> None:
        """Compute the norms of sharded gradients, in one collective for all groups."""
        owners = [p for g in self.param_groups for p in g["params"] if p.grad is not None]
        self._squares = {}
        if is_any_cut(owners):
            with torch.no_grad():
                norms = global_squared_norms(owners, map(scalar_dtype, owners))
            self._squares = dict(zip(owners, norms, strict=True))

    def finish_loading(self, loaded: StateDict) -> None:
        """Convert the loaded state to the form that ``step`` expects."""
        super().finish_loading(loaded)
        restore_scalar_states(self, loaded, "second_moment", "max_second_moment", "step")

    def step_group(self, group: ParamGroup) -> None:
        """Update one parameter group."""
        # The form of apex keeps a momentum of raw gradients, so decay cannot be inside of it.
        decoupled = group["decoupled_weight_decay"] or group["variant"] == "apex"
        decay = group["weight_decay"]
        beta1, beta2 = group["betas"]
        # Rebuilt at every step, because a schedule may change any setting of a group.
        settings = NovoGradSettings(
            beta1=beta1,
            beta2=beta2,
            eps=group["eps"],
            weight_decay=0.0 if decoupled else decay,
            grad_averaging=group["grad_averaging"],
            variant=group["variant"],
        )
        for kind, (owners, lists) in tensors_by_type(self, group, "momentum_buffer").items():
            params, grads, momenta = lists
            lr = lr_on(kind.device, group["lr"])
            if decoupled and decay:
                # Before the step and apart from it, as AdamW does.
                torch._foreach_mul_(params, 1 - lr * decay)
            coefficients = novograd_coefficients_(
                self._squared_norms(owners, grads),
                scalar_buffer(self, owners, "second_moment"),
                scalar_buffer(self, owners, "max_second_moment") if group["amsgrad"] else None,
                # The other forms correct no bias, and so need no count.
                self._count(owners) if group["variant"] == "apex" else None,
                settings,
            )
            step = self.select_kernel(_KERNELS, group, kind, _obstacle(kind, settings))
            step(
                params,
                grads,
                momenta,
                coefficients,
                lr=lr,
                settings=settings,
                maximize=group["maximize"],
            )

    def _squared_norms(self, owners: list[Tensor], grads: list[Tensor]) -> Tensor:
        if self._squares:
            return torch.stack([self._squares[owner] for owner in owners])
        return squared_norms(grads, scalar_dtype(owners[0]))

    def _count(self, params: list[Tensor]) -> Tensor:
        return scalar_buffer(self, params, "step").add_(1)

    def check_group(self, group: ParamGroup) -> None:
        """Validate a group's settings, and warn about those that have no effect."""
        super().check_group(group)
        check_betas(group["betas"], "Try (0.95, 0.98).")
        expect(
            is_finite_at_least(group["eps"], 0), "eps", "a number ≥ 0", group["eps"], "Try 1e-8."
        )
        _check_variant(group)
        if group["decoupled_weight_decay"] and group["weight_decay"] == 0:
            warn_no_effect("`decoupled_weight_decay` has no effect while `weight_decay` is 0.")


def _obstacle(kind: TensorType, settings: NovoGradSettings) -> str | None:
    """Return why the fused kernel cannot make the step with these settings."""
    if torch.compiler.is_compiling():
        # It takes its coefficients as numbers of Python, which end the graph and are compiled in.
        return "available for compiled steps"
    if kind.device.type != "cpu" and not settings.uniform:
        # Coefficients that differ from tensor to tensor would have to be read on the host, which waits for the device.
        return "available for these settings outside the CPU"
    # torch's kernel writes no buffer without momentum, and the one call for all tensors divides by β₁.
    return None if settings.beta1 > 0 else "available for β₁ = 0"


def _check_variant(group: ParamGroup) -> None:
    expect_one_of(group["variant"], NovoGradVariant, "variant", "The default is 'paper'.")
    if group["variant"] != "apex":
        return
    expect(
        not group["amsgrad"],
        "amsgrad",
        "False with `variant='apex'`",
        True,
        "Use 'paper' or 'openseq2seq'.",
    )
    if group["decoupled_weight_decay"]:
        warn_no_effect("`decoupled_weight_decay` has no effect: decay is always decoupled in apex.")
    if not group["grad_averaging"]:
        warn_outside_intended_use(
            "`variant='apex'` applies bias correction, but `grad_averaging` is off: the first steps are too "
            "large by a factor of 1/(1 − β₁). Set `grad_averaging: true`, which is the default in apex."
        )
