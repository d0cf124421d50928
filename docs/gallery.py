"""Draw one picture per method by running its example: ``python docs/gallery.py [METHOD …]``, about ten minutes for all.

A monitor's own figure is taken where the example has one, else the plot of the run.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from io import StringIO
from pathlib import Path

from PIL import Image, ImageOps
from rich.console import Console

from lightning_sgd._system.terminal import speak_to_any_terminal
from lightning_sgd.catalogue import CATALOGUE
from lightning_sgd.report import report

FOLDER = Path(__file__).resolve().parent
WIDTH, COLOURS = 640, 64
"""Pixels and colours of a picture: some 20 kB."""


def picture(example: Path) -> Image.Image:
    """Run the example, and open its picture."""
    with tempfile.TemporaryDirectory() as scratch:
        command = [sys.executable, "-m", "lightning_sgd", "fit", "--config", str(example)]
        subprocess.run(command, cwd=scratch, check=True, capture_output=True)
        (run,) = Path(scratch, "runs").iterdir()
        report(run, Console(file=StringIO()))
        figures = sorted(run.glob("*.png"), key=lambda file: file.name == "report.png")
        with Image.open(figures[0]) as image:
            return image.convert("RGB")


def draw_headline() -> None:
    """Cut the README's picture, the first of four rows, from the figure of ``benchmarks.wrong_labels``."""
    with Image.open(FOLDER / "results" / "wrong_labels_published.png") as image:
        row = image.convert("L").crop((0, 0, image.width, image.height // 4 - 4))
    ImageOps.expand(row, 8, "white").save(FOLDER / "_static" / "hardest_samples.png", optimize=True)


def main() -> None:
    """Draw the pictures of all methods, or of those that are named."""
    draw_headline()
    for method in CATALOGUE:
        if sys.argv[1:] and method.key not in sys.argv[1:]:
            continue
        image = picture(FOLDER.parent / "examples" / f"{method.key}.yaml")
        image = image.resize(
            (WIDTH, round(image.height * WIDTH / image.width)), Image.Resampling.LANCZOS
        )
        file = FOLDER / "_static" / f"{method.key}.png"
        image.quantize(COLOURS, dither=Image.Dither.NONE).save(file, optimize=True)
        Console().print(f"{file.stat().st_size / 1000:5.0f} kB  {file.name}")


if __name__ == "__main__":
    speak_to_any_terminal()
    main()
