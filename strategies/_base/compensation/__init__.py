"""Raise the learning rate by as much as averaging shortens the step."""
