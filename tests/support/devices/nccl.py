"""A process group over gloo that enforces the rules of NCCL.

- A group is bound to a device by its ``device_id``, or by that of the default group. torch would guess by the rank.
- A new group is split from the default group, in a collective of all ranks.
- Tensors are on the group's device and contiguous, and do not change while an operation has them.
- Tags are ignored: a group runs one operation, or one batch of messages, after the other.
- A group is used only after the operations of all others have been waited for.
- ``wait`` neither blocks the host nor raises. An operation whose peer is gone never ends, and a host that blocks
  on it is where the watchdog would end the process.
- ``shutdown`` waits for pending operations, ``abort`` does not.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist

from support.devices.kernels import NAME, on_host
from support.devices.stream import reject, stream

BACKEND = "strict"
INTEGERS = (torch.bool, torch.int8, torch.uint8, torch.int32, torch.int64)
SECONDS = 1e-3
"""What an operation takes on the device's clock."""

launched: list[int] = []
"""For each operation so far, its number of point-to-point messages."""

_not_waited_for: list[Work] = []


def _bits(tensor):
    return tensor.contiguous().view(-1).view(torch.uint8)


class Work(dist.Work):
    """An operation on copies of some tensors, whose results appear when the device's queue reaches its ``wait``."""

    def __init__(self, group, start, read, written, num_messages=0):
        super().__init__()
        for tensor in (*read, *written):
            if tensor.is_cpu:
                reject("NCCL got a CPU tensor")
            if tensor.device != group.device:
                reject(f"NCCL is bound to {group.device}, and got a tensor on {tensor.device}")
            is_supported = tensor.is_floating_point() or tensor.dtype in INTEGERS
            if not (is_supported and tensor.is_contiguous()):
                reject(f"NCCL got {tensor.dtype} with strides {tensor.stride()}")
        if any(work.group is not group and not work.group.is_closed for work in _not_waited_for):
            reject("two NCCL groups are in flight")
        stream.advance(block=True)
        launched.append(num_messages)
        _not_waited_for.append(self)
        self.group, self.read, self.written = group, read, written
        with torch.inference_mode(False):  # in which Lightning evaluates, and gloo fails
            inputs, self.outputs = ([on_host(x).clone() for x in xs] for xs in (read, written))
        self.before = [on_host(x).clone() for x in (*read, *written)]
        self.job = group.thread.submit(lambda: [w.wait() for w in start(inputs, self.outputs)])

    def is_completed(self):
        return self.job.done()

    def wait(self, timeout=None):
        if self in _not_waited_for:
            _not_waited_for.remove(self)
            stream.pending.append(self._finish)
        return True

    def _finish(self):
        if self.group.is_closed and not (self.job.done() and not self.job.cancelled()):
            return True
        if not self.job.done():
            return False
        if error := self.job.exception():
            return self.group.is_closed or error
        for tensor, before in zip((*self.read, *self.written), self.before, strict=True):
            if not torch.equal(_bits(on_host(tensor)), _bits(before)):
                reject("a tensor was changed while NCCL had it")
        for tensor, output in zip(self.written, self.outputs, strict=True):
            on_host(tensor).copy_(output)
        stream.seconds += SECONDS
        return True

    def get_future(self):
        self.wait()
        future = torch.futures.Future()
        future.set_result(self.written)
        return future


class Group(dist.ProcessGroup):
    """The collectives that the package, DDP and torchmetrics use."""

    _device_types = property(lambda self: [torch.device(NAME)])

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self.gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        self.thread, self.is_closed = ThreadPoolExecutor(1), False
        self.device = getattr(dist.group.WORLD, "device", None)

    def bind(self, device_id):
        self.device = device_id or self.device
        if self.device is None:
            reject("an NCCL group has no `device_id`")

    def join_split(self):
        if self.thread.submit(lambda: self.gloo.barrier().wait()).exception():
            reject("not all ranks took part in splitting an NCCL group")

    def getBackendName(self):  # noqa: N802  # the name that torch calls
        return BACKEND

    def setGroupName(self, name):  # noqa: N802  # likewise
        self._name = name

    def getGroupName(self):  # noqa: N802  # likewise
        return self._name

    def _get_backend(self, device):
        return self.gloo

    def allreduce(self, tensors, opts):
        op = opts.reduceOp.op

        def start(_, out):
            if op != dist.ReduceOp.AVG:
                return [self.gloo.allreduce(out, op)]
            self.gloo.allreduce(out).wait()  # NCCL averages integers, too
            out[0].copy_(out[0] / self.size())
            return []

        return Work(self, start, [], tensors)

    def broadcast(self, tensors, opts):
        root = opts.rootRank
        return Work(self, lambda _, out: [self.gloo.broadcast(out[0], root)], [], tensors)

    def allgather(self, outputs, inputs, opts):
        return Work(self, lambda own, out: [self.gloo.allgather([out], own)], inputs, outputs[0])

    def all_gather_single(self, output, source, opts):
        return self.allgather([output.view(self.size(), -1).unbind()], [source.view(-1)], opts)

    def all_gather_single_coalesced(self, outputs, sources, opts):
        """What ``DTensor.full_tensor`` calls."""
        ((output,), (source,)) = outputs, sources
        return self.all_gather_single(output, source, opts)

    def reduce_scatter_single(self, output, source, opts):
        def start(own, out):
            self.gloo.allreduce(own, opts.reduceOp.op).wait()
            out[0].copy_(own[0].view(self.size(), -1)[self.rank()])
            return []

        return Work(self, start, [source], [output])

    def alltoall(self, outputs, inputs, opts):
        peers = [peer for peer in range(self.size()) if peer != self.rank()]

        def start(own, out):
            out[self.rank()].copy_(own[self.rank()])
            works = [self.gloo.recv([out[peer]], peer, 0) for peer in peers]
            return works + [self.gloo.send([own[peer]], peer, 0) for peer in peers]

        return Work(self, start, inputs, outputs)

    def all_to_all_single(self, output, source, output_sizes, source_sizes, opts):
        if output_sizes:
            return self.alltoall(output.split(output_sizes), source.split(source_sizes), opts)
        return self.alltoall(*(x.view(self.size(), -1).unbind() for x in (output, source)), opts)

    def barrier(self, opts):
        work = Work(self, lambda *_: [self.gloo.barrier()], [], [])
        work.wait()
        stream.drain()
        return work

    def send(self, tensors, peer, tag):
        return self.batch([(tensors[0], peer)], [])

    def recv(self, tensors, peer, tag):
        return self.batch([], [(tensors[0], peer)])

    def batch(self, sends, receives):
        def start(own, out):
            sources = zip(out, receives, strict=True)
            works = [self.gloo.recv([x], peer, 0) for x, (_, peer) in sources]
            targets = zip(own, sends, strict=True)
            return works + [self.gloo.send([x], peer, 0) for x, (_, peer) in targets]

        read, written = [x for x, _ in sends], [x for x, _ in receives]
        return Work(self, start, read, written, len(sends) + len(receives))

    def shutdown(self):
        for work in [work for work in _not_waited_for if work.group is self]:
            work.wait()
        stream.drain()
        self.thread.shutdown(wait=True)
        self.is_closed = True

    def abort(self):
        self.thread.shutdown(wait=False, cancel_futures=True)
        self.is_closed = True


def register() -> None:
    """Make this the default backend of the device."""
    dist.Backend.register_backend(BACKEND, Group, devices=[NAME])
    dist.Backend.default_device_backend_map[NAME] = BACKEND
    # torch 2.16 would attach its flight recorder, which needs a backend in C++.
    getattr(dist.distributed_c10d, "_FR_SELF_RECORDING_BACKENDS", set()).add(BACKEND)
    plain_batch, plain_init = dist.batch_isend_irecv, dist.init_process_group
    plain_new_group = dist.new_group

    def batch(ops):
        if not isinstance(ops[0].group, Group):
            if not all(each.tensor.is_cpu for each in ops):
                reject("gloo sends and receives CPU tensors only")
            return plain_batch(ops)
        kinds = (
            [(x.tensor, x.group_peer) for x in ops if x.op is op] for op in (dist.isend, dist.irecv)
        )
        return [ops[0].group.batch(*kinds)]

    # `device_id` is kept from torch, which would also bind the groups of gloo: that knows "cuda", but not this device.
    def init(*args, device_id=None, **kwargs):
        plain_init(*args, **kwargs)
        if isinstance(dist.group.WORLD, Group):
            dist.group.WORLD.bind(device_id)

    def new_group(ranks=None, timeout=None, backend=None, *, device_id=None, **kwargs):
        is_member = ranks is None or dist.get_rank() in ranks
        takes_part = is_member or not kwargs.get("use_local_synchronization")
        if takes_part and backend in (None, BACKEND) and isinstance(dist.group.WORLD, Group):
            dist.group.WORLD.join_split()
        group = plain_new_group(ranks, timeout, backend, **kwargs)
        if isinstance(group, Group):
            group.bind(device_id)
        return group

    dist.batch_isend_irecv = batch
    dist.init_process_group = init
    dist.new_group = new_group
