"""Repeat an exchange with the replicas of successive quorums until it can be committed."""

from __future__ import annotations

import json
import secrets
import time
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from lightning.pytorch.utilities import rank_zero_info

from lightning_sgd._inputs.validation import InputError, warn_at_user_line
from lightning_sgd._run.run import Run
from lightning_sgd.strategies._comm.failures import ExchangeError
from lightning_sgd.strategies._comm.fingerprints import short_hash
from lightning_sgd.strategies.elastic_local_sgd.addresses import Probes, own_address
from lightning_sgd.strategies.elastic_local_sgd.events import (
    NAME,
    CommittedSteps,
    Events,
    Wait,
    describe_partition,
    listed,
)
from lightning_sgd.strategies.elastic_local_sgd.link import Link, LinkError
from lightning_sgd.strategies.elastic_local_sgd.prefetch import RECEIVER, SOURCE, is_large
from lightning_sgd.strategies.elastic_local_sgd.quorums import (
    POLL_SECONDS,
    Quorums,
    QuorumTimeoutError,
    SignalledError,
)
from lightning_sgd.strategies.elastic_local_sgd.recovery import Recovery
from lightning_sgd.strategies.elastic_local_sgd.roster import (
    Action,
    Member,
    Progress,
    Request,
    Roster,
    Stage,
)

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies.elastic_local_sgd.rounds import CommittedModel
    from lightning_sgd.strategies.elastic_local_sgd.settings import Membership

MAX_JOIN_ATTEMPTS = 3
"""A newcomer that cannot connect to a running job gives up after this many attempts, each of which delays the job."""

BACKGROUND_PATIENCE = 4
"""A background transfer delays nobody, and has this multiple of the timeout."""


class Coordinator:
    """Meets the other replicas. All ranks of this replica call it together, and get the same results.

    An attempt gets a quorum, connects its members, brings those that are behind up to date, exchanges, and votes. A
    replica commits only after the vote. If the vote itself is interrupted, some may commit and others not; their
    ``history`` then differs, and one side receives the state of the other in the next quorum. With a large model, a
    replica that is behind first sits out until a background transfer has brought it most of that state.

    Attributes:
        settings: What must be the same in all replicas, by name.
        first_batch: Checksum of this replica's first batch.
        history: Hash of the initial weights and of every commit since; ``None`` before the first step.
        has_joined: Whether this replica has met the others in this run.
        num_failures: Attempts that failed in this run.
    """

    def __init__(
        self,
        trainer: Trainer,
        membership: Membership,
        model: CommittedModel,
        due_fragment: Callable[[], int | None],
        is_signalled: Callable[[], bool],
    ) -> None:
        self.trainer = trainer
        self.membership = membership
        self.model = model
        self.link = model.link
        self.recovery = Recovery(trainer, model)
        self.events = Events()
        self.committed = CommittedSteps(membership.num_replicas)
        self._due_fragment = due_fragment
        self.settings: dict[str, str] = {}
        self.first_batch = 0
        self.num_commits = 0
        self.num_failures = 0
        self.history: int | None = None
        self.has_joined = False
        self._name = trainer.strategy.broadcast(f"{membership.replica_id}:{secrets.token_hex(8)}")
        self._exchange_seconds = membership.exchange_timeout.total_seconds()
        self._timed_out_with = 0
        self._copied_at = -1
        self._connect_seconds = 0.0
        self._probes = Probes()
        self._quorums = Quorums(trainer, membership, self.link, self._name, is_signalled)
        weights = list(model.module.parameters())
        self._min_to_prefetch = membership.min_replicas if is_large(weights) else None

    def meet(self, action: Action, *, is_in_step: bool) -> Action:
        """Carry out an action, or that of replicas that are further ahead, and return which.

        Args:
            action: What is due in this replica.
            is_in_step: Whether this is called in an optimizer step, or else at the end of training.

        Raises:
            QuorumTimeoutError: If that is not possible within the timeout.
            SignalledError: If this replica was told to stop meanwhile.
            InputError: If it is rejected.
            FloatingPointError: If no replica that is up to date has finite weights.
        """
        timeout = self.membership.timeout.total_seconds()
        if action == "leave":  # only a courtesy to replicas that missed the last vote
            timeout = min(timeout, 3 * self._exchange_seconds)
        wait = Wait(self.membership.replica_id, timeout)
        blocked = self.link.traffic.seconds
        if is_in_step:
            self.recovery.mark()
        if not self.has_joined and self.membership.num_replicas > 1:
            self.recovery.check()
        try:
            return self._repeat(action, wait, is_in_step)
        except (QuorumTimeoutError, SignalledError):
            self.link.close()
            raise
        finally:
            self.link.traffic.seconds = blocked + wait.elapsed
            self.recovery.data.seek()

    def _repeat(self, action: Action, wait: Wait, is_in_step: bool) -> Action:
        failures: Counter[int] = Counter()
        while True:
            token, roster = self._gather(action, wait)
            self._expect_reachable(roster, failures[roster.key])
            self._exchange_seconds = roster.exchange_seconds
            began = time.monotonic()
            try:
                failures[roster.key] += self.anywhere(not self._connect(token, roster))
                if self._recover(roster, is_in_step) and is_in_step:
                    action = roster.leader.action
                commit = self._stage(roster)
                self.link.vote()
            except LinkError as error:
                self.num_failures += 1
                # The attempt has replaced the error feedback; with few bits, only an eighth of it.
                if not any(each.wire.is_rotated for each in self.model.round.codec.feedback):
                    self.model.drop_feedback()
                is_timeout = self.anywhere(time.monotonic() - began >= self._exchange_seconds)
                self._timed_out_with = roster.key if is_timeout else 0
                self._probes.check(m.store for m in roster.members if m.name != self._name)
                wait.note(f"a new quorum, because {error}")
            else:
                self._commit(commit, token, roster)
                self._relax_timeout(time.monotonic() - began)
                return roster.action

    def _relax_timeout(self, seconds: float) -> None:
        """Undo a doubling of the timeout that is no longer needed; each member asks for what its rank 0 has seen."""
        if max(seconds, self._connect_seconds) < self._exchange_seconds / 4:
            least = self.membership.exchange_timeout.total_seconds()
            self._exchange_seconds = max(least, self._exchange_seconds / 2)

    def anywhere(self, flag: bool) -> bool:
        """Tell whether any rank of this replica passes true."""
        return self._quorums.anywhere(flag)

    # The quorum.

    def _gather(self, action: Action, wait: Wait) -> tuple[str, Roster]:
        """Wait for a quorum in which this replica can act."""
        describe = partial(self._member, action, wait, self.model.is_finite())
        request: Request = "first" if self.has_joined else "renewed"
        while True:
            token, roster = self._quorums.next(describe, request, wait, self._min_to_prefetch)
            self._probes.retain(m.store for m in roster.quorum)
            if lacking := self._lacking(roster):
                wait.note(lacking)
                time.sleep(POLL_SECONDS)
                request = "repeated"
                continue
            self._expect_finite(roster)
            self._start_passes(token, roster, wait)
            if any(member.name == self._name for member in roster.members):
                return token, roster
            self.link.close()
            self._sit_out(roster, wait)
            request = "renewed"

    def _member(self, action: Action, wait: Wait, is_finite: bool) -> Member:
        replica = self.model.replica
        prefetch = self.recovery.prefetch
        ranks = [(is_finite, self.recovery.stage(), sorted(self._probes.unreachable.copy()))]
        if self.link.inside is not None:
            ranks = list(map(json.loads, self.link.inside.gather_texts(json.dumps(ranks[0]))))
        finite, stages, unreachable = zip(*ranks, strict=True)
        startup_seconds = self.membership.startup_timeout.total_seconds()
        return Member(
            replica_id=self.membership.replica_id,
            name=self._name,
            settings=self.settings,
            progress=Progress(
                replica.num_steps, self.num_commits, replica.num_since, self.history or 0
            ),
            action=action,
            has_joined=self.has_joined,
            is_patient=wait.elapsed < min(startup_seconds, wait.seconds / 2),
            group=self.link.group,
            exchange_seconds=self._exchange_seconds,
            timed_out_with=self._timed_out_with,
            first_batch=self.first_batch,
            num_peers=len(self.events.members),
            is_finite=all(finite),
            is_copy=self._copied_at == replica.num_steps,
            unreachable=sorted(set().union(*unreachable)),
            transfer=prefetch.name if prefetch and min(stages) != Stage.FAILED else "",
            stage=min(stages),
        )

    def _lacking(self, roster: Roster) -> str:
        """Return what keeps a quorum from acting, or nothing; raise if it rejects this replica."""
        total = self.membership.num_replicas
        least = self.membership.min_replicas
        absent = listed(set(range(total)) - {m.replica_id for m in roster.members})
        if roster.awaits_start(total):
            return f"{absent} to start, and continues with {least} after `startup_timeout`"
        taken = [
            name for name, holder in roster.rivals.items() if self._quorums.recur(name, holder)
        ]
        reasons = roster.rejected | dict.fromkeys(taken, "its `replica_id` is in use")
        if self._name in reasons:
            raise InputError(
                f"Replica {self.membership.replica_id} was rejected: {reasons[self._name]}. Start all replicas with "
                "the same model, config and seed, and each with its own `replica_id`."
            )
        if roster.action == "leave":
            return ""
        self.events.note_absent(self.trainer, roster, reasons)
        if len(roster.members) >= least:
            return ""
        causes = "".join(
            f"; replica {m.replica_id} {describe_partition(m, roster.cut_off[m.name])}"
            for m in [m for m in roster.quorum if m.name in roster.cut_off][:1]
        )
        return (
            f"{absent}: the quorum has {len(roster.members)}, and `min_replicas` is {least}{causes}"
        )

    def _sit_out(self, roster: Roster, wait: Wait) -> None:
        """Say why the others continue without this replica."""
        (me,) = (member for member in roster.quorum if member.name == self._name)
        if self._name in roster.rivals:
            wait.note("the lighthouse to drop an earlier replica with its `replica_id`")
        elif self._name in roster.cut_off:
            partition = describe_partition(me, roster.cut_off[self._name])
            wait.note(f"a connection to its peers: it {partition}", is_lasting=True)
        else:
            wait.note(
                "the state of a peer, which it receives while the others train", is_lasting=True
            )

    def _expect_finite(self, roster: Roster) -> None:
        if not roster.leader.is_finite and self._name not in roster.cut_off:
            ids = listed(m.replica_id for m in roster.members if not m.is_finite)
            raise FloatingPointError(
                f"The weights of {ids} are not finite at step {roster.leader.progress.step}, and no replica is left "
                "to recover from. Lower the learning rate or clip the gradients, and resume from the last checkpoint."
            )

    def _expect_reachable(self, roster: Roster, num_failed: int) -> None:
        is_newcomer = not self.has_joined and any(m.has_joined for m in roster.members)
        if is_newcomer and num_failed >= MAX_JOIN_ATTEMPTS:
            hosts = ", ".join(member.store.rpartition(":")[0] for member in roster.members)
            raise ExchangeError(
                f"Replica {self.membership.replica_id} reaches the lighthouse, but not the other replicas. All must be "
                f"able to connect to each other, on any port of {hosts}. Check the firewall, or set `address`."
            )

    # Background transfers.

    def _start_passes(self, token: str, roster: Roster, wait: Wait) -> None:
        """Start this replica's next pass, and drop a transfer that the quorum does not continue."""
        old = self.recovery.prefetch
        if self._name in roster.sources:
            wait.extend()
        elif all(source.name != self._name for source in roster.sources.values()):
            self.recovery.cancel()
            if old is not None and old.link is not None and old.link.error:
                rank_zero_info(f"{NAME}: a background transfer failed, because {old.link.error}.")
        for ends in roster.passes():
            if self._name in (ends[SOURCE].name, ends[RECEIVER].name):
                source, receiver = ends
                rank = int(receiver.name == self._name)
                group = f"{token}/{receiver.name}"
                name = source.transfer if receiver.name in roster.sources else group
                connect = partial(
                    Link.connect,
                    group=group,
                    store=source.store,
                    rank=rank,
                    num_ranks=2,
                    address=self._address,
                    seconds=BACKGROUND_PATIENCE * roster.exchange_seconds,
                )
                diagnose = partial(self._probes.check, [ends[1 - rank].store])
                self.recovery.endpoint(name, is_source=rank == SOURCE).start(connect, diagnose)

    # An attempt.

    def _address(self) -> str:
        return self.membership.address or own_address(self.membership.lighthouse)

    def _connect(self, token: str, roster: Roster) -> bool:
        """Connect the members unless they are, and tell whether that worked."""
        names = [member.name for member in roster.members]
        group = roster.group(token)
        self.link.contributors = roster.contributors
        if group != roster.leader.group:
            if self.has_joined:
                for each in self.model.round.codec.feedback:
                    each.release_row(self.link.rank, len(names) / self.link.num_ranks)
            elif len(names) < self.membership.num_replicas:
                self.model.drop_feedback()
            rank = names.index(self._name)
            store = roster.leader.store
            began = time.monotonic()
            self.link.connect(group, store, rank, len(names), self._address, self._exchange_seconds)
            self._connect_seconds = time.monotonic() - began
        return not self.link.error

    def _recover(self, roster: Roster, is_in_step: bool) -> bool:
        """Give every member the leader's state, and tell whether this replica has received it."""
        has_received = False
        for wave in roster.recoveries():
            extra = self.state_dict() | {"members": self.events.members}
            state = self.recovery.run(wave, extra, is_prefetched=wave == roster.prefetched)
            if state is not None:
                self.recovery.cancel()
                extra = self.recovery.load(state, moves=is_in_step)
                self.load_state_dict(extra)
                self.events.members = extra["members"]
                has_received = True
                self._copied_at = self.model.replica.num_steps
                self.model.drop_feedback()
                Run.of(self.trainer).record_events(self.events.entries)
        return has_received

    def _stage(self, roster: Roster) -> Callable[[], None] | None:
        if roster.action == "round":
            return self.model.stage_round(self._due_fragment() or 0)
        return self.model.stage_end() if roster.action == "end" else None

    def _commit(self, commit: Callable[[], None] | None, token: str, roster: Roster) -> None:
        fragment = self._due_fragment() or 0
        if commit is not None:
            commit()
        if roster.action == "round":
            self.num_commits += 1
            self.history = short_hash(f"{self.history} {token}".encode())
            self.recovery.after_round(fragment)
        if self.membership.num_replicas > 1:
            self.events.note_commit(self.trainer, roster)
        is_first = not self.has_joined
        self.has_joined = True
        self._timed_out_with = 0
        if commit is not None:
            self.committed.add(self.trainer, roster)
        if is_first:
            self._warn_of_same_data(roster)

    def _warn_of_same_data(self, roster: Roster) -> None:
        others = [m for m in roster.members if m.name != self._name]
        same = [m.replica_id for m in others if m.first_batch == self.first_batch]
        if same and self.first_batch and self.trainer.is_global_zero:
            warn_at_user_line(
                f"Replica {self.membership.replica_id} read the same first batch as {listed(same)}. Shard the training "
                "data by `rank` and `num_replicas` of `trainer.distributed_sampler_kwargs`."
            )

    def close(self) -> None:
        """Leave the job."""
        self.link.close()
        self.recovery.cancel()
        self._probes.retain(())
        self._quorums.close()

    def state_dict(self) -> dict[str, Any]:
        """Return what identifies the shared state, and the joins and losses so far."""
        return {
            "history": self.history,
            "num_commits": self.num_commits,
            "events": list(self.events.entries),
            "committed": [self.committed.step, self.committed.num_lost],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`state_dict`; the checkpoint of another strategy starts a new history."""
        self.history = state.get("history")
        self.num_commits = state.get("num_commits", 0)
        self.events.entries = list(state.get("events", ()))
        step = self.model.replica.num_steps
        self.committed.step, self.committed.num_lost = state.get("committed", (step, 0))
