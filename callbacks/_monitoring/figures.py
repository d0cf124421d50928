"""Save figures of plug-ins in the log folder, and hand them to loggers that take figures."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib.util import find_spec
from io import BytesIO
from typing import TYPE_CHECKING

from lightning.pytorch import Trainer

from lightning_sgd._run.folders import is_remote, log_folder
from lightning_sgd._run.instances import numbered_key
from lightning_sgd._run.run import Run
from lightning_sgd._run.trackers import Picture
from lightning_sgd.callbacks._monitoring.layer_names import shorten_names

if TYPE_CHECKING:
    from matplotlib.axis import Axis
    from matplotlib.figure import Figure


MAX_NAMED = 10
"""More curves of a panel have no legend."""


def draw_measurements(measurements: Mapping[str, Mapping[int, float]]) -> Figure:
    """Draw one panel per quantity, ``method/quantity``, with a curve for each layer, rank or the like."""
    from matplotlib.figure import Figure

    panels: dict[str, dict[str, Mapping[int, float]]] = {}
    for key, by_step in measurements.items():
        panels.setdefault("/".join(key.split("/")[:2]), {})[key] = by_step
    figure = Figure(figsize=(7.0, 0.6 + 1.7 * len(panels)), layout="constrained")
    all_axes = figure.subplots(len(panels), squeeze=False, sharex=True)[:, 0]
    for axes, (title, curves) in zip(all_axes, panels.items(), strict=True):
        layers = [key for key in curves if key != title]
        _, short = shorten_names([key.removeprefix(f"{title}/") for key in layers])
        labels = dict(zip(layers, short, strict=True))
        for key, by_step in curves.items():
            # A name is text, also with `$`, which would begin a formula.
            label = labels.get(key, key).replace("$", r"\$")
            axes.plot(list(by_step), list(by_step.values()), marker=".", label=label)
        axes.set_title(title.replace("$", r"\$"), loc="left", fontsize="medium")
        if 1 < len(curves) <= MAX_NAMED:
            axes.legend(fontsize="small")
    all_axes[-1].set_xlabel("optimizer step")
    return figure


def label_plainly(*log_axes: Axis) -> None:
    """Label logarithmic axes with plain numbers, because typesetting powers of ten with mathtext is slow."""
    from matplotlib.ticker import LogFormatter

    for axis in log_axes:
        axis.set_major_formatter(LogFormatter())
        axis.set_minor_formatter(LogFormatter())


def publish_if_possible(
    trainer: Trainer,
    draw: Callable[[], Figure],
    stem: str,
    key: str,
    word: str = "figure",
    *,
    suffix: str = "",
    shows_samples: bool = False,
) -> str:
    """Draw and publish a figure on rank 0; to be called on all ranks.

    Whatever goes wrong is a warning: by now the training is done.
    Files are named after ``stem``, and the figure in a logger after ``key``, both with the ``suffix`` of the instance.
    A figure that ``shows_samples`` is training data, so the loggers do not get it.
    Returns a sentence with the path of the ``word``, or with the reason why there is none.
    """
    if not Run.of(trainer).saves_files:
        return ""
    folder = log_folder(trainer)
    if not trainer.is_global_zero:
        return ""
    if find_spec("matplotlib") is None:
        return f" No {word}: pip install 'lightning-sgd[report]'."
    key = numbered_key(key, suffix)
    said = f" No {word}: see the warning."
    with Run.of(trainer).reporting(f"The {word} {key} was not drawn"):
        from matplotlib import rc_context

        # Finding a place for each title measures all ticks, and none of these axes has any at the top.
        with rc_context({"axes.titley": 1.0}):
            figure = draw()
        file = publish(figure, folder, trainer, stem + suffix, key, shows_samples=shows_samples)
        if file:
            said = f" {word.capitalize()}: {file}"
    return said  # the block before may end early


def publish(
    figure: Figure,
    folder: str,
    trainer: Trainer,
    stem: str,
    key: str,
    *,
    shows_samples: bool = False,
) -> str | None:
    """Save a figure as PNG and SVG, hand it to the loggers, and return the path of the PNG, if it was saved."""
    _fix_layout(figure)
    png = _rendered(figure, "png")
    svg = _rendered(figure, "svg")
    run = Run.of(trainer)
    path = None
    with run.reporting(f"{stem}.png and {stem}.svg cannot be written to {folder}"):
        path = run.folder(folder).save(f"{stem}.png", png)
        run.record_figure(key, run.folder(folder).save(f"{stem}.svg", svg))
    if not shows_samples:
        picture = Picture(figure, png, None if is_remote(folder) else path)
        run.uploads.send_file(f"{stem}.png", png)
        run.uploads.send_file(f"{stem}.svg", svg)
        run.uploads.send(lambda tracker: tracker.add_picture(key, picture))
    return path


def _fix_layout(figure: Figure) -> None:
    """Lay a figure out once. Otherwise each format does that again, and draws it twice."""
    if (engine := figure.get_layout_engine()) is not None:
        engine.execute(figure)
        figure.set_layout_engine(None)


def _rendered(figure: Figure, kind: str) -> bytes:
    buffer = BytesIO()
    figure.savefig(buffer, dpi=150 if kind == "png" else "figure", format=kind)
    return buffer.getvalue()
