"""Step times and losses on eight hosts, where latency bounds the step."""
