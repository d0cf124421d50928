"""Checking and converting the arguments that users pass."""
