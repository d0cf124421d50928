"""Notice user code and optimizers that would make a strategy's result wrong."""
