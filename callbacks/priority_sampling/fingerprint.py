"""Recognize a data set after a reload or a resume, by the content of a few samples."""

from __future__ import annotations

import zlib
from typing import Any, TypeAlias

import torch
from torch import nn

from lightning_sgd._capture.row_values import as_array, value_leaves
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd.callbacks._monitoring.extra_batches import seed_transforms
from lightning_sgd.callbacks._monitoring.module_state import module_state_kept

Fingerprint: TypeAlias = dict[str, int]
"""A checksum for each reproducible field of the samples."""

NUM_PROBES = 16


def fingerprint_of(loader: Any, device: torch.device) -> Fingerprint:
    """Read evenly spaced samples twice with one seed, and keep the checksums of the fields that repeat."""
    last = len(loader.dataset) - 1
    indices = sorted({last * probe // (NUM_PROBES - 1) for probe in range(NUM_PROBES)})
    batches = [[0], indices, indices]  # the first only seeds
    probes = loader.over(batches, _checksums, num_workers=min(loader.num_workers, 1))
    with random_states_kept([device]), module_state_kept(nn.Module(), probes):
        _, first, second = probes
    return {field: checksum for field, checksum in first.items() if second.get(field) == checksum}


def differ(one: Fingerprint, other: Fingerprint) -> bool:
    """Return whether a field that is reproducible in both has changed."""
    return any(one[field] != other[field] for field in one.keys() & other.keys())


def _checksums(items: Any) -> Fingerprint:
    found: Fingerprint = {}
    for item in items if isinstance(items, list) else [items]:
        for place, leaf in value_leaves(item):
            field = ".".join(place)
            if isinstance(leaf, str):
                found[field] = zlib.crc32(leaf.encode(errors="replace"), found.get(field, 0))
            elif (array := as_array(leaf)) is not None:
                found[field] = zlib.crc32(array.tobytes(), found.get(field, 0))
    # For the next batch: a `collate_fn` runs in the process that reads the samples.
    seed_transforms(0, devices=())
    return found
