"""Private names of torch whose removal would turn a feature off without an error. Run these after upgrading torch.

Those of the capture are in ``capture/test_torch_internals.py``, and those of the compiler in ``test_compiler.py``.
"""

from __future__ import annotations

import inspect
from unittest.mock import MagicMock

import pytest
import torch
import torch.distributed as dist
from support.torch_versions import scripted
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from lightning_sgd._capture.loss_listener import _is_compiled
from lightning_sgd._tensors.process_groups import default_group, store_of
from lightning_sgd._tensors.shards import is_flattened
from lightning_sgd.callbacks.communication_monitor.traffic_source import _comm_hook
from lightning_sgd.functional.layers import is_scripted
from lightning_sgd.functional.optim.mass import fused_mass_works
from lightning_sgd.functional.optim.momentum_steps import fused_adam_works, fused_sgd_works
from lightning_sgd.functional.optim.novograd import fused_novograd_works
from lightning_sgd.functional.optim.signprox import fused_signprox_works


@pytest.fixture
def store():
    """The store of a default group of one rank."""
    store = dist.HashStore()
    dist.init_process_group("gloo", store=store, rank=0, world_size=1)
    return store


@pytest.mark.parametrize(
    "works",
    [
        fused_sgd_works,
        fused_adam_works,
        fused_mass_works,
        fused_novograd_works,
        fused_signprox_works,
    ],
)
def test_the_fused_kernels_pass_their_probes(works):
    assert works("cpu", torch.float32)


def test_a_group_has_the_store_on_which_it_connected(store):
    before = store.num_keys()
    store_of(default_group()).set("key", "value")
    assert store.num_keys() == before + 1


def test_ddp_lists_its_communication_hook(store):
    wrapper = DistributedDataParallel(nn.Linear(2, 2))
    assert _comm_hook(wrapper) == ("allreduce_hook", None)
    wrapper.register_comm_hook(dist.group.WORLD, fp16_compress_hook)
    assert _comm_hook(wrapper) == ("fp16_compress_hook", dist.group.WORLD)


def test_ddp_tells_whether_its_next_forward_pass_broadcasts_buffers(store, monkeypatch):
    wrapper, calls = DistributedDataParallel(nn.BatchNorm1d(2)), []
    monkeypatch.setattr(wrapper, "_sync_buffers", lambda: calls.append(1))
    for expected in (True, False):
        calls.clear()
        assert wrapper._check_sync_bufs_pre_fwd() == expected
        with wrapper.no_sync():
            wrapper(torch.eye(2))
        assert bool(calls) == expected


def test_ddp_keeps_the_ignored_names_on_the_module(store):
    module = nn.Linear(2, 2)
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["bias"])
    assert list(module._ddp_params_and_buffers_to_ignore) == ["bias"]
    assert DistributedDataParallel(module).parameters_to_ignore == {"bias"}


@pytest.mark.filterwarnings("ignore:FSDP is switching to use `NO_SHARD`")
@pytest.mark.parametrize("use_orig_params", [False, True])
def test_fsdp1_marks_the_parameters_that_it_flattens(store, use_orig_params):
    from torch.distributed.fsdp import FullyShardedDataParallel

    module = nn.Linear(2, 2)
    assert not is_flattened(module.weight)
    wrapper = FullyShardedDataParallel(
        module, device_id=torch.device("cpu"), use_orig_params=use_orig_params
    )
    assert set(map(is_flattened, wrapper.parameters())) == {True}


@pytest.mark.parametrize("fused", [False, True])
def test_an_optimizer_that_gets_scaled_gradients_says_so(fused):
    weight, seen = nn.Parameter(torch.ones(())), []
    optimizer = torch.optim.Adam([weight], fused=fused)
    optimizer.register_step_pre_hook(lambda *_: seen.append(float(weight.grad)))
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(weight).backward()
    scaler.step(optimizer)
    assert seen == [4.0 if fused else 1.0]
    assert getattr(optimizer, "_step_supports_amp_scaling", False) == fused


def test_a_compiled_module_holds_the_original():
    module = nn.Linear(2, 2, bias=False)
    compiled = torch.compile(module, backend="eager")
    assert compiled._orig_mod is module
    assert list(dict(compiled.named_parameters())) == ["_orig_mod.weight"]
    assert _is_compiled(compiled)
    module.compile(backend="eager")
    assert module._compiled_call_impl is not None


def test_a_loader_passes_its_init_function_to_the_worker_by_position(monkeypatch):
    class CreatedError(Exception):
        pass

    def process(target, args, **_):
        raise CreatedError(inspect.signature(target).bind_partial(*args).arguments)

    monkeypatch.setattr(torch.multiprocessing, "Process", process)
    monkeypatch.setattr(torch.multiprocessing, "Queue", MagicMock())
    monkeypatch.setattr(torch.multiprocessing, "Event", MagicMock())
    with pytest.raises(CreatedError) as caught:
        iter(DataLoader(range(2), num_workers=1, worker_init_fn=abs))
    (arguments,) = caught.value.args
    assert "index_queue" in arguments
    assert arguments["init_fn"] is abs


def test_torchscript_is_recognized_and_may_be_removed(root, monkeypatch):
    assert is_scripted(scripted(nn.Tanh()))
    monkeypatch.delattr(torch.jit, "ScriptModule")
    assert not is_scripted(nn.Tanh())
    folders = "lightning_sgd", "callbacks", "strategies"
    files = [file for folder in folders for file in (root / folder).rglob("*.py")]
    assert [x.name for x in files if "ScriptModule" in x.read_text("utf-8")] == ["layers.py"]
