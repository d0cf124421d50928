"""Time the figures that four monitors save at the end of a run, beside saving their plots with matplotlib.

Each run has a new process, so that the times include importing matplotlib and loading its fonts.
"""

from __future__ import annotations

import time
from concurrent.futures import ProcessPoolExecutor
from itertools import pairwise
from multiprocessing import get_context
from statistics import median
from tempfile import TemporaryDirectory

import torch
from lightning.pytorch import Callback, Trainer
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

import lightning_sgd
from benchmarks._shared import argument_parser, markdown, publish, silence

NAMES = "RankMonitor", "TailIndexMonitor", "CriticalBatchSizeMonitor", "HardSampleMonitor"
"""The ``plot()`` of the last is another figure than the one that it saves, so it has no peer."""
LOGGERS = {"CSVLogger": CSVLogger, "TensorBoardLogger": TensorBoardLogger}


class Model(lightning_sgd.DigitsClassifier):
    """The classifier of the examples, on images that ``HardSampleMonitor`` can show."""

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Return SGD with momentum."""
        return torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.9)


def seconds_at_end(logger: str, save_figure: bool) -> tuple[list[float], list[float]]:
    """Return the time of each monitor's ``on_train_end``, and then that of saving its plot by hand."""
    silence()
    torch.manual_seed(0)
    clock = []
    monitors = [
        getattr(lightning_sgd, x)(max_overhead=None, save_figure=save_figure) for x in NAMES
    ]
    callbacks: list[Callback] = []
    for monitor in (*monitors, None):
        callbacks.append(LambdaCallback(on_train_end=lambda *_: clock.append(time.perf_counter())))
        callbacks += [monitor] if monitor else []
    with TemporaryDirectory() as folder:
        trainer = Trainer(
            accelerator="cpu",
            max_epochs=10,
            callbacks=callbacks,
            logger=LOGGERS[logger](folder),
            enable_checkpointing=False,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(Model(), lightning_sgd.DigitsDataModule())
        by_hand = []
        for monitor in () if save_figure else monitors[:-1]:
            begin = time.perf_counter()
            figure = monitor.plot()
            figure.savefig(f"{folder}/figure.png", dpi=150)
            figure.savefig(f"{folder}/figure.svg")
            by_hand.append(time.perf_counter() - begin)
    return [after - before for before, after in pairwise(clock)], by_hand


def in_new_process(logger: str, save_figure: bool) -> tuple[list[float], list[float]]:
    """Call :func:`seconds_at_end` where matplotlib has not drawn yet."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        return pool.submit(seconds_at_end, logger, save_figure).result()


def main() -> None:
    """Print the median seconds of each figure."""
    parser = argument_parser(__doc__, output="FILE")
    parser.add_argument("--logger", choices=LOGGERS, default="CSVLogger")
    parser.add_argument("--repeats", type=int, default=3)
    arguments = parser.parse_args()
    ours, peers = [], []
    for _ in range(arguments.repeats):
        with_figure, _ = in_new_process(arguments.logger, save_figure=True)
        without, by_hand = in_new_process(arguments.logger, save_figure=False)
        ours.append([a - b for a, b in zip(with_figure, without, strict=True)])
        peers.append(by_hand)
    rows = [("Figure", "Seconds", "`plot()` and `savefig`", "Ratio")]
    for index, name in enumerate(NAMES):
        seconds = median(each[index] for each in ours)
        comparison = "", ""
        if index < len(peers[0]):
            peer = median(each[index] for each in peers)
            comparison = f"{peer:.2f}", f"{seconds / peer:.2f}"
        rows.append((f"`{name}`", f"{seconds:.2f}", *comparison))
    rows.append(("All four", f"{median(map(sum, ours)):.2f}", "", ""))
    publish(arguments.output, markdown(rows))


if __name__ == "__main__":
    main()
