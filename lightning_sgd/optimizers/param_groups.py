"""Parameter groups for any optimizer, chosen by the names of the parameters."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeAlias

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase
from torch.optim import Optimizer

from lightning_sgd._inputs.arguments import plain_data, plain_group
from lightning_sgd._inputs.spelling import closest, suggestion
from lightning_sgd._inputs.validation import Words, expect, is_finite_at_least
from lightning_sgd._tensors.shards import refuse_flattened_model

Settings: TypeAlias = Mapping[str, Any]

NORMS = (_NormBase, nn.LayerNorm, nn.GroupNorm, nn.RMSNorm)
WRAPPERS = re.compile(r"\b_(?:orig_mod|checkpoint_wrapped_module|fsdp_wrapped_module)\.")
"""Names that ``torch.compile``, activation checkpointing and FSDP put between those of the model."""


def param_groups(
    module: nn.Module, groups: Sequence[Settings] = (), *, decay_norms_and_biases: bool = True
) -> list[dict[str, Any]]:
    r"""Build parameter groups for any optimizer by matching parameter names.

    A group is written as for ``torch.optim``, with regular expressions in place of the parameters:
    ``{"params": r"^backbone\.", "lr": 1e-4}``. What it does not set comes from the optimizer's arguments.

    * A pattern may match anywhere in a name (``re.search``). Use ``^`` and ``$`` to anchor it.
    * A parameter joins the first group that matches. Unmatched parameters form a final group.
    * A tensor with several names, such as a tied embedding, is matched by any of them and appears only once.

    Args:
        module: The module, usually ``self`` in ``configure_optimizers``.
        groups: The groups. ``params`` is a regular expression or a list of them; every other key is an argument of the
            optimizer. A ``name`` is shown by Lightning's ``LearningRateMonitor``.
        decay_norms_and_biases: If ``False``, set ``weight_decay`` to 0 for biases, normalization layers and all
            other parameters with fewer than two dimensions. Each group is then split in two: first with decay, then
            without.

    Returns:
        The non-empty groups, to pass as an optimizer's first argument.

    Raises:
        ValueError: If an expression matches no parameter, or only parameters of earlier groups.

    Example:
        >>> import torch
        >>> net = nn.ModuleDict({"backbone": nn.Linear(4, 4), "head": nn.Linear(4, 2)})
        >>> groups = param_groups(net, [{"params": "^backbone", "lr": 1e-4}], decay_norms_and_biases=False)
        >>> optimizer = torch.optim.AdamW(groups, lr=1e-3, weight_decay=0.1)
        >>> [(len(group["params"]), group["lr"], group["weight_decay"]) for group in optimizer.param_groups]
        [(1, 0.0001, 0.1), (1, 0.0001, 0), (1, 0.001, 0.1), (1, 0.001, 0)]
    """
    names = _names(module)
    left = dict(names)
    found: list[dict[str, Any]] = []
    for group in plain_data(groups):
        _check_settings(group)
        chosen = _take(group["params"], names, left)
        found.append(plain_group(group) | {"params": chosen})
    found.append({"params": list(left)})
    if not decay_norms_and_biases:
        undecayed = set(_norms_and_biases(module, names))
        found = [part for group in found for part in _split(group, undecayed)]
    return [group for group in found if group["params"]]


def _names(module: nn.Module) -> dict[Tensor, list[str]]:
    """Return every parameter once, in the module's order, with all its names."""
    names: dict[Tensor, list[str]] = {}
    for name, param in module.named_parameters(remove_duplicate=False):
        names.setdefault(param, []).append(WRAPPERS.sub("", name))
    return names


def _take(
    patterns: Any, names: dict[Tensor, list[str]], left: dict[Tensor, list[str]]
) -> list[Tensor]:
    """Remove the parameters that match from those that are left, and return them."""
    chosen: list[Tensor] = []
    for pattern in patterns if isinstance(patterns, (list, tuple)) and patterns else [patterns]:
        matching = [param for param in names if _matches(pattern, names[param])]
        if not matching:
            _refuse_unmatched(pattern, [name for several in names.values() for name in several])
        free = [param for param in matching if param in left]
        expect(
            bool(free) or set(matching) <= set(chosen),
            "params",
            "a pattern for parameters that no earlier group has taken",
            _shown(pattern),
            "A parameter joins the first group that matches: move this group before the more general one.",
        )
        chosen += free
        for param in free:
            del left[param]
    wanted = set(chosen)
    return [param for param in names if param in wanted]


def _matches(pattern: str, names: Sequence[str]) -> bool:
    try:
        return any(re.search(pattern, name) for name in names)
    except (re.error, TypeError) as error:
        expected = "a regular expression, or a list of them"
        expect(False, "params", expected, pattern, f"{str(error).capitalize()}.")
        raise


def _refuse_unmatched(pattern: str, names: Sequence[str]) -> None:
    word = re.sub(r"\\.|[^\w.]", lambda match: "." if match[0] == r"\." else "", pattern)
    # By parts of names, too: a misspelt `bakbone` resembles no whole name.
    parts = {part: name for name in reversed(names) for part in (*_ends(name), name)}
    near = closest(word.strip("."), parts, limit=3)
    nearest = list(dict.fromkeys(parts[part] for part in near)) or names[:3]
    remedy = (
        f"The nearest names are {', '.join(nearest)}."
        if near
        else f"Names are {', '.join(names[:3])}, …"
    )
    expect(False, "params", "a pattern that matches a parameter", _shown(pattern), remedy)


def _shown(pattern: str) -> Words:
    """Quote a pattern as the user wrote it, without Python's doubled backslashes."""
    return Words(f"'{pattern}'")


def _ends(name: str) -> Iterator[str]:
    """Yield the components, prefixes and suffixes of a dotted name."""
    parts = name.split(".")
    yield from parts
    for index in range(1, len(parts)):
        yield ".".join(parts[:index])
        yield ".".join(parts[index:])


def _check_settings(group: Settings) -> None:
    """Reject a group that has no ``params`` or a misspelled optimizer argument.

    torch takes any key, and a misspelt one would change nothing.
    """
    expect(
        isinstance(group, Mapping) and "params" in group,
        "groups",
        "a list of dictionaries, each with `params`",
        group,
        r"Write for example {'params': '\.bias$', 'weight_decay': 0}.",
    )
    for key in ("lr", "weight_decay"):
        # torch checks the optimizer's own, not those of a group.
        value = plain_group(group).get(key, 0.0)
        fits = isinstance(value, Tensor) or is_finite_at_least(value, 0)
        expect(
            fits, key, "a number ≥ 0 in each group", value, "Omit it to use the optimizer's value."
        )
    known = {"params", "name"}.union(*map(_arguments, _family(Optimizer)))
    for key in group.keys() - known:
        remedy = suggestion(key, known, 0.8)
        expect(not remedy, "groups", "settings of an optimizer", Words(f"the key {key!r}"), remedy)


def _arguments(optimizer: type[Optimizer]) -> set[str]:
    return set(inspect.signature(optimizer.__init__).parameters)


def _family(base: type[Optimizer]) -> Iterator[type[Optimizer]]:
    yield base
    for subclass in base.__subclasses__():
        yield from _family(subclass)


def _norms_and_biases(module: nn.Module, names: dict[Tensor, list[str]]) -> Iterator[Tensor]:
    # What is left there has one dimension, whatever it was.
    refuse_flattened_model(module, "`decay_norms_and_biases=False`")
    for owner in module.modules():
        if isinstance(owner, NORMS):
            yield from owner.parameters(recurse=False)
    for param, several in names.items():
        if param.ndim < 2 or several[0].rpartition(".")[2] == "bias":
            yield param


def _split(group: dict[str, Any], undecayed: set[Tensor]) -> Iterator[dict[str, Any]]:
    yield group | {"params": [param for param in group["params"] if param not in undecayed]}
    name = {"name": f"{group['name']}_no_decay"} if "name" in group else {}
    without = [param for param in group["params"] if param in undecayed]
    yield group | name | {"params": without, "weight_decay": 0}
