"""Read the features of single training and validation steps, without ever failing them."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

import torch
from lightning.pytorch import Trainer

from lightning_sgd._inputs.validation import warn_no_effect
from lightning_sgd._lightning.patches import Patches
from lightning_sgd.callbacks.rank_monitor.feature_hooks import Call, FeatureHooks, Return
from lightning_sgd.callbacks.rank_monitor.summaries import RowSampler
from lightning_sgd.callbacks.rank_monitor.variation import VariationReader
from lightning_sgd.callbacks.rank_monitor.verdict import Mode

T = TypeVar("T")


class Readers(NamedTuple):
    """What reads the layers in one batch."""

    rows: RowSampler | None = None
    variation: VariationReader | None = None


class FeatureObserver:
    """Attach readers to the next step. It times their work, and stops all of it after the first error.

    Attributes:
        failure: That error.
        seconds: The time that each mode has taken so far.
    """

    def __init__(self) -> None:
        self.failure: str | None = None
        self.seconds = dict.fromkeys(Mode, 0.0)
        self._mode = Mode.TRAINING
        self._readers: Readers | None = None
        self._input_devices: set[torch.device] = set()
        self._patches = Patches()
        self._hooks: FeatureHooks | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Leave out the step in progress: a module that holds its monitor may be copied at any time."""
        return vars(self) | {"_readers": None, "_patches": Patches(), "_hooks": None}

    def begin(self, trainer: Trainer, mode: Mode, make_readers: Callable[[], Readers]) -> None:
        """Observe the next step of a mode."""
        self.cancel()
        if self.failure is None:
            self._mode = mode
            self._readers = Readers()
            self._attempt(self._begin, trainer, make_readers)

    def end(self, mode: Mode, evaluate: Callable[[Readers], T]) -> T | None:
        """Return what a function makes of the readers; ``None`` if the step was not observed."""
        readers = self._readers
        self.cancel()
        if readers is None or mode is not self._mode:
            return None
        # The copies to the host are asynchronous. Waiting for the step does not count as our time.
        for device in self._input_devices:
            if device.type == "cuda":
                torch.cuda.synchronize(device)
        self._input_devices.clear()
        result = self._attempt(evaluate, readers)
        # Not within the step, since a filter may raise the warning.
        if self.failure is not None:
            warn_no_effect(
                "RankMonitor has stopped measuring features after an internal error, and still measures the weights: "
                f"{self.failure}. Please report this."
            )
        return result

    def cancel(self) -> None:
        """Observe no further step, and remove what an interrupted one has left."""
        if self._hooks is not None:
            self._hooks.remove()
        self._hooks = None
        self._patches.remove()
        self._readers = None

    def _begin(self, trainer: Trainer, make_readers: Callable[[], Readers]) -> None:
        self._readers = make_readers()
        variation = self._readers.variation
        readers = [reader for reader in self._readers if reader is not None]
        layers = {name: layer for reader in readers for name, layer in reader.layers.items()}

        def read(call: Call) -> None:
            self._input_devices.add(call.input.device)
            for reader in readers:
                if call.name in reader.layers:
                    reader.read(call)

        def read_return(returned: Return) -> None:
            assert variation is not None
            self._input_devices.update(x.device for x in returned.outputs.values())
            variation.outputs.read(returned)

        hooks = FeatureHooks(
            trainer.lightning_module,
            layers,
            {} if variation is None else variation.outputs.modules,
            read=read,
            read_return=read_return,
            attempt=self._attempt,
            reads_fused_blocks=self._mode is Mode.VALIDATION,
        )
        self._hooks = hooks

        def run(step: Callable[..., object], *args: Any, **kwargs: Any) -> object:
            output = hooks.run(step, *args, **kwargs)
            if variation is not None:
                self._attempt(variation.read_loss, output)
            return output

        if self._mode is Mode.TRAINING:
            self._patches.wrap(trainer.strategy, "training_step", run)
        else:
            self._patches.wrap(trainer.strategy, "validation_step", run)

    def _attempt(self, function: Callable[..., T], /, *args: Any) -> T | None:
        if self.failure is not None:
            return None
        begin = time.perf_counter()
        try:
            return function(*args)
        except Exception as error:
            self.failure = f"{error!r:.300}"
            return None
        finally:
            self.seconds[self._mode] += time.perf_counter() - begin
