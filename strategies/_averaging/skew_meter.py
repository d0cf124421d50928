"""Sample a replica's gradients in windows of steps, and compare them with those of the other replicas."""

from __future__ import annotations

from collections.abc import Mapping
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor

from lightning_sgd._tensors.devices import Download
from lightning_sgd.functional.distributed.skew import WIDTH, SampledGradients, SkewTest, sketch
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.in_flight import Pending
from lightning_sgd.strategies._weights.parameters import OptimizerParameters

WINDOW = 16
"""Steps whose gradients are summed. Under a delayed average, the deviations of fewer steps oscillate."""


class SkewMeter:
    """Measures the gradients of one optimizer. All ranks call its methods together.

    A window begins at a boundary of the rounds. Its sums leave at the first boundary after its end, and are received at
    the next, where the next window begins. The round between two windows keeps momentum from correlating them.

    Attributes:
        test: Has the verdict on the windows so far.
    """

    def __init__(self, replica: OptimizerParameters, exchange: Collectives) -> None:
        self._replica = replica
        self._exchange = exchange
        num_replicas = exchange.peers.num_ranks
        size = exchange.num_ranks // num_replicas
        self.test = SkewTest(exchange.rank % size, size, num_replicas)
        self._sample: SampledGradients | None = None
        self._begin_window()
        replica.on_change.append(self._follow)

    def _begin_window(self) -> None:
        self._num_steps = 0
        # The steps pass from the device, through a download, to the host.
        self._rows: list[Tensor] = []
        self._download: Download | None = None
        self._sketches = torch.zeros(0, WIDTH, dtype=torch.float64, device="cpu")
        self._sums: Pending[list[float]] = Pending()

    def _follow(self, *_: object) -> None:
        self._read()  # later rows have other coordinates
        self._sample = None

    def record(self, scaler: torch.amp.GradScaler | None, *, is_skipped: bool = False) -> None:
        """Sample the gradients of a step, unless the window is full. A skipped step counts as an overflow does."""
        if self._num_steps == WINDOW or not self._replica.tensors:
            return
        if self._sample is None:
            self._sample = SampledGradients(self._replica.tensors)
        scale = self._sample.one if scaler is None else scaler.scale(self._sample.one)
        row = self._sample.take(scale)
        self._rows.append(row.fill_(torch.nan) if is_skipped else row)
        self._num_steps += 1
        if self._num_steps == WINDOW:
            self._start_download()  # ahead of the round, which waits for the device anyway

    def _start_download(self) -> None:
        if self._rows:
            self._download = Download(torch.stack(self._rows))
            self._rows = []

    def _read(self) -> Tensor:
        """Return the sketches of the window so far."""
        self._start_download()
        if self._download is not None:
            self._sketches = torch.cat([self._sketches, sketch(self._download.wait())])
            self._download = None
        return self._sketches

    def at_boundary(self) -> bool:
        """Send or receive the sums of a window after a round, and tell whether :attr:`test` has judged one."""
        if (sums := self._sums.wait()) is not None:
            self.test.update(self._sketches, sums)
            self._begin_window()
            return True
        if self._num_steps == WINDOW:
            terms = self.test.terms(self._read())
            self._sums = self._exchange.start_sums(terms, self._replica.num_steps).then(
                itemgetter(0)
            )
        return False

    def wait(self) -> None:
        """Wait for the sums in the background; they are judged at the next boundary."""
        self._sums.wait()

    def state_dict(self) -> dict[str, Any]:
        """Return the window so far, its sums if they have arrived, and the evidence."""
        return {"sketches": self._read(), "sums": self._sums.result, "test": self.test.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.wait()
        self._begin_window()
        self._sample = None
        self._sketches = state["sketches"].to("cpu", copy=True)
        self._num_steps = len(self._sketches)
        self._sums = Pending(result=state["sums"])
        self.test.load_state_dict(state["test"])
