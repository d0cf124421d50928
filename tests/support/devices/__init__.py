"""The accelerator of ``tests/devices``: real hardware where present, else a simulation of its rules.

``TEST_DEVICE`` is ``cuda`` or ``mps``. The simulation cannot be removed from a process and must precede the import of
Lightning, so each value needs a pytest run of its own.
"""

from __future__ import annotations

import os

import torch

KIND = os.environ.get("TEST_DEVICE")
if KIND not in (None, "cuda", "mps"):
    raise ValueError(f"Expected TEST_DEVICE to be 'cuda' or 'mps', got {KIND!r}.")

IS_SIMULATED = KIND is not None and not getattr(torch, KIND).is_available()

if IS_SIMULATED:
    from support.devices import simulation

    DEVICE = simulation.install(KIND)
else:
    DEVICE = KIND and torch.device(KIND, 0)

if KIND == "cuda" and not IS_SIMULATED:
    # Results are compared with the CPU's, and bitwise after resuming.
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    torch.backends.cudnn.allow_tf32 = False
    torch.backends.cudnn.deterministic = True
