"""The ``lightning-sgd`` subcommands, defined here so that some can run without importing torch."""

PROG = "lightning-sgd"
TRAINING_COMMANDS = {
    "fit": "train a model",
    "validate": "evaluate on the validation set",
    "test": "evaluate on the test set",
    "predict": "run the model on unlabelled data",
}
TEXT_COMMANDS = {
    "list": "list the available methods",
    "explain": "show the documentation of a method",
    "report": "summarise and plot a run",
}
OWN_COMMANDS = {
    **TEXT_COMMANDS,
    "inspect": "show ranks and dead layers of the weights in a checkpoint",
    "export": "write the mean model of a distributed checkpoint as an ordinary file",
    "scan": "screen a classifier for backdoors",
    "plan": "recommend a strategy, period, batch size and learning rate for your cluster",
    "reproduce": "rerun the experiments that test the papers' claims",
    "study": "compare tuned methods with their controls, on our workloads or on your model",
    "doctor": "check versions, known problems, this machine, and a config",
    "complete": "print a bash completion script",
}
COMMANDS = {**TRAINING_COMMANDS, **OWN_COMMANDS}
