"""Meet the other replicas until the run ends: with a final average, or with a checkpoint after a timeout."""

from __future__ import annotations

from contextlib import suppress

from lightning.pytorch import Trainer

from lightning_sgd.strategies._comm.collectives import Purpose
from lightning_sgd.strategies._comm.fingerprints import short_hash
from lightning_sgd.strategies._weights.replica_layout import ReplicaLayout
from lightning_sgd.strategies.elastic_local_sgd.coordinator import Coordinator
from lightning_sgd.strategies.elastic_local_sgd.quorums import QuorumTimeoutError, SignalledError
from lightning_sgd.strategies.elastic_local_sgd.roster import Action
from lightning_sgd.strategies.elastic_local_sgd.rounds import CommittedModel


class Meetings:
    """Calls the coordinator during one run, and tracks whether that run has ended.

    Attributes:
        timed_out: Why no quorum formed; it is raised once the batch is finished.
    """

    def __init__(
        self,
        trainer: Trainer,
        replica_id: int,
        layout: ReplicaLayout,
        coordinator: Coordinator,
        committed: CommittedModel,
    ) -> None:
        self._trainer = trainer
        self._replica_id = replica_id
        self._layout = layout
        self._coordinator = coordinator
        self._committed = committed
        self.timed_out: QuorumTimeoutError | None = None
        self.begin_step()

    def begin_step(self) -> None:
        """Note that the weights change, so that an earlier final average no longer counts."""
        self._has_final_weights = False
        self._averaged: int | None = None  # checksum of this replica's part in the final average

    @property
    def has_ended(self) -> bool:
        """Whether the final average was taken or received."""
        return self._averaged is not None or self._has_final_weights

    def meet(self, action: Action, *, is_in_step: bool = True) -> bool:
        """Meet the other replicas, and tell whether that happened; if not, the batch is finished without them."""
        if self.timed_out is not None:
            return False
        try:
            action = self._coordinator.meet(action, is_in_step=is_in_step)
        except QuorumTimeoutError as error:
            self.timed_out = error
            return False
        except SignalledError:
            return False
        if action == "end":
            self._averaged = self.checksum(with_buffers=True)
        elif action == "leave":
            self._has_final_weights = True
            self._committed.is_closed = True
        if action in ("end", "leave") and is_in_step and not self._is_last_step:
            self._trainer.should_stop = True  # another replica has stopped early
        return True

    def end_after_last_step(self) -> None:
        """Take the final average if this step is the last of the run."""
        if self._is_last_step and not self.has_ended:
            self.meet("end")  # before the checkpoint of this step

    def average_finally(self, step: int) -> bool:
        """Take the final average, again if a callback has changed the weights since, and tell whether that worked."""
        self._layout.reshard(self._trainer.lightning_module)
        if self._layout.inside is not None:
            self._layout.inside.meet(Purpose.CONSENSUS, step)
        if self._coordinator.anywhere(self._averaged != self.checksum(with_buffers=True)):
            self._averaged = None
        while not self.has_ended:
            if not self.meet("end", is_in_step=False):
                return False
        return True

    def leave(self) -> None:
        """Leave the job after the final average, unless this replica already has."""
        if not self._has_final_weights:
            with suppress(QuorumTimeoutError, SignalledError):
                self._coordinator.meet("leave", is_in_step=False)

    def checksum(self, *, with_buffers: bool) -> int:
        """Return a checksum of this replica's weights; all of its ranks call this together."""
        module = self._trainer.lightning_module
        tensors = [*module.parameters(), *(module.buffers() if with_buffers else ())]
        return short_hash(str(self._committed.checksums(tensors)).encode())

    def raise_if_timed_out(self) -> None:
        """Save a checkpoint and raise, if a meeting has timed out."""
        if self.timed_out is None:
            return
        trainer = self._trainer
        folder = getattr(trainer.checkpoint_callback, "dirpath", None) or trainer.default_root_dir
        path = f"{folder}/timeout-step={trainer.global_step}-replica{self._replica_id}.ckpt"
        trainer.save_checkpoint(path, weights_only=False)
        raise QuorumTimeoutError(
            f"{self.timed_out} Its state is saved in {path}. Start the lighthouse and at least `min_replicas` "
            "replicas, and pass that file as `ckpt_path`. If the others have finished, use their checkpoints."
        )

    @property
    def _is_last_step(self) -> bool:
        trainer = self._trainer
        is_last_epoch = trainer.current_epoch + 1 == trainer.max_epochs
        is_last = is_last_epoch and trainer.is_last_batch
        if is_last_epoch and not trainer.lightning_module.automatic_optimization:
            is_last = not self._coordinator.anywhere(not is_last)  # a rank may have batches left
        return is_last or trainer.global_step + 1 == trainer.max_steps
