"""An error in a monitor's own code stops that monitor on all ranks, with one warning; other errors end the run."""

from __future__ import annotations

import warnings
from unittest import mock

import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy
from support.processes import run_ranks
from support.recorded_steps import WIDTH, Regression, noise, tail, trainer
from support.sharding import torchrun
from support.watching import assert_equal
from torch.utils.data import DataLoader, TensorDataset

import lightning_sgd
from lightning_sgd import NoEffectWarning
from lightning_sgd.catalogue import plugins

RECORDER = "lightning_sgd.callbacks._monitoring.recorders.noise_recorder"
MONITORS = [each.name for each in plugins() if each.name.endswith("Monitor")]
STOPPED = "has stopped after an internal error, and training continues: TypeError"
BUG = chr
"""Raises a TypeError in the frame of its caller, as a bug there would."""


def rows():
    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(64, WIDTH, generator=generator)
    return DataLoader(TensorDataset(inputs, inputs[:, 0]), 8)


def weights(*callbacks, loader=rows, module=None, **settings):
    module = module or Regression(lr=0.05, momentum=0.9)
    trainer(*callbacks, steps=12, **settings).fit(module, loader())
    assert not any(param._backward_hooks for param in module.parameters())
    return module.net.weight.detach()


@pytest.mark.parametrize("name", MONITORS)
def test_each_monitor_stops_with_one_warning(name, caplog):
    monitor = getattr(lightning_sgd, name)()
    bug = mock.patch("lightning_sgd.callbacks._monitoring.monitor.keep_metrics", BUG)
    with bug, warnings.catch_warnings(record=True) as caught, caplog.at_level("INFO"):
        warnings.simplefilter("always")
        found = weights(monitor)
    assert [f"{name} {STOPPED}" in str(x.message) for x in caught].count(True) == 1
    assert f"{name}: stopped after an internal error: TypeError" in caplog.text
    assert_equal(found, weights(), "the weights")


@pytest.mark.parametrize("source", ["auto", "microbatches"])
def test_an_error_in_a_hook_on_a_gradient_lets_the_backward_pass_finish(source):
    target = {"auto": f"{RECORDER}.strided"}.get(
        source, "lightning_sgd.functional.noise.gradient_sketch.CountSketch.part"
    )
    with mock.patch(target, BUG), pytest.warns(NoEffectWarning, match=STOPPED):
        found = weights(noise(source=source), accumulate_grad_batches=2)
    assert_equal(found, weights(accumulate_grad_batches=2), "the weights")


def test_the_warning_is_an_error_in_these_tests():
    with mock.patch(f"{RECORDER}.count_samples", BUG), pytest.raises(NoEffectWarning):
        weights(noise())


def test_running_out_of_memory_in_an_extra_pass_stops_the_monitor_only():
    def too_large(module, batch):
        raise torch.OutOfMemoryError

    with pytest.warns(NoEffectWarning, match="OutOfMemoryError"):
        assert_equal(weights(noise(loss_fn=too_large)), weights(), "the weights")


@pytest.mark.parametrize(
    ("loss_fn", "error"),
    [
        (lambda module, batch: batch[2], IndexError),
        (lambda module, batch: module.net(batch[0][:, :3]), RuntimeError),
    ],
    ids=["in its own frame", "inside torch"],
)
def test_an_error_of_the_users_code_raises(loss_fn, error):
    with pytest.raises(error):
        weights(noise(loss_fn=loss_fn))


def test_a_failed_collective_raises():
    target = "lightning_sgd.callbacks._monitoring.recorders.gradient_window.gather"
    failing = mock.patch(target, torch.distributed.all_reduce)
    with failing, pytest.raises(TypeError, match="Allreduce"):
        weights(tail())


@pytest.mark.parametrize(
    "name", ["TailIndexMonitor", "CriticalBatchSizeMonitor", "GaussianityMonitor"]
)
def test_an_attribute_whose_length_raises_is_measured_as_usual(name):
    class Degree(tuple):
        __slots__ = ()

        def __len__(self):
            raise NotImplementedError

    module = Regression()
    module.net.degree = Degree((1, -1))
    monitor = getattr(lightning_sgd, name)(source="extra", num_batches=20, save_figure=False)
    weights(monitor, module=module)
    assert monitor.times[-1] == 12


FAULTS = {
    "before each step's collective": ({}, f"{RECORDER}.count_samples"),
    "in a hook on a gradient": ({}, f"{RECORDER}.strided"),
    "after a measurement's last collective": (
        {},
        "lightning_sgd.callbacks.critical_batch_size_monitor._pooled_scale",
    ),
    "between extra passes": (
        {"source": "extra", "num_batches": 4},
        "lightning_sgd.functional.noise.gradient_sketch.CountSketch.part",
    ),
}


def with_a_fault_on_rank_1(rank):
    found = {}
    with torchrun(rank, 2), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        found["plain"] = weights(devices=2, strategy=DDPStrategy())
        for name, (settings, target) in FAULTS.items():
            monitors = noise(**settings), tail()
            with mock.patch(target if rank else "torch.__doc__", BUG):
                final = weights(*monitors, devices=2, strategy=DDPStrategy())
            warned = [str(x.message) for x in caught if STOPPED in str(x.message)]
            found[name] = final, warned, monitors[0]._guard.cause, monitors[1].times
            caught.clear()
    return found


@pytest.mark.ranks
def test_an_error_on_one_rank_stops_that_monitor_on_both(tmp_path):
    for rank, found in enumerate(run_ranks(with_a_fault_on_rank_1, 2, tmp_path)):
        for name in FAULTS:
            final, warned, cause, other_times = found[name]
            assert_equal(final, found["plain"], name)
            assert ["on rank 1" in text for text in warned] == [True] * (rank == 0), name
            assert "TypeError" in cause
            assert other_times == [12]
