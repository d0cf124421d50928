"""Tell a running Trainer that other parameters are trained now. Lightning has no public way to do this."""

from __future__ import annotations

from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy
from torch.nn.parallel import DistributedDataParallel

from lightning_sgd._inputs.validation import Words, expect
from lightning_sgd._lightning.modules import is_compiled
from lightning_sgd._lightning.namespaces import is_instance
from lightning_sgd._lightning.plugins import syncs_batchnorm

AVERAGES = {"StochasticWeightAveraging", "WeightAveraging", "TailAveraging"}
"""Callbacks that keep a copy of all parameters; by name, because models know no callbacks of this package."""


def expect_growth_possible(trainer: Trainer, module: LightningModule) -> None:
    """Reject Trainer configurations that assume a fixed set of parameters."""
    strategy = trainer.strategy
    # By the very class: subclasses shard parameters, keep them in a buffer, or exchange them in ways of their own.
    expect(
        is_instance(strategy, (SingleDeviceStrategy, DDPStrategy), exact=True),
        "strategy",
        "one device or `ddp`",
        Words(type(strategy).__name__),
        "GrowNet adds parameters during training, which other strategies do not support.",
    )
    expect(
        not syncs_batchnorm(strategy),
        "sync_batchnorm",
        "False",
        True,
        "Learners that are added later would have no synchronised layers. Set `norm` to `layer` instead.",
    )
    for callback in trainer.callbacks:  # type: ignore[attr-defined]  # set by a connector
        expect(
            not AVERAGES & {kind.__name__ for kind in type(callback).__mro__},
            "callbacks",
            "without weight averaging",
            Words(type(callback).__name__),
            "The average would not include parameters added after the first epoch.",
        )
    expect(
        not is_compiled(module),
        "model",
        "without `torch.compile`",
        Words("a compiled one"),
        "Adding a learner would recompile the entire model.",
    )
    expect(
        "configure_optimizers" not in vars(module),
        "optimizer",
        "an argument of the model",
        Words("a top-level optimizer"),
        "Each phase creates its own optimizer: set `model.init_args.optimizer`.",
    )


def renew_optimizer(trainer: Trainer, module: LightningModule) -> None:
    """Rebuild the DDP wrapper and the optimizer for the currently trainable parameters, on every rank.

    ``DistributedDataParallel`` reduces the gradients of the parameters that it found when it was made. A later one
    would be trained on each rank alone, without an error.
    """
    strategy = trainer.strategy
    if is_instance(strategy, DDPStrategy):
        wrapper = strategy.model
        if isinstance(wrapper, DistributedDataParallel):
            # Otherwise it would go on reducing, beside the new one, until it is collected.
            wrapper._remove_autograd_hooks()
        strategy.model = module
        strategy.configure_ddp()
    strategy.setup_optimizers(trainer)
