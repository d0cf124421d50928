"""Monitor how much of each weight is orthogonal to the inputs of its layer."""

from lightning_sgd.callbacks.input_span_monitor.input_span_monitor import InputSpanMonitor
from lightning_sgd.callbacks.input_span_monitor.layer_inputs import Layer, find_layers, recording

__all__ = ["InputSpanMonitor", "Layer", "find_layers", "recording"]
