"""What a training must be like for votes on signs; checked before its first step."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch.optim import SGD

from lightning_sgd._inputs.validation import expect, warn_outside_intended_use
from lightning_sgd.optimizers.mass import MaSS
from lightning_sgd.optimizers.tra import TRSGD
from lightning_sgd.strategies._guards.gradient_hooks import user_hooks

if TYPE_CHECKING:
    from collections.abc import Iterable

    from lightning.pytorch import Trainer
    from torch import Tensor
    from torch.optim import Optimizer

    from lightning_sgd.strategies.stochastic_sign.compressors import SignCompressor


def refuse_leaks(compressor: SignCompressor, buffers: Iterable[Tensor], rule: str) -> None:
    """Raise if statistics of the data would leave a rank whose signs are private."""
    leaks = compressor.is_private and rule != "local"
    leaks &= any(buffer.is_floating_point() for buffer in buffers)
    remedy = "The statistics of batch normalisation would leave the rank without noise."
    expect(not leaks, "buffers", "'local' with DPSign", rule, remedy)


def refuse_missing_rows(compressor: SignCompressor, workers: str) -> None:
    """Raise if a compressor needs the gradients of micro-batches apart, and they are added up before."""
    lacks_rows = compressor.adds_micro_batches and workers == "rank"
    remedy = "Micro-batch gradients must be kept separate to be clipped individually."
    expected = "'both', or 'micro_batch' on one device, with DPSign(unit='micro_batch')"
    expect(not lacks_rows, "workers", expected, workers, remedy)


def refuse_unnamed_votes(compressor: SignCompressor, workers: str, vote_weights: str) -> None:
    """Raise if votes are to be weighted, and a rank sends only the sum of several."""
    fits = vote_weights == "equal" or workers != "both" or compressor.adds_micro_batches
    remedy = "A rank sends only the sum of the votes of its micro-batches."
    expected = f"'rank' or 'micro_batch' with vote_weights='{vote_weights}'"
    expect(fits, "workers", expected, workers, remedy)


def warn_of_few_voters(vote_weights: str, num_ranks: int) -> None:
    """Warn if weights cannot be learned from a majority."""
    if vote_weights != "equal" and num_ranks < 3:
        warn_outside_intended_use(
            f"`vote_weights` = '{vote_weights}' needs at least 3 workers, got {num_ranks}: the one with the largest "
            "weight decides every vote alone."
        )


def warn_of_failed_weights(vote_weights: str) -> None:
    """Warn of the weights that failed in ``examples/reproductions``."""
    if vote_weights != "equal":
        when = (
            "with attackers on IID" if vote_weights == "worker" else "without attackers on non-IID"
        )
        warn_outside_intended_use(
            f"`vote_weights` = '{vote_weights}' was less accurate than equal votes {when} data in our experiments, "
            "at `vote_decay` = 0.6 and 1. Use 'equal', or compare the two on your data."
        )


def refuse_momentum(compressor: SignCompressor, optimizer: Optimizer) -> None:
    """Raise if a compressor takes steps on trial that the optimizer does not make."""
    momentum = max((group.get("momentum", 0) for group in optimizer.param_groups), default=0)
    fits = not (compressor.needs_plain_steps and momentum)
    expected = f"0 with {type(compressor).__name__}"
    remedy = "Ranks vote on the direction of a plain SGD step, which momentum would change."
    expect(fits, "momentum", expected, momentum, remedy)


def warn_of_other_steps(optimizer: Optimizer) -> None:
    """Warn if an optimizer is made for gradients of different sizes."""
    if not isinstance(optimizer, (SGD, MaSS, TRSGD)):
        name = type(optimizer).__name__
        warn_outside_intended_use(
            f"{name} gets signs in place of gradients, so all entries have the same magnitude. Use SGD."
        )


def warn_of_hooks_on_votes(trainer: Trainer) -> None:
    """Warn of a hook that runs once per step, while each micro-batch is a worker with a gradient of its own."""
    if hooks := user_hooks(trainer, ["on_before_optimizer_step"]):
        warn_outside_intended_use(
            f"With micro-batches as workers, `param.grad` holds the voted signs in {', '.join(hooks)}. To clip or "
            "log a worker's gradient, use `configure_gradient_clipping`, which runs for each micro-batch."
        )
