"""Skip optimizer steps whose gradient is not finite."""

from lightning_sgd.callbacks.skip_bad_steps.skip_bad_steps import SkipBadSteps

__all__ = ["SkipBadSteps"]
