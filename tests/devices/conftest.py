"""Tests on an accelerator. See ``support/devices``."""

import pytest
import torch
from support import devices
from support.devices import stream
from support.optimizer_fixtures import make, pytest_generate_tests

__all__ = ["make", "pytest_generate_tests"]


def pytest_report_header():
    return f"device: {devices.KIND}, {'simulated' if devices.IS_SIMULATED else 'real hardware'}"


def pytest_runtest_setup(item):
    if devices.KIND is None:
        pytest.fail("Set TEST_DEVICE to cuda or mps, or run `make test-devices`.", pytrace=False)


def pytest_collection_modifyitems(config, items):
    """Deselect the tests that are about another kind of device."""
    untrue = {"cuda": devices.KIND != "cuda", "simulated": not devices.IS_SIMULATED}
    untrue["hardware"] = devices.IS_SIMULATED

    def is_excluded(item):
        return any(untrue[need] for mark in item.iter_markers("needs") for need in mark.args)

    config.hook.pytest_deselected(items=list(filter(is_excluded, items)))
    items[:] = [item for item in items if not is_excluded(item)]


@pytest.fixture(autouse=True)
def device():
    """Real CUDA or MPS where present, else the simulation, none of whose rules may be broken, even in a ``try``."""
    stream.violations.clear()
    yield devices.DEVICE
    torch.use_deterministic_algorithms(False)  # a Trainer leaves it on
    assert not stream.violations
