"""Notice, from the values of its tensors, that a module keeps an average of its own."""

from __future__ import annotations

from collections.abc import Callable
from itertools import product
from typing import Any

from lightning.pytorch import LightningModule, Trainer
from torch import Tensor
from torch.nn.functional import normalize
from torch.nn.parameter import is_lazy

from lightning_sgd._inputs.validation import warn_outside_intended_use
from lightning_sgd._lightning.patches import Patches
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.callbacks.tail_averaging.averaged_weights import named_tensors
from lightning_sgd.callbacks.tail_averaging.last_weights import has_weights, sample_weights

MIN_COSINE = 0.5


class OwnAverage:
    """Warns once per run if a hook swaps weights for validation, or a tensor without gradients follows a weight.

    The first finds an average wherever it is stored, the second one that is never swapped in. Both compare a few
    hundred elements of this rank's part of two weights, and of the tensors of the same shapes; nothing is sent.
    """

    def __init__(self) -> None:
        self._patches = Patches()
        self._before_hooks: dict[str, Tensor] = {}
        self.detach()

    def attach(self, trainer: Trainer) -> None:
        """Watch a run."""

        def start_validation(original: Callable[[], None]) -> None:
            # Before all hooks, and after a strategy has put the averaged model in place.
            self._before_hooks = self._sample(self._weights)
            original()

        self.detach()
        self._is_due = True
        self._patches.wrap(trainer.fit_loop.epoch_loop.val_loop, "on_run_start", start_validation)

    def detach(self) -> None:
        """Release the trainer and the module."""
        self._patches.remove()
        self._is_due = False
        self._weights: dict[str, Tensor] = {}
        self._followers: dict[str, Tensor] = {}
        self._first: dict[str, Tensor] = {}
        self._before_hooks = {}

    def before_step(self, module: LightningModule) -> None:
        """Choose the tensors in the first step, and later drop those that turn out to be trained."""
        if self._is_due:
            self._is_due = False
            # Not vectors: the running statistics of a normalization layer have the shape of its weight.
            named = {
                k: x for k, x in named_tensors(module).items() if not is_lazy(x) and x.ndim > 1
            }
            trained = [name for name, x in named.items() if _has_gradient(x)]
            self._weights = {name: named[name] for name in trained[:1] + trained[-1:]}
            shapes = {x.shape for x in self._weights.values()}
            alike = (
                name for name, x in named.items() if x.shape in shapes and x.is_floating_point()
            )
            self._followers = {
                name: named[name] for name in alike if not _has_gradient(named[name])
            }
            self._first = self._sample(self._followers)
        self._followers = {k: x for k, x in self._followers.items() if not _has_gradient(x)}

    def check(self, module: LightningModule, *, is_validation: bool) -> None:
        """Warn if there is another average; to be called before ours is put in place."""
        named = named_tensors(module)  # anew, since an update may reassign a buffer
        weights, followers = (
            {name: local_part(named[name]) for name in names if name in named}
            for names in (self._weights, self._followers)
        )
        before = {name: x for name, x in self._before_hooks.items() if name in weights}
        if is_validation and not has_weights(weights, before):
            self._warn("a hook swaps other weights in for validation")
            return
        now = self._sample(weights | followers) if followers else {}
        for weight, follower in product(weights, followers):
            if _follows(self._first[follower], now[follower], now[weight]):
                self._warn(f"`{follower}` follows `{weight}`")
                return

    def _sample(self, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        return sample_weights({name: local_part(x) for name, x in tensors.items()}, tensors)

    def _warn(self, evidence: str) -> None:
        self.detach()
        warn_outside_intended_use(
            f"The module seems to have a weight average of its own: {evidence}. With TailAveraging's beside it, the "
            "weights that you deploy may not be those that were evaluated. Remove one of the two averages."
        )

    def __getstate__(self) -> dict[str, Any]:
        """Leave the trainer out of copies."""
        return vars(OwnAverage())


def _has_gradient(tensor: Tensor) -> bool:
    return tensor.is_leaf and tensor.grad is not None


def _follows(first: Tensor, now: Tensor, weight: Tensor) -> bool:
    """Tell whether a tensor resembles a weight and has moved toward it, without being a mere copy."""
    if not first.shape == now.shape == weight.shape or now.equal(weight):
        return False
    first = first.double()
    now = now.double()
    weight = weight.double()
    pairs = (now, weight), (now - first, weight - first)
    return all(normalize(a, dim=0) @ normalize(b, dim=0) > MIN_COSINE for a, b in pairs)
