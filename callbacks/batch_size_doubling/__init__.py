"""Let the batch size grow during a run."""

from lightning_sgd.callbacks.batch_size_doubling.batch_size_doubling import BatchSizeDoubling

__all__ = ["BatchSizeDoubling"]
