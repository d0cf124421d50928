"""``lightning-sgd scan --device`` runs the model there, and gives the CPU's result."""

from __future__ import annotations

import csv

import pytest
import torch
from support.devices import IS_SIMULATED, KIND

from lightning_sgd import DigitsClassifier, DigitsDataModule
from lightning_sgd.cli.scan import scan

SEEN = set()


class Watched(DigitsClassifier):
    def forward(self, images):
        SEEN.add(images.device.type)
        return super().forward(images).softmax(1)


class Pixels(DigitsDataModule):
    def val_dataloader(self):
        inputs = torch.eye(10, 64).view(10, 1, 8, 8)
        return torch.utils.data.DataLoader(
            torch.utils.data.TensorDataset(inputs, torch.arange(10)), 10
        )


def test_the_scores_equal_those_on_the_cpu(tmp_path, device):
    config = tmp_path / "model.yaml"
    config.write_text(
        f"model: {{class_path: {__name__}.Watched, init_args: {{hidden_sizes: []}}}}\n"
        f"data: {{class_path: {__name__}.Pixels}}\n",
        encoding="utf-8",
    )
    state = DigitsClassifier(hidden_sizes=[]).state_dict()
    weight, bias = state.values()
    weight.copy_(10 * torch.eye(10, 64))[3, -1], bias[:] = 200.0, 0
    torch.save(state, tmp_path / "model.pt")

    def scores(place):
        SEEN.clear()
        scan([str(config)], str(tmp_path / "model.pt"), device=str(place))
        assert {torch.device(place).type} == SEEN
        with (tmp_path / "scan_triggers.csv").open(encoding="utf-8") as table:
            return [float(row["score"]) for row in csv.DictReader(table)]

    torch.use_deterministic_algorithms(IS_SIMULATED or KIND == "cuda")
    # Adam amplifies differences in rounding.
    assert scores(device) == pytest.approx(scores("cpu"), rel=0.05)
