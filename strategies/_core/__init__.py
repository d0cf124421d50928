"""Run a method in Lightning: its steps, validations, checkpoints and messages."""
