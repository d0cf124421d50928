"""Checkpoints and exchanges together with SLURM requeueing, asynchronous writes, peft and a device's queue."""

from __future__ import annotations

import importlib
import shutil
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO
from support.habits import Plain, fit
from support.processes import run_ranks
from support.replica_training import Sharded, flat, on_ranks
from support.waiting import HANG_TIMEOUT
from torch.distributed.fsdp import fully_shard

from lightning_sgd import LocalSGDStrategy
from lightning_sgd.functional.distributed.flat_buffers import FlatBuffers
from lightning_sgd.strategies._checkpoints.folders import FolderWriter
from lightning_sgd.strategies._comm import in_flight
from lightning_sgd.strategies._comm.collectives import Collectives

pytestmark = pytest.mark.ranks


@pytest.mark.parametrize("is_folder", [False, True], ids=["file", "folder"])
def test_an_unfinished_requeue_checkpoint_does_not_block_the_restart(tmp_path, is_folder):
    strategy = partial(LocalSGDStrategy, save_distributed_checkpoint=is_folder)

    def work(rank):
        run = fit(tmp_path, 0, strategy, Plain(), 1, max_epochs=1)
        run.save_checkpoint(tmp_path / "hpc_ckpt_1.ckpt")
        # As after a kill: nothing is moved into place, and nothing is removed.
        with pytest.MonkeyPatch.context() as patch:
            steps = [(Path, "replace"), (Path, "unlink")]
            for owner, name in (
                [(FolderWriter, "_publish"), (shutil, "rmtree")] if is_folder else steps
            ):
                patch.setattr(owner, name, lambda *args, **kwargs: None)
            run.save_checkpoint(tmp_path / "hpc_ckpt_2.ckpt")
        assert len(list(tmp_path.glob(".hpc*"))) == 1
        run = fit(tmp_path, 0, strategy, Plain(), 1, resume="hpc")
        run.save_checkpoint(tmp_path / "hpc_ckpt_2.ckpt")
        return Path(run.ckpt_path).name, list(tmp_path.glob(".hpc*"))

    assert on_ranks(tmp_path, 1, work) == [("hpc_ckpt_1.ckpt", [])]


def test_a_failed_asynchronous_write_raises_under_fsdp2(tmp_path):
    class FullDisk(TorchCheckpointIO):
        def save_checkpoint(self, *args, **kwargs):
            raise OSError("No space left on device")

    def work(rank):
        settings = {"plugins": [AsyncCheckpointIO(FullDisk())], "enable_checkpointing": True}
        with pytest.raises(OSError, match="No space left"):
            fit(tmp_path, 0, LocalSGDStrategy, Sharded(), 1, max_epochs=1, **settings)

    on_ranks(tmp_path, 1, work)


def test_gathered_adapters_give_no_warning_and_resume_exactly(tmp_path):
    peft = importlib.import_module("peft")
    from torch.distributed.tensor import Shard, distribute_tensor

    class Adapted(Plain):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            # The second rank of a replica has no row of A.
            self.net = peft.get_peft_model(
                self.net, peft.LoraConfig(r=1, target_modules=["0", "2"])
            )
            self.strict_loading = False

        def configure_model(self):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

        def on_save_checkpoint(self, checkpoint):
            checkpoint["state_dict"] = peft.get_peft_model_state_dict(self.net)

        def on_load_checkpoint(self, checkpoint):
            mesh, saved = self.device_mesh["data_parallel"], checkpoint["state_dict"]
            checkpoint["state_dict"] = {
                f"net.{key.removesuffix('weight')}default.weight": distribute_tensor(
                    x, mesh, [Shard(0)]
                )
                for key, x in saved.items()
            }

    file = tmp_path / "adapters.ckpt"

    def work(rank):
        train = partial(fit, tmp_path, rank, partial(LocalSGDStrategy, 3, ranks_per_replica=2))
        saver = LambdaCallback(on_train_epoch_end=lambda trainer, _: trainer.save_checkpoint(file))
        train(Adapted(), 4, max_epochs=1, callbacks=[saver])  # warnings are errors
        return [flat(train(Adapted(), 4, resume=each).model) for each in (file, None)]

    assert all(torch.equal(*pair) for pair in on_ranks(tmp_path, 4, work))


def test_a_round_longer_than_the_timeout_is_no_timeout(tmp_path, monkeypatch):
    clock = SimpleNamespace(now=0.0, sleep=lambda _: None)
    clock.monotonic = lambda: clock.now

    class BusyEvent:
        """Completes a second after it was recorded, as behind a long backward pass."""

        def record(self):
            self.end = clock.now + 1

        def query(self):
            clock.now += 0.1
            return clock.now > self.end

    def work(rank):
        clock.now = in_flight.time.monotonic()
        monkeypatch.setattr(in_flight, "time", clock)
        monkeypatch.setattr(torch.cpu, "Event", BusyEvent)
        exchange, buffers = Collectives(HANG_TIMEOUT), FlatBuffers([torch.ones(3)])
        reports, timeout = exchange.failure_reports, timedelta(minutes=2)
        exchange._queue = in_flight.DeviceQueue(torch.device("cpu"), reports, timeout)
        buffers.pack()
        pending = exchange.start_mean(buffers, step=8)
        clock.now += 600  # the local steps
        pending.wait()
        return buffers.views[0].tolist()

    assert run_ranks(work, 1, tmp_path) == [[1, 1, 1]]
