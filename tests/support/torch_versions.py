"""What differs between the supported versions of torch, found by trying it."""

import io
import pickle
import warnings

import torch


def reads_legacy_format_safely():
    """Whether ``weights_only=True`` accepts the format from before torch 1.6, which 2.16 does not."""
    stream = io.BytesIO()
    torch.save({}, stream, _use_new_zipfile_serialization=False)
    stream.seek(0)
    try:
        torch.load(stream, weights_only=True)
    except pickle.UnpicklingError:
        return False
    return True


def scripted(module):
    """Script a module. torch 2.16 has no ``torch.jit.script``, but still runs such modules."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`torch.jit.")
        return torch.jit._script.script(module)


def traced(module, x):
    """Trace a module, with a function that torch 2.16 has made private."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`torch.jit.")
        return torch.jit._trace.trace(module, x)
