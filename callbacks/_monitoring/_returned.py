"""Check what the methods of a user's monitor return."""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Real
from typing import Any

from torch import Tensor

from lightning_sgd._inputs.validation import Words, bad_value
from lightning_sgd._run.finding import Finding
from lightning_sgd._tensors.shards import full_tensor


def as_numbers(monitor: object, values: object) -> dict[str, float]:
    """Return the result of ``measure`` with numbers instead of tensors; a collective if one of them is sharded."""
    method = f"{type(monitor).__name__}.measure()"
    if not (isinstance(values, Mapping) and all(isinstance(key, str) for key in values)):
        remedy = "Return the values by name, as in `{'weights/norm': norm}`."
        raise bad_value(method, "a dictionary with strings as keys", values, remedy)
    return {key: _as_number(f"{method}[{key!r}]", value) for key, value in values.items()}


def _as_number(name: str, value: Any) -> float:
    if isinstance(value, (int, float)):
        return value
    if isinstance(value, Real):  # of NumPy
        return float(value)
    if isinstance(value, Tensor) and value.numel() == 1:
        return float(full_tensor(value.detach()))
    if hasattr(value, "shape"):
        value = Words(f"{type(value).__name__} of shape {tuple(value.shape)}")
    remedy = "Reduce it, for example with `.mean()`, or give each element a key of its own."
    raise bad_value(name, "a number, or a tensor with one element", value, remedy)


def expect_findings(monitor: object, findings: object) -> None:
    """Reject a result of ``compute_findings`` that is not a list of findings."""
    if not (isinstance(findings, (list, tuple)) and all(isinstance(x, Finding) for x in findings)):
        method = f"{type(monitor).__name__}.compute_findings()"
        remedy = "Return an empty list if there is nothing to report."
        raise bad_value(method, "a list of `Finding` objects", findings, remedy)
