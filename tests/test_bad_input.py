"""Public functions and metrics with bad input: one form of refusal, or the result of good input."""

from __future__ import annotations

import inspect
import math
import re
from dataclasses import fields, is_dataclass
from functools import partial
from typing import get_args, get_type_hints

import numpy as np
import pytest
import torch
import torchmetrics
from torch import Tensor

import lightning_sgd

PROBLEM = lightning_sgd.BiasedSGDProblem(m=0.5, L=1.0, G2=0.1)
NAN, INF = math.nan, math.inf


def normal(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0), dtype=torch.float64)


GRAM = normal(12, 40) @ normal(12, 40).T
CONSTANTS = lightning_sgd.least_squares_constants(normal(60, 4), normal(60))
BOUND = {"problem": PROBLEM, "delta": 0.1, "c": 0.1}
SPECTRUM = {"L": 1.0, "L1": 10.0, "kappa_tilde": 20.0}

GOOD = {
    "anderson_darling": {"samples": normal(50), "dim": -1},
    "batch_size_regime": {"batch_size": 4, **SPECTRUM},
    "biased_sgd_bound": {**BOUND, "alphas": [0.1, 0.1], "U0": 1.0},
    "biased_sgd_floor": BOUND,
    "biased_sgd_step_bound": {**BOUND, "alpha": 0.1, "U": 1.0},
    "critical_batch_size": {"constants": CONSTANTS, "well_specified": False},
    "critical_batch_sizes": SPECTRUM,
    "dedh_tail_index": {"samples": normal(200), "num_largest": 20},
    "doubling_plan": {
        "constants": CONSTANTS,
        "num_samples": 10**6,
        "multiplier": 1.0,
        "well_specified": False,
    },
    "diminishing_bound": {
        "num_updates": 9,
        "mu": 0.1,
        "L": 1.0,
        "noise": 1.0,
        "initial_sq_distance": 1.0,
    },
    "dyadic_tail_index": {"samples": normal(256), "levels": 4, "dim": None},
    "ecf_tail_index": {"samples": normal(200), "arguments": (0.2, 1.0)},
    "effective_dimension": {"gram": GRAM},
    "estimate_condition_numbers": {"features": normal(60, 4), "num_samples": 50, "rtol": 1e-9},
    "fit_error_model": {"grad_sq": [1.0, 2.0, 3.0], "err_sq": [0.1, 0.2, 0.2], "quantile": 0.9},
    "gradient_gaussianity": {"rows": normal(40, 30)},
    "gram_projections": {"gram": GRAM, "num_directions": 3},
    "hill_tail_index": {"samples": normal(200), "num_largest": 20},
    "jarque_bera": {"samples": normal(50), "dim": -1},
    "least_squares_constants": {"features": normal(60, 4), "residuals": normal(60), "rtol": 1e-9},
    "log_moment_tail_index": {"samples": normal(256), "block_length": 16, "center": False},
    "mass_hyperparameters": {**SPECTRUM, "mu": 0.1, "batch_size": 4},
    "max_learning_rate": {"constants": CONSTANTS, "batch_size": 4, "well_specified": False},
    "max_relative_error": {"problem": PROBLEM, "U": 1.0, "c": 0.1},
    "mcculloch_tail_index": {"samples": normal(200)},
    "noise_probes": {"num_probes": 4, "shape": (1, 3, 3)},
    "optimal_step": {**BOUND, "U": 1.0},
    "partition_by_label": {"labels": torch.arange(40) % 4, "num_parts": 3, "skew": 0.5},
    "pickands_tail_index": {"samples": normal(200), "num_largest": 20},
    "separation_margin": {"inputs": normal(12, 4), "norm": "linf"},
    "sample_stable": {"alpha": 1.5, "shape": 10, "scale": 1.0, "dtype": torch.float64},
    "shapiro_wilk": {"samples": normal(50), "dim": -1},
    "spectral_stats": {"weight": normal(12, 8), "tol": [0.01], "eta": [0.9]},
}
"""What each function takes."""

ELSEWHERE = {
    *("get_aggregator", "effective_batch_size", "biased_sgd_sdp", "param_groups", "priority_mean"),
    *("titration_curve", "backdoor_screen", "average_of", "abs_population_loss", "make_teacher"),
    *("lanczos_topk", "export_checkpoint", "trigger_scan"),
    *("prox_box", "prox_group", "prox_l1", "sto_sign", "dp_sign", "pack_signs", "majority_vote"),
}
"""Functions of a name, a trainer, an extra, a module, a training step, a model, its curve, a file, a teacher, an
operator, a checkpoint, and of each element: their own tests have their refusals."""

METRICS = {
    "GradientGaussianity": [normal(40, 30)],
    "GradientNoiseScale": [normal(40, 30), 4],
    "RankMe": [normal(40, 30)],
    "TailIndex": [normal(256)],
    "TitrationScore": [normal(40, 3), torch.arange(40) % 3],
    "WeightRank": [{"weight": normal(12, 8)}],
}
"""What `update` takes."""

METRICS_ELSEWHERE = {"RobustAccuracy", "RobustLoss"}
"""Metrics of a model and an attack: their own tests have their refusals."""


def functions():
    return [n for n in lightning_sgd.__all__ if inspect.isfunction(getattr(lightning_sgd, n))]


def test_every_function_and_metric_is_tried():
    """A new one needs a line above, and nothing else."""
    classes = [n for n in lightning_sgd.__all__ if inspect.isclass(getattr(lightning_sgd, n))]
    metrics = {n for n in classes if issubclass(getattr(lightning_sgd, n), torchmetrics.Metric)}
    assert metrics == METRICS.keys() | METRICS_ELSEWHERE
    assert set(functions()) == GOOD.keys() | ELSEWHERE


def call(name, arguments):
    function = getattr(lightning_sgd, name)
    if "generator" in inspect.signature(function).parameters:
        arguments = {**arguments, "generator": torch.Generator().manual_seed(0)}
    if name == "gradient_gaussianity":  # the default directions take seconds in every call
        arguments = {**arguments, "settings": lightning_sgd.GaussianitySettings(num_directions=8)}
    return numbers(function(**arguments))


def numbers(result):
    """Everything in a result, in a row."""
    if isinstance(result, Tensor):
        return result.double().flatten().tolist()
    if is_dataclass(result):
        result = [getattr(result, field.name) for field in fields(result)]
    if isinstance(result, dict):
        result = list(result.values())
    if isinstance(result, (list, tuple)):
        return [number for part in result for number in numbers(part)]
    return [float(result)] if isinstance(result, (int, float)) else []


def spoilt(tensor, value):
    copy = tensor.double().clone()
    copy.view(-1)[1] = value
    return copy


def same(value):
    """The same in other types, as users have it."""
    if isinstance(value, Tensor):
        return [value.numpy()]
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        return [np.array(value)[()], str(value)]
    return []


def wrong(value, hint):
    """What is of no use for an argument with such a value."""
    found = ["x", object()]
    if type(None) not in (hint, *get_args(hint)):
        found.append(None)
    if isinstance(value, Tensor):
        found += [value.to(torch.complex64), torch.tensor(1.0)]
    elif isinstance(value, float):
        found += [NAN, INF, [1.0]]
    elif isinstance(value, int) and not isinstance(value, bool):
        found += [NAN, INF, 2.5, [2.5] if tuple[int, ...] in get_args(hint) else [1]]
    elif isinstance(value, (list, tuple)) and value:
        found += [["x"] * len(value), [NAN] * len(value)]
    return found


def odd(value):
    """What may have a result."""
    if isinstance(value, Tensor):
        double, flat = value.double(), torch.ones_like(value)
        other = [
            value[:0],
            value[:1],
            flat,
            value > 0,
            (10 * double).long(),
            value[..., None, None],
        ]
        return [*other, double * 1e300, double * 1e-300, double.half(), double.bfloat16()]
    if isinstance(value, bool) or not isinstance(value, (int, float)):
        return []
    return [0, -3, 10**5] if isinstance(value, int) else [0.0, -3.0, 1e300, 1e-300]


REFUSAL = r"Expected .*`.* to be .*, got (.|\n)*\. [A-Z0-9-].*"
CASES = [(name, argument) for name, arguments in GOOD.items() for argument in arguments]


@pytest.mark.parametrize(("name", "argument"), CASES)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_bad_arguments_of_functions(name, argument):
    """Refused in a sentence; or, in another type, as good; no number comes from what is none."""
    good, value = GOOD[name], GOOD[name][argument]
    hint = get_type_hints(getattr(lightning_sgd, name))[argument]
    for bad in wrong(value, hint):
        with pytest.raises(ValueError, match=REFUSAL):
            call(name, {**good, argument: bad})
    for alike in same(value):
        assert call(name, {**good, argument: alike}) == pytest.approx(call(name, good), nan_ok=True)
    for other in odd(value):
        answer(name, {**good, argument: other})
    if isinstance(value, Tensor) and value.is_floating_point():
        for number in (NAN, INF, -INF):
            found = answer(name, {**good, argument: spoilt(value, number)})
            assert found is None or not math.isfinite(found[0])


def answer(name, arguments):
    """The result, or None where it is refused as it should be."""
    return unless_refused(lambda: call(name, arguments))


def unless_refused(make):
    try:
        return make()
    except ValueError as error:
        if re.fullmatch(REFUSAL, str(error)) is None:
            raise
        return None


@pytest.mark.parametrize("name", METRICS)
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_bad_input_of_metrics(name):
    """As of functions."""
    good, *others = METRICS[name]

    def measure(value):
        metric = getattr(lightning_sgd, name)()
        metric.update(value, *others)
        return numbers(metric.compute())

    assert all(map(math.isfinite, measure(good)))
    for bad in ["x", None, object()]:
        with pytest.raises(ValueError, match=REFUSAL):
            measure(bad)
    for number in (NAN, INF):
        tensor = good["weight"] if isinstance(good, dict) else good
        bad = spoilt(tensor, number)
        bad = {"weight": bad} if isinstance(good, dict) else bad
        found = unless_refused(partial(measure, bad))
        assert found is None or not math.isfinite(found[0])
