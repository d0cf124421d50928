"""The layer types that all plug-ins recognize, including Hugging Face's.

A peft layer is a container: its base layer and its LoRA factors are layers of these types.
"""

from __future__ import annotations

import torch
from torch import nn
from torch.nn.modules.conv import _ConvNd


def is_transposed_linear(module: nn.Module) -> bool:
    """Return whether this is Hugging Face's ``Conv1D``: a linear layer whose weight has shape (inputs, outputs)."""
    # By name: transformers is not a dependency, and model repositories carry their own copies of the class.
    return any(kind.__name__ == "Conv1D" for kind in type(module).__mro__) and hasattr(module, "nf")


def is_linear(module: nn.Module) -> bool:
    """Return whether a module multiplies the last dimension of its input by its weight."""
    return isinstance(module, nn.Linear) or is_transposed_linear(module)


def is_linear_or_convolution(module: nn.Module) -> bool:
    """Return whether a module is a linear layer, a convolution or a transposed convolution."""
    return is_linear(module) or isinstance(module, _ConvNd)


def plain_name(name: str) -> str:
    """Return the name without the prefix of ``torch.compile``, so that patterns and logs do not depend on it."""
    return name.replace("_orig_mod.", "")


def is_scripted(module: nn.Module) -> bool:
    """Return whether a module is TorchScript, also once torch has removed that.

    Example:
        >>> is_scripted(nn.Tanh())
        False
    """
    jit = getattr(torch, "jit", None)
    return isinstance(module, getattr(jit, "ScriptModule", ()))
