"""Stream a training state to another rank in pieces, without pickles that could run code.

The containers travel in the encoding of ``_comm/objects.py``, and the tensors as raw bytes. The sender copies one piece
at a time. Both sides are generators that yield after each message, so that their caller can check the connection.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Generator, Iterable, Iterator, Mapping
from typing import Any, TypeAlias

import torch
from torch import Tensor

from lightning_sgd._tensors.shards import LocalRows, is_sharded, local_part, with_rows
from lightning_sgd.strategies._checkpoints.leaves import Place, map_leaves
from lightning_sgd.strategies._comm.fingerprints import checksums
from lightning_sgd.strategies._comm.objects import UnreadableError, from_bytes, to_bytes
from lightning_sgd.strategies._weights.views import view_of
from lightning_sgd.strategies.elastic_local_sgd.link import PIECE_BYTES

Move: TypeAlias = Callable[[Tensor], object]
"""Sends a CPU tensor, or fills one."""

MARK = "\0tensor "
"""With an index, it takes the place of a tensor in the containers."""

MAX_HEADER_BYTES = 2**30

LIMIT_FACTOR = 256
"""A state is read up to this multiple of the receiver's model, plus ``LIMIT_BYTES``."""
LIMIT_BYTES = 2**30


def encode(state: Any, known: Mapping[str, Tensor]) -> tuple[Tensor, list[Tensor]]:
    """Split a state into a header of bytes and its tensors; those that share their memory are listed once.

    Args:
        state: Containers of tensors, numbers and texts.
        known: Tensors that the receiver has, which are replaced by their names.
    """
    keys: dict[object, int | str] = {view_of(local_part(x)): name for name, x in known.items()}
    tensors: list[Tensor] = []
    slots: list[dict[str, Any]] = []

    def replace(_: Place, leaf: Any) -> Any:
        rows = (leaf.begin, leaf.total) if isinstance(leaf, LocalRows) else None
        tensor = leaf if rows is None else leaf.local
        if not isinstance(tensor, Tensor) or tensor.layout != torch.strided or tensor.is_quantized:
            return leaf
        local = local_part(tensor.detach())
        if view_of(local) not in keys:
            keys[view_of(local)] = len(tensors)
            tensors.append(local)
        shape = tensor.shape if is_sharded(tensor) else None
        slots.append({"key": keys[view_of(local)], "rows": rows, "sharded": shape})
        return f"{MARK}{len(slots) - 1}"

    skeleton = map_leaves(replace, state)
    # With the order in memory: fused optimizers need states with the strides of their parameters.
    layouts = [(x.shape, x.dim_order(), x.dtype) for x in tensors]
    return to_bytes((skeleton, slots, layouts)), tensors


def tell_known(weights: Mapping[str, Tensor], move: Move) -> Iterator[None]:
    """Send the checksums of the receiver's weights to :func:`ask_known`."""
    move(torch.tensor(checksums(list(weights.values()))))
    yield


def ask_known(
    weights: Mapping[str, Tensor], unneeded: Container[str], move: Move
) -> Generator[None, None, dict[str, Tensor]]:
    """Return the weights that need not be sent: the ``unneeded`` ones, and equal ones such as a pretrained base."""
    received = torch.empty(len(weights), dtype=torch.int64)
    move(received)
    yield
    theirs = dict(zip(weights, received.tolist(), strict=True))
    needed = {name: x for name, x in weights.items() if name not in unneeded}
    mine = dict(zip(needed, checksums(list(needed.values())), strict=True))
    return {name: x for name, x in weights.items() if mine.get(name) in (None, theirs[name])}


def send(
    state: Any,
    known: Mapping[str, Tensor],
    move: Move,
    piece_bytes: int = PIECE_BYTES,
    *,
    copy: bool = False,
) -> Iterator[None]:
    """Encode a state now, and send it to :func:`receive` as the result is iterated.

    Args:
        state: As in :func:`encode`.
        known: As in :func:`encode`.
        move: Sends a tensor.
        piece_bytes: Size of a message, the same at both ends.
        copy: Whether to copy the tensors to host memory now, so that they may change meanwhile.
    """
    header, tensors = encode(state, known)
    if copy:
        tensors = [_bytes(tensor).to("cpu", copy=True) for tensor in tensors]

    def steps() -> Iterator[None]:
        move(torch.tensor([len(header)]))
        yield
        for parts in (*_pieces([header], piece_bytes), *_pieces(tensors, piece_bytes)):
            spans = [_bytes(tensor)[span].cpu() for tensor, span in parts]
            move(spans[0] if len(spans) == 1 else torch.cat(spans))
            yield

    return steps()


def receive(
    own: Mapping[str, Tensor], move: Move, piece_bytes: int = PIECE_BYTES
) -> Generator[None, None, Any]:
    """Receive a state on the CPU.

    Args:
        own: The parameters and buffers of this rank, by name.
        move: Fills a tensor.
        piece_bytes: As in :func:`send`.

    Raises:
        UnreadableError: If the state is damaged, is far larger than the model, or holds an object that could run code.
    """
    length = torch.zeros(1, dtype=torch.int64)
    move(length)
    yield
    _expect_size(int(length), MAX_HEADER_BYTES)
    header = torch.empty(int(length), dtype=torch.uint8)
    yield from _fill([header], move, piece_bytes)
    skeleton, slots, layouts = from_bytes(header, MAX_HEADER_BYTES)
    limit = LIMIT_FACTOR * sum(local_part(x).nbytes for x in own.values()) + LIMIT_BYTES
    _expect_size(sum(shape.numel() * dtype.itemsize for shape, _, dtype in layouts), limit)
    tensors = [torch.empty_permuted(shape, order, dtype=dtype) for shape, order, dtype in layouts]
    yield from _fill(tensors, move, piece_bytes)
    like = next(filter(is_sharded, own.values()), None)

    def restore(_: Place, leaf: Any) -> Any:
        if not (isinstance(leaf, str) and leaf.startswith(MARK)):
            return leaf
        slot = slots[int(leaf.removeprefix(MARK))]
        key = slot["key"]
        tensor = local_part(own[key].detach()) if isinstance(key, str) else tensors[key]
        if slot["sharded"] is not None and like is not None:
            return with_rows(tensor, slot["sharded"], like)
        return tensor if slot["rows"] is None else LocalRows(tensor, *slot["rows"])

    return map_leaves(restore, skeleton)


def _fill(tensors: Iterable[Tensor], move: Move, piece_bytes: int) -> Iterator[None]:
    for parts in _pieces(tensors, piece_bytes):
        places = [_bytes(tensor)[span] for tensor, span in parts]
        sizes = [len(place) for place in places]
        piece = places[0] if len(places) == 1 else torch.empty(sum(sizes), dtype=torch.uint8)
        move(piece)
        yield
        if len(places) > 1:
            for place, content in zip(places, piece.split(sizes), strict=True):
                place.copy_(content)


def _pieces(tensors: Iterable[Tensor], piece_bytes: int) -> Iterator[list[tuple[Tensor, slice]]]:
    """Cut the bytes of consecutive tensors into pieces of equal size."""
    parts: list[tuple[Tensor, slice]] = []
    room = piece_bytes
    for tensor in tensors:
        begin = 0
        while size := min(room, tensor.nbytes - begin):
            parts.append((tensor, slice(begin, begin + size)))
            begin += size
            room -= size
            if not room:
                yield parts
                parts = []
                room = piece_bytes
    if parts:
        yield parts


def _bytes(tensor: Tensor) -> Tensor:
    """View a tensor's bytes in the order of its memory; one with gaps is copied."""
    flat = tensor.permute(tensor.dim_order()).contiguous()
    return flat.as_strided([flat.numel()], [1]).view(torch.uint8)


def _expect_size(size: int, limit: int) -> None:
    if not 0 <= size <= limit:
        raise UnreadableError(f"it has {size} bytes, above the limit of {limit}")
