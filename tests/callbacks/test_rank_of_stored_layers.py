"""``RankMonitor`` and ``WeightRank`` measure float8 layers, and skip a layer that they cannot read."""

from __future__ import annotations

import pytest
import torch
from support.stored_layers import MEASURABLE, UNMEASURABLE
from support.training import Regression, batches, trainer
from torch import nn
from torch.nn.utils import parametrize, prune

from lightning_sgd import OutsideIntendedUseWarning, RankMonitor, WeightRank


class Opaque(torch.Tensor):
    """As the weights of quantization libraries: it has a floating-point type, but implements few operations."""

    @classmethod
    def __torch_function__(cls, function, types, args=(), kwargs=None):
        if function is torch.Tensor.flatten:
            raise NotImplementedError("Opaque has no flatten")  # the failure under test
        return super().__torch_function__(function, types, args, kwargs or {})


def opaque():
    layer = nn.Linear(16, 16)
    layer.weight = nn.Parameter(layer.weight.detach().as_subclass(Opaque), requires_grad=False)
    return layer


class NeedsInput(nn.Module):
    def forward(self, weight):
        return self.gate * weight


SKIPPED = UNMEASURABLE | {
    "subclass": opaque,
    "lazy": lambda: nn.LazyLinear(16),
    "computed in the step": lambda: parametrize.register_parametrization(
        nn.Linear(16, 16), "weight", NeedsInput(), unsafe=True
    ),
}


def model(layer):
    module = Regression(lambda params: torch.optim.SGD(params, lr=0.05))
    module.net = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 8), nn.Linear(8, 1))
    module.stored = layer
    return module


def by_metric(module, tmp_path, **settings):
    values = WeightRank(["stable_rank", "frobenius_norm"], **settings)(module)
    return {key: float(value) for key, value in values.items() if "/" in key}


def by_monitor(module, tmp_path, include_frozen=True, **settings):
    settings |= {"log_layers": True, "max_overhead": None, "include_frozen": include_frozen}
    fitted = trainer(
        tmp_path, max_steps=3, callbacks=[RankMonitor(["stable_rank"], every_n_steps=1, **settings)]
    )
    fitted.fit(module, batches())
    of_features = "rank/feature_", "rank/output_"
    values = [(k, x) for k, x in fitted.callback_metrics.items() if not k.startswith(of_features)]
    return {key.removeprefix("rank/"): float(value) for key, value in values if key.count("/") == 2}


def expected(**weights):
    spectra = {name: torch.linalg.svdvals(x.detach().double()) for name, x in weights.items()}
    norms = {f"frobenius_norm/{name}": float(x.norm()) for name, x in spectra.items()}
    stable = {f"stable_rank/{name}": float((x.norm() / x[0]) ** 2) for name, x in spectra.items()}
    return pytest.approx(norms | stable, rel=1e-4)


@pytest.mark.parametrize("measure", [by_metric, by_monitor])
@pytest.mark.parametrize("kind", MEASURABLE)
def test_float8_is_measured_where_a_cast_restores_it(tmp_path, measure, kind):
    layer, weight = MEASURABLE[kind]()
    found = measure(module := model(layer), tmp_path)
    assert found == expected(**{"net.1.weight": module.net[1].weight, "stored.weight": weight})


@pytest.mark.parametrize("measure", [by_metric, by_monitor])
@pytest.mark.parametrize("kind", SKIPPED)
def test_a_layer_that_cannot_be_read_does_not_stop_the_others(tmp_path, measure, kind):
    with pytest.warns(OutsideIntendedUseWarning, match="rank of `stored.weight` is not measured: "):
        found = measure(module := model(SKIPPED[kind]()), tmp_path)
    assert found == expected(**{"net.1.weight": module.net[1].weight})
    assert (
        measure(module, tmp_path, exclude=["stored.*"]).keys() == found.keys()
    )  # without a warning


def test_frozen_layers_that_are_not_asked_for_get_no_warning(tmp_path):
    found = by_monitor(module := model(SKIPPED["float4"]()), tmp_path, include_frozen=False)
    assert found == expected(**{"net.1.weight": module.net[1].weight})


@pytest.mark.filterwarnings("ignore:Checkpoint directory", "ignore:You.re resuming from")
def test_a_layer_that_became_unreadable_does_not_stop_a_resumed_run(tmp_path):
    def fit(module, max_steps, file=None):
        monitor = RankMonitor(
            ["stable_rank"], every_n_steps=1, max_overhead=None, include_frozen=True
        )
        fitted = trainer(tmp_path, max_steps=max_steps, callbacks=[monitor])
        fitted.fit(module, batches(), ckpt_path=file)
        return fitted

    fit(model(MEASURABLE["float8, a scale per row"]()[0]), 2).save_checkpoint(
        tmp_path / "first.ckpt"
    )
    module = model(SKIPPED["float8, an unknown scale"]())
    module.strict_loading = False
    with pytest.warns(UserWarning, match="not measured|starts a new history|Found keys"):
        found = fit(module, 4, tmp_path / "first.ckpt").callback_metrics["rank/stable_rank"]
    sigma = torch.linalg.svdvals(module.net[1].weight.detach())
    assert float(found) == pytest.approx(float((sigma.norm() / sigma[0]) ** 2), rel=1e-5)


def test_a_lack_of_memory_skips_no_layer(monkeypatch):
    def fail(*args):
        raise torch.OutOfMemoryError

    monkeypatch.setattr("lightning_sgd.functional.spectra.weight_matrices.dequantize", fail)
    with pytest.raises(torch.OutOfMemoryError):
        WeightRank()(MEASURABLE["float8"]()[0])


def test_a_float8_tensor_is_measured():
    layer, weight = MEASURABLE["float8"]()
    assert by_metric(layer.weight, None) == expected(weight=weight)


@pytest.mark.filterwarnings("ignore:`torch.nn.utils.weight_norm` is deprecated")
def test_the_pruned_direction_of_a_normalized_weight_is_no_matrix():
    layer = prune.l1_unstructured(nn.utils.weight_norm(nn.Linear(16, 16)), "weight_v", 0.5)
    layer(torch.ones(16))
    assert by_metric(layer, None) == expected(weight=layer.weight)
