"""Write one checkpoint for all ranks, and give each rank its part back."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

from lightning.fabric.plugins import TorchCheckpointIO
from lightning.fabric.utilities.types import _PATH
from lightning.pytorch.strategies import DDPStrategy
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._run.random_states import PendingRandomStates, random_states
from lightning_sgd.strategies._base import checkpoint_format as checkpoints
from lightning_sgd.strategies._base.checkpoint_files import (
    is_there,
    load_on_all_ranks,
    load_verified,
    written_beside,
)
from lightning_sgd.strategies._base.replica import Replica
from lightning_sgd.strategies._base.saved_weights import SavedWeights
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.objects import UnreadableError


class RankCheckpoints(DDPStrategy, ABC):
    """Saves and loads checkpoints of runs in which every rank has a state of its own.

    A subclass says what a rank would have written alone (:meth:`rank_state`), how models are averaged over the ranks
    (:meth:`average_over_ranks`), and what else has to be kept.
    """

    exchange: Collectives | None

    own_keys: tuple[str, ...] = ()
    """Keys of :meth:`own_state`, by which a checkpoint of another strategy is known."""

    keeps_random_states = True
    """Read by the examination before the first step."""

    _awaits_checkpoint = False
    _is_resumed = False
    _has_warned_of_missing = False
    _random_states: PendingRandomStates | None = None
    _restored_names: frozenset[str] = frozenset()
    _written = SavedWeights({})

    # Hooks of a subclass.

    @property
    @abstractmethod
    def replicas(self) -> Sequence[Replica]:
        """What this rank trains, one per optimizer; empty outside of training."""

    @property
    @abstractmethod
    def is_connected(self) -> bool:
        """Whether there are other ranks, and all of them can be expected to answer."""

    @abstractmethod
    def rank_state(self, checkpoint: checkpoints.Checkpoint) -> checkpoints.Checkpoint:
        """Return what this rank would have written alone, as far as it differs from rank to rank.

        Args:
            checkpoint: As Lightning and the callbacks made it.
        """

    @abstractmethod
    def average_over_ranks(
        self, state: Mapping[str, Any], exchange: Collectives
    ) -> Mapping[str, Any]:
        """Average over the ranks a model that a callback put in place, such as weight averaging's.

        Args:
            state: State dictionary of that model on this rank.
            exchange: Connects all ranks, which call this together.
        """

    def mark_diverged(self) -> None:
        """Expect ranks to differ from now on."""

    def start_from_common(self) -> None:
        """Start all ranks from the shared model, because the checkpoint has no per-rank state for them."""

    def own_state(self) -> dict[str, Any]:
        """Return state of this rank: tensors, numbers, strings, lists and dictionaries."""
        return {}

    def load_own_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`own_state` of this rank."""

    def shared_state(self) -> dict[str, Any]:
        """Return state that is the same on all ranks."""
        return {}

    def load_shared_state(self, state: dict[str, Any]) -> None:
        """Restore :meth:`shared_state`, possibly on another number of ranks."""

    # Saving.

    @property
    def num_ranks(self) -> int:
        """Number of ranks in the training."""
        return 1 if self.exchange is None else self.exchange.num_ranks

    @property
    def _num_steps(self) -> int:
        return self.replicas[0].num_steps if self.replicas else 0

    def save_checkpoint(
        self, checkpoint: dict[str, Any], filepath: _PATH, storage_options: Any | None = None
    ) -> None:
        """Write the common model, and under one more key what each rank needs to resume.

        A run that fails before its first step overwrites no file, which may be the one it was resuming from.
        """
        if self._has_failed_at_the_start(checkpoint) and is_there(filepath):
            rank_zero_warn(
                f"{filepath} was not overwritten: the run failed before its first step and has nothing to save."
            )
            return
        self._warn_of_missing_parameters(checkpoint)
        if "optimizer_states" in checkpoint and self.replicas:
            checkpoint = self._with_all_ranks(checkpoint)
        self._written = SavedWeights({})
        if self.is_global_zero and type(self.checkpoint_io) is TorchCheckpointIO:
            with written_beside(filepath) as beside:
                super().save_checkpoint(checkpoint, beside, storage_options)
        else:
            super().save_checkpoint(checkpoint, filepath, storage_options)

    def _warn_of_missing_parameters(self, checkpoint: dict[str, Any]) -> None:
        module = self.lightning_module
        if module is None or self._has_warned_of_missing or not self.is_global_zero:
            return
        if names := self._written.missing_trainable(checkpoint, module):
            self._has_warned_of_missing = True
            rank_zero_warn(
                f"The checkpoint omits {len(names)} of the trainable parameters, such as `{names[0]}`. Their training "
                "is lost unless you save them elsewhere. In `on_save_checkpoint`, drop only parameters with "
                "`requires_grad=False`."
            )

    def _has_failed_at_the_start(self, checkpoint: dict[str, Any]) -> bool:
        module = self.lightning_module
        if module is None or checkpoint["global_step"]:
            return False
        try:
            return module.trainer.interrupted
        except RuntimeError:
            # Where processes were forked, Lightning handles their errors in the first one, whose module has no trainer.
            return True

    def _with_all_ranks(self, checkpoint: checkpoints.Checkpoint) -> checkpoints.Checkpoint:
        # `own_state` waits for pending communication, so that it comes before any further exchange.
        part = checkpoints.rank_part(self.rank_state(checkpoint), self._state())
        shared = self.shared_state()
        if not self.is_connected or self.exchange is None:
            return checkpoints.with_ranks(checkpoint, [part], self.num_ranks, shared)
        if substitutes := self._written.substitutes(checkpoint["state_dict"]):
            average = self.average_over_ranks(substitutes, self.exchange)
            checkpoint = {**checkpoint, "state_dict": {**checkpoint["state_dict"], **average}}
        parts = self.exchange.gather_parts(part, self._num_steps)
        if parts is None:
            return checkpoint
        good = [part for part in parts if not isinstance(part, UnreadableError)]
        for rank, refusal in enumerate(parts):
            if isinstance(refusal, UnreadableError):
                rank_zero_warn(
                    f"The state of rank {rank} is not in this checkpoint: {refusal}. A run resumed from it starts "
                    "from the mean of the other ranks. If the object is yours, store tensors, numbers or strings "
                    "instead, or allow its class with `torch.serialization.add_safe_globals` on all ranks."
                )
        return checkpoints.with_ranks(checkpoint, good, self.num_ranks, shared)

    def _state(self) -> dict[str, Any]:
        return {
            "replicas": [replica.state_dict() for replica in self.replicas],
            "random": random_states(self.root_device),
            "own": self.own_state(),
        }

    # Loading.

    def load_checkpoint(
        self, checkpoint_path: _PATH, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Read this rank's part to resume on the same number of ranks, else the common model."""
        module = self.lightning_module
        trainer = None if module is None else module._trainer
        if trainer is not None and self._awaits_checkpoint and trainer.ckpt_path == checkpoint_path:
            self._awaits_checkpoint = False
            checkpoint = load_on_all_ranks(trainer, checkpoint_path, weights_only)
        else:  # called by the user, possibly on one rank only
            checkpoint = load_verified(self.checkpoint_io, checkpoint_path, weights_only)
        if module is None or module.trainer.state.fn != TrainerFn.FITTING:
            return checkpoint
        checkpoints.refuse_malformed(checkpoint)
        self._is_resumed = checkpoints.is_complete(checkpoint, self.world_size, self.own_keys)
        self._restored_names = frozenset(checkpoint.get("state_dict", ()))
        return checkpoints.for_rank(checkpoint, self.global_rank, self.world_size, self.own_keys)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore the optimizers, then the counts, random generators and state of the subclass."""
        super().load_optimizer_state_dict(checkpoint)
        state = checkpoint.get(checkpoints.KEY)
        if state is None or not self.replicas:
            return
        for replica, saved in zip(self.replicas, state["replicas"], strict=True):
            replica.load_state_dict(saved)
        self.load_shared_state(state.get("shared", {}))
        if "own" not in state:  # the checkpoint is of another number of ranks
            self.start_from_common()
            return
        self.mark_diverged()
        self.load_own_state(state["own"])
        assert self.lightning_module is not None
        trainer = self.lightning_module.trainer
        self._random_states = PendingRandomStates(trainer, state["random"], checkpoint)

    def _release_random_states(self) -> None:
        """Forget the states of a training that had no first batch."""
        if self._random_states is not None:
            self._random_states.release()
            self._random_states = None

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        """Restore the random generators before the first batch, and expect ranks to differ from now on."""
        if self._random_states is not None:
            self._random_states.on_first_batch()
            self._random_states = None
        self.mark_diverged()
