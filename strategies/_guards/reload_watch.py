"""Collect the evidence of a load, and let the ranks agree on it.

To notice a rollback, each step samples the weights that the optimizer steps from, after ``on_before_optimizer_step``;
validations and checkpoints sample theirs too. A sample has 32 elements and a checksum of one line of each parameter
that is or was trainable, and the last 32,768 hashes are kept. Restoring the previous step's weights counts as a
rollback, unless a gradient was taken in between, as in extragradient. Replicas that return to their own snapshots start
the next round from their mean, and elastic ones from the state of one of them.

On a GPU, the host does not wait for each sample. A rollback through ``.data``, or by hand beside a hook that writes
weights in every step, is noticed before the next round, which then starts anew from the mean of the ranks.
``byzantine`` and ``stochastic_sign`` notice it within 128 steps.

A load can be missed. If the shared weights have four times the norm of a replica's, or the displacement is not finite,
a compressed round is repeated exactly and drops its error feedback. This does not undo outer momentum, and does not
apply to the anchor of Overlap-Local-SGD.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial, reduce
from itertools import chain, compress, islice
from operator import xor
from typing import Any, Literal
from weakref import WeakKeyDictionary

import torch
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._tensors.devices import to_host
from lightning_sgd._tensors.shards import is_sharded
from lightning_sgd.functional.distributed.flat_buffers import same_tensors, unique
from lightning_sgd.functional.layers import is_scripted
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.fingerprints import fingerprint
from lightning_sgd.strategies._comm.roll_call import RollCall
from lightning_sgd.strategies._guards.reload_history import History, LineChecksums, Sample, Sampler
from lightning_sgd.strategies._weights.parameters import OptimizerParameters

MAX_UNREAD = 128
"""Steps whose samples may wait on a device."""

_EARLIER: WeakKeyDictionary[nn.Module, dict[str, Any]] = WeakKeyDictionary()
"""The hashes of each module's last run, since a further ``fit`` may return to its weights."""


class _Hook(partial[None]):
    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copy of the module a built-in that does nothing, so that it loads without this package."""
        return getattr, ("", "format")


class ReloadWatch:
    """Samples the weights from which each step starts, and listens to ``load_state_dict``.

    Samples are read before a round, or after a write: version counters show it, and on the CPU a checksum too.

    Args:
        exchange: Connects the ranks that decide together; ``None`` if this one decides alone.
        warns_after: Steps after which a load that cannot be told from an edit would do harm.

    Attributes:
        marked: The parameters that the user has declared as loaded, or edited in a checkpoint.
    """

    marked: list[Tensor]
    _witness: list[Tensor]  # the one parameter of which `_trace` has checksums
    _trace: list[Tensor]
    _samplers: list[Sampler]
    _unread: list[tuple[list[Sample], list[Tensor], bool]]
    _stamp: object

    def __init__(
        self,
        module: nn.Module,
        replicas: Sequence[OptimizerParameters],
        exchange: Collectives | None = None,
        roll_call: RollCall | None = None,
        *,
        warns_after: float = math.inf,
    ) -> None:
        self._module = module
        self._replicas = replicas
        self._warns_after = warns_after
        self._exchange = exchange
        self._roll_call = roll_call
        self._is_alone = exchange is None or exchange.peers.num_ranks == 1
        self._removers: list[Callable[[], None]] = []
        self._checksums = LineChecksums()
        self._was_written = False
        self._had_load = False
        self._is_new_batch = False
        self.load_state_dict(_EARLIER.get(module, {}))
        for replica in replicas:
            replica.on_change.append(self._follow)

    @property
    def _trained(self) -> list[Tensor]:
        return unique([x for replica in self._replicas for x in replica.tensors])

    @property
    def _params(self) -> list[Tensor]:
        # FSDP2 may be showing gathered copies in place of the shards that the optimizers hold.
        held = [x for replica in self._replicas for x in replica.listed]
        return unique([*([] if any(map(is_sharded, held)) else self._module.parameters()), *held])

    def _follow(self, *_: object) -> None:
        """Sample the parameters that have become trainable too."""
        known = {x for each in self._samplers for x in each.params}
        trained = set(self._trained)
        new = Sampler(
            x for x in self._params if x not in known and (x.requires_grad or x in trained)
        )
        if new.params or not self._samplers:
            before = self._now()[0] if self._samplers else None
            self._samplers.append(new)
            self._history.offset ^= 0 if before is None else before ^ self._now()[0]
        self._listen(self._module.named_modules())

    def _listen(self, modules: Iterable[tuple[str, Any]]) -> None:
        for remove in self._removers:
            remove()
        self._removers = [
            x.register_load_state_dict_pre_hook(_Hook(self._on_load, name)).remove
            for name, x in modules
            if not is_scripted(x)  # which takes no hooks
        ]

    def _on_load(self, path: str, module: nn.Module, state: Any, prefix: str, *_: object) -> None:
        for name, param in module.named_parameters(remove_duplicate=False):
            if param.requires_grad and prefix + name in state:
                self.note("own")
                self._history.loaded.append(f"{path}.{name}".lstrip("."))

    def _versions(self) -> object:
        """Return a stamp that changes with any write but one through ``.data``."""
        versions = [x._version for replica in self._replicas for x in replica.tensors]
        return versions, [each.addresses for each in self._samplers]

    def _traced(self) -> list[Tensor]:
        return [*self._trace, *self._checksums.of(self._witness)]

    def _decode(self, samples: list[Sample], parts: Iterable[Tensor]) -> tuple[int, Tensor]:
        rows = [each.matrix(list(islice(parts, len(each.parts)))) for each in samples]
        return reduce(xor, (fingerprint([x]) for x in rows), self._history.offset), torch.cat(rows)

    def _now(self) -> tuple[int, Tensor]:
        """Return the hash and the rows of a sample of the present weights."""
        self._read()
        samples = [each.take() for each in self._samplers]
        return self._decode(samples, iter(to_host([x for each in samples for x in each.parts])))

    def _read(self) -> None:
        history = self._history
        unread, self._unread = self._unread, []
        flat = (chain(*(x.parts for x in samples), trace) for samples, trace, _ in unread)
        parts = iter(to_host(list(chain(*flat))))
        for samples, trace, is_new_batch in unread:
            key, rows = self._decode(samples, parts)
            history.recent |= {"step": rows, "batch" if is_new_batch else "step": rows}
            history.add_step(key, list(islice(parts, len(trace))), is_new_batch=is_new_batch)

    # Training. What returns parameters is a collective, and returns those that all ranks have loaded.

    def begin_batch(self) -> None:
        """Note at which weights the first batch after a step starts."""
        self._trace[2:] = self._trace[2:3] or self._checksums.of(self._witness)
        self._is_new_batch = True

    def after_backward(self) -> None:
        """Note at which weights the gradient was taken."""
        self._trace[3:] = self._checksums.of(self._witness)

    def before_update(self, replica: OptimizerParameters, *, is_quiet: bool) -> list[Tensor]:
        """Judge the weights from which the optimizer steps; a roll call must follow if it ``is_quiet``."""
        history = self._history
        earlier = list(self._history.recent.values())
        trace = self._traced()
        witness = self._witness
        self._unread.append(([x.take() for x in self._samplers], trace, self._is_new_batch))
        stepped = (x for x in reversed(replica.tensors) if x.grad is not None)
        # A weight rather than its bias, whose few elements may return by chance.
        self._witness = sorted(islice(stepped, 2), key=torch.numel)[-1:] or replica.tensors[-1:]
        is_same = same_tensors(witness, self._witness)
        self._is_new_batch = False
        self._trace = trace[-1:] if is_same else self._checksums.of(self._witness)
        is_written = self._stamp != self._versions()
        self._had_load = bool(history.loaded)
        # A write in every step must not make the host wait in every step.
        is_due = self._had_load or (is_written and not self._was_written)
        if all(x.is_cpu for x in self._trace):
            is_due |= not _shows_only_a_step(trace)
        if is_due or len(self._unread) >= MAX_UNREAD:
            self._read()
        self._was_written = is_written
        new = self._new(history.loaded, history.recent["step"], earlier) if self._had_load else {}
        found = self._agree(history.has_returned, self.marked, new, is_quiet=is_quiet)
        history.has_returned = False
        history.loaded = []
        self.marked = []
        return found

    def before_round(self, *, samples: bool) -> list[Tensor]:
        """Read the samples that are still on a device, and take one more if user code has run since the step."""
        self._read()
        found = self.peek() if samples else self._agree(self._history.has_returned)
        self._history.has_returned = False
        return found

    def after_step(self) -> None:
        """Note where the step and its round have left the weights."""
        self._trace[1:] = self._checksums.of(self._witness)
        self._stamp = self._versions()
        for kind in "own", "common":
            self._history.recent.pop(kind, None)
        # A load may recur, to restore these weights after a perturbation.
        if self._had_load or self._history.loaded:
            self.note("own")

    def peek(self, *, is_in_step: bool = False) -> list[Tensor]:
        """Judge the present weights, which hooks may still change; in a step, only if they have been written."""
        history = self._history
        trace = self._traced()
        is_kept = not history.loaded and all(
            not trace[-1].is_cpu or x == trace[-1] for x in trace[1:2]
        )
        if is_in_step and is_kept and (self._was_written or self._stamp == self._versions()):
            return self._agree(history.has_returned, self.marked, is_quiet=True)
        key, rows = self._now()
        is_new_batch = self._is_new_batch or not is_in_step
        is_back = history.is_return(key, to_host(trace), is_new_batch=is_new_batch)
        new = self._new(history.loaded, rows, list(history.recent.values()))
        return self._agree(is_back or history.has_returned, self.marked, new)

    def _new(self, names: list[str], rows: Tensor, earlier: list[Tensor]) -> dict[Tensor, bool]:
        """Tell for each of the named parameters whether it differs from all earlier samples."""
        if not names:
            return {}
        named = dict(self._module.named_parameters(remove_duplicate=False))
        loaded = set(self._trained).intersection(map(named.get, names))
        found = ((x, row) for x, row in self._rows().items() if x in loaded)
        return {x: not any(each[row].equal(rows[row]) for each in earlier) for x, row in found}

    def _rows(self) -> dict[Any, slice]:
        owners = (x for each in self._samplers for x in (*each.params, None))
        return {x: slice(i, i + 1) for i, x in enumerate(owners)}

    def _agree(
        self,
        is_back: bool,
        marked: Sequence[Tensor] = (),
        new: dict[Tensor, bool] | None = None,
        *,
        is_over_averaged: bool = False,
        is_quiet: bool = False,
    ) -> list[Tensor]:
        roll_call = self._roll_call
        if new is None or not any(new.values()):
            new = {}
        # Equal replicas stay equal under any edit, such as that of Lookahead.
        are_equal = self._is_alone or all(x.is_shared for x in self._replicas)
        if new and are_equal and not is_over_averaged:
            self._warn(not (is_back or marked))
            new = {}
        if not (is_back or marked or new):
            if roll_call is not None:
                roll_call.pass_step(is_quiet=is_quiet)
            return []
        absent = [] if roll_call is None else roll_call.find_absent()
        if absent:
            if marked:
                warn_no_effect(f"`mark_loaded` has no effect: ranks {absent} did not call it.")
            return []  # what only some ranks do stays with them, as under DDP
        trained = self._trained
        found = self._everywhere(trained if is_back else marked)
        loaded = self._everywhere(new) - found
        found |= self._confirmed(loaded, new, is_over_averaged=is_over_averaged)
        return [x for x in trained if x in found]

    def _confirmed(
        self, loaded: set[Tensor], new: dict[Tensor, bool], *, is_over_averaged: bool
    ) -> set[Tensor]:
        """Return the tensors that all ranks have written, if they now agree in a way that only a load explains."""
        exchange = self._exchange
        written = [x for x in self._trained if x in loaded]
        if not written or exchange is None:
            return loaded
        step = self._replicas[0].num_steps
        own = self._history.recent["own"]
        rows = self._rows()
        were_equal = exchange.peers.equal([fingerprint([own[rows[x]]]) for x in written], step)
        differing = exchange.differing(written, step)
        equal = loaded - set(differing)
        telling = equal if is_over_averaged else equal - set(compress(written, were_equal))
        flags = [any(map(new.get, telling)), any(map(new.get, differing))]
        is_shown, is_refuted = exchange.anywhere(flags, step)
        if is_refuted or not is_shown:
            self._warn(any(map(new.get, equal)))
            return set()
        return equal

    def _warn(self, is_uncertain: bool) -> None:
        if is_uncertain and (step := self._replicas[0].num_steps) > self._warns_after:
            self._warns_after = math.inf
            rank_zero_warn(
                f"What `load_state_dict` has changed after step {step} counts as training progress, because only "
                "replicas that differ show whether it is a load. If it is, call `trainer.strategy.mark_loaded()` too."
            )

    def _everywhere(self, params: Iterable[Tensor]) -> set[Tensor]:
        """Return the trainable parameters that all ranks pass."""
        mine = set(params)
        trained = self._trained
        lacks = [x not in mine for x in trained]
        if self._exchange is not None:
            lacks = self._exchange.anywhere(lacks, self._replicas[0].num_steps)
        return set(trained).difference(compress(trained, lacks))

    # Validation and checkpoints.

    def note(self, kind: Literal["own", "common"]) -> None:
        """Sample this rank's own weights before they are replaced, or the averaged model in their place."""
        history = self._history
        if kind == "own" and kind in history.recent:
            return
        key, rows = self._now()
        history.remember(key)
        if kind == "own" or not history.loaded:
            history.recent[kind] = rows
        if kind == "common":
            self._placed = rows, len(history.loaded), len(self.marked)

    def over_averaged(self) -> list[Tensor]:
        """Judge what hooks have written over the averaged model."""
        history = self._history
        key, rows = self._now()
        placed, num_loaded, num_marked = self._placed
        is_back = history.seen.get(key, math.inf) <= history.seen.get(history.previous or 0, -1)
        history.is_back = is_back and not rows.equal(placed)
        new = self._new(history.loaded[num_loaded:], rows, [placed])
        return self._agree(history.is_back, self.marked[num_marked:], new, is_over_averaged=True)

    def release(self) -> None:
        """Let go of the ranks, the hooks, and the views, which would keep the memory of the weights on a device."""
        if self._removers:
            if all(x.is_cpu for x in self._trace):  # a device may be stuck in a failed exchange
                self._read()
            state = self._history.state_dict() | self._positions()
            _EARLIER[self._module] = {key: state[key] for key in ("seen", "offset", "groups")}
        self._exchange = None
        self._roll_call = None
        self._checksums = LineChecksums()
        self._is_alone = True
        self._samplers = [Sampler(each.params) for each in self._samplers]
        self._listen([])

    def _positions(self) -> dict[str, Any]:
        index = {x: i for i, x in enumerate(self._params)}
        lists = self.marked, self._witness, *(each.params for each in self._samplers)
        marked, witness, *groups = ([index[x] for x in each if x in index] for each in lists)
        return {"marked": marked, "witness": witness, "groups": groups}

    def state_dict(self) -> dict[str, Any]:
        """Return the history, with parameters as their positions."""
        self.note("own")
        return self._history.state_dict() | self._positions() | {"trace": to_host(self._trace)}

    def load_state_dict(
        self, state: dict[str, Any], edited: Sequence[Tensor] | None = None
    ) -> None:
        """Restore :meth:`state_dict`; a collective if the parameters that were ``edited`` in a checkpoint are given."""
        params = self._params
        self._history = History.from_state_dict(state)
        # 0.5.0 sampled all parameters.
        groups = state.get("groups", [range(len(params))] if state else [])
        lists = state.get("marked", ()), state.get("witness", ()), *groups
        self.marked, self._witness, *groups = (
            [params[i] for i in x if i < len(params)] for x in lists
        )
        self._samplers = list(map(Sampler, groups))
        self._trace = list(state.get("trace", ()))
        self._unread = []
        self._stamp = None
        self._follow()
        if edited is not None:
            if edited and self._now()[1].equal(self._history.recent.get("own", torch.empty(0))):
                edited = []  # a hook has only put the trained weights back in place
            trained = set(self._trained)
            self.marked += trained - self._everywhere(trained.difference(edited))


def _shows_only_a_step(trace: Sequence[Tensor]) -> bool:
    """Return whether checksums show that the last update has moved a weight, and that nothing has since."""
    if len(trace) < 3:
        return False
    before, after, now = map(int, (trace[0], trace[1], trace[-1]))
    return before != after and after == now
