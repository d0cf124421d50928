"""Strategies hold only the state of their method, and saving a file holds no state of other ranks."""

import errno
import gc
import mmap
import platform
import shutil
import signal
from functools import partial
from pathlib import Path
from threading import Event, Thread
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.strategies import DDPStrategy
from support.markers import in_full_matrix
from support.peak_memory import COPY, ShardedWide, Wide, copies, fit_wide, peaks
from support.replica_checkpoints import ShardedTied, Tied, loader, make_trainer
from support.replica_training import flat, on_ranks
from torch.utils._pytree import tree_leaves

from lightning_sgd import (
    ByzantineStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
)
from lightning_sgd._tensors import devices
from lightning_sgd.callbacks._monitoring.replicas import averaged_weights
from lightning_sgd.functional.distributed.outer_optimizer import OuterOptimizer
from lightning_sgd.strategies._checkpoints import gathering
from lightning_sgd.strategies._comm import checkpoint_parts

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")
on_linux = pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="reads /proc, sets limits")

LOCAL = partial(LocalSGDStrategy, period=2)
DILOCO = partial(LOCAL, outer_optimizer="nesterov", compression="int4")
SHARDED = partial(LOCAL, ranks_per_replica=2)
ABOVE_DDP = {
    "local": (LOCAL, 0.5),
    "diloco": (DILOCO, 3.8),
    "anchor": (partial(OverlapLocalSGDStrategy, outer_optimizer="average"), 2.5),
    "delayed": (OverlapLocalSGDStrategy, 3.3),  # whose buffers are in use during a validation
    "gossip": (GossipPGAStrategy, 1.4),
    "byzantine": (ByzantineStrategy, 1.5),
}


@on_linux
@pytest.mark.ranks
def test_training_holds_only_the_state_of_the_method(tmp_path, is_full_matrix):
    runs = {name: (strategy, 1) for name, (strategy, _) in ABOVE_DDP.items()}
    runs |= {"unvalidated": (LOCAL, 0), "ddp": (DDPStrategy, 1)}
    # A forked or reused rank has the free heap of earlier tests, which would hide its allocations.
    work, num_ranks = partial(peaks, tmp_path, DILOCO, runs), 4 if is_full_matrix else 2
    found = on_ranks(tmp_path, num_ranks, work, start_method="forkserver")[0]
    assert 5 <= found["ddp"] < 5.5  # weights, gradients, two moments and buckets
    assert found["unvalidated"] <= found["ddp"] + ABOVE_DDP["local"][1]
    for name, (_, limit) in ABOVE_DDP.items():
        assert found[name] <= found["ddp"] + limit, found


@on_linux
@pytest.mark.ranks
@pytest.mark.parametrize(
    ("strategy", "module"), [(DILOCO, Wide), in_full_matrix(SHARDED, ShardedWide)]
)
def test_saving_holds_no_state_of_other_ranks(tmp_path, strategy, module):
    class Save(Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == 5:
                self.save(trainer)

        def save(self, trainer):
            is_done, seen = Event(), [copies("RssAnon")]

            def poll():
                while trainer.is_global_zero and not is_done.wait(0.002):
                    seen.append(copies("RssAnon"))

            (thread := Thread(target=poll)).start()
            trainer.save_checkpoint(tmp_path / "saved" / "a.ckpt")
            is_done.set()
            thread.join()
            extra.append(max(seen) - seen[0])

    def work(rank):
        gc.disable()  # the temporary files must be released without a collection
        Save().save(fit_wide(tmp_path, strategy, module, callbacks=[Save()], limit_val_batches=0))
        return extra, str(tmp_path / "saved") in Path("/proc/self/maps").read_text(encoding="utf-8")

    extra = []
    found, is_mapped = on_ranks(tmp_path, 4, work)[0]
    assert len(found) == 2
    assert max(found) <= 3
    assert not is_mapped
    (file,) = (tmp_path / "saved").iterdir()
    assert file.stat().st_size > 6 * COPY


def no_space(folder):
    return SimpleNamespace(free=0)


def no_mapping(*args, **kwargs):
    raise OSError(errno.ENODEV, "No such device")


@pytest.mark.ranks
@pytest.mark.parametrize(("strategy", "module"), [(DILOCO, Tied), (SHARDED, ShardedTied)])
def test_the_file_is_the_same_from_memory_and_from_the_disk(tmp_path, strategy, module):
    def work(rank):
        checkpoint_parts.FRAME_BYTES, reads, read = 1000, [], gathering.Spool.read
        gathering.Spool.read = lambda *args: reads.append(name) or read(*args)
        run = make_trainer(tmp_path, 4, strategy, max_steps=3)
        run.fit(module(), loader(rank, 4))
        for name, patched in changes.items():
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(*patched)
                run.save_checkpoint(tmp_path / name)
        return reads

    changes = {
        "mapped": (mmap, "mmap", mmap.mmap),
        "unmapped": (mmap, "mmap", no_mapping),
        "memory": (shutil, "disk_usage", no_space),
    }
    assert on_ranks(tmp_path, 4, work)[0] == 3 * ["mapped"] + 3 * ["unmapped"]
    *spooled, expected = (torch.load(tmp_path / name, weights_only=True) for name in changes)
    assert len(expected["lightning_sgd"]["ranks"]) == 4
    for saved in spooled:
        for found, wanted in zip(tree_leaves(saved), tree_leaves(expected), strict=True):
            assert found.equal(wanted) if torch.is_tensor(found) else found == wanted
    assert len({(tmp_path / name).stat().st_size for name in changes}) == 1  # ties are kept


@on_linux
@pytest.mark.ranks
@pytest.mark.parametrize(("strategy", "module"), [(LOCAL, Tied), (SHARDED, ShardedTied)])
def test_a_full_disk_raises_on_all_ranks_and_keeps_the_previous_file(tmp_path, strategy, module):
    import resource

    def work(rank):
        checkpoint_parts.FRAME_BYTES, file, errors = 500, tmp_path / "saved" / "last.ckpt", []
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        run = make_trainer(tmp_path, 4, strategy, max_steps=3)
        run.fit(module(), loader(rank, 4))
        run.save_checkpoint(file)
        before, limits = file.read_bytes(), resource.getrlimit(resource.RLIMIT_FSIZE)
        # In a part of another rank, at the end of the file, and without parts.
        for size, weights_only in ((600, False), (len(before) - 1, False), (600, True)):
            resource.setrlimit(resource.RLIMIT_FSIZE, (size, limits[1]))
            with pytest.raises(OSError, match="File too large") as caught:
                run.save_checkpoint(file, weights_only=weights_only)
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
            errors.append(str(caught.value))
            assert list(file.parent.iterdir()) == [file]
            assert file.read_bytes() == before
            run.strategy.barrier()
        run.save_checkpoint(file)
        return errors

    _, *others = on_ranks(tmp_path, 4, work)
    assert all("Rank 0 could not save" in error for errors in others for error in errors)


def test_a_full_disk_names_the_file_and_the_space(tmp_path, monkeypatch):
    if not Path("/dev/full").exists():
        pytest.skip("no device that is always full")
    open_file = Path.open
    monkeypatch.setattr(Path, "open", lambda _, mode: open_file(Path("/dev/full"), mode))
    with pytest.raises(OSError, match=r"No space left.*last\.ckpt was not saved.*twice") as caught:
        LOCAL().save_checkpoint({"global_step": 1, "w": torch.ones(9999)}, tmp_path / "last.ckpt")
    assert caught.value.errno == errno.ENOSPC


@pytest.mark.ranks
def test_rank_zero_alone_saves_a_dictionary_of_the_user(tmp_path):
    def work(rank):
        run = make_trainer(tmp_path, 2, LOCAL, max_steps=2)
        run.fit(Tied(), loader(rank, 2))
        if rank == 0:
            run.strategy.save_checkpoint({"global_step": 2}, tmp_path / "own.ckpt")
        run.strategy.barrier()

    on_ranks(tmp_path, 2, work)
    assert torch.load(tmp_path / "own.ckpt") == {"global_step": 2}


@pytest.mark.ranks
@pytest.mark.parametrize("compression", [None, "int8"])
def test_a_monitor_may_average_while_a_round_is_in_flight(tmp_path, compression):
    class Look(Callback):
        def on_train_batch_end(self, trainer, module, *_):
            own = flat(module)
            with averaged_weights(trainer):
                mean = flat(module)
            torch.distributed.all_reduce(own)
            torch.testing.assert_close(mean, own / 2)

    def work(rank):
        found = []
        for callbacks in ([], [Look()]):
            torch.manual_seed(0)
            strategy, module = partial(OverlapLocalSGDStrategy, compression=compression), Tied()
            make_trainer(tmp_path, 2, strategy, callbacks).fit(module, loader(rank, 2))
            found.append(flat(module))
        return found

    assert torch.equal(*on_ranks(tmp_path, 2, work)[0])


def test_an_outer_optimizer_may_keep_its_gradient():
    class Late(torch.optim.SGD):
        def step(self):
            (self.kept,) = (weight.grad for weight in self.param_groups[0]["params"])

    weight, mean, outer = torch.tensor([4.0]), torch.tensor([1.0]), OuterOptimizer(Late)
    outer.include([weight])
    outer.move([weight], [mean], 0, is_finite=True)
    mean.zero_()  # the next round
    assert outer.optimizer.kept.item() == 3


@pytest.mark.parametrize("shape", [(), (0,), (5,), (1000,), (9, 30), (3, 200), (40, 0)])
def test_chunks_cover_every_element_once(monkeypatch, shape):
    monkeypatch.setattr(devices, "CPU_CHUNK", 64)
    counts, values = torch.zeros(shape), torch.rand(shape)
    for count, value in devices.chunks(counts, values):
        assert 0 < count.numel() <= max(64, counts.shape[1:].numel())
        count += value
    assert counts.equal(values)


def test_a_billion_elements_take_few_kernels_on_a_device():
    assert len(list(devices.chunks(torch.empty(2**30, device="meta")))) == 64
