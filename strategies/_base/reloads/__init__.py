"""Notice that user code has loaded weights. Any other edit counts as part of a round's displacement."""
