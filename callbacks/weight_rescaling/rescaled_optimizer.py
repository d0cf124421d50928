"""The normalised layers that one optimizer trains: count its steps, set their norms, measure how fast they turn."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, compress
from typing import Any, Literal, NamedTuple, TypeAlias
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import SGD, Adam, Optimizer
from torch.utils.hooks import RemovableHandle

from lightning_sgd._tensors.devices import to_host
from lightning_sgd.callbacks.weight_rescaling.normalized_layers import (
    NormalizedLayer,
    scale_with_weights_,
)
from lightning_sgd.functional.optim.weight_rescaling import (
    Granularity,
    effective_lr,
    equilibrium_norm,
    rescale_state_,
    rescale_weights_,
    reset_state_,
    split_norms,
    weight_norms,
)
from lightning_sgd.optimizers.mass import MaSS

_WHOLE: WeakKeyDictionary[Optimizer, list[list[Tensor]]] = WeakKeyDictionary()
"""The parameters of each group while they are divided; shared by all instances of the callback."""

MomentumPolicy: TypeAlias = Literal["keep", "rescale", "reset"]
DecayPolicy: TypeAlias = Literal["off", "keep", "refuse"]
Target: TypeAlias = Literal["auto", "unit", "init", "equilibrium"]

KNOWN_STATES = (SGD, Adam)
"""Optimizers whose states can be rescaled."""


class StepSettings(NamedTuple):
    """Settings for the length of a step.

    Attributes:
        params: For which parameters, by ``id``: the hash of a tensor takes ten times as long.
    """

    params: frozenset[int]
    has_decay: bool
    lr_factor: float = 1.0


Choose: TypeAlias = Callable[[], Iterable[StepSettings]]


def attach(optimizer: Optimizer, choose: Choose) -> list[RemovableHandle]:
    """Let every step of an optimizer take these settings; returns what to remove afterwards.

    The groups are divided after the closure, in which Lightning runs the training step and all hooks, and are whole
    again after the step. So schedulers, which keep a list with a value for each group, clipping, other callbacks and
    checkpoints see the groups that the user made.

    Args:
        optimizer: The optimizer.
        choose: Returns the settings for the next step.
    """

    def before_step(
        _: Optimizer, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:  # as with a GradScaler
            divide_groups(optimizer, choose())
            return None

        def closure_then_divide() -> Any:
            merge_groups(optimizer)  # some optimizers call a closure several times
            loss = closure()
            divide_groups(optimizer, choose())
            return loss

        if len(args) > 1:
            return (args[0], closure_then_divide, *args[2:]), kwargs
        return args, {**kwargs, "closure": closure_then_divide}

    def after_step(*_: Any) -> None:
        merge_groups(optimizer)

    return [
        optimizer.register_step_pre_hook(before_step),
        optimizer.register_step_post_hook(after_step),
    ]


def divide_groups(optimizer: Optimizer, settings: Iterable[StepSettings]) -> None:
    """Move parameters with settings of their own into further groups, until :func:`merge_groups`."""
    groups = optimizer.param_groups
    # The first instance of the callback keeps them: a second one finds groups that are divided already.
    _WHOLE.setdefault(optimizer, [group["params"] for group in groups])
    for params, has_decay, lr_factor in settings:
        for group in list(groups):
            if lr_factor == 1.0 and (has_decay or not group.get("weight_decay")):
                continue
            chosen = [param for param in group["params"] if id(param) in params]
            if chosen:
                # The first group stays the same dictionary, because some optimizers keep counts in it.
                group["params"] = [param for param in group["params"] if id(param) not in params]
                own = {"lr": group["lr"] * lr_factor} | ({} if has_decay else {"weight_decay": 0.0})
                groups.append({**group, "params": chosen, **own})


def merge_groups(optimizer: Optimizer) -> None:
    """Undo :func:`divide_groups`; without effect if the groups are whole."""
    whole = _WHOLE.pop(optimizer, None)
    if whole is not None:
        del optimizer.param_groups[len(whole) :]
        for group, params in zip(optimizer.param_groups, whole, strict=True):
            group["params"] = params


class Settings(NamedTuple):
    """What the callback was told about norms and steps; see there."""

    target: float | Target | None
    granularity: Granularity
    momentum: MomentumPolicy
    lr_compensation: bool
    weight_decay: DecayPolicy


class RescaledOptimizer:
    """One optimizer, and those of the normalised layers that it trains.

    Args:
        layers: The layers of the whole module; the caller appends to this list when more are unfrozen.

    Attributes:
        num_steps: Steps so far, without those that a GradScaler skipped.
    """

    def __init__(
        self, optimizer: Optimizer, layers: list[NormalizedLayer], settings: Settings
    ) -> None:
        self.optimizer = optimizer
        self.settings = settings
        self.num_steps = 0
        self.num_since = 0
        self._all_layers = layers
        self._layers: list[NormalizedLayer] = []
        self._cache_key: tuple[int, list[NormalizedLayer]] | None = None
        self._ids: frozenset[int] = frozenset()
        # The power of the norm by which a step turns the weights less.
        self.power = 2 if isinstance(optimizer, (SGD, MaSS)) else 1
        self._handles = [
            *attach(optimizer, self._choose_settings),
            optimizer.register_step_post_hook(lambda *_: self._after_step()),
        ]

    @property
    def layers(self) -> list[NormalizedLayer]:
        """The layers that the optimizer currently trains."""
        num_params = sum(len(group["params"]) for group in self.optimizer.param_groups)
        trainable = [layer for layer in self._all_layers if not layer.is_frozen]
        if (num_params, trainable) != self._cache_key:
            params = set(chain.from_iterable(g["params"] for g in self.optimizer.param_groups))
            self._layers = [layer for layer in trainable if layer.weight in params]
            self._ids = frozenset(chain.from_iterable(map(_ids, self._layers)))
            self._cache_key = num_params, trainable
        return self._layers

    @torch.no_grad()
    def rescale(self) -> bool:
        """Set all norms that are known; return whether there were any."""
        self.num_since = 0
        waiting = [
            (layer, layer.squares)
            for layer in self.layers
            if layer.target is None and layer.squares is not None
        ]
        # A layer without a gradient so far has no equilibrium yet, rather than one at zero.
        have_gradients = to_host([(squares > 0).all() for _, squares in waiting])
        for layer, squares in compress(waiting, have_gradients):
            layer.target = self._equilibrium(layer, squares / layer.num_squares)
        layers = [layer for layer in self.layers if layer.target is not None]
        if not layers:
            return False
        targets = torch.cat([layer.target for layer in layers if layer.target is not None])
        weights = [layer.weight for layer in layers]
        scales = rescale_weights_(weights, targets, self.settings.granularity)
        scale_with_weights_(layers, scales)
        if self.settings.lr_compensation:
            for layer, scale in zip(layers, to_host(scales), strict=True):
                layer.total *= float(scale)
        for layer, scale in zip(layers, scales, strict=True):
            self._update_momentum(layer, scale)
        return True

    def rates(self) -> dict[str, tuple[Tensor, Tensor]]:
        """Return norm and effective learning rate of each layer, by name; with ``filter`` those of a mean filter."""
        layers = self.layers
        if not layers:
            return {}
        norms = weight_norms([layer.weight for layer in layers]).detach()
        found = {}
        for layer, whole in zip(layers, norms.unbind(), strict=True):
            norm = whole
            if self.settings.granularity == "filter":
                norm = whole / len(layer.weight) ** 0.5
            lr = self._group(layer)["lr"] * self._lr_factor(layer)
            found[layer.name] = norm, effective_lr(lr, norm, self.power)
        return found

    def decays(self) -> Iterator[float]:
        """Yield the weight decay of each layer, as the user has set it."""
        for layer in self.layers:
            yield float(self._group(layer).get("weight_decay") or 0.0)

    def release(self) -> None:
        """Detach from the optimizer."""
        merge_groups(self.optimizer)
        for handle in self._handles:
            handle.remove()

    def _choose_settings(self) -> Iterator[StepSettings]:
        has_decay = self.settings.weight_decay == "keep"
        if self.settings.lr_compensation:
            for layer in self.layers:
                yield StepSettings(_ids(layer), has_decay, self._lr_factor(layer))
        elif not has_decay and self.layers:
            yield StepSettings(self._ids, has_decay)

    def _after_step(self) -> None:
        # A GradScaler leaves skipping to fused optimizers, whose hooks run all the same.
        if bool(getattr(self.optimizer, "found_inf", False)):
            return
        self.num_steps += 1
        self.num_since += 1
        if self.settings.target == "equilibrium":
            waiting = [layer for layer in self.layers if layer.target is None]
            self._measure_gradients([each for each in waiting if each.weight.grad is not None])

    @torch.no_grad()
    def _measure_gradients(self, layers: list[NormalizedLayer]) -> None:
        """Add up what the squared gradients would be at norm 1."""
        if not layers:
            return
        granularity = self.settings.granularity
        weights = [layer.weight for layer in layers]
        grads = [weight.grad for weight in weights if weight.grad is not None]
        products = weight_norms(weights, granularity) * weight_norms(grads, granularity)
        for layer, part in zip(
            layers, split_norms(products.square(), weights, granularity), strict=True
        ):
            squares = part.reshape(-1)
            layer.squares = squares if layer.squares is None else layer.squares + squares
            layer.num_squares += 1

    def _equilibrium(self, layer: NormalizedLayer, mean_square: Tensor) -> Tensor:
        group = self._group(layer)
        # A warm-up has lowered `lr` by the time that training starts, and an annealing ends at 0, where no norm is in
        # balance: the rate is the one that the schedule multiplies.
        lr = float(group.get("max_lr", group.get("initial_lr", group["lr"])))
        lr *= 1 - group["dampening"]
        norm = equilibrium_norm(lr, group["weight_decay"], mean_square.sqrt(), group["momentum"])
        return torch.as_tensor(norm)

    def _update_momentum(self, layer: NormalizedLayer, scale: Tensor) -> None:
        """Let the momentum follow a weight that was multiplied by a scale."""
        if self.settings.momentum == "keep":
            return
        for param in layer.params:
            state = self.optimizer.state.get(param, {})
            if self.settings.momentum == "rescale":
                rescale_state_(state, scale)
            else:
                reset_state_(state)

    def _lr_factor(self, layer: NormalizedLayer) -> float:
        return layer.total**self.power

    def _group(self, layer: NormalizedLayer) -> dict[str, Any]:
        for group in self.optimizer.param_groups:
            if any(param is layer.weight for param in group["params"]):
                return group
        raise ValueError(
            f"Expected `{layer.name}` to stay in its optimizer while WeightRescaling runs, but it was removed. Freeze "
            "it with `requires_grad_(False)` instead."
        )


def _ids(layer: NormalizedLayer) -> frozenset[int]:
    return frozenset(map(id, layer.params))
