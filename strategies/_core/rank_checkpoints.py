"""Write one checkpoint for all ranks, and give each rank its part back."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from lightning.fabric.plugins import CheckpointIO
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._inputs.validation import expect
from lightning_sgd._lightning.checkpoints import CheckpointPath, default_weights_only
from lightning_sgd._lightning.model_parallel import materialize
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd._run.checkpoint_checks import is_download
from lightning_sgd._run.checks import expect_distributed_target
from lightning_sgd._run.manifest import Manifest, is_distributed
from lightning_sgd._run.random_states import PendingRandomStates, random_states
from lightning_sgd.data.epoch_position import EpochPosition, write_states
from lightning_sgd.strategies._checkpoints import contents
from lightning_sgd.strategies._checkpoints.contents import KEY, Checkpoint, Layout
from lightning_sgd.strategies._checkpoints.edits import (
    digests,
    sources,
    warn_of_unknown_edits,
    with_digests,
    with_edits,
)
from lightning_sgd.strategies._checkpoints.files import (
    agree_on_loading,
    can_map,
    is_there,
    load_on_all_ranks,
    load_verified,
    remove_leftovers,
)
from lightning_sgd.strategies._checkpoints.folders import FolderReader, FolderWriter
from lightning_sgd.strategies._checkpoints.foreign_objects import without_objects
from lightning_sgd.strategies._checkpoints.gathering import Spool, gather_pieces, gathered
from lightning_sgd.strategies._checkpoints.leaves import ALONE, Readers
from lightning_sgd.strategies._checkpoints.pieces import COMMON, Piece, make_piece
from lightning_sgd.strategies._checkpoints.placement import placed
from lightning_sgd.strategies._checkpoints.saved_weights import SavedWeights
from lightning_sgd.strategies._checkpoints.single_file import (
    failing_together,
    is_saved_again,
    is_streamed,
    is_unedited,
    write_file,
)
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.objects import tensor_bytes
from lightning_sgd.strategies._core.method import Family


class Rank(NamedTuple):
    """The rank that saves or loads. Its ``exchange`` is ``None`` if it is alone, or if a rank has failed."""

    global_rank: int
    world_size: int
    layout: Layout
    exchange: Collectives | None
    module: LightningModule | None
    device: torch.device
    io: CheckpointIO


class RankCheckpoints:
    """Saves and loads the checkpoints of a strategy whose ranks each have a state of their own.

    Attributes:
        written: The module's state dictionary in the checkpoint that is being collected.
        is_awaited: Whether the ranks have yet to agree that all or none of them load a checkpoint.
        restored: Names of the loaded weights, if they are this rank's own.
    """

    def __init__(self, method: Family) -> None:
        self.method = method
        self.written = SavedWeights({})
        self.is_awaited = False
        self.restored: frozenset[str] | None = None
        self._has_warned_of_missing = False
        self._random_states: PendingRandomStates | None = None
        self._resumed_at: tuple[int, int] | None = None
        self._started = 0.0
        self._unedited: dict[str, int] = {}  # digests of the weights that were loaded as saved

    @cached_property
    def position(self) -> EpochPosition:
        """Where this rank's training loaders are."""
        return EpochPosition()

    def begin(self) -> None:
        """Note that a run has connected its ranks, and may load a checkpoint next."""
        self.is_awaited = True
        self._started = time.time()
        self._resumed_at = None

    def note_resume(self, checkpoint: Mapping[str, Any]) -> None:
        """Note the step of the restored state, which rank 0 alone must not save over that of all ranks."""
        self._resumed_at = self._steps(checkpoint)

    def expect_none(self, trainer: Trainer) -> None:
        """Raise if other ranks have loaded a checkpoint, but this one has not."""
        if self.is_awaited:
            self.is_awaited = False
            agree_on_loading(trainer)

    # Saving.

    def save(
        self, rank: Rank, checkpoint: Checkpoint, filepath: CheckpointPath, options: Any | None
    ) -> None:
        """Write the averaged model, and under one more key what each rank needs to resume.

        A run that fails before its first step overwrites no file, which may be the one it was resuming from.
        """
        if self._has_failed_at_the_start(rank.module, checkpoint) and is_there(filepath):
            rank_zero_warn(
                f"{filepath} was not overwritten: the run failed before its first step and has nothing to save."
            )
            return
        exchange = rank.exchange
        layout = rank.layout
        if exchange is None and layout.is_sharded and layout.ranks_per_replica > 1:
            rank_zero_warn(
                f"{filepath} was not saved: a rank has failed, and no rank holds the whole sharded model. Resume from "
                "the previous checkpoint."
            )
            return
        if rank.global_rank == 0 and rank.module is not None:
            self._warn_of_missing_parameters(rank.module, checkpoint)
        part = None
        if "optimizer_states" in checkpoint and self.method.replicas:
            write_states(checkpoint, self.position.states())
            checkpoint, part = self._with_own_part(rank, checkpoint)
        checkpoint = self.written.with_replacements(checkpoint)
        is_dumped = bool(self.written.state)
        self.written = SavedWeights({})
        if exchange is None and rank.global_rank:
            return
        step = self.method.num_replica_steps
        if self.method.save_distributed_checkpoint:
            remedy = "Distributed checkpoints take no options."
            expect(options is None, "storage_options", "None", options, remedy)
            expect_distributed_target(rank.io, filepath)
            manifest = Manifest(
                num_ranks=self.method.num_ranks,
                num_parts=1 if exchange is None else exchange.num_ranks,
                has_optimizer_states="optimizer_states" in checkpoint,
                **layout._asdict(),
            )
            writer = FolderWriter(Path(filepath).expanduser(), exchange, step)
            writer.save(partial(_piece, rank, checkpoint, part), manifest, self._started)
            return
        piece = _piece(rank, checkpoint, part) if part is not None or layout.is_sharded else None
        # A dictionary that the user has made may be saved by rank 0 alone.
        is_together = exchange is not None and exchange.is_valid and (is_dumped or piece)
        with _spool_for(rank, filepath, piece) as spool:
            pieces = piece and gather_pieces(piece, exchange, step, spool, self.method.kept)
            with failing_together(exchange if is_together else None, step, filepath):
                if pieces:
                    checkpoint = with_digests(
                        gathered(pieces, layout, self.method.num_ranks, spool)
                    )
                if rank.global_rank == 0:
                    write_file(rank.io, checkpoint, filepath, options)
            del pieces, checkpoint  # unmaps the files

    def _has_failed_at_the_start(
        self, module: LightningModule | None, checkpoint: Checkpoint
    ) -> bool:
        if module is None:
            return False
        steps = self._steps(checkpoint)
        if any(steps):
            return steps == self._resumed_at and self.method.has_failed_rank
        # Where processes were forked, Lightning handles their errors in the first one, whose module has no trainer.
        trainer = attached_trainer(module)
        return trainer is None or trainer.interrupted

    def _steps(self, checkpoint: Mapping[str, Any]) -> tuple[int, int]:
        """Return Lightning's count and the strategy's, since direct steps raise only the latter."""
        return checkpoint["global_step"], self.method.num_replica_steps

    def _warn_of_missing_parameters(self, module: LightningModule, checkpoint: Checkpoint) -> None:
        if self._has_warned_of_missing:
            return
        if names := self.written.missing_trainable(checkpoint, module):
            self._has_warned_of_missing = True
            rank_zero_warn(
                f"The checkpoint omits {len(names)} of the trainable parameters, such as `{names[0]}`. Their training "
                "is lost unless you save them elsewhere. In `on_save_checkpoint`, drop only parameters with "
                "`requires_grad=False`."
            )

    def _with_own_part(self, rank: Rank, checkpoint: Checkpoint) -> tuple[Checkpoint, Checkpoint]:
        """Return the common checkpoint, with the state that all replicas share, and the part of this rank."""
        method = self.method
        mine = self.method.rank_state(checkpoint)
        pending = self._random_states
        assert rank.module is not None
        names = {id(param): name for name, param in rank.module.named_parameters()}
        state: dict[str, Any] = {
            "replicas": [replica.state_dict() for replica in method.replicas],
            # Positions would not do for an optimizer that has been replaced since its last step.
            "names": [
                [names.get(id(x), "") for x in replica.tensors] for replica in method.replicas
            ],
            "random": random_states(rank.device) if pending is None else pending.current(),
            "own": method.own_state(),  # waits for pending communication, before any further exchange
        }
        if method.reloads is not None:
            state["reloads"] = method.reloads.state_dict()
        common = {**checkpoint, KEY: {"shared": method.shared_state()}}
        if rank.exchange and (substitutes := self.written.substitutes(common["state_dict"])):
            average = method.average_over_ranks(substitutes, rank.exchange)
            common["state_dict"] = {**common["state_dict"], **average}
        part = contents.rank_part(mine, state)
        is_folder = method.save_distributed_checkpoint
        if rank.exchange:
            part = without_objects(
                part, rank.exchange, method.num_replica_steps, is_folder=is_folder
            )
        return common, part

    # Loading.

    def load(
        self,
        rank: Rank,
        path: CheckpointPath,
        weights_only: bool | None,
        *,
        is_averaged: bool = False,
    ) -> Checkpoint:
        """Read this rank's part to resume in the same layout; else, or with ``is_averaged``, the averaged model."""
        trainer = attached_trainer(rank.module)
        if weights_only is None and not is_download(path):
            weights_only = default_weights_only(trainer)
        load = partial(self._load, rank, path, weights_only, is_averaged=is_averaged)
        if trainer is None or not self.is_awaited or trainer.ckpt_path != path:
            return load(ALONE)  # called by the user, possibly on one rank only
        self.is_awaited = False
        # Lightning restores the weights before `setup` would allocate them.
        materialize(trainer.lightning_module, rank.device)
        return load_on_all_ranks(trainer, path, partial(load, resumes=True))

    def _load(
        self,
        rank: Rank,
        path: CheckpointPath,
        weights_only: bool | None,
        readers: Readers,
        *,
        is_averaged: bool = False,
        resumes: bool = False,
    ) -> Checkpoint:
        trainer = attached_trainer(rank.module)
        layout = rank.layout
        is_fit = trainer is not None and trainer.state.fn == TrainerFn.FITTING and not is_averaged
        edited: set[str] = set()

        def select(saved: Checkpoint) -> tuple[Checkpoint, Any]:
            nonlocal edited
            if is_fit:
                run = self._run_for(rank, saved, resumes)
                is_own = contents.is_complete(saved, *run)
                self.restored = frozenset(saved.get("state_dict", ())) if is_own else None
                mine = contents.for_rank(
                    contents.as_trained(saved), rank.global_rank, *run, readers
                )
                if not is_unedited(path):
                    mine, edited = with_edits(saved, mine)
                    if rank.global_rank == 0 and is_saved_again(path):
                        warn_of_unknown_edits(saved)
            else:
                mine = saved if trainer is None else contents.for_evaluation(saved, readers)
            return mine, contents.sharded_in(saved)

        is_mapped = can_map(rank.io, path)
        position = None
        if is_distributed(path):
            folder = FolderReader(Path(path).expanduser(), weights_only)
            own = rank.global_rank // folder.layout.ranks_per_replica
            saved = folder.checkpoint(only=[own])
            if not (is_fit and contents.is_complete(saved, *self._run_for(rank, saved, resumes))):
                averaged = range(readers.rank, folder.manifest.num_parts, readers.num_ranks)
                saved = folder.checkpoint(only=[own, *averaged])
                if contents.lacks_states(saved, readers):  # all must know of each of them
                    saved = folder.checkpoint()
            if folder.layout == layout:
                position = rank.global_rank % layout.ranks_per_replica
            mine, sharded = select(saved)
        else:
            mine, sharded = load_verified(rank.io, path, weights_only, select)
        mine = placed(mine, rank.module, sharded=sharded, position=position, is_mapped=is_mapped)
        if is_fit:
            self._unedited = {k: digests(x) for k, x in _weights(mine).items() if k not in edited}
        return mine

    def _run_for(
        self, rank: Rank, saved: Checkpoint, resumes: bool
    ) -> tuple[int, tuple[str, ...], Layout]:
        """Describe this run. If it resumes the saved one, that one's choices decide which state the method needs."""
        contents.refuse_malformed(saved)
        if resumes:
            self.method.choose(saved)
        return rank.world_size, self.method.own_keys, rank.layout

    def restore(self, trainer: Trainer, checkpoint: Mapping[str, Any]) -> None:
        """Restore the counts, random generators and state of the method, after the optimizers."""
        state = checkpoint.get(KEY)
        method = self.method
        if state is None or not method.replicas:
            return
        params = dict(trainer.lightning_module.named_parameters(remove_duplicate=False))
        if len(state["replicas"]) != len(method.replicas):
            for replica in method.replicas:
                replica.num_steps = max(saved["num_steps"] for saved in state["replicas"])
            method.start_without_state()
            return
        for replica, saved in zip(method.replicas, state["replicas"], strict=True):
            names = state["names"][replica.index] if "names" in state else [""]
            is_named = params.keys() >= set(names)
            replica.load_state_dict(saved, [params[name] for name in names] if is_named else None)
        method.load_shared_state(state.get("shared", {}))
        # Without a sample of the trained weights, a hook that puts them in place would count as an edit.
        if method.reloads is not None and ("reloads" in state or "own" not in state):
            found = sources(self._unedited, _weights(checkpoint))
            edited = [x for name, x in params.items() if found.get(name, name) is None]
            method.reloads.load_state_dict(state.get("reloads", {}), edited)
        if "own" not in state:  # the checkpoint is of another layout
            method.start_from_average()
            return
        method.mark_diverged()
        method.load_own_state(state["own"])
        self.release_random_states()
        self._random_states = PendingRandomStates(
            trainer, state["random"], checkpoint, self.position.fetches_as_before
        )

    def release_random_states(self) -> None:
        """Forget the states of a training that had no first batch."""
        if self._random_states is not None:
            self._random_states.release()
            self._random_states = None

    def restore_random_states(self) -> bool:
        """Restore the random generators, if this is the first batch of a resumed run."""
        if self._random_states is not None:
            self._random_states.on_first_batch()
            self._random_states = None
        return True


@contextmanager
def _spool_for(rank: Rank, path: CheckpointPath, piece: Piece | None) -> Iterator[Spool | None]:
    """Yield where rank 0 keeps the pieces of a single file; ``None`` for its memory."""
    if rank.global_rank or not is_streamed(rank.io, path):
        yield None
        return
    remove_leftovers(file := Path(path).expanduser())
    size = rank.world_size * tensor_bytes(piece)
    # Shards take space twice: as they arrive, and joined.
    num_copies = 2 if rank.layout.is_sharded else 1
    with closing(Spool(file)) as spool:
        yield spool if spool.is_worthwhile(size, num_copies) else None


def _weights(checkpoint: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    state = checkpoint.get("state_dict", {})
    return {name: x for name, x in state.items() if isinstance(x, torch.Tensor)}


def _piece(rank: Rank, common: Checkpoint, part: Checkpoint | None) -> Piece:
    """Return what no other rank stores."""
    size = rank.layout.ranks_per_replica
    borrowed = None
    if rank.global_rank % size and not rank.layout.is_sharded:
        assert rank.module is not None
        params = rank.module.named_parameters(remove_duplicate=False)
        borrowed = {name for name, param in params if param.requires_grad}
    piece = make_piece(common if rank.global_rank < size else None, part, borrowed)
    return {**piece, COMMON: None} if rank.global_rank else piece
