"""scikit-learn estimators for the models of this package. Requires scikit-learn."""

from lightning_sgd.estimators.grownet import GrowNetClassifier, GrowNetRanker, GrowNetRegressor

__all__ = ["GrowNetClassifier", "GrowNetRanker", "GrowNetRegressor"]
