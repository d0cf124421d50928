"""Trace the samples of a batch from the loader to the loss of a step, and score or weight each of them."""
