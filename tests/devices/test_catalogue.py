"""Every plug-in trains, saves, resumes and validates on the device, in deterministic mode, with the CPU's results."""

from __future__ import annotations

import re
from functools import partial

import pytest
import torch
from support.devices import IS_SIMULATED, KIND
from support.devices.cases import case_of, catalogue, of, param, plain, variants
from support.devices.training import result_of, train

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # advice on runs as short as these

TOLERANCE = 1e-3
"""Devices take other branches than the CPU, which sum in another order."""

DRAW_ON_THE_DEVICE = {
    "AdversarialTraining",
    "GrowNet",
    "PrioritySampling",
    "StochasticSignStrategy",
}
"""The simulation's generators use the CPU's algorithm; on hardware, these train with other numbers."""

CONTROLS = [
    param("SGD", plain()),
    param("Adam", plain(precision="16-mixed") | {"optimizer": of("torch.optim.Adam", fused=True)}),
    param("DDP", plain(devices=2)),
]


def whole_and_resumed(case, folder):
    # Real MPS has its own list of operators that this mode rejects.
    case = case | {"trainer": case["trainer"] | {"deterministic": IS_SIMULATED or KIND == "cuda"}}
    return train(case, folder, True), train(case, folder, True, resume=True)


def without_times(metrics):
    return {key: x for key, x in metrics.items() if not re.search("seconds|blocked", key)}


@pytest.mark.parametrize(("name", "case"), [*CONTROLS, *catalogue(), *variants()])
def test_trains_saves_resumes_and_validates(name, case, device, tmp_path):
    cpu = result_of(partial(train, case, tmp_path / "cpu", False), case, tmp_path / "cpu")
    whole, resumed = result_of(partial(whole_and_resumed, case, tmp_path), case, tmp_path)

    assert whole["metrics"].keys() == cpu["metrics"].keys()
    is_same = IS_SIMULATED and not case.get("draws_differently")
    if is_same or not (name in DRAW_ON_THE_DEVICE or "precision" in case["trainer"]):
        assert (whole["weights"] - cpu["weights"]).norm() <= TOLERANCE * cpu["weights"].norm()
    if is_same:
        expected = pytest.approx(
            without_times(cpu["metrics"]), rel=0.02, abs=TOLERANCE, nan_ok=True
        )
        assert without_times(whole["metrics"]) == expected
    assert torch.equal(resumed["weights"], whole["weights"])

    torch.manual_seed(0)
    assert whole["numbers"] == [torch.rand((), device=device).item() for _ in whole["numbers"]]
    if name == "RandomStates" or "strategy" in case["trainer"]:
        assert resumed["numbers"][-1] == whole["numbers"][-1]


@pytest.mark.ranks
@pytest.mark.needs("cuda")
def test_hogwild_rejects_the_device(tmp_path):
    case = case_of("HogwildStrategy")
    with pytest.raises(AssertionError, match="accelerator"):
        result_of(partial(train, case, tmp_path, True), case, tmp_path)
