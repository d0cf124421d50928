"""Checking and converting the arguments and CSV files that users pass."""
