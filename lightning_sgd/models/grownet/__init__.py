"""GrowNet: gradient boosting with shallow networks and joint corrective training."""

from lightning_sgd.models.grownet.grownet import GrowNet
from lightning_sgd.models.grownet.learner import GrowNetLearner

__all__ = ["GrowNet", "GrowNetLearner"]
