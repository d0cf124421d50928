"""The format of checkpoints of a training in which every rank has its own model.

The file is an ordinary checkpoint: ``state_dict`` is the mean of the models, the rest is that of rank 0. One more key,
``lightning_sgd``, holds for every rank what it would have written alone, without the frozen parameters and buffers that
all ranks share. A run on as many ranks resumes exactly from these; everything else reads the mean.

Every part holds full tensors. The ranks of a replica refer to the same objects, which ``torch.save`` stores once.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import chain, starmap
from typing import Any, NamedTuple, TypeAlias

import torch
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._run.protocols import LAST_ITERATE
from lightning_sgd.functional.distributed.flat_buffers import unique
from lightning_sgd.strategies._checkpoints.leaves import ALONE, Deferred, Mean, Place, Readers
from lightning_sgd.strategies._comm.collectives import Collectives, Purpose
from lightning_sgd.strategies._weights.hook_edits import combine_
from lightning_sgd.strategies._weights.views import with_copies

KEY = "lightning_sgd"
VERSION = 1
SAME_ON_ALL_RANKS = ("epoch", "global_step", "pytorch-lightning_version")

LINEAR_STATE = {
    *("momentum_buffer", "exp_avg", "exp_avg_sq", "square_avg", "grad_avg", "acc_delta", "sum"),
    *("mu_product", "ax", "eta", "mu", "row_var", "col_var", "variance", "second_moment", "anchor"),
}
"""Entries of torch's and our optimizers that are weighted sums, unlike maxima, eigenbases or quantization scales."""

STATES_OF_RANK_ZERO = (
    "the optimizer states of rank 0, which are not known to be linear and so are not averaged"
)

Checkpoint: TypeAlias = dict[str, Any]


class Layout(NamedTuple):
    """How ranks form replicas. The state of a rank is valid only in the same layout, on as many ranks."""

    ranks_per_replica: int = 1
    is_sharded: bool = False

    def __str__(self) -> str:
        kind = "a sharded" if self.is_sharded else "an unsharded"
        return f"ranks_per_replica={self.ranks_per_replica} and {kind} model"


SINGLE_RANKS = Layout()
"""The layout of a checkpoint that records none."""


def rank_part(checkpoint: Mapping[str, Any], state: Mapping[str, Any]) -> Checkpoint:
    """Return what is stored for one rank."""
    own = {
        key: value
        for key, value in checkpoint.items()
        if key not in SAME_ON_ALL_RANKS and not key.startswith(("hparams", "hyper", "datamodule_"))
    }
    return {**own, KEY: state}


def with_ranks(
    checkpoint: Checkpoint,
    parts: Sequence[Checkpoint],
    num_ranks: int,
    shared: Mapping[str, Any] | None = None,
    layout: Layout = SINGLE_RANKS,
    sharded: Sequence[Place] = (),
) -> Checkpoint:
    """Add the parts of the ranks to the checkpoint of rank 0.

    Args:
        checkpoint: Checkpoint of rank 0, with the mean of the weights.
        parts: Parts in order of rank; only that of the writing rank if others have failed.
        shared: State of the strategy that is the same on all ranks.
        sharded: Places of the tensors that were sharded.
    """
    content = {"version": VERSION, "num_ranks": num_ranks, "ranks": list(parts)}
    if shared:
        content["shared"] = dict(shared)
    if layout != SINGLE_RANKS:
        content |= {"layout": layout._asdict(), "sharded": list(sharded)}
    return {**checkpoint, KEY: content}


def without_common(
    checkpoint: Mapping[str, Any], names: Collection[str], own: Collection[str]
) -> Checkpoint:
    """Remove what is the same on all ranks from a rank's checkpoint, if all ranks have the same weights.

    Args:
        own: Names of those that differ from rank to rank.
    """

    def rest(value: Any) -> Any:
        is_module = isinstance(value, Mapping) and bool(value) and value.keys() <= set(names)
        return {key: value[key] for key in own if key in value} if is_module else value

    return {key: rest(value) for key, value in checkpoint.items() if key != "optimizer_states"}


def mean_over_ranks(
    state: Mapping[str, Any], exchange: Collectives, step: int, copied: Collection[str] = ()
) -> dict[str, Any]:
    """Combine the tensors of a state dictionary over the ranks, which call this together; copy some from rank 0."""
    # Sorted: ModelPruning orders its entries by a set of strings, and so differently in each process.
    names = sorted(name for name, x in state.items() if isinstance(x, Tensor))
    mean = with_copies(dict(state), exchange.differing([state[name] for name in names], step))
    copies = unique([mean[name] for name in names if mean[name] is not state[name]])
    from_first = [mean[name] for name in names if name in copied]
    combine_(exchange, copies, Purpose.CONSENSUS, step, copied=from_first)
    return mean


def refuse_malformed(checkpoint: Mapping[str, Any]) -> None:
    """Raise unless the parts of the ranks, if there are any, are what this version writes."""
    if KEY not in checkpoint:
        return
    content = checkpoint[KEY]
    version = content.get("version") if isinstance(content, Mapping) else None
    remedy = f"Resume with the version that wrote it, or delete the entry {KEY!r}: then all ranks start from the mean."
    if version != VERSION:
        got = "none" if version is None else f"version {version}"
        raise InputError(
            f"Expected `ckpt_path` to be a checkpoint of version {VERSION}, got {got}. {remedy}"
        )
    parts = content.get("ranks")
    if isinstance(parts, (list, tuple)) and parts:
        wrong = [rank for rank, part in enumerate(parts) if not _is_part(part)]
        if not wrong and "num_ranks" in content:
            return
        got = f"one without those of ranks {wrong}"
    else:
        got = "one without any"
    remedy = f"Resume from an earlier one, or delete the entry {KEY!r}: then all ranks start from the mean."
    raise InputError(
        f"Expected `ckpt_path` to be a checkpoint with the states of the ranks, got {got}. {remedy}"
    )


def _is_part(part: object) -> bool:
    state = part.get(KEY) if isinstance(part, Mapping) else None
    return isinstance(state, Mapping) and isinstance(state.get("own", {}), Mapping)


def is_complete(
    checkpoint: Mapping[str, Any],
    num_ranks: int,
    own_keys: Collection[str] = (),
    layout: Layout = SINGLE_RANKS,
) -> bool:
    """Tell whether the checkpoint has a part for each of the ranks of this training, written by the same strategy.

    Args:
        own_keys: What the strategy keeps for each rank.
    """
    if KEY not in checkpoint or layout_of(checkpoint) != layout:
        return False
    content = checkpoint[KEY]
    # Parts of ranks that could not be reached, or were refused, are missing: their number alone says nothing.
    are_all = len(content["ranks"]) == content["num_ranks"] == num_ranks
    return are_all and not _is_of_another_strategy(content["ranks"], own_keys)


def layout_of(checkpoint: Mapping[str, Any]) -> Layout:
    """Return how the ranks that wrote a checkpoint formed replicas."""
    return Layout(**checkpoint[KEY].get("layout", {}))


def _is_of_another_strategy(parts: Sequence[Checkpoint], own_keys: Collection[str]) -> bool:
    return any(set(own_keys) - part.get(KEY, {}).get("own", {}).keys() for part in parts)


def as_trained(checkpoint: Checkpoint) -> Checkpoint:
    """Put the trained weights back into a ``state_dict`` that holds their average over the steps."""
    if KEY not in checkpoint or LAST_ITERATE not in checkpoint:
        return checkpoint
    trained = dict(checkpoint)
    trained["state_dict"] = {**checkpoint["state_dict"], **trained.pop(LAST_ITERATE)}
    return trained


def for_rank(
    checkpoint: Checkpoint,
    rank: int,
    num_ranks: int,
    own_keys: Collection[str] = (),
    layout: Layout = SINGLE_RANKS,
    readers: Readers = ALONE,
) -> Checkpoint:
    """Return the checkpoint from which a rank of this training resumes."""
    if KEY not in checkpoint:
        return checkpoint
    parts = checkpoint[KEY]["ranks"]
    if is_complete(checkpoint, num_ranks, own_keys, layout):
        return _merged(checkpoint, parts[rank])
    if _is_of_another_strategy(parts, own_keys):
        why = "The checkpoint was saved by another strategy"
        state = _shared(parts[0][KEY])
    else:
        why = _describe_difference(checkpoint, num_ranks, layout)
        state = {**_shared(parts[0][KEY]), **_same_on_all(checkpoint)}
    if not can_average_optimizers(checkpoint, readers):
        start = f"the mean of their weights, and {STATES_OF_RANK_ZERO}"
    elif any("optimizer_states" in part for part in parts):
        start = "the mean of their weights and of their optimizer states"
    else:  # all ranks had the same weights and optimizer states
        start = (
            "the shared weights and optimizer states, without its own momentum and random states"
        )
    rank_zero_warn(f"{why}: every rank starts from {start}.")
    return {**mean_model(checkpoint, readers), KEY: state}


def for_evaluation(checkpoint: Checkpoint, readers: Readers = ALONE) -> Checkpoint:
    """Return the mean model, also if the parts of the ranks are malformed; optimizer states are those of rank 0."""
    try:
        refuse_malformed(checkpoint)
    except InputError:
        return {key: value for key, value in checkpoint.items() if key != KEY}
    first = {key: checkpoint[key] for key in checkpoint.keys() & {"optimizer_states"}}
    return mean_model(checkpoint, readers) | first


def sharded_in(checkpoint: Checkpoint) -> Sequence[Place]:
    """Return the places of the tensors that were sharded when the checkpoint was saved."""
    content = checkpoint.get(KEY)
    places: Sequence[Place] = content.get("sharded", ()) if isinstance(content, Mapping) else ()
    return places


def mean_model(checkpoint: Checkpoint, readers: Readers = ALONE) -> Checkpoint:
    """Return an ordinary checkpoint, with the means of what the ranks kept for their own models.

    These are the optimizer states, and the states of callbacks that set ``has_diverged``, as ``TailAveraging`` does.
    """
    mean = {key: value for key, value in checkpoint.items() if key != KEY}
    if KEY not in checkpoint or not checkpoint[KEY]["ranks"]:
        return mean
    all_parts = checkpoint[KEY]["ranks"]
    size = layout_of(checkpoint).ranks_per_replica
    if len(all_parts) <= size:
        readers = ALONE  # of one replica, each reads only its rows
    parts = _parts_to_read(all_parts, size, readers)
    states = [part["optimizer_states"] for part in parts if "optimizer_states" in part]
    if states:
        is_linear = can_average_optimizers(checkpoint, readers)
        mean["optimizer_states"] = mean_of_states(states, readers) if is_linear else states[0]
    for key, state in checkpoint.get("callbacks", {}).items():
        if isinstance(state, Mapping) and state.get("has_diverged") is True:
            states = [part.get("callbacks", {}).get(key, state) for part in parts]
            mean["callbacks"] = {**mean["callbacks"], key: mean_of_states(states, readers)}
    return mean


def _parts_to_read(
    parts: list[Checkpoint], ranks_per_replica: int, readers: Readers
) -> list[Checkpoint]:
    """Return the first part, which all readers get, and then the parts of this reader's replicas."""
    # Counted from the end: of a first replica that was rejected, only rank 0 is there.
    ends = reversed(range(len(parts), 0, -ranks_per_replica))
    replicas = [parts[max(end - ranks_per_replica, 0) : end] for end in ends]
    own = replicas[readers.rank :: readers.num_ranks]
    return [with_all_states(parts[0], parts), *chain.from_iterable(own)]


def with_all_states(checkpoint: Checkpoint, parts: Sequence[Checkpoint]) -> Checkpoint:
    """Add the optimizer state of parameters that only other ranks have used, from the first one that has it."""
    if (optimizers := checkpoint.get("optimizer_states")) is None:
        return checkpoint
    for part in {id(part): part for part in parts}.values():
        for index, (ours, theirs) in enumerate(
            zip(optimizers, part.get("optimizer_states", ()), strict=False)
        ):
            known = _states(ours)
            if more := {k: x for k, x in _states(theirs).items() if x and not known.get(k)}:
                filled = {**ours, "state": {**known, **more}}
                optimizers = [*optimizers[:index], filled, *optimizers[index + 1 :]]
    is_same = optimizers is checkpoint["optimizer_states"]
    return checkpoint if is_same else {**checkpoint, "optimizer_states": optimizers}


def _states(optimizer: Any) -> Mapping[Any, Any]:
    states = optimizer.get("state") if isinstance(optimizer, Mapping) else None
    is_by_parameter = isinstance(states, Mapping) and all(
        isinstance(x, Mapping) for x in states.values()
    )
    return states if states and is_by_parameter else {}


def lacks_states(checkpoint: Checkpoint, readers: Readers) -> bool:
    """Tell whether any reader has found optimizer state that rank 0 does not have."""
    parts = checkpoint[KEY]["ranks"] if KEY in checkpoint else []
    lacks = bool(parts) and with_all_states(parts[0], parts) is not parts[0]
    return bool(readers.add_up(torch.tensor([int(lacks)], device="cpu")))


def can_average_optimizers(checkpoint: Checkpoint, readers: Readers = ALONE) -> bool:
    """Tell whether the optimizer states of the replicas, if there are several, are known to be linear."""
    parts = checkpoint[KEY]["ranks"] if KEY in checkpoint else []
    if not parts or len(parts) <= layout_of(checkpoint).ranks_per_replica:
        return True
    distinct = {id(part): part for part in parts}.values()
    optimizers = [each for part in distinct for each in part.get("optimizer_states", ())]
    states = [state for each in optimizers for state in each.get("state", {}).values()]
    is_linear = all(each.keys() <= {"state", "param_groups"} for each in optimizers) and all(
        isinstance(state, Mapping) and all(starmap(_is_linear, state.items())) for state in states
    )
    return not readers.add_up(torch.tensor([int(not is_linear)], device="cpu"))


def _is_linear(key: str, value: Any) -> bool:
    if type(value) is not Tensor and not isinstance(value, Deferred):
        return value is None or isinstance(value, int) or key == "step"
    is_unquantized = value.dtype.is_floating_point and value.dtype.itemsize > 1
    return key == "step" or (key in LINEAR_STATE and is_unquantized)


def _merged(checkpoint: Checkpoint, part: Checkpoint) -> Checkpoint:
    """Replace entries of the common checkpoint by those of a rank."""
    merged = {**checkpoint, **part, KEY: {**part[KEY], **_same_on_all(checkpoint)}}
    for key, value in part.items():
        common = checkpoint.get(key)
        if key != KEY and isinstance(value, Mapping) and isinstance(common, Mapping):
            merged[key] = {**common, **value}
    return merged


def _same_on_all(checkpoint: Checkpoint) -> Checkpoint:
    return {"shared": checkpoint[KEY]["shared"]} if "shared" in checkpoint[KEY] else {}


def _describe_difference(checkpoint: Checkpoint, num_now: int, layout: Layout) -> str:
    num_parts = len(checkpoint[KEY]["ranks"])
    num_then = checkpoint[KEY]["num_ranks"]
    if num_parts < num_then:
        return f"The checkpoint holds the states of {num_parts} of {num_then} ranks: the others failed or were rejected"
    if num_then == num_now:
        return f"The checkpoint was saved with {layout_of(checkpoint)}, but this run has {layout}"
    return f"The checkpoint was saved on {num_then} ranks, but this run has {num_now}"


def _shared(state: Mapping[str, Any]) -> Checkpoint:
    """Remove from the state of the strategy what belongs to one rank."""
    return {key: value for key, value in state.items() if key not in ("random", "own", "reloads")}


def mean_of_states(states: Sequence[Any], readers: Readers = ALONE) -> Any:
    """Average the floating-point tensors of nested containers of the same structure; the rest is that of the first.

    The means are deferred, so that a rank computes only the rows that it holds.

    Example:
        >>> mean = mean_of_states([{"m": torch.tensor([1.0]), "n": 3}, {"m": torch.tensor([2.0]), "n": 3}])
        >>> mean["m"].read(), mean["n"]
        (tensor([1.5000]), 3)
    """
    first = states[0]
    if isinstance(first, (Tensor, Deferred)):
        return Mean(states, readers) if first.dtype.is_floating_point else first
    if isinstance(first, Mapping):
        return {
            key: mean_of_states([state[key] for state in states if key in state], readers)
            for key in first
        }
    if isinstance(first, (list, tuple)):
        return type(first)(mean_of_states(each, readers) for each in zip(*states, strict=True))
    return first
