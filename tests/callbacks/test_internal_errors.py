"""An error in a monitor's own code stops that monitor on all ranks, with one warning; other errors end the run."""

from __future__ import annotations

import warnings
from functools import partialmethod
from unittest import mock

import pytest
import torch
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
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
STRIDED = "lightning_sgd.callbacks._monitoring.recorders._batch_sources.strided"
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
@pytest.mark.usefixtures("verbose")
def test_each_monitor_stops_with_one_warning(name, caplog):
    monitor = getattr(lightning_sgd, name)()
    bug = mock.patch("lightning_sgd.callbacks._monitoring.monitor.keep_metrics", BUG)
    with bug, warnings.catch_warnings(record=True) as caught, caplog.at_level("INFO"):
        warnings.simplefilter("always")
        found = weights(monitor)
    assert [f"{name} {STOPPED}" in str(x.message) for x in caught].count(True) == 1
    assert (
        f"{name}: stopped after an internal error; see the warning. The error was TypeError"
        in caplog.text
    )
    assert_equal(found, weights(), "the weights")


@pytest.mark.parametrize("source", ["auto", "microbatches"])
def test_an_error_in_a_hook_on_a_gradient_lets_the_backward_pass_finish(source):
    target = {"auto": STRIDED}.get(
        source, "lightning_sgd.functional.noise.gradient_sketch.CountSketch.part"
    )
    with mock.patch(target, BUG), pytest.warns(NoEffectWarning, match=STOPPED):
        found = weights(noise(source=source), accumulate_grad_batches=2)
    assert_equal(found, weights(accumulate_grad_batches=2), "the weights")


def test_the_warning_is_an_error_in_these_tests():
    with mock.patch(f"{RECORDER}.samples_by_loader", BUG), pytest.raises(NoEffectWarning):
        weights(noise())


def on_a_gpu(*_):
    raise torch.OutOfMemoryError


TOO_LARGE = {
    "OutOfMemoryError": on_a_gpu,
    "DefaultCPUAllocator": lambda *_: torch.empty(2**60, dtype=torch.uint8),
    "MemoryError": lambda *_: bytearray(2**60),
}


@pytest.mark.parametrize(("cause", "allocate"), TOO_LARGE.items(), ids=TOO_LARGE)
def test_running_out_of_memory_in_an_extra_pass_stops_the_monitor_only(cause, allocate):
    module = Regression(lr=0.05, momentum=0.9)
    module.forward = allocate  # which only the second monitor calls
    monitors = noise(loss_fn=allocate), lightning_sgd.TangentKernelMonitor()
    with pytest.warns(NoEffectWarning, match=f"training continues: .*{cause}") as caught:
        assert_equal(weights(*monitors, module=module), weights(), "the weights")
    assert sum(each.category is NoEffectWarning for each in caught) == 2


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
    failing = mock.PropertyMock(side_effect=RuntimeError("Connection closed by peer"))
    with mock.patch.object(Trainer, "log_dir", failing), pytest.raises(RuntimeError, match="peer"):
        weights(noise(save_figure=True))


def test_a_failed_assertion_is_an_internal_error():
    monitor = noise()
    unset = mock.patch(f"{RECORDER}.NoiseRecorder._choose", return_value=lambda _: None)
    with unset, pytest.warns(NoEffectWarning, match="continues: AssertionError"):
        assert_equal(weights(monitor), weights(), "the weights")


def test_a_rejected_argument_raises_the_built_in_type():
    with pytest.raises(ValueError, match="Expected `source`") as caught:
        weights(noise(source="ranks"))
    assert type(caught.value) is ValueError


def test_an_error_of_the_users_data_or_compressor_raises():
    class Broken(TensorDataset):
        def __getitem__(self, index):
            raise OSError("unreadable")

    with pytest.raises(OSError, match="unreadable") as caught:
        weights(noise(source="extra"), loader=lambda: DataLoader(Broken(torch.ones(16)), 8))
    assert "load_samples" in [entry.name for entry in caught.traceback]
    with pytest.raises(ZeroDivisionError):
        weights(lightning_sgd.GradientErrorMonitor(lambda gradient: 1 / 0))


class Decaying(Regression):
    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1, weight_decay=0.1)


@pytest.mark.parametrize(
    "target", ["rank_monitor.bound.uses_in_batch", "_monitoring.monitor.Monitor._results"]
)
def test_a_hook_on_a_module_and_the_end_of_fit_are_guarded(target):
    monitor = lightning_sgd.RankMonitor(min_side=1, log_bound=True, save_figure=False)
    module, bug = Decaying(), mock.patch(f"lightning_sgd.callbacks.{target}", BUG)
    with bug, pytest.warns(NoEffectWarning, match=STOPPED):
        weights(monitor, module=module)
    assert module.trainer.state.finished
    assert not module.net._forward_hooks


def test_a_checkpoint_is_written_without_a_state_that_fails(tmp_path):
    bug = mock.patch("lightning_sgd.callbacks._monitoring.budget.TimeBudget.state_dict", chr)
    with bug, pytest.warns(NoEffectWarning, match=STOPPED):
        weights(noise(), saver := ModelCheckpoint(tmp_path))
    assert list(torch.load(saver.best_model_path)["callbacks"]) == [saver.state_key]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's compiler
def test_a_guarded_hook_on_a_module_leaves_one_graph():
    module = Decaying()
    module.loss = torch.compile(module.loss, backend="eager", fullgraph=True)
    monitor = lightning_sgd.RankMonitor(min_side=1, log_bound=True, save_figure=False)
    weights(monitor, module=module)
    assert monitor.bound.uses == [8]


class Hook:
    """A callable that is no function."""

    def __init__(self, function):
        self.function = function

    def __call__(self, *args):
        return self.function(*args)


@pytest.mark.parametrize(
    "define",
    [
        lambda f: lambda _, *args: f(*args),
        staticmethod,
        lambda f: classmethod(lambda _, *args: f(*args)),
        lambda f: partialmethod(lambda _, *args: f(*args)),
        lambda f: property(lambda _: f),
        Hook,
    ],
    ids=["method", "static", "class", "partial", "property", "object"],
)
def test_a_subclass_defines_a_hook_in_any_way(define):
    epochs = []
    hook = define(lambda trainer, _: epochs.append(trainer.current_epoch))
    kind = type("Mine", (lightning_sgd.RankMonitor,), {"on_train_epoch_start": hook})
    weights(kind(min_side=1, save_figure=False))
    assert epochs == [0, 1]


def test_errors_of_a_subclass_raise_and_inherited_ones_do_not():
    class Mine(lightning_sgd.RankMonitor):
        def on_train_start(self, trainer, pl_module):
            super().on_train_start(trainer, pl_module)

        def compute_findings(self, trainer, pl_module):
            raise AssertionError("mine")

    with pytest.raises(AssertionError, match="mine"):
        weights(Mine(min_side=1))
    bug = mock.patch("lightning_sgd.callbacks._monitoring.monitor.keep_metrics", BUG)
    with bug, pytest.warns(NoEffectWarning, match=STOPPED):
        weights(Mine(min_side=1))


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
    "before each step's collective": ({}, f"{RECORDER}.samples_by_loader"),
    "in a hook on a gradient": ({}, STRIDED),
    "after a measurement's last collective": (
        {},
        "lightning_sgd.callbacks.critical_batch_size_monitor.pooled_scale",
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
