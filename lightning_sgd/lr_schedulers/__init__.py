"""Learning-rate schedules, one per file."""

from lightning_sgd.lr_schedulers.biased_sgd import BiasedSGDLR
from lightning_sgd.lr_schedulers.diminishing import DiminishingLR
from lightning_sgd.lr_schedulers.warmup_cosine import WarmupCosineLR

__all__ = ["BiasedSGDLR", "DiminishingLR", "WarmupCosineLR"]
