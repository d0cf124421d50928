"""Train a case for a few steps, on the CPU or on the device."""

from __future__ import annotations

from contextlib import contextmanager
from functools import partial
from itertools import pairwise
from pydoc import locate

import pytest
import torch
from lightning.pytorch import Callback, Trainer, seed_everything
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.callbacks import Checkpoint, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy, SingleDeviceStrategy

import lightning_sgd
from lightning_sgd._tensors.shards import full_tensor, is_sharded
from support.devices import DEVICE, IS_SIMULATED, KIND, nccl, stream
from support.rank_processes import run_as_torchrun
from support.waiting import HANG_TIMEOUT

CHUNK = 2**13
HAVE_CHUNKS = (
    "_tensors.devices",
    "functional.optim.kernels",
    "functional.optim.ml_bfgs",
    "callbacks.communication_monitor.distance",
)


@contextmanager
def small_chunks():
    """Let a small model span many of the chunks in which devices process a large one."""
    with pytest.MonkeyPatch.context() as patch:
        for name in HAVE_CHUNKS:
            patch.setattr(f"lightning_sgd.{name}.CHUNK", CHUNK)
        yield


class Accelerator(CPUAccelerator):
    """Gives every rank the simulated device."""

    def setup_device(self, device):
        pass

    @staticmethod
    def get_parallel_devices(devices):
        return [DEVICE] * devices


class DDP(DDPStrategy):
    def determine_ddp_device_ids(self):
        # Lightning would open a CUDA stream for any device that has an index.
        return None if IS_SIMULATED else super().determine_ddp_device_ids()


class ShardedClassifier(lightning_sgd.DigitsClassifier):
    def configure_model(self):
        from torch.distributed.fsdp import fully_shard
        from torch.distributed.fsdp._fully_shard import _fsdp_param

        if (
            IS_SIMULATED
        ):  # a backend in Python cannot resize storage; ranks are processes of their own
            _fsdp_param.free_storage = lambda _: None
        if not any(map(is_sharded, self.parameters())):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


class DeviceWitness(Callback):
    """Draws a number on the module's device in every batch, as dropout does, and records what each batch waits for."""

    def __init__(self):
        self.numbers, self.synchronizations, self.messages = [], [], []

    def on_train_batch_start(self, trainer, module, *_):
        self.on_train_end(trainer, module)
        self.numbers.append(torch.rand((), device=module.device).item())

    def on_train_end(self, trainer, module):
        if self.numbers:
            self.synchronizations.append(list(stream.synchronizations))
            self.messages.append(sum(nccl.launched))
        stream.synchronizations.clear()
        nccl.launched.clear()


class Masking(Callback):
    """Has hooks on both sides of the exchange of gradients, and masks the first entry of one."""

    def on_after_backward(self, trainer, module):
        pass

    def on_before_optimizer_step(self, trainer, module, optimizer):
        next(module.parameters()).grad[0].zero_()


def build(spec, *args):
    """Make the object that ``class_path`` and ``init_args`` describe."""
    if not isinstance(spec, dict) or "class_path" not in spec:
        return spec
    path = spec["class_path"]
    kind = locate(path) if "." in path else getattr(lightning_sgd, path)
    return kind(*args, **{key: build(value) for key, value in spec.get("init_args", {}).items()})


def make_module(case):
    module = build(case["model"])
    layers = list(module.net) if isinstance(module, lightning_sgd.DigitsClassifier) else []
    for layer, following in pairwise(layers):
        if isinstance(following, torch.nn.BatchNorm2d):
            layer.bias = None  # its gradient is rounding error, which some optimizers scale up
    if case.get("channels_last"):
        module.to(memory_format=torch.channels_last)

    def configure_optimizers():
        optimizer = build(case["optimizer"], module.parameters())
        scheduler = build(case.get("lr_scheduler"), optimizer)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}] if scheduler else []

    if case["optimizer"] is not None:
        module.configure_optimizers = configure_optimizers
    return module


def make_trainer(case, folder, on_device, callbacks=(), timeout=HANG_TIMEOUT):
    place = DEVICE if on_device else torch.device("cpu")
    settings = dict(case["trainer"])
    strategy = settings.get("strategy")
    if strategy is None and settings["devices"] > 1:
        strategy = {"class_path": f"{__name__}.DDP"}
    if strategy is not None:
        strategy = strategy | {"init_args": {**strategy.get("init_args", {}), "timeout": timeout}}
    if settings.get("precision") == "16-mixed":
        scaler = torch.amp.GradScaler(place.type, init_scale=2.0**19)  # overflows at first
        settings["plugins"] = [MixedPrecision(settings.pop("precision"), place.type, scaler)]
    accelerator = Accelerator() if IS_SIMULATED else KIND
    settings |= {
        "accelerator": accelerator if on_device else "cpu",
        "strategy": build(strategy) or SingleDeviceStrategy(place),
        "callbacks": [*callbacks, *map(build, settings.get("callbacks", []))],
        "logger": CSVLogger(folder),
        "default_root_dir": folder,
        "enable_checkpointing": any(isinstance(each, Checkpoint) for each in callbacks),
    }
    settings["limit_train_batches"] *= settings.get("accumulate_grad_batches", 1)
    return Trainer(**settings, enable_progress_bar=False, enable_model_summary=False)


def train(case, folder, on_device, resume=False):
    """Fit from the start or from the checkpoint before the last epoch, save, validate; return what can be compared."""
    seed_everything(0, verbose=False)
    witness, saver = DeviceWitness(), ModelCheckpoint(folder, "{epoch}", save_top_k=-1)
    trainer = make_trainer(case, folder, on_device, [witness, saver])
    module, data = make_module(case), build(case["data"])
    checkpoint = folder / f"epoch={trainer.max_epochs - 2}.ckpt" if resume else None
    trainer.fit(module, datamodule=data, ckpt_path=checkpoint)
    metrics = dict(trainer.callback_metrics)
    # Lightning has moved the module back to the CPU by now, and makes new buffers for the device.
    trainer.save_checkpoint(folder / "after.ckpt")
    if trainer.enable_validation:
        (after,) = trainer.validate(module, datamodule=data, verbose=False)
        metrics |= {f"after/{key}": value for key, value in after.items()}
    return {
        "weights": torch.cat(
            [full_tensor(x.detach()).cpu().double().flatten() for x in module.parameters()]
        ),
        "metrics": {key: float(value) for key, value in metrics.items()},
        "numbers": witness.numbers,
    }


def on_ranks(function, num_ranks, folder):
    """Call ``function()`` in one process per rank; return the outcomes by rank."""
    if not IS_SIMULATED and num_ranks > torch.accelerator.device_count():
        pytest.skip(f"needs {num_ranks} GPUs")
    folder.mkdir(exist_ok=True)
    start_method = "fork" if IS_SIMULATED else "spawn"
    return run_as_torchrun(
        partial(_checked, function), num_ranks, folder, start_method=start_method
    )


def result_of(function, case, folder):
    """Return what ``function()`` returns on rank 0, after all ranks of the case have finished without an error."""
    if case["trainer"]["devices"] == 1:
        return function()
    outcomes = on_ranks(function, case["trainer"]["devices"], folder)
    errors = [(each.error, each.exit_code) for each in outcomes]
    assert errors == [("", 0)] * len(outcomes), errors
    return outcomes[0].result


def _checked(function, rank):
    result = function()
    assert not stream.violations, stream.violations
    if torch.distributed.is_initialized():
        torch.distributed.barrier()  # rank 0 hosts the store
    return result
