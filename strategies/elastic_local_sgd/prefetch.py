"""Send the large parts of a training state to a replica that is behind, while the others keep training.

A transfer runs in passes, each in a thread and over a process group of the two replicas. The first pass carries
everything large. The shared weights and the outer optimizer must be exact, so a later pass repeats the fragments that
rounds have changed since. The receiver is admitted when nothing has changed, or when repeating no longer helps.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import torch

from lightning_sgd._tensors.shards import LocalRows
from lightning_sgd.strategies._checkpoints.leaves import Place, map_leaves
from lightning_sgd.strategies._weights.views import is_plain, view_of
from lightning_sgd.strategies.elastic_local_sgd import transfer
from lightning_sgd.strategies.elastic_local_sgd.lighthouse import in_thread
from lightning_sgd.strategies.elastic_local_sgd.link import PIECE_BYTES, Link
from lightning_sgd.strategies.elastic_local_sgd.roster import Stage

if TYPE_CHECKING:
    from torch import Tensor

SOURCE, RECEIVER = 0, 1

WINDOW_BYTES = 16 * PIECE_BYTES
"""What is in flight at once, so that latency does not bound the throughput."""

KEEPALIVE_SECONDS = 0.25

LARGE_BYTES = 2**16
"""Anything up to this size is sent at the admission, where it costs less than the round that waiting would."""


def is_large(tree: Any, known: Iterable[Tensor] = ()) -> bool:
    """Tell whether the tensors in some containers, except ``known`` ones, are worth sending in the background."""
    views = set(map(view_of, known))
    sizes = []

    def count(_: Place, leaf: Any) -> Any:
        if isinstance(leaf, LocalRows):  # its local size would give the ranks different answers
            sizes.append(math.inf)
        elif is_plain(leaf) and view_of(leaf) not in views:
            sizes.append(leaf.numel() * leaf.itemsize)
        return leaf

    map_leaves(count, tree)
    return sum(sizes) > LARGE_BYTES


def _side_stream(tensors: Iterable[Tensor]) -> AbstractContextManager[object]:
    """Return a context in which copies from a GPU wait for the kernels queued so far, and not for later ones."""
    device = next((x.device for x in tensors if x.device.type == "cuda"), None)
    if device is None:
        return nullcontext()
    stream = torch.cuda.Stream(device)
    stream.wait_stream(torch.cuda.current_stream(device))
    return torch.cuda.stream(stream)


class Prefetch:
    """One end of a transfer, on one rank.

    Args:
        name: The same at both ends.
        link: Not shared with the rounds; ``None`` on a rank that has nothing to send or receive.
    """

    def __init__(self, name: str, link: Link | None) -> None:
        self.name = name
        self.link = link
        self._pass: Future[bool] | None = None
        self._is_cancelled = False

    def start(self, connect: Callable[[Link], None], diagnose: Callable[[], None]) -> None:
        """Start a pass. Its thread calls ``connect`` first, and ``diagnose`` if the connection fails."""
        if (link := self.link) is not None:
            wait([self._pass] if self._pass else [])
            self._pass = in_thread(partial(self._run, link, connect, diagnose))

    def _run(
        self, link: Link, connect: Callable[[Link], None], diagnose: Callable[[], None]
    ) -> bool:
        try:
            connect(link)
            for _ in self._steps(link):
                if self._is_cancelled:
                    return False
                if link.error:
                    diagnose()
                    return False
            return True
        finally:
            link.close()

    def _steps(self, link: Link) -> Iterator[None]:
        raise NotImplementedError

    def stage(self) -> Stage:
        """Return how far the transfer is; an error that is not the connection's is raised."""
        if self._pass is not None and not self._pass.done():
            return Stage.RUNNING
        return Stage.COMPLETE if self._pass is None or self._pass.result() else Stage.FAILED

    def cancel(self) -> None:
        """Stop after the current piece."""
        self._is_cancelled = True


class Sender(Prefetch):
    """The source's end.

    Attributes:
        layout: Of the optimizer when the transfer began; the sent state fits no other.
        places: The entries of the state that the first pass has sent.
        changed: The fragments that the receiver lacks.
    """

    def __init__(self, name: str, link: Link | None, layout: object, num_fragments: int) -> None:
        super().__init__(name, link)
        self.layout = layout
        self.changed = set(range(num_fragments))
        self.places: list[Place] | None = None
        self._num_worthwhile = num_fragments + 1
        self._messages: Future[list[Iterator[None]]] = Future()
        self._stream: AbstractContextManager[object] = nullcontext()

    @property
    def needs_snapshot(self) -> bool:
        """Whether a pass has started and waits for :meth:`send`."""
        return not self._messages.done()

    def start(self, connect: Callable[[Link], None], diagnose: Callable[[], None]) -> None:
        """Connect now, while the receiver expects it."""
        self._messages = Future()
        super().start(connect, diagnose)

    def send(
        self, entries: dict[Place, Any], fragments: dict[int, Any], weights: dict[str, Tensor]
    ) -> None:
        """Provide the content of a pass, right after a commit.

        Args:
            entries: Large entries of the state, which are copied, because every step changes them.
            fragments: The shared state. It is not copied: a round that changes it marks it for the next pass.
            weights: Parameters and buffers, of which the frozen ones are sent if they differ.
        """
        if self.places is None:
            self.places = list(entries)
        else:
            self._num_worthwhile = len(self.changed)
        self.changed = set()
        messages = []
        if self.link is not None:
            self._stream = _side_stream(weights.values())
            move = partial(self.link.send_piece, RECEIVER)
            messages = [
                transfer.send(entries, weights, move, WINDOW_BYTES, copy=True),
                transfer.send(fragments, {}, move, WINDOW_BYTES),
                self._send_frozen(self.link, weights),
            ]
        self._messages.set_result(messages)

    def _send_frozen(self, link: Link, weights: dict[str, Tensor]) -> Iterator[None]:
        trainable = {name for name, x in weights.items() if x.requires_grad}
        known = yield from transfer.ask_known(
            weights, trainable, partial(link.receive_piece, RECEIVER)
        )
        frozen = {name: x for name, x in weights.items() if name not in known}
        yield from transfer.send(frozen, {}, partial(link.send_piece, RECEIVER), WINDOW_BYTES)

    def _steps(self, link: Link) -> Iterator[None]:
        is_ready = False
        while not is_ready:  # the round's exchange may take longer than the timeout
            is_ready = bool(wait([self._messages], KEEPALIVE_SECONDS).done)
            link.send_piece(RECEIVER, torch.tensor([int(is_ready)]))
            yield
        messages = self._messages.result()
        with self._stream:
            while messages:  # popped, to free each copy once it is sent
                yield from messages.pop(0)
        link.receive_piece(RECEIVER, torch.empty(1))  # the acknowledgment
        yield

    def stage(self) -> Stage:
        """Return how far the transfer is, and whether another pass would leave less for the admission."""
        if self.needs_snapshot:  # the round has failed
            return Stage.FAILED
        is_worthwhile = 0 < len(self.changed) < self._num_worthwhile
        return min(super().stage(), Stage.OUTDATED if is_worthwhile else Stage.COMPLETE)


class Receiver(Prefetch):
    """The end of the replica that is behind. Nothing is loaded before its admission.

    Attributes:
        entries: Large entries of the state, by place.
        fragments: The shared state, by fragment.
        weights: This rank's parameters and buffers, or the source's where frozen ones differ.
    """

    def __init__(self, name: str, link: Link | None, weights: dict[str, Tensor]) -> None:
        super().__init__(name, link)
        self.entries: dict[Place, Any] = {}
        self.fragments: dict[int, Any] = {}
        self.weights = dict(weights)

    def _steps(self, link: Link) -> Iterator[None]:
        move = partial(link.receive_piece, SOURCE)
        is_ready = torch.tensor([0])
        while not is_ready:
            move(is_ready)
            yield
        self.entries |= yield from transfer.receive(self.weights, move, WINDOW_BYTES)
        self.fragments |= yield from transfer.receive(self.weights, move, WINDOW_BYTES)
        yield from transfer.tell_known(self.weights, partial(link.send_piece, SOURCE))
        self.weights |= yield from transfer.receive(self.weights, move, WINDOW_BYTES)
        link.send_piece(SOURCE, torch.empty(1))
        yield
