"""New Python processes without the seconds that their imports take.

:class:`Popen` has them forked by a server that has imported the libraries and run nothing. They get the arguments,
environment, folder, streams and process group of a real child, and start their own Python children in the same way, as
``torchrun`` and Lightning's launcher do. They are children of the server, and share its hash seed and session, so
each launcher also has a test with real interpreters. Only Linux has the server.
"""

import gc
import inspect
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import uuid
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from select import select

PRELOADED = (
    *("lightning_sgd.cli.training", "sklearn.datasets", "matplotlib.backends.backend_agg"),
    *("torch.distributed.run", "torch.distributed.algorithms.ddp_comm_hooks.post_localSGD_hook"),
    *("torch.distributed.checkpoint", "torch.utils.tensorboard", "omegaconf"),
)
_RealPopen = subprocess.Popen
_address = server = None


class Popen(_RealPopen):
    """Forks a script or a module of this Python from the server, and starts any other command as usual."""

    _status = None

    def _execute_child(self, *arguments):
        given = inspect.signature(super()._execute_child).bind(*arguments).arguments
        if not (words := _python_arguments(given["args"])) or sys.platform != "linux":
            return super()._execute_child(*arguments)
        request = {
            "words": words,
            "environment": dict(given["env"] or os.environ),
            "folder": str(given["cwd"] or Path.cwd()),
            "group": 0 if given["start_new_session"] else os.getpgrp(),
        }
        streams = [given[name] for name in ("p2cread", "c2pwrite", "errwrite")]
        self._status = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._status.connect(_start_server())
        descriptors = [own if new == -1 else new for own, new in enumerate(streams)]
        socket.send_fds(self._status, [json.dumps(request).encode()], descriptors)
        self.pid, self._child_created = int(self._status.recv(16)), True
        ends = "p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite"
        return self._close_pipe_fds(*(given[name] for name in ends))

    def poll(self):
        if self._status is None:
            return super().poll()
        with suppress(subprocess.TimeoutExpired):
            self.wait(0)
        return self.returncode

    def wait(self, timeout=None):
        if self._status is None:
            return super().wait(timeout)
        if not select([self._status], [], [], None if timeout is None else max(timeout, 0))[0]:
            raise subprocess.TimeoutExpired(self.args, timeout)
        self.returncode = int(self._status.recv(16, socket.MSG_PEEK))  # other threads may wait too
        return self.returncode

    def __del__(self):
        if self._status is not None:
            self._status.close()


def _python_arguments(command):
    """Return the arguments of a command that runs a script or a module in this Python, and otherwise none."""
    program, *words = map(str, command) if isinstance(command, list | tuple) else [command]
    first, *rest = words[words[:1] == ["-u"] :] or [""]
    is_script = first == "-m" or first.endswith(".py")
    return [first, *rest] if program == sys.executable and is_script else []


def start(*words, popen=Popen, **settings):
    """Start ``python *words`` as a shell would: in a group of its own, and without traces of earlier launches."""
    left = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "NODE_RANK", "MASTER_ADDR", "MASTER_PORT")
    environment = {key: value for key, value in os.environ.items() if key not in left}
    paths = [*filter(None, [environment.get("PYTHONPATH")]), str(Path(__file__).parents[1])]
    environment |= {"OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(paths)}
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "encoding": "utf-8"}
    command = [sys.executable, *map(str, words)]
    return popen(command, env=environment, start_new_session=True, **streams | settings)


def finish(*processes):
    """Return what the processes print; they must succeed."""
    outputs = [process.communicate(timeout=600)[0] for process in processes]
    for process, output in zip(processes, outputs, strict=True):
        assert process.returncode == 0, output[-4000:]
    return "".join(outputs)


def _start_server():
    global _address, server
    if _address is None:
        _address = f"\0{uuid.uuid4()}"
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(_address)
            listener.listen()
            command = [sys.executable, __file__, str(listener.fileno())]
            server = _RealPopen(
                command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()], start_new_session=True
            )
    return _address


def close():
    if server is not None:
        server.terminate()
        server.communicate()


def _serve(listener):
    """Return the request in each child. The server ends with the test process, and takes its children along."""
    running = {}
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    try:
        while sys.stdin not in (ready := select([listener, sys.stdin], [], [], 0.05)[0]):
            if ready:
                connection = listener.accept()[0]
                request, descriptors, *_ = socket.recv_fds(connection, 2**20, 3)
                if not (pid := os.fork()):
                    while running:
                        running.popitem()[1].close()
                    return _enter(connection, descriptors, **json.loads(request))
                running[pid] = connection
                for descriptor in descriptors:
                    os.close(descriptor)
            while running and (ended := os.waitpid(-1, os.WNOHANG))[0]:
                with running.pop(ended[0]) as connection, suppress(OSError):
                    connection.send(b"%d" % os.waitstatus_to_exitcode(ended[1]))
        sys.exit()
    finally:
        for pid in running:
            os.kill(pid, signal.SIGKILL)


def _enter(connection, descriptors, words, environment, folder, group):
    """Become the process that was asked for, and redo what imports have derived from the process."""
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    os.setpgid(0, 0)
    with suppress(PermissionError):  # the group of a test process is in another session
        os.setpgid(0, group)
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    with connection:
        connection.send(b"%d" % os.getpid())
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.path[:0] = filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))
    rank_zero = import_module("lightning.fabric.utilities.rank_zero")
    rank_zero.rank_zero_only.rank = rank_zero._get_rank() or 0
    import_module("torch").seed()
    import_module("numpy").random.seed()
    sys.stdout.reconfigure(line_buffering=True)
    return words


def _run(first, *rest):
    """Do what Python does with these arguments."""
    if first == "-m":
        sys.argv = list(rest)
        sys.path.insert(0, str(Path.cwd()))
        sys.modules.pop(rest[0], None)  # runpy warns of a preloaded one
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    else:
        sys.argv = [first, *rest]
        sys.path.insert(0, str(Path(first).resolve().parent))
        runpy.run_path(first, run_name="__main__")


if __name__ == "__main__":
    del sys.path[0]  # the names of the support modules would hide others
    subprocess.Popen = Popen
    gc.disable()
    for module in PRELOADED:
        with suppress(ImportError):
            import_module(module)
    gc.freeze()
    gc.enable()
    with socket.socket(fileno=int(sys.argv[1])) as door:
        _address = door.getsockname()
        words = _serve(door)
    _run(*words)
