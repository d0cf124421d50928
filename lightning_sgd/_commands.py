"""The commands of ``lightning-sgd``, and which of them print text alone: known before anything slow is imported."""

from collections.abc import Sequence
from pathlib import PurePath

PROG = "lightning-sgd"
TRAINING_COMMANDS = {
    "fit": "train a model",
    "validate": "evaluate on the validation set",
    "test": "evaluate on the test set",
    "predict": "run the model on unlabelled data",
}
TEXT_COMMANDS = {
    "list": "show the methods of this package",
    "explain": "show the card of one method",
}
OWN_COMMANDS = {
    **TEXT_COMMANDS,
    "report": "summarise and plot a finished run",
    "inspect": "show ranks and dead layers of the weights in a checkpoint",
    "scan": "look for a hidden trigger: what does a classifier see in noise?",
    "plan": "choose strategy, period, batch size and step size for your ranks and links",
    "reproduce": "repeat the experiments behind the claims of the papers",
    "doctor": "check versions, known problems, this machine, and a config",
    "complete": "print a script that completes commands and classes in bash",
}
COMMANDS = {**TRAINING_COMMANDS, **OWN_COMMANDS}


def asks_for_text(argv: Sequence[str]) -> bool:
    """Return whether our own command is asked for text: the catalogue, its help, or what is wrong with its words.

    Args:
        argv: As in ``sys.argv``.

    Example:
        >>> asks_for_text(["bin/lightning-sgd", "list"]), asks_for_text(["train.py", "list"])
        (True, False)
        >>> asks_for_text(["bin/lightning-sgd", "--config", "mass.yaml", "fit"])
        False
    """
    is_ours = bool(argv) and PurePath(argv[0]).stem == PROG
    return is_ours and not (COMMANDS.keys() - TEXT_COMMANDS) & set(argv[1:])
