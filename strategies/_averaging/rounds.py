"""The rounds of a rank: one for each optimizer, and one for the parameters that several hold."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Any

from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor

from lightning_sgd.functional.distributed.flat_buffers import same_tensors
from lightning_sgd.functional.distributed.quantization import FORMATS, rotate
from lightning_sgd.strategies._averaging.round import Round
from lightning_sgd.strategies._averaging.round_settings import RoundSettings
from lightning_sgd.strategies._weights.parameters import OptimizerParameters


class Rounds:
    """Gives each parameter to one round. All ranks call its methods together.

    Those that several optimizers hold have a joint round, which is due whenever one of theirs is. It waits for the end
    of the batch, so that it follows the steps of all of them.

    Args:
        kind: The class of the rounds.
        has_joint: Whether there is a joint round. If not, each optimizer's round has all of its parameters.

    Attributes:
        all: The rounds, with the joint one even while it has no parameters, when iteration skips it.
        is_in_batch: Whether :meth:`synchronize_joint` will be called at the end of the batch.
        has_origin: Whether the rounds keep the weights at which they began.
        are_delayed: Whether means are used one boundary after their exchange has started.
    """

    def __init__(
        self,
        replicas: Sequence[OptimizerParameters],
        settings: RoundSettings,
        kind: Callable[[OptimizerParameters, RoundSettings], Round] = Round,
        *,
        has_joint: bool = True,
    ) -> None:
        self.replicas = replicas
        self.settings = settings
        self.is_in_batch = False
        self._own = [kind(replica, settings) for replica in replicas]
        self._joint: Round | None = None
        self._is_split = False  # until the first step, as in checkpoints without a joint round
        self._due: dict[OptimizerParameters, int] = {}  # fragments of the joint round
        self.all = list(self._own)
        if has_joint and len(replicas) > 1:
            self._joint = kind(replicas[0], settings)
            self._joint.follow([])
            self.all.append(self._joint)
        for replica in replicas:
            replica.on_change.append(self._assign)
        self.has_origin = any(each.origin is not None for each in self._own)
        self.are_delayed = any(each.is_delayed for each in self._own)

    def __iter__(self) -> Iterator[Round]:
        return (each for each in self.all if each.tensors or each is not self._joint)

    def __getitem__(self, replica: OptimizerParameters) -> Round:
        """Return an optimizer's own round, or the joint one if that has all of its parameters."""
        own = self._own[replica.index]
        is_joint = replica.tensors and not own.tensors
        return self._joint if is_joint and self._joint is not None else own

    def holders(self, round_: Round) -> Sequence[OptimizerParameters]:
        """Return the optimizers that may hold the parameters of a round."""
        return self.replicas if round_ is self._joint else [round_.replica]

    def _assign(self, *_: object) -> None:
        """Give each trainable parameter to its round."""
        wanted = {each: each.replica.tensors for each in self._own}
        if self._joint is not None:
            counts = Counter(chain(*wanted.values()) if self._is_split else ())
            wanted = {each: [x for x in held if counts[x] < 2] for each, held in wanted.items()}
            wanted[self._joint] = [x for x, count in counts.items() if count > 1]
        for each, tensors in wanted.items():
            if not same_tensors(tensors, each.tensors):
                each.follow(tensors)

    def synchronize(self, replica: OptimizerParameters, fragment: int) -> None:
        """Act at a boundary of an optimizer."""
        if self.settings.peers is None and not self.has_origin:
            return  # the mean of one model is that model
        own = self._own[replica.index]
        is_plain = self.settings.num_fragments == 1 and not self.has_origin
        if len(own.tensors) == len(replica.tensors):
            own.synchronize(fragment)
        elif is_plain and replica.num_since == 1:
            # With a period of one, the next optimizer must find equal weights, as under DDP.
            with self.mixing():
                self[replica].finish(self[replica].start(fragment, replica.flat))
        else:
            own.synchronize(fragment)
            if replica in self._due:  # a batch may have any number of steps
                self.synchronize_joint()
            self._due[replica] = fragment
            if not self.is_in_batch:
                self.synchronize_joint()

    @property
    def is_joint_due(self) -> bool:
        """Whether the joint round is waiting for the end of the batch."""
        return bool(self._due)

    def synchronize_joint(self) -> None:
        """Run the joint round if it is due."""
        due, self._due = self._due, {}
        for fragment in sorted(set(due.values())):
            assert self._joint is not None
            self._joint.synchronize(fragment)

    @contextmanager
    def mixing(self) -> Iterator[None]:
        """Tell the meters of all rounds that what a block adds to the parameters comes from other replicas."""
        with ExitStack() as measurements:
            for each in self:
                measurements.enter_context(each.meter.mixing())
            yield

    def wait(self) -> None:
        """Wait for the exchanges in the background."""
        for each in self:
            each.wait()

    # The origins.

    @property
    def have_begun(self) -> bool:
        """Whether :meth:`begin_step` has nothing to do."""
        return self._is_split and all(each.has_begun for each in self.all)

    def without_origin(self, replica: OptimizerParameters) -> list[Tensor]:
        """Return the parameters that lack the origin that their round needs."""
        mine = (each for each in self if replica in self.holders(each))
        pairs = [(each.tensors, each.origin.weights) for each in mine if each.origin is not None]
        return [x for tensors, known in pairs for x in tensors if x not in known]

    def begin_step(self, replica: OptimizerParameters, *, may_differ: bool = False) -> None:
        """Let the origins follow the parameters, before each step after the warm-up."""
        if not self._is_split:
            self._is_split = True
            self._assign()
        for each in self._own:
            if each.replica is replica or (each.origin is not None and each.origin.weights):
                # A checkpoint of plain averages, written between two of them, has other weights for every rank.
                blocks = not (each.is_delayed or self.settings.is_elastic)
                each.begin_step(may_differ or (blocks and not each.replica.is_shared))
        if self._joint is not None:
            self._joint.begin_step(may_differ or not all(each.is_shared for each in self.replicas))

    def restart(self, reloaded: Set[Tensor], may_differ: bool) -> None:
        """Begin anew at the present values of some parameters."""
        for each in self:
            each.restart(reloaded, may_differ)
        for replica in self.replicas:
            replica.restart(reloaded)

    def origin_of(self, tensors: Sequence[Tensor]) -> list[Tensor] | None:
        """Return the shared weights of parameters, or their values if they have none; ``None`` before any step."""
        origins = [each.origin for each in self if each.origin is not None and each.origin.weights]
        owners = {tensor: origin for origin in origins for tensor in origin.weights}
        if owners.keys().isdisjoint(tensors):
            return None
        return [owners.get(tensor, origins[0]).whole([tensor])[0] for tensor in tensors]

    # Checkpoints.

    def shared_state(self, key: str | None) -> dict[str, Any]:
        """Return the origins and outer optimizers, if there are any, under a key."""
        state: dict[str, Any] = {}
        if key is not None and self.has_origin:
            state[key] = [each.state_dict() for each in self]
        if self._joint is not None and self._joint.tensors:
            state["has_joint_round"] = True
        return state

    def load_shared_state(self, state: Mapping[str, Any], key: str | None) -> None:
        """Restore :meth:`shared_state`, and warn if the outer optimizers start from zero."""
        self._is_split = state.get("has_joint_round", False)
        self._assign()
        for each in self:
            each.meter.reset()
        for each, saved in zip(self, state.get(key or "", []), strict=False):
            if not each.load_state_dict(saved):
                rank_zero_warn(
                    "The checkpoint was saved with another outer optimizer or number of fragments: momentum starts "
                    "from zero."
                )

    def own_state(self) -> dict[str, Any]:
        """Return this rank's error feedback."""
        if self.settings.compression is None:
            return {}
        feedback = [x for each in self for x in each.codec.feedback]
        state: dict[str, Any] = {
            "residuals": [dict(each.residuals) for each in feedback],
            "alignments": [each.alignment for each in feedback],
        }
        if FORMATS[self.settings.compression].is_rotated:
            state["is_rotated"] = True
        return state

    def load_own_state(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`own_state`."""
        feedback = [x for each in self for x in each.codec.feedback]
        saved = state.get("residuals", [])
        if len(saved) != len(feedback):  # of other fragments
            return
        alignments = iter(state.get("alignments", ()))
        for each, residuals in zip(feedback, saved, strict=True):
            is_same = each.wire.is_rotated == state.get("is_rotated", False)
            each.alignment = next(alignments, 1)
            each.residuals = {k: x.clone() if is_same else rotate(x) for k, x in residuals.items()}
