"""Find what a user has edited in the ordinary entries of a checkpoint file, and give it to every rank."""

from __future__ import annotations

from collections.abc import Mapping
from numbers import Number
from typing import Any

from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd.strategies._base.checkpoints.contents import KEY, Checkpoint
from lightning_sgd.strategies._comm.fingerprints import checksum, short_hash

EDITABLE = ("state_dict", "optimizer_states", "lr_schedulers")


def with_digests(checkpoint: Checkpoint) -> Checkpoint:
    """Add a hash of each leaf of the entries that users edit, if the checkpoint has parts for the ranks."""
    if KEY not in checkpoint:
        return checkpoint
    return {**checkpoint, KEY: {**checkpoint[KEY], "digests": _digests(_editable(checkpoint))}}


def with_edits(saved: Checkpoint, mine: Checkpoint) -> tuple[Checkpoint, set[str]]:
    """Apply the edits of a saved checkpoint to one that was derived from it, and name the edited weights."""
    if (before := saved.get(KEY, {}).get("digests")) is None:
        return mine, set()
    theirs = _editable(saved)
    now = _digests(theirs)
    rest = {key: value for key, value in mine.items() if key not in EDITABLE}
    old, new = before.get("state_dict", {}), now.get("state_dict", {})
    names = {name for name in new if new[name] != old.get(name)} if old != new else set()
    return rest | _merge(before, now, theirs, _editable(mine)), names


def warn_of_unknown_edits(saved: Checkpoint) -> None:
    """Warn if a checkpoint that may have been edited has parts for the ranks, but no hashes."""
    if KEY in saved and "digests" not in saved[KEY]:
        rank_zero_warn(
            "The checkpoint is from before 0.5.0, and has been saved again with `torch.save`. If you have edited its "
            f"weights, optimizers or schedulers, delete the entry {KEY!r}, or ranks resume from their own copies in it."
        )


def _editable(checkpoint: Checkpoint) -> Checkpoint:
    return {key: checkpoint[key] for key in EDITABLE if key in checkpoint}


def _digests(tree: Any) -> Any:
    if isinstance(tree, Mapping) and all(type(key) in (str, int) for key in tree):
        return {key: _digests(value) for key, value in tree.items()}
    if isinstance(tree, (list, tuple)):
        return list(map(_digests, tree))
    text = type(tree).__name__  # an edit inside any other object is not seen
    if type(tree) in (Tensor, nn.Parameter) and not (tree.is_meta or tree.is_quantized):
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
