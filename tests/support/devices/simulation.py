"""Install the simulated device in this process."""

from __future__ import annotations

import re
import sys
from importlib.machinery import SourceFileLoader
from types import SimpleNamespace
from unittest import mock

import torch
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from support.devices import kernels, nccl
from support.devices.kernels import NAME, default_generator, device_storage
from support.devices.stream import PACKAGE, Event, Stream, on_stream, stream

_Generator = torch.Generator


class _AnyGenerator(type(_Generator)):
    def __instancecheck__(cls, instance):
        return isinstance(instance, _Generator)


class Generator(_Generator, metaclass=_AnyGenerator):
    """A CPU generator that claims to be on the device; a backend in Python can have no other."""

    device = property(lambda self: torch.device(NAME, 0))

    def __new__(cls, device="cpu"):
        if torch.device(device).type != NAME:
            return _Generator(device)
        made = super().__new__(cls)
        return kernels.generators.setdefault(made._cdata, made)


def _device_module() -> SimpleNamespace:
    answers = {
        "is_available": True,
        "is_initialized": True,
        "_is_in_bad_fork": False,
        "is_current_stream_capturing": False,
        "current_device": 0,
        "device_count": 1,
        "get_device_name": NAME,
        "empty_cache": None,
        "set_device": None,
        "memory_reserved": 0,
        "memory_allocated": 0,
        "max_memory_allocated": 0,
        "mem_get_info": (2**34, 2**34),
        "get_amp_supported_dtype": [torch.float16, torch.bfloat16],
    }
    return SimpleNamespace(
        **{key: lambda *_, answer=answer: answer for key, answer in answers.items()},
        Event=Event,
        Stream=Stream,
        current_stream=Stream,
        stream=on_stream,
        synchronize=lambda *_: stream.synchronize(),
        manual_seed=default_generator.manual_seed,
        manual_seed_all=default_generator.manual_seed,
        get_rng_state=lambda *_: default_generator.get_state(),
        get_rng_state_all=lambda: [default_generator.get_state()],
        set_rng_state_all=lambda states: default_generator.set_state(states[0]),
        set_rng_state=lambda state, *_: default_generator.set_state(state),
    )


def _rename_on_import(kind: str) -> None:
    """Let the package take its branches for ``cuda`` or ``mps``: torch reserves these names, so they are replaced."""
    get_code = SourceFileLoader.get_code
    pattern = re.compile(rf'(?<="){kind}(?=")|(?<=torch\.){kind}\b')

    def renamed(loader, module):
        if module.startswith((PACKAGE, "lightning.fabric.utilities.seed")):
            text, count = pattern.subn(NAME, loader.get_source(module))
            if count:
                return compile(text, loader.path, "exec", dont_inherit=True)
        return get_code(loader, module)

    SourceFileLoader.get_code = renamed


def install(kind: str) -> torch.device:
    """Add the device, with the rules of ``cuda`` or ``mps``, for the rest of the process."""
    assert "lightning" not in sys.modules
    # Autograd starts a thread per device at its first use, and a process with such threads cannot fork ranks.
    torch.ones(1, requires_grad=True).backward()
    run_backward = torch.autograd._engine_run_backward

    def in_this_thread(*args, **kwargs):
        with torch.autograd.set_multithreading_enabled(False):
            return run_backward(*args, **kwargs)

    torch.autograd._engine_run_backward = in_this_thread
    _setup_privateuseone_for_python_backend(NAME, _device_module())
    kernels.register(kind)
    nccl.register()
    _rename_on_import(kind)
    torch.Generator = Generator
    # torch takes this path on PrivateUse1, but not on MPS, which lacks its kernels.
    torch.backends.mha.set_fastpath_enabled(kind != "mps")
    # On a device that is named MPS, this method avoids float64 by itself.
    scaler = torch.amp.GradScaler
    scaler.unscale_ = mock.patch.object(kernels.rules, "kind", "cuda")(scaler.unscale_)
    # The device has no allocator, which `deepcopy` and `torch.load` would ask.
    clone = torch.UntypedStorage.clone
    torch.UntypedStorage.clone = lambda s: (
        device_storage(clone(s.allocation.host)) if hasattr(s, "allocation") else clone(s)
    )
    torch.serialization.register_package(
        0, lambda _: None, lambda s, place: device_storage(s) if place.startswith(NAME) else None
    )
    return torch.device(NAME, 0)
