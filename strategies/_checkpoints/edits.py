"""Find what a user has edited in the ordinary entries of a checkpoint file, and give it to every rank."""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Number
from typing import Any

import torch
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd._tensors.shards import local_part
from lightning_sgd.strategies._checkpoints.contents import KEY, Checkpoint
from lightning_sgd.strategies._comm.fingerprints import checksum, short_hash
from lightning_sgd.strategies._weights.views import is_plain

EDITABLE = ("state_dict", "optimizer_states", "lr_schedulers")


def with_digests(checkpoint: Checkpoint) -> Checkpoint:
    """Add a hash of each leaf of the entries that users edit, if the checkpoint has parts for the ranks."""
    if KEY not in checkpoint:
        return checkpoint
    return {**checkpoint, KEY: {**checkpoint[KEY], "digests": digests(_editable(checkpoint))}}


def with_edits(saved: Checkpoint, mine: Checkpoint) -> tuple[Checkpoint, set[str]]:
    """Apply the edits of a saved checkpoint to one that was derived from it, and name the edited weights."""
    if (before := saved.get(KEY, {}).get("digests")) is None:
        return mine, set()
    theirs = _editable(saved)
    now = digests(theirs)
    rest = {key: value for key, value in mine.items() if key not in EDITABLE}
    merged = _merge(before, now, theirs, _editable(mine))
    names = set()
    old, new = before.get("state_dict", {}), now.get("state_dict", {})
    for name, source in sources(old, theirs.get("state_dict", {}) if old != new else {}).items():
        if source is None:
            names.add(name)
        elif source in mine["state_dict"]:
            merged["state_dict"][name] = mine["state_dict"][source]
    return rest | merged, names


def sources(before: Mapping[str, Any], state: Mapping[str, Any]) -> dict[str, str | None]:
    """Find for each tensor the earlier entry with its values, though renamed, copied or widened; ``None`` if edited.

    Args:
        before: The :func:`digests` of the earlier entries.
    """
    now = {k: _equivalents(x, before.get(k)) for k, x in state.items() if isinstance(x, Tensor)}
    # An entry that is still in its place has been assigned to another, not renamed.
    moved = {name: x for name, x in before.items() if x not in now.get(name, ())}
    found: dict[str, str | None] = {}
    for name, equal in now.items():
        source = next((key for key, x in moved.items() if x in equal), None)
        found[name] = name if before.get(name) in equal else source
        moved.pop(found[name] or "", None)
    return found


def _equivalents(tensor: Tensor, expected: object) -> list[int]:
    """Return the digests of a tensor and, unless it is as expected, of its lossless casts to narrower dtypes."""
    x = local_part(tensor)
    dtypes = (torch.float32, torch.float16, torch.bfloat16)
    own = digests(x)
    is_wide = own != expected and _is_readable(x) and is_plain(x) and x.is_floating_point()
    narrowed = (x.to(dtype) for dtype in dtypes if is_wide and dtype.itemsize < x.itemsize)
    return [own, *(digests(each) for each in narrowed if each.to(x.dtype).equal(x))]


def _is_readable(x: Any) -> bool:
    is_tensor = type(x) in (Tensor, nn.Parameter)
    return is_tensor and not (x.is_meta or x.is_quantized or x.is_nested or x.is_mkldnn)


def warn_of_unknown_edits(saved: Checkpoint) -> None:
    """Warn if a checkpoint that may have been edited has parts for the ranks, but no hashes."""
    if KEY in saved and "digests" not in saved[KEY]:
        rank_zero_warn(
            "The checkpoint is from before 0.5.0, and has been saved again with `torch.save`. If you have edited its "
            f"weights, optimizers or schedulers, delete the entry {KEY!r}, or ranks resume from their own copies in it."
        )


def _editable(checkpoint: Checkpoint) -> Checkpoint:
    return {key: checkpoint[key] for key in EDITABLE if key in checkpoint}


def digests(tree: Any) -> Any:
    """Replace each leaf by a hash."""
    if isinstance(tree, Mapping) and all(type(key) in (str, int) for key in tree):
        return {key: digests(value) for key, value in tree.items()}
    if isinstance(tree, (list, tuple)):
        return list(map(digests, tree))
    text = type(tree).__name__  # an edit inside any other object is not seen
    if _is_readable(tree := local_part(tree) if isinstance(tree, Tensor) else tree):
        text = f"{tuple(tree.shape)} {tree.dtype} {checksum(tree)}"
    elif isinstance(tree, (Number, str)):
        text = str(tree)
    return short_hash(text.encode())


def _merge(before: Any, now: Any, theirs: Any, mine: Any) -> Any:
    """Take from ``theirs`` where its digests have changed from ``before`` to ``now``, and the rest from ``mine``."""
    if before == now:
        return mine
    if isinstance(before, dict) and isinstance(now, dict) and isinstance(mine, Mapping) and now:
        merged = {key: value for key, value in mine.items() if key in now or key not in before}
        for key in now:
            if now[key] != before.get(key):
                merged[key] = _merge(before.get(key), now[key], theirs[key], mine.get(key))
        return merged
    are_lists = all(isinstance(each, (list, tuple)) for each in (before, now, mine))
    if are_lists and len(before) == len(now) == len(mine):
        merged_items = list(map(_merge, before, now, theirs, mine))
        return tuple(merged_items) if isinstance(theirs, tuple) else merged_items
    return theirs
