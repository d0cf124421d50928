"""The simulation finds planted bugs that pass on the CPU with gloo, and counts what makes the host wait."""

from __future__ import annotations

import os
from datetime import timedelta
from functools import partial

import pytest
import torch
import torch.distributed as dist
from support.devices import DEVICE, KIND, stream
from support.devices.training import on_ranks
from support.waiting import HANG_SECONDS, short_timeout

pytestmark = pytest.mark.needs("simulated")


def mixed_devices(x):
    x + torch.zeros(x.shape)


def mixed_destinations(x):
    torch._foreach_copy_([x.bfloat16(), x.clone()], [x, x])


def numpy(x):
    x.numpy()


def cpu_generator(x):
    torch.rand(2, device=x.device, generator=torch.Generator())


def float64(x):
    x.double()


def cpu_collective(x):
    dist.all_reduce(torch.ones(2))


def tags(x):
    rank, messages = dist.get_rank(), {tag: x.new_full((1,), tag) for tag in (1, 2)}
    move, order = (dist.irecv, (2, 1)) if rank else (dist.isend, (1, 2))
    for work in [move(messages[tag], 1 - rank, tag=tag) for tag in order]:
        work.wait()
    assert messages[1] == 1, "messages were swapped"


def unbatched_messages(x):
    other, into = 1 - dist.get_rank(), torch.empty_like(x)
    for work in [dist.irecv(into, other), dist.isend(x, other)]:
        work.wait()
    into.tolist()


def two_groups(x):
    other = dist.new_group()
    work = dist.all_reduce(x.clone(), async_op=True)
    dist.all_reduce(x, group=other)
    work.wait()


def lone_split(x):
    dist.new_group([0], use_local_synchronization=True)
    if dist.get_rank() and not x.is_cpu:
        raise RuntimeError("spares rank 0 the timeout")


def transposed(x):
    dist.all_reduce(x.new_ones(2, 3).t())


def early_read(x):
    assert torch.equal(x.to("cpu", non_blocking=True), torch.ones(2)), "read before it arrived"


ALONE = {
    mixed_devices: "mixed devices",
    mixed_destinations: "dtype of the first",
    numpy: "to numpy",
    cpu_generator: "CPU generator",
    early_read: "before it arrived",
} | ({float64: "no float64"} if KIND == "mps" else {})

TOGETHER = {
    lone_split: "not all ranks took part",
    tags: "swapped",
    unbatched_messages: "watchdog",
    two_groups: "two NCCL groups",
}


@pytest.mark.parametrize("bug", ALONE)
def test_finds_a_bug_on_one_device(bug, device):
    bug(torch.ones(2))
    with pytest.raises((AssertionError, RuntimeError, TypeError), match=ALONE[bug]):
        bug(torch.ones(2, device=device))
    stream.violations.clear()


@pytest.mark.needs("cuda")
@pytest.mark.parametrize(
    ("index", "use", "message"),
    [
        (None, dist.all_reduce, "no `device_id`"),
        (1, dist.all_reduce, "is bound to"),
        (1, lambda x: dist.all_reduce(x, group=dist.new_group()), "is bound to"),
        (0, cpu_collective, "CPU tensor"),
        (0, transposed, "with strides"),
    ],
)
def test_finds_a_bug_in_a_group_of_one_rank(index, use, message, device):
    backend = dist.get_default_backend_for_device(device)
    bound = None if index is None else torch.device(device.type, index)
    with pytest.raises(RuntimeError, match=message):
        dist.init_process_group(
            backend, store=dist.HashStore(), rank=0, world_size=1, device_id=bound
        )
        use(torch.ones(2, device=device))
    dist.destroy_process_group()
    stream.violations.clear()


def with_gloo_then_on_the_device(bug, seconds, folder):
    for backend, device in (("gloo", "cpu"), (dist.get_default_backend_for_device(DEVICE), DEVICE)):
        dist.init_process_group(
            backend,
            init_method=f"file://{folder}/{backend}",
            rank=int(os.environ["RANK"]),
            world_size=2,
            timeout=timedelta(seconds=seconds),
            device_id=None if backend == "gloo" else device,
        )
        bug(torch.ones(2, device=device))
        dist.barrier()
        dist.destroy_process_group()
        (folder / f"passed with {backend}").touch()


@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.needs("cuda")
@pytest.mark.parametrize("bug", TOGETHER)
def test_finds_a_bug_between_ranks(bug, tmp_path):
    seconds = short_timeout() if bug is unbatched_messages else HANG_SECONDS
    outcomes = on_ranks(partial(with_gloo_then_on_the_device, bug, seconds, tmp_path), 2, tmp_path)
    assert (tmp_path / "passed with gloo").exists()
    assert any(TOGETHER[bug] in outcome.error for outcome in outcomes), outcomes


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("x.sum().item()", 1),
        ("x.tolist(), x.cpu()", 2),
        ("bool(x[0])", 1),
        ("x[x > 0]", 1),
        ("x[[0, 1]]", 1),
        ("torch.tensor([1.0], device=x.device)", 1),
        ("x.copy_(torch.ones(2))", 1),
        ("x.add(1).mul_(torch.tensor(2.0)).fill_(3)", 0),
        ("torch.ones(2).to(x.device, non_blocking=True)", 0),
    ],
)
def test_counts_the_synchronizations_of_the_package(code, expected, device):
    names = {"__name__": "lightning_sgd.planted", "torch": torch, "x": torch.ones(2, device=device)}
    stream.synchronizations.clear()
    exec(code, names)
    assert stream.synchronizations == ["planted:1"] * expected
