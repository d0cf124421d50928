"""Notice that user code has loaded other weights, as in a rollback, from a few elements of each parameter.

A *reload* is an edit whose result does not depend on the weights before it. There are two kinds of evidence: every
rank is back at weights that it had before, or all ranks have the same new ones. Clamping, pruning, scaling, shifting,
and edits that recur in every step are modifications, which count as part of a round's displacement.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping, Sequence
from itertools import compress
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.nn.parameter import is_lazy

from lightning_sgd._tensors.devices import to_host
from lightning_sgd._tensors.shards import is_sharded, local_part
from lightning_sgd.functional.distributed.flat_buffers import elements, unique
from lightning_sgd.functional.distributed.weight_samples import is_rewritten, is_same
from lightning_sgd.strategies._comm.fingerprints import fingerprint

if TYPE_CHECKING:
    from lightning_sgd.strategies._base.replica import Replica
    from lightning_sgd.strategies._comm.collectives import Collectives
    from lightning_sgd.strategies._comm.roll_call import RollCall

WIDTH = 32
"""Elements that are sampled of each parameter."""

MAX_REMEMBERED, MAX_UNREAD = 2**15, 256
"""Hashes of earlier samples that are kept, and samples that may wait on a device."""

FAR = 10
"""An edit stands out if it is this many times as large as the recent edits, or as a step."""

_SEEN: WeakKeyDictionary[nn.Module, dict[int, None]] = WeakKeyDictionary()
"""The hashes of a module's samples, oldest first; a further ``fit`` may return to those of an earlier one."""


class Sampler:
    """Copies the elements in the middle of each parameter, with one kernel per device and dtype."""

    def __init__(self, params: Sequence[Tensor]) -> None:
        usable = (x for x in params if not is_lazy(x) and x.layout == torch.strided)
        kept = [x for x in usable if (x.is_floating_point() or x.is_complex()) and x.itemsize > 1]
        self.params = sorted(kept, key=lambda x: (x.is_cpu, str(x.dtype)))
        self.lengths = torch.tensor([min(WIDTH, elements(x).numel()) for x in self.params]).long()
        self.eps = torch.tensor([torch.finfo(x.dtype).eps for x in self.params])
        # Short rows repeat their elements, and empty shards point to a final zero.
        lengths = self.lengths[:, None]
        columns = lengths.cumsum(0) - lengths + torch.arange(WIDTH) % lengths.clamp(min=1)
        self._columns = columns.where(lengths > 0, lengths.sum())
        self.release()

    def release(self) -> None:
        """Drop the views of the parameters until the next sample."""
        self._addresses: list[int] = []
        self._views: list[list[Tensor]] = []

    def take(self) -> tuple[list[Tensor], object]:
        """Return a sample on the devices, and a stamp that changes with any write but one through ``.data``."""
        with torch.no_grad():
            addresses = [local_part(x).data_ptr() for x in self.params]
        if addresses != self._addresses:
            self._addresses, self._views = addresses, []
            for x in map(elements, self.params):
                length = min(WIDTH, x.numel())
                start = int(x.storage_offset()) + (x.numel() - length) // 2 * all(x.stride())
                last = self._views[-1][0] if self._views else None
                if last is None or (last.device, last.dtype) != (x.device, x.dtype):
                    self._views.append([])
                self._views[-1].append(x.detach().as_strided((length,), (1,), start))
        return list(map(torch.cat, self._views)), (addresses, [x._version for x in self.params])

    def read(self, samples: Sequence[list[Tensor]]) -> list[Tensor]:
        """Return each sample as a matrix on the CPU, with one row per parameter."""
        parts = iter(to_host([part for sample in samples for part in sample]))
        zero = torch.zeros(1, dtype=torch.float64, device="cpu")
        joined = [torch.cat([*(next(parts, zero) for _ in sample), zero]) for sample in samples]
        return [each[self._columns] + 0.0 for each in joined]  # −0 must have the hash of 0


class Edit(NamedTuple):
    """An edit that may be a reload. The lists have one entry per sampled parameter.

    Attributes:
        is_certain: Whether it is one without a comparison of the ranks: this one had these weights before, or has
            moved by far more than the steps of a round.
        is_far: Whether it is much larger than a step.
    """

    changed: list[bool]
    rewritten: list[bool]
    hashes: list[int]
    is_certain: bool
    is_far: bool = False


class ReloadWatch:
    """Samples the weights after each optimizer step and before the next one, and compares the two.

    On a device, the samples are read only if the version counters show a write, or when :meth:`take` must wait.

    Args:
        exchange: Connects the ranks that decide together; ``None`` if this one decides alone.
        can_compare: Whether these are all that train. If not, unknown weights must be far from the present ones.
    """

    def __init__(
        self,
        module: nn.Module,
        replicas: Sequence[Replica],
        exchange: Collectives | None,
        roll_call: RollCall | None,
        *,
        can_compare: bool,
    ) -> None:
        self._module, self._replicas, self._can_compare = module, replicas, can_compare
        self._exchange, self._roll_call = exchange, roll_call
        self._seen = _SEEN.setdefault(module, {})
        self._made: Sampler | None = None
        self._stamp: object = None
        self._was_written = self._is_written = False  # before the last step, and since
        self._unread: list[tuple[bool, list[Tensor]]] = []
        self._placed: Tensor | None = None
        self._own: Tensor | None = None  # the last sample before the common model was placed
        self._last: Tensor | None = None
        self._edit: Edit | None = None
        self._step_size = math.inf
        self._recent: deque[float] = deque()  # sizes of the edits after each of the last steps
        self._previous: int | None = None  # hash of the sample before the last step
        self._fresh: list[int] = []  # that of the sample after it, and those that are new since
        self._has_moved = False  # whether an earlier one of these was different
        self._is_replay = (
            False  # whether the last step has repeated an earlier one, as a clamp after it will
        )
        self.load_state_dict({})
        for replica in replicas:
            replica.on_change.append(self._follow)

    @property
    def _sampler(self) -> Sampler:
        if self._made is None:  # not before lazy modules have run
            # FSDP2 may be showing gathered copies in place of the shards that the optimizers hold.
            held = [x for replica in self._replicas for x in replica.listed]
            others = [] if any(map(is_sharded, held)) else self._module.parameters()
            self._made = Sampler(unique([*others, *held]))
        return self._made

    def _follow(self, replica: Replica, _: list[Tensor]) -> None:
        if self._made is not None and not set(self._made.params).issuperset(replica.tensors):
            self._made, self._unread, self._last, self._edit = None, [], None, None

    # Training.

    def sample(self, *, has_stepped: bool = False) -> None:
        """Sample this rank's own weights: after a step and its round, or after user code has run."""
        sample, stamp = self._sampler.take()
        self._unread.append((has_stepped, sample))
        is_written, self._stamp, self._placed = stamp != self._stamp, stamp, None
        # A write in every step must not make the host wait in every step.
        is_new = is_written and not (has_stepped or self._was_written)
        if has_stepped:
            self._was_written, self._is_written = self._is_written, False
        else:
            self._is_written |= is_written
        if is_new or len(self._unread) >= MAX_UNREAD or all(part.is_cpu for part in sample):
            self._read()

    def take(self, *, waits: bool = False) -> list[Tensor]:
        """Return the trainable parameters that all ranks have reloaded since the last call; a collective.

        Args:
            waits: Whether to read the samples that are still on a device. If not, a roll call must follow.
        """
        if waits:
            self._read()
        edit, self._edit = self._edit, None
        return self._agree(edit, is_quiet=not waits)

    def _read(self) -> None:
        unread, self._unread = self._unread, []
        samples = self._sampler.read([sample for _, sample in unread]) if unread else []
        for (has_stepped, _), new in zip(unread, samples, strict=True):
            old, self._last, key = self._last, new, fingerprint([new])
            if old is not None and has_stepped:
                self._step_size = min(_size(old, new) or math.inf, 1.1 * self._step_size)
                self._recent.append(0.0)
            elif old is not None and [key] != self._fresh[:1]:  # else hooks have undone their edits
                edit, size = self._classify(old, new)
                self._edit, self._recent[-1] = edit or self._edit, self._recent[-1] + size
            if has_stepped:
                self._is_replay = key in self._seen and key != self._previous
                self._fresh = [key]
            else:
                self._has_moved |= self._previous not in (None, key)
                self._previous = key
            self._remember(key)

    def _remember(self, key: int) -> None:
        if key not in self._seen and key not in self._fresh:
            self._fresh.append(key)
        self._seen[key] = None
        if len(self._seen) > MAX_REMEMBERED:
            del self._seen[next(iter(self._seen), key)]

    def _classify(self, old: Tensor, new: Tensor) -> tuple[Edit | None, float]:
        """Return the edit between two samples unless it is a modification, and what it adds to the recent ones."""
        if old.equal(new):
            return None, 0.0
        sampler, key = self._sampler, fingerprint([new])
        trained = {x for replica in self._replicas for x in replica.tensors}
        changed = ~is_same(old, new).all(1) & _mask([x in trained for x in sampler.params])
        rewritten = changed & is_rewritten(old, new, sampler.lengths, sampler.eps)
        # A mask, or code that trains only some rows, may undo every step for the whole sample.
        if key == self._previous and not (self._has_moved and rewritten.any()):
            return None, 0.0
        is_known = key in self._seen and key not in self._fresh[1:]
        is_return = is_known and not self._is_replay and bool(changed.any())
        size = 0.0 if is_return else _size(old[rewritten], new[rewritten])
        is_far = size > FAR * self._step_size
        # An edit like the recent ones is a habit; one that is far from a step needs two of them for that.
        if not is_return and size <= FAR * sorted([0.0, *self._recent])[-1 - is_far]:
            return None, size
        if not is_return:  # a clamp beside the reload stays a modification
            changed &= 2 * is_same(old, new).sum(1) < WIDTH
        hashes = [fingerprint([row]) for row in new]
        is_certain = is_return or size > FAR**2 * self._step_size
        return Edit(changed.tolist(), rewritten.tolist(), hashes, is_certain, is_far), size

    def _agree(self, edit: Edit | None, *, is_quiet: bool = False) -> list[Tensor]:
        exchange, roll_call, step = self._exchange, self._roll_call, self._replicas[0].num_steps
        if edit is None or not (edit.is_certain or edit.is_far or self._can_compare):
            if roll_call is not None:
                roll_call.pass_step(is_quiet=is_quiet)
            return []
        if roll_call is not None and roll_call.find_absent():
            return []  # what only some ranks do stays with them, as under DDP
        count = len(edit.changed)
        flags = [*edit.changed, *edit.rewritten, *[False] * count, not edit.is_certain]
        if exchange is not None:
            flags[2 * count : -1] = [not x for x in exchange.peers.equal(edit.hashes, step)]
            flags = exchange.wait_any(exchange.start_any(flags, step))
        changed, rewritten, differs = _mask(flags[:-1]).view(3, count)
        if flags[-1]:
            changed = changed & ~differs & (rewritten & ~differs).any()
        trained = list(dict.fromkeys(x for replica in self._replicas for x in replica.tensors))
        found = set(compress(self._sampler.params, changed.tolist()))
        # The sample of an embedding may miss all rows that have changed.
        return trained if 2 * len(found) > len(trained) else [x for x in trained if x in found]

    # Validation and checkpoints. None of these changes what `take` returns, since hooks may undo their edit.

    def peek(self) -> list[Tensor]:
        """Return what :meth:`take` would for the present weights; a collective."""
        now = self._now()
        edit = None if self._last is None else self._classify(self._last, now)[0]
        return self._agree(self._edit or edit)

    def note_common(self) -> None:
        """Sample the common model, which has been put in place."""
        self._placed, self._own = self._now(), self._last
        self._remember(fingerprint([self._placed]))

    def over_common(self, *, keeps_edits: bool) -> list[Tensor]:
        """Return the parameters that hooks on all ranks have loaded over the common model; a collective.

        Args:
            keeps_edits: Whether the other edits will be added to this rank's own weights, where they are no news.
        """
        if self._placed is None:
            return self._agree(None)
        now = self._now()
        found = self._agree(self._classify(self._placed, now)[0])
        if self._own is not None:
            loaded = set(found)
            is_added = [keeps_edits and x not in loaded for x in self._sampler.params]
            self._last = self._own + (now - self._placed).nan_to_num() * _mask(is_added)[:, None]
        return found

    def keep_common(self) -> None:
        """Note that the common model stays in place for good, which is no edit."""
        self._last = self._last if self._placed is None else self._placed

    def release(self) -> None:
        """Let go of the ranks, and of the views, which would keep the memory of the weights on a device."""
        self._exchange = self._roll_call = None
        if self._made is not None:
            self._made.release()

    def _now(self) -> Tensor:
        self._read()
        return self._sampler.read([self._sampler.take()[0]])[0]

    def state_dict(self) -> dict[str, Any]:
        """Return the last sample, the hashes of earlier ones, and an edit that no step has taken yet."""
        self._read()
        return {
            "last": self._last,
            "seen": torch.tensor(list(self._seen), dtype=torch.int64, device="cpu"),
            "sizes": [self._step_size, *self._recent],
            "previous": [self._previous, self._has_moved, self._is_replay],
            "fresh": list(self._fresh),
            "edit": self._edit and list(self._edit),
        }

    def load_state_dict(self, state: Mapping[str, Any], edited: Sequence[Tensor] = ()) -> None:
        """Restore :meth:`state_dict`, which may be empty.

        Args:
            edited: Parameters whose entries in the checkpoint have been edited.
        """
        self._unread, self._stamp, self._was_written = [], None, False
        self._last = state.get("last")
        if state:
            self._seen = _SEEN[self._module] = dict.fromkeys(state["seen"].tolist())
        self._step_size, *recent = state.get("sizes", [math.inf, 0.0])
        self._recent = deque(recent, maxlen=4)
        self._previous, self._has_moved, self._is_replay = state.get(
            "previous", (None, False, False)
        )
        self._fresh = list(state.get("fresh", ()))
        self._edit = Edit(*state["edit"]) if state.get("edit") else None
        if self._last is not None and len(self._last) != len(self._sampler.params):
            self._last = self._edit = None
        if not edited:
            return
        wanted = set(edited)
        changed = _mask([x in wanted for x in self._sampler.params])
        if self._last is not None:  # a hook may only have put the trained weights back in place
            changed &= ~is_same(self._last, self._now()).all(1)
        if changed.any():
            self._last, flags = self._now(), changed.tolist()
            self._edit = Edit(flags, flags, [0] * len(flags), is_certain=True)


def _mask(flags: Sequence[bool]) -> Tensor:
    return torch.tensor(flags, dtype=torch.bool, device="cpu")


def _size(old: Tensor, new: Tensor) -> float:
    """Return the mean distance of the elements that have changed."""
    distances = (new - old)[~is_same(old, new)].abs().nan_to_num(1e300, 1e300)
    return float(distances.sum()) / max(len(distances), 1)
