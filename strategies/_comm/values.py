"""Broadcast the values that user code shares, such as arrays, namespaces and dates, without running a peer's code."""

from __future__ import annotations

import argparse
import datetime as dt
import io
import pickle  # noqa: TID251  # only writes
from decimal import Decimal
from types import SimpleNamespace
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import jsonargparse
import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor

from lightning_sgd.strategies._comm.objects import (
    MAX_BROADCAST_BYTES,
    UnreadableError,
    allowing,
    broadcast,
    from_bytes,
    is_expanded,
    to_bytes,
)


def _array(content: Tensor, is_scalar: bool) -> Any:
    array = np.load(io.BytesIO(content.numpy().tobytes()), allow_pickle=False)
    return array[()] if is_scalar else array


CLASSES: list[Any] = [
    *(dt.date, dt.time, dt.datetime, dt.timedelta, dt.timezone),
    *(argparse.Namespace, jsonargparse.Namespace, SimpleNamespace, ZoneInfo, Decimal, UUID, _array),
]
"""What is read beside tensors, paths and plain containers. Building these runs no code that the sender chooses."""


class _Pickler(pickle.Pickler):
    def reducer_override(self, thing: Any) -> Any:
        if is_expanded(thing):
            return thing.clone().__reduce_ex__(2)
        if isinstance(thing, ZoneInfo):
            return ZoneInfo, (thing.key,)
        if type(thing) is np.ndarray or isinstance(thing, np.generic):
            # NumPy's own pickle calls functions that build arrays of pointers from any bytes.
            np.save(buffer := io.BytesIO(), thing, allow_pickle=False)
            content = torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)
            return _array, (content, isinstance(thing, np.generic))
        return NotImplemented


def _write(message: list[Any]) -> Tensor:
    """Serialize a message, or put in its place why the other ranks would reject it."""
    try:
        content = to_bytes(message, pickle_module=SimpleNamespace(Pickler=_Pickler, __name__=""))
        if dist.get_world_size() > 1:
            from_bytes(content, MAX_BROADCAST_BYTES)
    except Exception as error:  # whatever the object's own methods raise
        message[:] = [str(error) or type(error).__name__, None]
        return to_bytes(message)
    return content


def broadcast_value(thing: Any, source: int, device: torch.device) -> Any:
    """Send a value from one rank to all. If it cannot be sent safely, all of them raise."""
    with allowing(CLASSES):
        problem, value = broadcast(["", thing], source, device, write=_write)
    if problem:
        raise UnreadableError(
            "Expected the object of `strategy.broadcast` to consist of tensors, NumPy arrays, numbers, strings, paths, "
            f"dates, namespaces and plain containers, but on rank {source}, {problem}. Ranks do not unpickle what a "
            "peer sends. Send its contents, such as `vars(obj)`, or allow its class with "
            "`torch.serialization.add_safe_globals` on all ranks."
        )
    return value
