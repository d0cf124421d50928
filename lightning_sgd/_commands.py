"""The commands of ``lightning-sgd``, and which of them need no torch: known before anything slow is imported."""

import gc
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import PurePath

PROG = "lightning-sgd"
FINDINGS = "findings.json"
"""The file in which a training leaves the messages of its plug-ins for ``report``."""
TRAINING_COMMANDS = {
    "fit": "train a model",
    "validate": "evaluate on the validation set",
    "test": "evaluate on the test set",
    "predict": "run the model on unlabelled data",
}
TEXT_COMMANDS = {
    "list": "show the methods of this package",
    "explain": "show the card of one method",
    "report": "summarise and plot a finished run",
}
OWN_COMMANDS = {
    **TEXT_COMMANDS,
    "inspect": "show ranks and dead layers of the weights in a checkpoint",
    "scan": "look for a hidden trigger: what does a classifier see in noise?",
    "plan": "choose strategy, period, batch size and step size for your ranks and links",
    "reproduce": "repeat the experiments behind the claims of the papers",
    "doctor": "check versions, known problems, this machine, and a config",
    "complete": "print a script that completes commands and classes in bash",
}
COMMANDS = {**TRAINING_COMMANDS, **OWN_COMMANDS}


def asks_for_text(argv: Sequence[str]) -> bool:
    """Return whether our own command is asked for text: the catalogue, a report, its help, or a mistake.

    Args:
        argv: As in ``sys.argv``.

    Example:
        >>> asks_for_text(["bin/lightning-sgd", "list"]), asks_for_text(["train.py", "list"])
        (True, False)
        >>> asks_for_text(["bin/lightning-sgd", "--config", "mass.yaml", "fit"])
        False
    """
    return _is_ours(argv) and not (COMMANDS.keys() - TEXT_COMMANDS) & set(argv[1:])


@contextmanager
def fast_imports(argv: Sequence[str]) -> Iterator[None]:
    """Keep the garbage collector away from what our own command imports; leave it alone in programs of others.

    Modules stay until the end, so that every search for garbage among their objects is time lost.

    Args:
        argv: As in ``sys.argv``.
    """
    if not _is_ours(argv):
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


def _is_ours(argv: Sequence[str]) -> bool:
    return bool(argv) and PurePath(argv[0]).stem == PROG
