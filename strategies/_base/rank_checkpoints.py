"""Write one checkpoint for all ranks, and give each rank its part back."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from lightning.fabric.plugins import TorchCheckpointIO
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._lightning.checkpoints import CheckpointPath
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd._run.random_states import PendingRandomStates, random_states
from lightning_sgd.strategies._base import checkpoint_format as checkpoints
from lightning_sgd.strategies._base.checkpoint_files import (
    is_there,
    load_on_all_ranks,
    load_verified,
    written_beside,
)
from lightning_sgd.strategies._base.saved_weights import SavedWeights
from lightning_sgd.strategies._comm.objects import UnreadableError

if TYPE_CHECKING:
    from lightning_sgd.strategies._base.unwrapped import UnwrappedStrategy


class RankCheckpoints:
    """Saves and loads the checkpoints of a strategy whose ranks each have a state of their own.

    Args:
        strategy: Provides the state through its checkpoint hooks.

    Attributes:
        written: The module's state dictionary in the checkpoint that is being collected.
        is_awaited: Whether the ranks have yet to agree that all or none of them load a checkpoint.
        is_resumed: Whether this rank has loaded its own weights.
        restored_names: Names of the weights in the loaded checkpoint.
    """

    def __init__(self, strategy: UnwrappedStrategy) -> None:
        self.strategy = strategy
        self.written = SavedWeights({})
        self.is_awaited, self.is_resumed = False, False
        self.restored_names: frozenset[str] = frozenset()
        self._has_warned_of_missing = False
        self._random_states: PendingRandomStates | None = None

    # Saving.

    def save(
        self,
        checkpoint: dict[str, Any],
        filepath: CheckpointPath,
        storage_options: Any | None = None,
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
        if "optimizer_states" in checkpoint and self.strategy.replicas:
            checkpoint = self._with_all_ranks(checkpoint)
        self.written = SavedWeights({})
        if self.strategy.is_global_zero and type(self.strategy.checkpoint_io) is TorchCheckpointIO:
            with written_beside(filepath) as beside:
                self._write(checkpoint, beside, storage_options)
        elif self.strategy.is_global_zero:
            self._write(checkpoint, filepath, storage_options)

    def _write(
        self, checkpoint: dict[str, Any], path: CheckpointPath, storage_options: Any | None
    ) -> None:
        self.strategy.checkpoint_io.save_checkpoint(
            checkpoint, path, storage_options=storage_options
        )

    def _warn_of_missing_parameters(self, checkpoint: dict[str, Any]) -> None:
        module = self.strategy.lightning_module
        if module is None or self._has_warned_of_missing or not self.strategy.is_global_zero:
            return
        if names := self.written.missing_trainable(checkpoint, module):
            self._has_warned_of_missing = True
            rank_zero_warn(
                f"The checkpoint omits {len(names)} of the trainable parameters, such as `{names[0]}`. Their training "
                "is lost unless you save them elsewhere. In `on_save_checkpoint`, drop only parameters with "
                "`requires_grad=False`."
            )

    def _has_failed_at_the_start(self, checkpoint: dict[str, Any]) -> bool:
        module = self.strategy.lightning_module
        if module is None or checkpoint["global_step"]:
            return False
        try:
            return module.trainer.interrupted
        except RuntimeError:
            # Where processes were forked, Lightning handles their errors in the first one, whose module has no trainer.
            return True

    def _with_all_ranks(self, checkpoint: checkpoints.Checkpoint) -> checkpoints.Checkpoint:
        # `own_state` waits for pending communication, so that it comes before any further exchange.
        part = checkpoints.rank_part(self.strategy.rank_state(checkpoint), self._state())
        shared = self.strategy.shared_state()
        if not self.strategy.is_connected or self.strategy.exchange is None:
            return checkpoints.with_ranks(checkpoint, [part], self.strategy.num_ranks, shared)
        if substitutes := self.written.substitutes(checkpoint["state_dict"]):
            average = self.strategy.average_over_ranks(substitutes, self.strategy.exchange)
            checkpoint = {**checkpoint, "state_dict": {**checkpoint["state_dict"], **average}}
        parts = self.strategy.exchange.gather_parts(part, self.strategy._num_steps)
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
        return checkpoints.with_ranks(checkpoint, good, self.strategy.num_ranks, shared)

    def _state(self) -> dict[str, Any]:
        return {
            "replicas": [replica.state_dict() for replica in self.strategy.replicas],
            "random": random_states(self.strategy.root_device),
            "own": self.strategy.own_state(),
        }

    # Loading.

    def load(
        self, checkpoint_path: CheckpointPath, weights_only: bool | None = None
    ) -> dict[str, Any]:
        """Read this rank's part to resume on the same number of ranks, else the common model."""
        module = self.strategy.lightning_module
        trainer = attached_trainer(module)
        if trainer is not None and self.is_awaited and trainer.ckpt_path == checkpoint_path:
            self.is_awaited = False
            checkpoint = load_on_all_ranks(trainer, checkpoint_path, weights_only)
        else:  # called by the user, possibly on one rank only
            checkpoint = load_verified(self.strategy.checkpoint_io, checkpoint_path, weights_only)
        if module is None or module.trainer.state.fn != TrainerFn.FITTING:
            return checkpoint
        checkpoints.refuse_malformed(checkpoint)
        self.is_resumed = checkpoints.is_complete(
            checkpoint, self.strategy.world_size, self.strategy.own_keys
        )
        self.restored_names = frozenset(checkpoint.get("state_dict", ()))
        return checkpoints.for_rank(
            checkpoint, self.strategy.global_rank, self.strategy.world_size, self.strategy.own_keys
        )

    def restore(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore the counts, random generators and state of the method, after the optimizers."""
        state = checkpoint.get(checkpoints.KEY)
        if state is None or not self.strategy.replicas:
            return
        for replica, saved in zip(self.strategy.replicas, state["replicas"], strict=True):
            replica.load_state_dict(saved)
        self.strategy.load_shared_state(state.get("shared", {}))
        if "own" not in state:  # the checkpoint is of another number of ranks
            self.strategy.start_from_common()
            return
        self.strategy.mark_diverged()
        self.strategy.load_own_state(state["own"])
        assert self.strategy.lightning_module is not None
        trainer = self.strategy.lightning_module.trainer
        self.release_random_states()
        self._random_states = PendingRandomStates(trainer, state["random"], checkpoint)

    def release_random_states(self) -> None:
        """Forget the states of a training that had no first batch."""
        if self._random_states is not None:
            self._random_states.release()
            self._random_states = None

    def restore_random_states(self) -> None:
        """Restore the random generators, if this is the first batch of a resumed run."""
        if self._random_states is not None:
            self._random_states.on_first_batch()
            self._random_states = None
