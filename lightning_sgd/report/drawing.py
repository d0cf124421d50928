"""Plotting helpers: escape labels and mask values that cannot be drawn."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from numpy.typing import NDArray

MAX_DRAWN = 1e100
"""Larger values overflow in matplotlib and are drawn as gaps."""
MAX_LABEL = 60
"""Maximum label length. Longer names keep their end, which is more informative."""


def as_label(name: str) -> str:
    r"""Escape a label so that matplotlib neither parses it as math nor omits it from the legend.

    Example:
        >>> print(as_label("loss in $"))
        loss in \$
    """
    short = name if len(name) <= MAX_LABEL else f"…{name[-MAX_LABEL:]}"
    return f"{' ' if short.startswith('_') else ''}{short}".replace("$", r"\$")


def drawable(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Replace what cannot be drawn by NaN.

    Example:
        >>> drawable(np.array([1.0, np.inf, 1e308])).tolist()
        [1.0, nan, nan]
    """
    with np.errstate(invalid="ignore"):
        return np.where(np.abs(values) <= MAX_DRAWN, values, np.nan)


def label_steps(axes: Axes, fontsize: str | None = None) -> None:
    """Label the x axis and use integer ticks, even for a single value at step 0."""
    from matplotlib.ticker import MaxNLocator

    axes.set_xlabel("optimizer step", fontsize=fontsize)
    axes.xaxis.set_major_locator(MaxNLocator("auto", integer=True, min_n_ticks=1))


@contextmanager
def quiet() -> Iterator[None]:
    """Suppress warnings about missing glyphs, which are drawn as boxes."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from")
        yield
