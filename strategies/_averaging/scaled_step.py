"""Find out which parameter groups of an optimizer normalize their steps, and lengthen those."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from enum import Enum, auto
from functools import partial
from inspect import signature
from itertools import product
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd.optimizers.overrides import override, restore

RAISE_IT = (
    "An optimizer that normalizes its step, as Adam does, may need a higher learning rate than under DDP, by up to the "
    "square root of the number of replicas."
)
"""The remedy where the compensation is not available."""

LR = 1e-3
GRADIENT = 1e-3
DECAY = 0.5
NUM_STEPS = 8  # RAdam normalizes from the sixth on
_PLAIN = {"capturable": False, "fused": False}
_Settings = dict[str, Any]


class Kind(Enum):
    """The kind of step that a parameter group takes."""

    PROPORTIONAL = auto()  # to the gradient
    NORMALIZED = auto()
    NORMALIZED_WITH_DECAY = auto()  # which shrinks the weights by `lr * weight_decay`
    NORMALIZED_WITH_TENSOR_DECAY = auto()  # likewise, and both may be tensors


class _NoCondition(Tensor):
    """Fails where a compiled step would: in a branch on its value."""

    def __bool__(self) -> bool:
        raise TypeError


class ProbeError(Exception):
    """An optimizer cannot be probed, or its step cannot be scaled."""


def innermost(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer whose parameter groups a wrapper such as Lookahead shares, or else the given one."""
    for inner in vars(optimizer).values():
        is_other = isinstance(inner, Optimizer) and inner is not optimizer
        if is_other and inner.param_groups is optimizer.param_groups:
            optimizer = inner
    return optimizer


def probe(optimizer: Optimizer) -> list[Kind]:
    """Return the kind of step of each parameter group; the optimizer and the random generators stay as they are."""
    optimizer = innermost(optimizer)
    variants: list[dict[str, float]] = [{}, {"scale": 10}, {"factor": 2}, {"decay": DECAY}]
    # A constructor may take anything, such as a model. It runs only if the step needs it, as Adagrad's does.
    # Some fused optimizers run only on the device of the parameters.
    groups = optimizer.param_groups
    failure = None
    if any(group.get("lr") is None for group in groups):
        raise ProbeError("its `lr` is None. Set it, for Adafactor with `relative_step=False`")
    devices = [torch.device("cpu"), *(x.device for group in groups for x in group["params"][:1])]
    for device, build in product(dict.fromkeys(devices), [_copy_attributes, _construct]):
        with random_states_kept([device]), warnings.catch_warnings(), torch.device("cpu"):
            warnings.simplefilter("ignore")
            run = partial(_last_steps, optimizer, groups, partial(build, type(optimizer)), device)
            decaying = Kind.NORMALIZED_WITH_DECAY
            try:
                runs = [run(**each) for each in variants]
            except Exception as error:  # of foreign code
                failure = error
                continue
            if all(isinstance(group["lr"], Tensor) for group in groups):
                with suppress(Exception), torch.compiler.set_stance("force_eager"):
                    run(decay=torch.tensor(DECAY).as_subclass(_NoCondition))
                    decaying = Kind.NORMALIZED_WITH_TENSOR_DECAY
            return [_classify(decaying, *steps) for steps in zip(*runs, strict=True)]
    raise ProbeError(f"a small copy of it raised {failure!r}") from failure


def _classify(
    decaying: Kind, plain: Tensor, steeper: Tensor, doubled: Tensor, decayed: Tensor
) -> Kind:
    if steeper.norm() > 10**0.5 * plain.norm():
        return Kind.PROPORTIONAL
    if not (doubled - 2 * plain).norm() < 0.1 * plain.norm():
        raise ProbeError("its step is not proportional to the `lr` of its parameter groups")
    decay = LR * DECAY * _pattern(plain.shape, 0)
    is_decoupled = (plain - decayed - decay).norm() < 0.1 * decay.norm()
    return decaying if is_decoupled else Kind.NORMALIZED


def _last_steps(
    optimizer: Optimizer,
    param_groups: list[_Settings],
    build: Callable[..., Optimizer],
    device: torch.device,
    scale: float = 1,
    factor: float = 1,
    decay: float | Tensor = 0.0,
) -> list[Tensor]:
    """Return each group's last step, with ``scale`` on all gradients and ``factor`` on the last learning rate."""
    torch.default_generator.manual_seed(0)
    changes = {"lr": LR, "weight_decay": decay, **_PLAIN}
    params = []
    groups = []
    for group in param_groups:
        num_dims = max((param.dim() for param in group["params"]), default=2)
        params.append(
            torch.nn.Parameter(_pattern(torch.Size([4] * max(1, num_dims)), 0).to(device))
        )
        groups.append(_settings(group, changes) | {"params": params[-1:]})
        groups[-1].pop("param_names", None)
    defaults, attributes = (_settings(x, changes) for x in (optimizer.defaults, vars(optimizer)))
    twin = build(groups, defaults, attributes)

    def closure(step: int) -> Any:
        for param in params:
            pattern = _pattern(param.shape, 1) + _pattern(param.shape, step) / 2
            param.grad = scale * GRADIENT * pattern.to(device)
        for group in twin.param_groups if step == NUM_STEPS else ():
            group["lr"] = group["lr"] * factor  # in the closure, as in training
        return torch.ones(())

    take_step: Any = twin.step
    if getattr(take_step, "hooked", False):  # torch's wrapper would run the user's global hooks
        take_step = partial(take_step.__wrapped__, twin)
    for step in range(1, NUM_STEPS + 1):
        before = [param.detach().clone() for param in params]
        take_step(partial(closure, step))
    if any(group["lr"] != LR * factor for group in twin.param_groups):
        raise ValueError("The optimizer sets its own learning rate.")
    return [(param.detach() - old).cpu() for param, old in zip(params, before, strict=True)]


def _copy_attributes(
    cls: type[Optimizer], groups: list[_Settings], defaults: _Settings, attributes: _Settings
) -> Optimizer:
    twin = object.__new__(cls)
    Optimizer.__setstate__(twin, attributes | {"defaults": {}})  # as `copy.copy` fills a new one
    Optimizer.__init__(twin, groups, defaults)
    return twin


def _construct(
    cls: type[Optimizer], groups: list[_Settings], defaults: _Settings, attributes: _Settings
) -> Optimizer:
    known = attributes | defaults
    _, *names = signature(cls).parameters
    return cls(groups, **{name: known[name] for name in names if name in known})


def _settings(given: _Settings, changes: _Settings) -> _Settings:
    kept = {key: deepcopy(x) for key, x in given.items() if _is_setting(x)}
    return kept | {key: x for key, x in changes.items() if given.get(key) is not None}


def _is_setting(value: object) -> bool:
    """Tell a hyperparameter from weights, state and other objects that the twin must not share."""
    if isinstance(value, tuple | list):
        return all(map(_is_setting, value))
    return value is None or isinstance(value, int | float | str | Enum | torch.dtype)


def _pattern(shape: torch.Size, seed: int) -> Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float32)


class ScaledStep:
    """Scales the steps of one optimizer.

    Args:
        warns: Whether to warn if the optimizer cannot be probed.

    Attributes:
        failure: Why the last probe has failed; empty if it has not.
    """

    def __init__(self, optimizer: Optimizer, *, warns: bool = True) -> None:
        self.optimizer = optimizer
        self.failure = ""
        self._warns = warns
        self._kinds: list[Kind] = []
        self._lrs: dict[tuple[int, torch.device], Tensor] = {}

    def kinds(self) -> list[Kind]:
        """Return the kind of step of each parameter group, probed whenever their number has changed."""
        if len(self._kinds) != (num_groups := len(self.optimizer.param_groups)):
            try:
                self._kinds = probe(self.optimizer)
            except ProbeError as error:
                self._kinds = [Kind.PROPORTIONAL] * num_groups
                self.failure = str(error)
                if self._warns:
                    name = type(self.optimizer).__name__
                    warn_no_effect(
                        f"`lr_compensation` has no effect on {name}, because {error}. {RAISE_IT}"
                    )
        return self._kinds

    def normalizes(self) -> bool:
        """Tell whether any parameter group normalizes its step."""
        return any(kind != Kind.PROPORTIONAL for kind in self.kinds())

    def describe(self) -> str:
        """Say what the probe has decided."""
        name = type(self.optimizer).__name__
        kinds = self.kinds()
        if not self.normalizes():
            return f"not compensated for {name}"
        count = len(kinds) - kinds.count(Kind.PROPORTIONAL)
        if count < len(kinds):
            return f"compensated for {name} in {count} of {len(kinds)} groups"
        return f"compensated for {name}"

    def scale(self, factor: float, kinds: Sequence[Kind] | None = None) -> Callable[[], None]:
        """Scale all groups, and return what undoes it; given their kinds, only normalized steps, without decay."""
        groups = self.optimizer.param_groups
        settings = []
        for index, kind in enumerate(kinds or [Kind.NORMALIZED] * len(groups)):
            group = groups[index]
            values = {} if kind == Kind.PROPORTIONAL else {"lr": group["lr"] * factor}
            if isinstance(lr := values.get("lr"), Tensor) and not lr.requires_grad:
                # At one address, for CUDA graphs. Not in the user's tensor, which groups may share.
                values["lr"] = self._lrs.setdefault((index, lr.device), lr).copy_(lr)
            if kind in (Kind.NORMALIZED_WITH_DECAY, Kind.NORMALIZED_WITH_TENSOR_DECAY):
                values["weight_decay"] = group["weight_decay"] / factor
            if kind == Kind.NORMALIZED_WITH_TENSOR_DECAY:  # each new float would be compiled anew
                values["weight_decay"] = torch.as_tensor(values["weight_decay"])
            settings.append(values)
        # A hook of the optimizer may set the next learning rate.
        return partial(
            restore, self.optimizer, override(self.optimizer, settings), keeps_writes=True
        )
