"""Checkpoints of replicas and sharded models, as one file or as a folder."""
