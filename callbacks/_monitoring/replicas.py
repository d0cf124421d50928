"""Measure one model under strategies whose ranks have different weights."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext

from lightning.pytorch import Trainer

from lightning_sgd._run.protocols import HasReplicas
from lightning_sgd._tensors.rendezvous import collective


def ranks_agree(trainer: Trainer) -> bool:
    """Return whether all ranks have the same weights, as they always do under DDP."""
    strategy = trainer.strategy
    if trainer.world_size == 1 or not isinstance(strategy, HasReplicas):
        return True
    return all(replica.is_shared for replica in strategy.replicas)


def is_synchronous(trainer: Trainer) -> bool:
    """Return whether all ranks have the same weights in every step, and communicate in it anyway."""
    strategy = trainer.strategy
    is_equal = hasattr(strategy, "equal_optimizers") and getattr(strategy, "lockstep", True)
    return is_equal or not hasattr(strategy, "replicas")


@contextmanager
def averaged_weights(trainer: Trainer) -> Iterator[None]:
    """Swap in the model that the strategy validates and saves; all ranks must call this together."""
    with ExitStack() as stack:
        if (averaged := getattr(trainer.strategy, "averaged_model", None)) is not None:
            with collective():
                stack.enter_context(averaged.swapped_in())
        yield


def own_weights(trainer: Trainer) -> AbstractContextManager[None]:
    """Swap in this rank's own model, where hooks otherwise see the averaged one, as at the end of training."""
    averaged = getattr(trainer.strategy, "averaged_model", None)
    return nullcontext() if averaged is None else averaged.own()
