"""Keep the global random generators in checkpoints, which Lightning leaves out."""

from __future__ import annotations

import io
from functools import cached_property
from typing import Any

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.trainer.states import TrainerFn

from lightning_sgd._lightning.bases import TrainerCallback, expect_supported
from lightning_sgd._run.preflight import preflight
from lightning_sgd._run.protocols import KeepsRandomStates
from lightning_sgd._run.random_states import PendingRandomStates, random_states
from lightning_sgd._tensors.distributed import gather_bytes
from lightning_sgd.data.epoch_position import EpochPosition, write_states

POSITIONS = "positions"


class RandomStates(TrainerCallback):
    """Save and restore the global RNG states and the position in the epoch, so that a run resumes exactly.

    Lightning does not save the RNG states of PyTorch (CPU and accelerator), NumPy and Python, so a resumed run gets
    different dropout masks and a different sample order in the next epoch. This callback saves each rank's states and
    restores them when resuming on the same number of ranks. An ordinary ``DataLoader`` continues with the rest of an
    interrupted epoch: its finished samples are skipped by index, without loading them.

    ``lightning-sgd fit`` adds this callback automatically. It has no effect with this package's strategies, which save
    the states themselves. The generators of loader workers are not saved.

    Example:
        >>> from lightning.pytorch import Trainer
        >>> trainer = Trainer(callbacks=[RandomStates()], logger=False)
    """

    keeps_random_states = True

    def __init__(self) -> None:
        self._pending: PendingRandomStates | None = None

    @cached_property
    def _position(self) -> EpochPosition:
        return EpochPosition()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Forget an earlier checkpoint, and follow the training loaders."""
        expect_supported(trainer, self)
        self._release()
        if stage == TrainerFn.FITTING and not isinstance(trainer.strategy, KeepsRandomStates):
            self._position.attach(trainer)

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Save the states of all ranks; of this one alone after a failure, when the others do not come here."""
        if isinstance(trainer.strategy, KeepsRandomStates):
            return
        content = io.BytesIO()
        positions = self._position.states()
        write_states(checkpoint, positions)
        torch.save({**random_states(trainer.strategy.root_device), POSITIONS: positions}, content)
        num_ranks = 1 if trainer.interrupted else trainer.world_size
        parts = gather_bytes(content.getvalue(), num_ranks, trainer.strategy.root_device)
        ranks = [torch.load(io.BytesIO(part), weights_only=True) for part in parts]
        checkpoint["callbacks"][self.state_key] = {"ranks": ranks}

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        """Keep the states of this rank until the first batch."""
        ranks = checkpoint["callbacks"].get(self.state_key, {}).get("ranks", ())
        if trainer.state.fn == TrainerFn.FITTING and len(ranks) == trainer.world_size:
            self._release()
            own = ranks[trainer.global_rank]
            write_states(checkpoint, own.get(POSITIONS, []))
            self._pending = PendingRandomStates(
                trainer, own, checkpoint, self._position.fetches_as_before
            )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Say what was found about the training, if no other plug-in did."""
        preflight(trainer, self)

    def on_train_batch_start(
        self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int
    ) -> None:
        """Restore the states before the first batch."""
        if self._pending is not None:
            self._pending.on_first_batch()
            self._pending = None

    def on_exception(
        self, trainer: Trainer, pl_module: LightningModule, exception: BaseException
    ) -> None:
        """Forget states that were not restored."""
        self._release()
        self._position.detach()

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Forget states that were not restored, as where no batch was left."""
        self._release()
        self._position.detach()

    def _release(self) -> None:
        if self._pending is not None:
            self._pending.release()
            self._pending = None
