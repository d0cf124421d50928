"""Save figures of plug-ins in the log folder, and hand them to loggers that take figures."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from io import BytesIO
from typing import TYPE_CHECKING, TypeAlias

from lightning.pytorch import Trainer
from lightning.pytorch.loggers import Logger

from lightning_sgd._run.instances import numbered_key
from lightning_sgd._run.log import is_remote, log_folder, record_figure, reporting, save_file
from lightning_sgd.callbacks._monitoring.layer_names import shorten_names

if TYPE_CHECKING:
    from matplotlib.figure import Figure


Logged: TypeAlias = dict[str, list[list[float]]]
"""By metric, pairs of optimizer step and value."""
MAX_NAMED = 10
"""More curves of a panel have no legend."""


def draw_logged(logged: Logged) -> Figure:
    """Draw one panel per quantity, ``method/quantity``, with a curve for each layer, rank or the like."""
    from matplotlib.figure import Figure

    panels: dict[str, Logged] = {}
    for key, pairs in logged.items():
        panels.setdefault("/".join(key.split("/")[:2]), {})[key] = pairs
    figure = Figure(figsize=(7.0, 0.6 + 1.7 * len(panels)), layout="constrained")
    all_axes = figure.subplots(len(panels), squeeze=False, sharex=True)[:, 0]
    for axes, (title, curves) in zip(all_axes, panels.items(), strict=True):
        layers = [key for key in curves if key != title]
        _, short = shorten_names([key.removeprefix(f"{title}/") for key in layers])
        labels = dict(zip(layers, short, strict=True))
        for key, pairs in curves.items():
            # A name is text, also with `$`, which would begin a formula.
            label = labels.get(key, key).replace("$", r"\$")
            axes.plot(*zip(*pairs, strict=True), marker=".", label=label)
        axes.set_title(title.replace("$", r"\$"), loc="left", fontsize="medium")
        if 1 < len(curves) <= MAX_NAMED:
            axes.legend(fontsize="small")
    all_axes[-1].set_xlabel("optimizer step")
    return figure


def publish_if_possible(
    trainer: Trainer,
    draw: Callable[[], Figure],
    stem: str,
    key: str,
    word: str = "figure",
    *,
    suffix: str = "",
) -> str:
    """Draw and publish a figure on rank 0; to be called on all ranks.

    Whatever goes wrong is a warning: by now the training is done.
    Files are named after ``stem``, and the figure in a logger after ``key``, both with the ``suffix`` of the instance.
    Returns a sentence with the path of the ``word``, or with the reason why there is none.
    """
    if getattr(trainer, "fast_dev_run", False):
        return ""
    folder = log_folder(trainer)
    if not trainer.is_global_zero:
        return ""
    if find_spec("matplotlib") is None:
        return f" No {word}: pip install 'lightning-sgd[report]'."
    key = numbered_key(key, suffix)
    said = f" No {word}: see the warning."
    with reporting(trainer, f"The {word} {key} was not drawn"):
        file = publish(draw(), folder, trainer, stem + suffix, key)
        said = f" {word.capitalize()}: {file}" if file else said
    return said  # noqa: RET504  # the block before may end early


def publish(figure: Figure, folder: str, trainer: Trainer, stem: str, key: str) -> str | None:
    """Save a figure as PNG and SVG, hand it to the loggers, and return the path of the PNG, if it was saved."""
    path = None
    with reporting(trainer, f"{stem}.png and {stem}.svg cannot be written to {folder}"):
        path = save_file(folder, f"{stem}.png", _rendered(figure, "png"))
        record_figure(trainer, key, save_file(folder, f"{stem}.svg", _rendered(figure, "svg")))
    for logger in trainer.loggers:
        with reporting(trainer, f"{type(logger).__name__} did not take the figure {key}"):
            _hand_over(figure, logger, path, trainer.global_step, key)
    return path


def _rendered(figure: Figure, kind: str) -> bytes:
    buffer = BytesIO()
    figure.savefig(buffer, dpi=150 if kind == "png" else "figure", format=kind)
    return buffer.getvalue()


def _hand_over(figure: Figure, logger: Logger, path: str | None, step: int, key: str) -> None:
    add_figure = getattr(getattr(logger, "experiment", None), "add_figure", None)
    if add_figure is not None:  # TensorBoard
        add_figure(key, figure, step)
    elif hasattr(logger, "log_image"):  # Weights & Biases
        image = figure if path is None or is_remote(path) else path
        logger.log_image(key, [image], step=step)
