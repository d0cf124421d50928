"""Tensors in batches, on devices and across ranks."""
