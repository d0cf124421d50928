"""Two hosts of two ranks train a transformer with real computation."""
