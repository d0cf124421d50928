"""Watch the hooks of a batch one by one, without patching the callbacks or the module that own them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from lightning.pytorch import Callback, LightningModule, Trainer

from lightning_sgd._lightning.patches import Patches, require


def hook_name(owner: Callback | LightningModule, hook: str) -> str:
    """Return the name under which Lightning profiles a hook."""
    if isinstance(owner, Callback):
        return f"[Callback]{owner.state_key}.{hook}"
    return f"[LightningModule]{type(owner).__name__}.{hook}"


def watch_hooks(
    trainer: Trainer,
    patches: Patches,
    on_batch: Callable[[Any], None],
    after_hook: Callable[[str], None],
) -> None:
    """Report each batch after its transfer, before ``on_*_batch_start``, and each :func:`hook_name` after its call."""

    def on_batch_start(original: Callable[..., None], batch: Any, *args: Any) -> None:
        original(batch, *args)
        on_batch(batch)

    @contextmanager
    def profile(original: Callable[[str], AbstractContextManager[Any]], name: str) -> Iterator[Any]:
        with original(name) as value:
            yield value
        after_hook(name)

    patches.wrap(require(trainer, "_logger_connector"), "on_batch_start", on_batch_start)
    patches.wrap(require(trainer, "profiler"), "profile", profile)
