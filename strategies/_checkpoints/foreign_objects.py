"""Objects in a rank's part that only an unrestricted unpickler reads, such as a NumPy scalar as the learning rate.

No rank may unpickle what another one wrote. As under DDP, all ranks therefore resume with the objects of rank 0.
"""

from collections import OrderedDict
from contextlib import suppress
from pickle import PicklingError  # noqa: TID251  # only the error
from typing import Any

from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd._inputs.validation import Words, bad_value
from lightning_sgd._tensors.shards import LocalRows, is_sharded
from lightning_sgd.strategies._checkpoints.leaves import Place, completed, map_leaves
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._comm.fingerprints import fingerprint
from lightning_sgd.strategies._comm.objects import UnreadableError, from_bytes, to_bytes

PLACEHOLDER = "lightning_sgd: as on rank 0"
PLAIN = (type(None), bool, int, float, str, Tensor, nn.Parameter, LocalRows)
REMEDY = "Store tensors, numbers or strings instead, or allow the class with `torch.serialization.add_safe_globals`."


def without_objects(part: Any, exchange: Collectives, step: int, *, is_folder: bool) -> Any:
    """Replace the objects that rank 0 has too by placeholders. This is a collective.

    Raises:
        ValueError: If a folder would hold another object. In a file, rank 0 leaves out that part and warns.
    """
    mine: dict[str, int] = {}
    map_leaves(lambda place, leaf: _note(mine, place, leaf), part, is_leaf=_is_opaque)
    if exchange.meet(Purpose.STATE, step, bool(mine))[0] and not mine:
        return part
    texts = exchange.gather_texts("\n".join(f"{hashed} {name}" for name, hashed in mine.items()))
    first, *others = map(_hashes_by_name, texts)
    unshared = []
    differing = []
    for rank, hashes in enumerate(others, 1):
        for name, hashed in hashes.items():
            if name not in first:
                unshared.append(f"{name} on rank {rank}")
            elif hashed != first[name]:
                differing.append(name)
    if is_folder and unshared:
        got = Words(f"an object at {unshared[0]} only")
        raise bad_value("checkpoint", "plain data wherever rank 0 has no object", got, REMEDY)
    if differing:
        rank_zero_warn(
            f"The object at {differing[0]} differs between ranks, but all will resume with that of rank 0. {REMEDY}"
        )
    shared = first.keys() & mine.keys() if exchange.rank else ()
    return map_leaves(
        lambda place, leaf: PLACEHOLDER if repr(place) in shared else leaf, part, is_leaf=_is_opaque
    )


def _hashes_by_name(text: str) -> dict[str, str]:
    lines = (line.partition(" ") for line in text.splitlines())
    return {name: hashed for hashed, _, name in lines}


def with_objects(part: Any, first: Any) -> Any:
    """Replace the placeholders by what the part of rank 0 has in their places."""
    return completed(part, first, PLACEHOLDER)


def _is_opaque(value: Any) -> bool:
    if type(value) in (dict, OrderedDict):
        return not all(type(key) in (str, int) for key in value)
    return type(value) not in (list, tuple)


def _note(hashes: dict[str, int], place: Place, leaf: Any) -> Any:
    if type(leaf) not in PLAIN and not is_sharded(leaf):
        # What cannot be pickled at all raises when it is written.
        with suppress(PicklingError, TypeError, AttributeError):
            content = to_bytes(leaf)
            try:
                from_bytes(content, limit=len(content))
            except UnreadableError:
                hashes[repr(place)] = fingerprint([content])
    return leaf
