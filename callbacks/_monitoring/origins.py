"""Trace the samples of a data set to the whole data set that it was split from, and to their files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import contextmanager, suppress
from itertools import zip_longest
from typing import Any, NamedTuple

import torch
from lightning.pytorch import Trainer
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset

from lightning_sgd._lightning.patches import Patches
from lightning_sgd._run.finding import Finding, with_caveat, with_details
from lightning_sgd._run.random_states import random_states_kept
from lightning_sgd._run.run import Run
from lightning_sgd.callbacks._monitoring.module_state import module_state_kept, training_devices

_NUM_PROBES = 8
_MAX_DEPTH = 8


class Origins(NamedTuple):
    """Where the samples of a data set come from.

    Attributes:
        indices: In the whole data set; -1 if they are unknown.
        is_split: Whether the data set is made of a ``Subset``.
        files: By those indices, a path or a tuple that begins with one; empty if they are unknown.
        classes: Names, if a layer of the data set has them.
    """

    indices: Tensor
    is_split: bool
    files: Sequence[Any]
    classes: Any


class _Spy:
    """Stand in for a sequence, and note which items are read."""

    def __init__(self, items: Any) -> None:
        self._items = items
        self.keys_read: set[Any] = set()

    def __getitem__(self, key: Any) -> Any:
        self.keys_read.add(int(key) % len(self))
        return self._items[key]

    def __len__(self) -> int:
        return len(self._items)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._items, name)


def origins_in(trainer: Trainer, indices: Tensor) -> Origins:
    """Trace samples of the training data set, which may have been replaced since they were scored."""
    dataset = getattr(trainer.train_dataloader, "dataset", None)
    origins = Origins(torch.full_like(indices, -1), True, (), None)
    run = Run.of(trainer)
    with run.reporting("Samples cannot be traced to the whole data set"):
        is_known = isinstance(dataset, Sized) and int(indices.max()) < len(dataset)
        with loading(trainer):
            origins = origins_of(dataset if is_known else None, indices, run.has_time)
    return origins


@contextmanager
def loading(trainer: Trainer) -> Iterator[None]:
    """Undo what loading samples does to random generators and to the loader."""
    with (
        random_states_kept(training_devices(trainer)),
        module_state_kept(nn.Module(), trainer.train_dataloader),
    ):
        yield


class Samples(NamedTuple):
    """Samples of the training data set, which messages name by the indices under which the user finds them.

    Attributes:
        original_indices: In the whole data set; ``None`` if they are unknown.
    """

    indices: list[int]
    original_indices: list[int] | None
    is_split: bool

    @classmethod
    def locate(cls, trainer: Trainer, indices: Sequence[int]) -> Samples:
        """Trace one or more samples to the whole data set."""
        origins = origins_in(trainer, torch.tensor(indices, device="cpu"))
        original = origins.indices.tolist() if origins.indices[0] >= 0 else None
        return cls(list(indices), original, origins.is_split)

    @property
    def values(self) -> dict[str, Any]:
        """The values of a finding."""
        return {"indices": self.indices, "original_indices": self.original_indices}

    def describe(self, num: int, notes: Sequence[str] = ()) -> str:
        """List the first ``num``, each with its note."""
        named = (self.original_indices or self.indices)[:num]
        said = ", ".join(
            f"{index}{note}" for index, note in zip_longest(named, notes, fillvalue="")
        )
        if self.original_indices is None:
            return f"{said} of the training data set"
        return f"{said} of the whole data set" if self.is_split else said

    def describe_in_subset(self, num: int) -> str:
        """Return a sentence with the other indices of the first ``num``, if they have any."""
        if self.original_indices is None or not self.is_split:
            return ""
        return f"That is {', '.join(map(str, self.indices[:num]))} of the subset."


def describe_classes(hard: list[int], labels: Tensor) -> str:
    """Say that some classes are hard, and which fraction of the samples they have."""
    fraction = torch.isin(labels, labels.new_tensor(hard)).sum() / (labels >= 0).sum()
    names = ", ".join(map(str, hard[:3]))
    if len(hard) > 3:
        names += f" and {len(hard) - 3} more"
    noun, verb = ("class", "is") if len(hard) == 1 else ("classes", "are")
    return f"{noun} {names} ({100 * fraction:.2g}% of the samples) {verb} hard as a whole"


def assuming_random_labels(finding: Finding) -> Finding:
    """Add the assumption behind a finding, if the binary label of a sample has changed."""
    finding = with_caveat(finding, "Assumes random labels, as for pairs.")
    return with_details(finding, "The binary label of a sample changed, and may be meant to vary.")


def origins_of(dataset: Any, own: Tensor, has_time: Callable[[], bool] = lambda: True) -> Origins:
    """Follow indices through subsets, and wrappers that are seen to keep the order; a few samples are loaded."""
    indices = own
    layer = dataset
    classes = None
    split = None
    is_wrapped = False
    is_in_doubt = False
    for _ in range(_MAX_DEPTH):
        with suppress(Exception):  # a property may raise, and labels are shown as numbers then
            if classes is None:
                classes = getattr(layer, "classes", None)
        if isinstance(layer, Subset):
            indices = _indices_in_parent(layer, indices)
            split = layer
            is_in_doubt = is_wrapped  # a wrapper above the subset may have changed the order
            layer = layer.dataset
        elif name := _field(layer, lambda x: isinstance(x, Dataset)):
            layer = getattr(layer, name)
            is_wrapped = True
        else:
            break
    is_known = split is not None or not _has_subset(layer)
    if split is not None and is_in_doubt:
        spy = _Spy(split.dataset)
        with Patches() as patches:
            patches.replace(split, "dataset", spy)
            is_known = _reads(dataset, own, indices, spy, has_time)
    if not is_known:
        return Origins(torch.full_like(indices, -1), True, (), classes)
    files = _files_read(dataset, layer, own, indices, has_time)
    return Origins(indices, split is not None, files, classes)


def _indices_in_parent(subset: Subset[Any], indices: Tensor) -> Tensor:
    if len(indices) <= _NUM_PROBES:
        # Converting a long list takes a second.
        chosen = [subset.indices[k] for k in indices.tolist()]
        found = torch.as_tensor(chosen, device="cpu").long()
    else:
        found = torch.as_tensor(subset.indices, device="cpu").long()[indices]
    if isinstance(subset.dataset, Sized):
        return found % len(subset.dataset)  # negative indices count from the end
    return found


def _files_read(
    dataset: Any, innermost: Any, own: Tensor, indices: Tensor, has_time: Callable[[], bool]
) -> Sequence[Any]:
    """Return the files that the innermost dataset lists, if it is seen to read them at these indices."""
    listing = _field(
        innermost, _lists_files, ("samples", "files", "paths", "images", "image_paths")
    )
    if not listing:
        return ()
    files: Sequence[Any] = getattr(innermost, listing)
    spy = _Spy(files)
    with Patches() as patches:
        patches.replace(innermost, listing, spy)
        is_read = _reads(dataset, own, indices, spy, has_time)
    return files if is_read else ()


def path_in(entry: Any) -> Any:
    """Return the path of an entry of :attr:`Origins.files`."""
    return entry[0] if isinstance(entry, (list, tuple)) and entry else entry


def _field(layer: Any, accepts: Callable[[Any], bool], names: Sequence[str] = ()) -> str | None:
    """Return the name of the first suitable attribute that has one item for each sample."""
    fields = getattr(layer, "__dict__", {})
    for name in names or fields:
        value = fields.get(name)
        with suppress(TypeError, NotImplementedError):  # it has no length
            if isinstance(value, Sized) and len(value) == len(layer) > 0 and accepts(value):
                return str(name)
    return None


def _lists_files(value: Any) -> bool:
    path = path_in(value[0]) if isinstance(value, (list, tuple)) else None
    return isinstance(path, (str, os.PathLike)) and os.path.isfile(path)  # noqa: PTH113  # does not raise for a long text


def _has_subset(value: Any, depth: int = _MAX_DEPTH) -> bool:
    """Return whether a data set holds a subset, as a ``ConcatDataset`` may."""
    fields = vars(value).values() if hasattr(value, "__dict__") and depth else ()
    inner = (
        x for each in fields for x in (each[:8] if isinstance(each, (list, tuple)) else [each])
    )
    return any(
        isinstance(x, Subset) or (isinstance(x, Dataset) and _has_subset(x, depth - 1))
        for x in inner
    )


def _reads(
    dataset: Any, own: Tensor, expected: Tensor, spy: _Spy, has_time: Callable[[], bool]
) -> bool:
    """Return whether samples from all over a data set read the expected item of a sequence, and no other."""
    for k in {(len(own) - 1) * k // (_NUM_PROBES - 1) for k in range(_NUM_PROBES)}:
        if not has_time():
            return False
        spy.keys_read.clear()
        try:
            dataset[int(own[k])]
        except Exception:  # the data set needs more of the sequence than the spy offers
            return False
        if spy.keys_read != {int(expected[k])}:
            return False
    return True
