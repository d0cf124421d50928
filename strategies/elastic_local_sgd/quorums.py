"""Get quorums from the lighthouse that no waiting replica has cut short.

The lighthouse counts its join timeout from the oldest open request. A replica that waits a whole round for its peers
would use it up, and the next quorum would close at a bare majority. So a replica that knows it is behind keeps renewing
its request, and a quorum that an old request may have closed is discarded.
"""

from __future__ import annotations

import concurrent.futures
import json
import time
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from lightning_sgd.strategies._comm.failures import ExchangeError
from lightning_sgd.strategies.elastic_local_sgd.lighthouse import Lighthouse, read_members
from lightning_sgd.strategies.elastic_local_sgd.roster import Member, Request, Roster

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies.elastic_local_sgd.events import Wait
    from lightning_sgd.strategies.elastic_local_sgd.link import Link
    from lightning_sgd.strategies.elastic_local_sgd.settings import Membership

POLL_SECONDS = 0.25


class QuorumTimeoutError(ExchangeError):
    """Too few replicas could be reached within the timeout."""


class SignalledError(Exception):
    """A rank of this replica was told to stop while it waited."""


class Quorums:
    """All ranks of this replica call it together. Rank 0 asks, and reports to the others a few times per second.

    Args:
        name: Unique to this start of the replica.
    """

    def __init__(
        self,
        trainer: Trainer,
        membership: Membership,
        link: Link,
        name: str,
        is_signalled: Callable[[], bool],
    ) -> None:
        self.membership = membership
        self.inside = link.inside
        self._is_signalled = is_signalled
        self._names: list[set[str]] = [set()]
        self._lighthouse: Lighthouse | None = None
        loop = trainer.fit_loop.epoch_loop

        def progress() -> object:
            batches = loop.batch_progress.total.ready, loop.val_loop.batch_progress.total.ready
            return batches, min(link.active_until, time.monotonic())

        if membership.num_replicas > 1 and trainer.is_global_zero:
            self._lighthouse = Lighthouse(
                membership.lighthouse, membership.address, name, progress, membership.hang_seconds
            )

    def next(
        self,
        describe: Callable[[], Member],
        request: Request,
        wait: Wait,
        min_to_prefetch: int | None,
    ) -> tuple[str, Roster]:
        """Return the unique token and the roles of the next quorum that all of its replicas have seen.

        Args:
            describe: Returns this replica's present state.
            request: How it asks at first.
            wait: The time that is left.
            min_to_prefetch: As in :class:`Roster`.

        Raises:
            QuorumTimeoutError: If there is none in time.
            SignalledError: If this replica was told to stop meanwhile.
        """
        while True:
            member = replace(describe(), request=request)
            token, members = self._ask(member, wait)
            roster = Roster(members, min_to_prefetch)
            self._names = [self._names[-1], {m.name for m in members}]
            if roster.is_confirmed and not roster.stragglers:
                return token, roster
            request = "repeated"
            if any(m.name == member.name for m in roster.stragglers):
                request = "renewed"
                if self._lighthouse is not None:
                    self._lighthouse.rename()

    def recur(self, *names: str) -> bool:
        """Tell whether the last two quorums had these replicas; one may hold the request of a killed replica."""
        return self._names[0].issuperset(names)

    def _ask(self, member: Member, wait: Wait) -> tuple[str, list[Member]]:
        if self.membership.num_replicas == 1:
            return "", [member]
        request = None
        is_late = wait.elapsed > POLL_SECONDS
        while True:
            answer: dict[str, Any] = {}
            if self._lighthouse is not None and wait.left <= 0:
                answer = {"timeout": wait.subject}
            elif self._lighthouse is not None:
                request = request or self._lighthouse.request(member, wait.left + POLL_SECONDS)
                answer = self._poll(request, wait)
                # By rank 0's clock, because it decides on a collective.
                answer["is_late"] = is_late or "token" not in answer
            if self.inside is not None:
                answer = json.loads(self.inside.gather_texts(json.dumps(answer))[0])
            if "timeout" in answer:
                raise QuorumTimeoutError(
                    f"Replica {member.replica_id} waited {wait.seconds:g} s for {answer['timeout']}."
                )
            if answer["is_late"] and self.anywhere(self._is_signalled()):
                raise SignalledError
            if "token" in answer:
                return answer["token"], read_members(answer)
            if "error" in answer:
                request = None

    def _poll(
        self, request: concurrent.futures.Future[dict[str, Any]], wait: Wait
    ) -> dict[str, Any]:
        url = self.membership.lighthouse
        assert self._lighthouse is not None
        if not concurrent.futures.wait([request], POLL_SECONDS).done:
            if self._lighthouse.is_connected:
                needs = (
                    "requests from its `--min_replicas` and from most replicas that send heartbeats"
                )
                subject = f"a quorum from the lighthouse at {url}, which needs {needs}"
                wait.note(f"{subject}; they ask once per round", is_routine=True)
            elif not wait.subject:
                wait.note(f"a connection to the lighthouse at {url}", is_routine=True)
            return {}
        try:
            return request.result()
        except (OSError, RuntimeError) as error:
            cause = str(error).partition("\n")[0].partition(";")[0]
            wait.note(f"a connection to the lighthouse at {url} ({cause})")
            time.sleep(POLL_SECONDS)
            return {"error": cause}

    def anywhere(self, flag: bool) -> bool:
        """Tell whether any rank of this replica passes true."""
        inside = self.inside
        return flag if inside is None else any(row[0] for row in inside.gather_numbers([flag]))

    def close(self) -> None:
        """Stop the heartbeats."""
        if self._lighthouse is not None:
            self._lighthouse.close()
