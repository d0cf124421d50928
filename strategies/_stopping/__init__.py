"""Stop all ranks together, after a signal or a failure."""
