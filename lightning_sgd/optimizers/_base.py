"""Optimizer base class: the loop over parameter groups, validation, kernel selection and state loading."""

from __future__ import annotations

import warnings
from abc import abstractmethod
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any, ClassVar, NamedTuple, TypeAlias, overload

import torch
from torch import Tensor
from torch.optim.optimizer import Optimizer, ParamsT, StateDict

from lightning_sgd._inputs.arguments import plain_data, plain_group
from lightning_sgd._inputs.spelling import suggestion
from lightning_sgd._inputs.validation import (
    Words,
    expect,
    expect_switch,
    is_finite_at_least,
    warn_at_user_line,
    warn_no_effect,
)
from lightning_sgd.optimizers._foreign_states import Relative, translate
from lightning_sgd.optimizers._shards import placed_like
from lightning_sgd.optimizers.frozen import drop_stale_gradients, note_applied_gradients
from lightning_sgd.optimizers.tensors import TensorType, refuse_complex, refuse_sparse

ParamGroup: TypeAlias = dict[str, Any]

_KEYS_OF_SCHEDULERS = frozenset({"initial_lr", "max_momentum", "base_momentum"})
"""Keys that torch's schedulers add to groups and that could be mistaken for misspelled settings."""
Step: TypeAlias = Callable[..., None]


class Kernels(NamedTuple):
    """One update rule in three implementations, and the probe of the fused one.

    Attributes:
        fused: By a private kernel of torch.
        works: Whether the fused kernel gives correct results for a device type and dtype.
    """

    for_loop: Step
    foreach: Step
    fused: Step
    works: Callable[[str, torch.dtype], bool]


class GroupwiseOptimizer(Optimizer):
    """An optimizer that updates one parameter group at a time. Groups may override any constructor argument.

    Subclasses implement :meth:`step_group` and :meth:`check_group`.
    """

    state_names: ClassVar[tuple[str, ...]]
    """Keys of the state tensors that have the shape of their parameter."""
    marks: ClassVar[frozenset[str]]
    """Settings that distinguish this optimizer's parameter groups from those of other optimizers."""
    _relative: ClassVar[Relative | None] = None
    """The torch optimizer whose state is compatible."""
    switches: ClassVar[tuple[str, ...]] = ("maximize",)
    """The boolean settings."""
    works_on_slices: ClassVar[bool] = False
    """Whether the update can run on shards, needing only sums over the full tensors."""
    suggested_lr: ClassVar[str]
    """Suggestion shown when ``lr`` is invalid."""
    # Of the class: torch pickles no attributes of an optimizer but its groups and states.
    _warned: frozenset[str] = frozenset()

    def __init__(self, params: ParamsT, defaults: ParamGroup) -> None:
        super().__init__(plain_data(params), plain_group(defaults))

    @abstractmethod
    def step_group(self, group: ParamGroup) -> None:
        """Update one parameter group."""

    def measure_gradients(self) -> None:
        """Compute the gradient statistics that the step needs, in one collective for all groups. No-op by default."""

    def check_group(self, group: ParamGroup) -> None:
        """Validate the settings that all optimizers share."""
        lr = group["lr"]
        decay = group["weight_decay"]
        if isinstance(lr, Tensor):
            one = lr.numel() == 1
            expect(one, "lr", "a tensor of one element", lr.shape, "Use one lr per group.")
            # A tensor without content has no value that could be wrong.
            lr = 0.0 if lr.is_meta else lr.item()
        expect(is_finite_at_least(lr, 0), "lr", "a number ≥ 0", lr, self.suggested_lr)
        for name in self.switches:
            expect_switch(group[name], name)
        for name in ("foreach", "fused"):
            expect_switch(group[name], name, may_be_none=True)
        no_decay = "Use 0 to disable it."
        expect(is_finite_at_least(decay, 0), "weight_decay", "a number ≥ 0", decay, no_decay)
        expect(
            not (group["foreach"] and group["fused"]),
            "foreach",
            "None or False with `fused=True`",
            True,
            "Set at most one of them.",
        )

    def add_param_group(self, param_group: ParamGroup) -> None:
        """Add a parameter group, which may override any constructor argument."""
        # Checked before torch appends the group: an error leaves the optimizer as it was.
        group = self.complete_group(plain_group(param_group))
        self._warn_of_misspelling(group)
        self.check_group({**self.defaults, **group})
        super().add_param_group(group)
        try:
            # Parameters may come as a generator, which only torch may read; so they are checked after, and taken out
            # again.
            self.check_params(self.param_groups[-1]["params"])
        except ValueError:
            del self.param_groups[-1]
            raise

    def complete_group(self, group: ParamGroup) -> ParamGroup:
        """Resolve alternative settings before a new group is validated."""
        return group

    def _warn_of_misspelling(self, group: ParamGroup) -> None:
        """Warn about unknown keys that resemble a setting. Other unknown keys belong to the user."""
        for key in group.keys() - self.defaults.keys() - _KEYS_OF_SCHEDULERS:
            if remedy := suggestion(key, self.defaults, 0.8):
                warn_no_effect(
                    f"`{key}` in a parameter group has no effect: {type(self).__name__} has no such setting. {remedy}"
                )

    def check_params(self, params: list[Tensor]) -> None:
        """Raise if a parameter is not supported by the update rule."""
        refuse_complex(params, type(self).__name__)

    @overload
    def step(self, closure: None = None) -> None: ...
    @overload
    def step(self, closure: Callable[[], float]) -> float: ...

    def step(self, closure: Callable[[], float] | None = None) -> float | None:
        """Perform a single optimization step.

        Args:
            closure: Re-evaluates the model and returns the loss; called once, before gradients are read.
        """
        loss = None
        if closure is not None:
            # As in torch's optimizers: the caller may have switched gradients off around the step.
            with torch.enable_grad():
                loss = closure()
        drop_stale_gradients(self)
        # All groups are asked before any is changed: who catches the error has the parameters of before.
        for group in self.param_groups:
            refuse_sparse(group["params"], type(self).__name__)
        self.measure_gradients()
        for group in self.param_groups:
            # Decided by group, because `differentiable` is a setting of a group like any other.
            with torch.set_grad_enabled(group.get("differentiable", False)):
                self.step_group(group)
        note_applied_gradients(self)
        return loss

    def select_kernel(
        self, kernels: Kernels, group: ParamGroup, kind: TensorType, obstacle: str | None = None
    ) -> Step:
        """Return the fastest permitted implementation that works, and warn if it is not the requested one.

        Args:
            group: Its ``foreach``, ``fused`` and ``differentiable`` settings restrict the choice.
            obstacle: Why these settings rule the fused kernel out.
        """
        foreach = group["foreach"]
        fused = group["fused"]
        # The rule of torch's optimizers, too: a differentiable step goes tensor by tensor.
        if group.get("differentiable") or (foreach is False and not fused):
            return kernels.for_loop
        if foreach or fused is False:
            return kernels.foreach
        if obstacle is None and not kind.aligned:
            # A fused kernel would not fail here: it would silently combine elements of different places.
            obstacle = "available for mismatched strides"
        if obstacle is None and kind.grad_dtype != kind.dtype:
            obstacle = f"available for {kind.grad_dtype} gradients"
        device_type = kind.device.type
        # A tensor without content cannot be compared with a known result.
        if obstacle is None and device_type != "meta" and kernels.works(device_type, kind.dtype):
            return kernels.fused
        # A warning would end the graph of a compiled step.
        if fused and not torch.compiler.is_compiling():
            self._warn_once(
                f"`fused=True` has no effect for some {kind.dtype} tensors on {device_type}: torch's kernel is "
                f"not {obstacle or 'available'}. Falling back to `foreach`."
            )
        return kernels.foreach

    def _warn_once(self, message: str) -> None:
        """Warn once per optimizer rather than once per process."""
        if message not in self._warned:
            self._warned |= {message}
            warn_no_effect(message)

    def load_state_dict(self, state_dict: StateDict) -> None:
        """Load the optimizer state, without modifying or aliasing ``state_dict``.

        Settings missing from the state keep their constructor values. If the state comes from a different optimizer,
        the compatible entries are loaded and a warning lists the rest.

        Raises:
            ValueError: If a state does not have the shape of its parameter, or a setting is out of range.
        """
        loaded: StateDict = {}
        remarks: list[str] = []
        # torch replaces the list of groups and leaves the old ones, which still hold the constructor's values.
        own = self.param_groups

        def prepare(_: Optimizer, given: StateDict) -> StateDict:
            loaded.update(self._prepare_loading(given, remarks))
            return loaded

        def finish(_: Optimizer) -> None:
            self.finish_loading(loaded)
            self._complete_groups(own, remarks)

        # As hooks of torch, between those of the user: what theirs make of the state is checked, and theirs meet an
        # optimizer that is ready to resume.
        hooks = [
            self.register_load_state_dict_pre_hook(prepare),
            self.register_load_state_dict_post_hook(finish, prepend=True),
        ]
        # torch announces another default. Kernels need this cast, and `finish_loading` restores the wider states.
        preserve_dtype = getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)
        try:
            with preserve_dtype(False):
                super().load_state_dict(state_dict)
        finally:
            for hook in hooks:
                hook.remove()
        if remarks:
            warn_at_user_line(" ".join(remarks))

    def finish_loading(self, loaded: StateDict) -> None:  # noqa: ARG002 - subclasses read it
        """Convert the loaded state to the form that ``step`` expects."""
        for param, state in self.state.items():
            if not isinstance(state, dict):
                continue  # torch lets users keep entries of their own beside those of the parameters
            for name, value in list(state.items()):
                if isinstance(value, Tensor):
                    # torch hands over the tensors themselves, and a step would change what the caller holds.
                    state[name] = value.clone(memory_format=torch.preserve_format)
                    if value.ndim and value.shape == param.shape:
                        # It may come from a run with unsharded parameters.
                        state[name] = placed_like(state[name], param)

    def _complete_groups(self, own: list[ParamGroup], remarks: list[str]) -> None:
        lacking: set[str] = set()
        for group, before in zip(self.param_groups, own, strict=True):
            lacking |= before.keys() - group.keys()
            for name in before.keys() - group.keys():
                group[name] = before[name]
        lacking &= self.defaults.keys()
        if lacking:
            remarks.append(
                f"The loaded state of {type(self).__name__} has no {', '.join(sorted(lacking))}: keeping the "
                "constructor's values."
            )

    def _prepare_loading(self, given: StateDict, remarks: list[str]) -> StateDict:
        """Translate and validate a state before anything is modified."""
        expect(
            {"state", "param_groups"} <= given.keys(),
            "state_dict",
            "an optimizer state dict with `state` and `param_groups`",
            Words(f"a dictionary with the keys {list(given)}"),
            "A Lightning checkpoint stores it under `optimizer_states`.",
        )
        if not all(self.marks <= group.keys() for group in given["param_groups"]):
            given, remark = translate(given, self, self._find_relative(given["param_groups"]))
            remarks.append(remark)
        self._check_loadable(given)
        return given

    def _find_relative(self, saved_groups: list[ParamGroup]) -> Relative | None:  # noqa: ARG002 - subclasses read it
        """Return the torch optimizer whose state is compatible under the saved settings, if any."""
        return self._relative

    def _check_loadable(self, state_dict: StateDict) -> None:
        name = type(self).__name__
        saved_groups = state_dict["param_groups"]
        # Different numbers of groups or parameters are left to torch, which has its own error for them.
        for index, (group, saved) in enumerate(zip(self.param_groups, saved_groups, strict=False)):
            # A state that lacks nothing was checked when it was written; another optimizer's may hold what is refused
            # here.
            if group.keys() - saved.keys():
                with warnings.catch_warnings():
                    # The same settings have warned when the optimizer was built.
                    warnings.simplefilter("ignore")
                    self.check_group({**group, **saved})
            for param, key in zip(group["params"], saved["params"], strict=False):
                for state_name in self.state_names:
                    value = state_dict["state"].get(key, {}).get(state_name)
                    if isinstance(value, Tensor) and value.shape != param.shape:
                        raise ValueError(
                            f"Expected `{state_name}` in the loaded state of {name} to be of the parameter's "
                            f"shape {tuple(param.shape)}, got {tuple(value.shape)} in group {index}. Pass the "
                            "parameters in the order in which they were saved."
                        )


def lr_on(device: torch.device, lr: float | Tensor) -> float | Tensor:
    """Move a tensor learning rate to a device and make it 0-dimensional, as the kernels require."""
    return lr.to(device).reshape(()) if isinstance(lr, Tensor) else lr


def refuse_capture(name: str) -> None:
    """Raise during CUDA graph capture, which would freeze the step's host-side control flow."""
    if torch.cuda.is_available() and torch.cuda.is_current_stream_capturing():
        raise RuntimeError(
            f"Expected `step` of {name} not to be captured in a CUDA graph, got a capturing stream. "
            "Capture forward and backward only: steps are counted on the host."
        )


def check_betas(betas: Any, remedy: str) -> None:
    """Raise unless these are two decay rates."""
    fits = isinstance(betas, (list, tuple)) and len(betas) == 2
    fits = fits and all(is_finite_at_least(beta, 0) and beta < 1 for beta in betas)
    expect(fits, "betas", "two numbers in [0, 1)", betas, remedy)
