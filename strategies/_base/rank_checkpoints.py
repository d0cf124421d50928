"""Write one checkpoint for all ranks, and give each rank its part back."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning.fabric.plugins import TorchCheckpointIO
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._inputs.validation import expect
from lightning_sgd._lightning.checkpoints import CheckpointPath
from lightning_sgd._lightning.model_parallel import materialize
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd._run.checks import expect_distributed_target
from lightning_sgd._run.manifest import Manifest, is_distributed
from lightning_sgd._run.random_states import PendingRandomStates, random_states
from lightning_sgd.strategies._base import checkpoint_format as checkpoints
from lightning_sgd.strategies._base.checkpoint_files import (
    can_map,
    is_there,
    load_on_all_ranks,
    load_verified,
    written_beside,
)
from lightning_sgd.strategies._base.checkpoint_format import KEY, Checkpoint, Layout
from lightning_sgd.strategies._base.checkpoints.folders import FolderReader, FolderWriter
from lightning_sgd.strategies._base.checkpoints.gathering import gathered
from lightning_sgd.strategies._base.checkpoints.pieces import COMMON, Piece, make_piece
from lightning_sgd.strategies._base.checkpoints.placement import placed
from lightning_sgd.strategies._base.replica_layout import has_shards
from lightning_sgd.strategies._base.saved_weights import SavedWeights

if TYPE_CHECKING:
    from lightning_sgd.strategies._base.unwrapped import UnwrappedStrategy
    from lightning_sgd.strategies._comm.collectives import Collectives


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
        self._started = 0.0

    def begin(self) -> None:
        """Note that a run has connected its ranks, and may load a checkpoint next."""
        self.is_awaited, self._started = True, time.time()

    @property
    def _layout(self) -> Layout:
        module = self.strategy.lightning_module
        if module is None:
            return Layout()
        self.strategy._reshard()
        return Layout(self.strategy._replica_size, has_shards(module))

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
        strategy, layout = self.strategy, self._layout
        exchange = strategy.exchange if strategy.is_connected else None
        if exchange is None and layout.is_sharded and layout.ranks_per_replica > 1:
            rank_zero_warn(
                f"{filepath} was not saved: a rank has failed, and no rank holds the whole sharded model. Resume from "
                "the previous checkpoint."
            )
            return
        self._warn_of_missing_parameters(checkpoint)
        part = None
        if "optimizer_states" in checkpoint and strategy.replicas:
            checkpoint, part = self._with_own_part(checkpoint, exchange)
        self.written = SavedWeights({})
        if exchange is None and not strategy.is_global_zero:
            return
        if strategy.save_distributed_checkpoint:
            remedy = "Distributed checkpoints take no options."
            expect(storage_options is None, "storage_options", "None", storage_options, remedy)
            self._save_folder(checkpoint, part, filepath, exchange)
            return
        content: Checkpoint | None = checkpoint
        if part is not None or layout.is_sharded:
            piece, step = self._piece(checkpoint, part), strategy._num_steps
            content = gathered(piece, exchange, layout, strategy.num_ranks, step)
        if content is not None and strategy.is_global_zero:
            self._save_file(content, filepath, storage_options)

    def _save_file(self, content: Checkpoint, path: CheckpointPath, options: Any | None) -> None:
        io = self.strategy.checkpoint_io
        with written_beside(path) if type(io) is TorchCheckpointIO else nullcontext(path) as target:
            io.save_checkpoint(content, target, storage_options=options)

    def _save_folder(
        self,
        common: Checkpoint,
        part: Checkpoint | None,
        path: CheckpointPath,
        exchange: Collectives | None,
    ) -> None:
        expect_distributed_target(self.strategy.checkpoint_io, path)
        manifest = Manifest(
            num_ranks=self.strategy.num_ranks,
            num_parts=1 if exchange is None else exchange.num_ranks,
            has_optimizer_states="optimizer_states" in common,
            **self._layout._asdict(),
        )
        writer = FolderWriter(Path(path).expanduser(), exchange, self.strategy._num_steps)
        writer.save(partial(self._piece, common, part), manifest, self._started)

    def _piece(self, common: Checkpoint, part: Checkpoint | None) -> Piece:
        """Return what no other rank stores."""
        rank, layout, borrowed = self.strategy.global_rank, self._layout, None
        if rank % layout.ranks_per_replica and not layout.is_sharded:
            assert self.strategy.lightning_module is not None
            params = self.strategy.lightning_module.named_parameters(remove_duplicate=False)
            borrowed = {name for name, param in params if param.requires_grad}
        piece = make_piece(common if rank < layout.ranks_per_replica else None, part, borrowed)
        return {**piece, COMMON: None} if rank else piece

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

    def _with_own_part(
        self, checkpoint: Checkpoint, exchange: Collectives | None
    ) -> tuple[Checkpoint, Checkpoint]:
        """Return the common checkpoint, with the state that all replicas share, and the part of this rank."""
        # `own_state` waits for pending communication, so that it comes before any further exchange.
        part = checkpoints.rank_part(self.strategy.rank_state(checkpoint), self._state())
        common = {**checkpoint, KEY: {"shared": self.strategy.shared_state()}}
        if exchange is not None and (substitutes := self.written.substitutes(common["state_dict"])):
            average = self.strategy.average_over_ranks(substitutes, exchange)
            common["state_dict"] = {**common["state_dict"], **average}
        return common, part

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
        """Read this rank's part to resume in the same layout, else the common model."""
        trainer = attached_trainer(self.strategy.lightning_module)
        load = partial(self._load, checkpoint_path, weights_only)
        if trainer is None or not self.is_awaited or trainer.ckpt_path != checkpoint_path:
            return load()  # called by the user, possibly on one rank only
        self.is_awaited = False
        # Lightning restores the weights before `setup` would allocate them.
        materialize(trainer.lightning_module, self.strategy.root_device)
        return load_on_all_ranks(trainer, checkpoint_path, load)

    def _load(self, path: CheckpointPath, weights_only: bool | None) -> Checkpoint:
        strategy, layout = self.strategy, self._layout
        trainer = attached_trainer(strategy.lightning_module)
        is_fit = trainer is not None and trainer.state.fn == TrainerFn.FITTING
        run = strategy.world_size, strategy.own_keys, layout
        is_mapped, position = False, None
        if is_distributed(path):
            folder = FolderReader(Path(path).expanduser(), weights_only)
            saved = folder.checkpoint(only=strategy.global_rank)
            if not (is_fit and checkpoints.is_complete(saved, *run)):
                saved = folder.checkpoint()
            if folder.layout == layout:
                position = strategy.global_rank % layout.ranks_per_replica
        else:
            saved = load_verified(strategy.checkpoint_io, path, weights_only)
            is_mapped = can_map(strategy.checkpoint_io, path)
        if is_fit:
            checkpoints.refuse_malformed(saved)
            self.is_resumed = checkpoints.is_complete(saved, *run)
            self.restored_names = frozenset(saved.get("state_dict", ()))
            mine = checkpoints.for_rank(saved, strategy.global_rank, *run)
        else:
            mine = saved if trainer is None else checkpoints.for_evaluation(saved)
        sharded = checkpoints.sharded_in(saved)
        module = strategy.lightning_module
        return placed(mine, module, sharded=sharded, position=position, is_mapped=is_mapped)

    def restore(self, checkpoint: Mapping[str, Any]) -> None:
        """Restore the counts, random generators and state of the method, after the optimizers."""
        state = checkpoint.get(KEY)
        if state is None or not self.strategy.replicas:
            return
        for replica, saved in zip(self.strategy.replicas, state["replicas"], strict=True):
            replica.load_state_dict(saved)
        self.strategy.load_shared_state(state.get("shared", {}))
        if "own" not in state:  # the checkpoint is of another layout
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
