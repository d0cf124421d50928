"""Reject the runs in which a step cannot be skipped without a trace."""

from __future__ import annotations

import torch.distributed as dist
from lightning.pytorch import Trainer

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.plugins import ddp_comm_state
from lightning_sgd._tensors.shards import USE_FSDP2, refuse_flattened_model


def reject_unsupported(trainer: Trainer) -> None:
    """Raise if the gradient is out of reach, or stays in the state of a communication hook."""
    strategy = trainer.strategy
    expect(
        not strategy.handles_gradient_accumulation,
        "strategy",
        "one that leaves the optimizer step to Lightning, with SkipBadSteps",
        Words(type(strategy).__name__),
        USE_FSDP2,
    )
    refuse_flattened_model(trainer.lightning_module, "SkipBadSteps")
    if dist.is_available() and (state := ddp_comm_state(strategy)) is not None:
        from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState

        expect(
            not (
                isinstance(state, PowerSGDState) and (state.use_error_feedback or state.warm_start)
            ),
            "ddp_comm_state",
            "without memory of earlier gradients, with SkipBadSteps",
            Words("PowerSGD with error feedback or a warm start"),
            "A NaN would stay in it. To send fewer bytes, use the strategy `local_sgd_int2`.",
        )
