"""Find the dataset indices of the batches of any DataLoader, without changing the loader or what it draws."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from torch.utils.data import DataLoader

from lightning_sgd._capture.batch_rows import BatchRows, FollowedCollate
from lightning_sgd._capture.collate_order import StateKeeper
from lightning_sgd._lightning.patches import Patches

if TYPE_CHECKING:
    from numpy.typing import NDArray


class TracedBatch(NamedTuple):
    """A batch, the indices that the sampler drew for it (``None`` unless they are integers), and its rows."""

    batch: Any
    indices: NDArray[np.int64] | None
    rows: BatchRows


@contextmanager
def tracing(
    loader: DataLoader[Any], report: Callable[[TracedBatch], None], state_kept: StateKeeper
) -> Iterator[None]:
    """Let the first iterator that a loader makes in this block report each batch as it is handed out.

    The loader must be over a map-style data set, with ``in_order=True``. It is patched only until it makes that
    iterator, so it can be copied and pickled whenever code of the user runs.
    """
    method: Any = loader._get_iterator
    with Patches() as patches:
        if isinstance(view := getattr(method, "__self__", None), _LoaderView):  # of another monitor
            view.reports.append(report)
        elif getattr(method, "__func__", None) is DataLoader._get_iterator:
            view = _LoaderView(loader, report, patches, state_kept)
            patches.replace(loader, "_get_iterator", view.traced_iterator)
        yield


class _TracedIterator:
    """Workers read the sampler ahead, but batches arrive in its order, so a queue pairs them up."""

    def __init__(self, iterator: Any, view: _LoaderView) -> None:
        self._iterator = iterator
        self._drawn = view._index_sampler.drawn
        self._reports = view.reports

    def __iter__(self) -> _TracedIterator:
        return self

    def __next__(self) -> Any:
        followed = next(self._iterator)
        traced = TracedBatch(followed.batch, self._drawn.popleft(), followed.rows)
        for report in self._reports:
            report(traced)
        return followed.batch

    def __len__(self) -> int:
        return len(self._iterator)

    def _reset(self, loader: DataLoader[Any]) -> None:
        """Begin another epoch; torch calls this with persistent workers."""
        self._iterator._reset(loader)


class _LoaderView:
    """What torch's iterator sees of a loader. The data set stays the user's, as ``worker_init_fn`` expects."""

    def __init__(
        self,
        loader: DataLoader[Any],
        report: Callable[[TracedBatch], None],
        patches: Patches,
        state_kept: StateKeeper,
    ) -> None:
        self.original = loader
        self.reports = [report]
        self._patches = patches
        self.collate_fn = FollowedCollate(
            loader.collate_fn, loader.batch_sampler is None, state_kept
        )

    def traced_iterator(self) -> _TracedIterator:
        self._patches.remove()  # before workers pickle a data set that may refer to the loader
        self._index_sampler = _RecordingSampler(self.original._index_sampler)
        return _TracedIterator(DataLoader._get_iterator(self), self)  # type: ignore[arg-type]  # stands for one

    def __getattr__(self, name: str) -> Any:
        return getattr(self.original, name)


class _RecordingSampler:
    def __init__(self, batches: Any) -> None:
        self._batches = batches
        self.drawn: deque[NDArray[np.int64] | None] = deque()

    def __iter__(self) -> Iterator[Any]:
        self.drawn.clear()
        # Not a generator function: a sampler may draw random numbers in `iter`, before torch seeds the workers.
        return map(self._record, self._batches)

    def __len__(self) -> int:
        return len(self._batches)

    def _record(self, keys: Iterable[Any]) -> Iterable[Any]:
        try:
            indices = np.array(keys)
            is_flat = indices.ndim == 1 and indices.dtype.kind in "iu"
        except (ValueError, TypeError):
            is_flat = False
        self.drawn.append(indices.astype(np.int64, copy=False) if is_flat else None)
        return keys
