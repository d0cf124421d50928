"""Tabular data from files or memory, encoded as batches of tensors."""

from lightning_sgd.data.tables.module import TableDataModule

__all__ = ["TableDataModule"]
