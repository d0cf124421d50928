"""Start processes, and tell the first one afterwards how far they have trained."""

from __future__ import annotations

import signal
import threading
import traceback
from collections.abc import Callable
from functools import partial
from multiprocessing.util import Finalize
from typing import TYPE_CHECKING, Any

import torch
from lightning.fabric.strategies.launchers.multiprocessing import _disable_module_memory_sharing
from lightning.fabric.strategies.launchers.subprocess_script import _ChildProcessObserver
from lightning.fabric.utilities.distributed import _init_dist_connection
from lightning.pytorch import Trainer
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.loggers import WandbLogger
from lightning.pytorch.strategies import DDPStrategy, Strategy
from lightning.pytorch.strategies.launchers import (
    _MultiProcessingLauncher,
    _SubprocessScriptLauncher,
)
from lightning.pytorch.trainer.call import _interrupt
from lightning.pytorch.trainer.states import TrainerFn
from lightning.pytorch.utilities.exceptions import SIGTERMException
from torch.multiprocessing.spawn import ProcessExitedException

from lightning_sgd._lightning.bases import in_both_packages
from lightning_sgd._lightning.loops import progress_trackers
from lightning_sgd._lightning.model_parallel import materialize
from lightning_sgd._lightning.namespaces import is_instance, matching
from lightning_sgd._lightning.patches import Patches, assign, require
from lightning_sgd._lightning.signals import EXIT_CODE, mark_sigterm_received, sigterm_exception
from lightning_sgd._tensors.shards import full_tensor, is_sharded

if TYPE_CHECKING:
    from datetime import timedelta
    from subprocess import Popen

    from torch.distributed.distributed_c10d import Store

KEY = "lightning_sgd_progress"


@in_both_packages
class ProgressLauncher(_MultiProcessingLauncher):
    """Restores ``trainer.global_step`` and ``trainer.current_epoch`` in the process that called ``fit``.

    Lightning brings back weights and metrics, and leaves these at 0. It also calls the exception hooks only in that
    process, which has not trained. Here the ranks get its SIGTERM, and call them when a signal stops them.

    Attributes:
        failure: What ended the last launch, in the process that started it.
    """

    failure: BaseException | None = None
    _handler: Any = None  # of SIGTERM, before the launch

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        # An override of a method that Lightning has renamed would silently never run.
        require(_MultiProcessingLauncher, "_wrapping_function")
        require(_MultiProcessingLauncher, "_collect_rank_zero_results")
        require(_MultiProcessingLauncher, "_recover_results_in_main_process")
        super().__init__(*args, **kwargs)

    def launch(
        self, function: Callable[..., Any], *args: Any, trainer: Any = None, **kwargs: Any
    ) -> Any:
        """Run a function in the ranks; if SIGTERM stops them, exit as they do."""
        self.failure = None
        self.procs = []
        is_main = threading.current_thread() is threading.main_thread()
        is_fit = trainer is not None and trainer.state.fn == TrainerFn.FITTING
        if is_main and is_fit and signal.getsignal(signal.SIGTERM) is not None:  # else one of C
            self._handler = signal.signal(signal.SIGTERM, partial(self._pass_on, trainer))
        if trainer is not None:
            function = partial(_run_until_signal, trainer, function)
        try:
            return super().launch(function, *args, trainer=trainer, **kwargs)
        except BaseException as error:
            is_stopped = isinstance(error, ProcessExitedException) and error.exit_code == EXIT_CODE
            self.failure = sigterm_exception(trainer) if is_stopped else error
            if is_stopped:
                raise self.failure from None
            raise
        finally:
            self._restore_handler()

    def _pass_on(self, trainer: Trainer, number: int, frame: Any) -> None:
        if not self.procs:  # they are being started, so there is nothing to save
            self._restore_handler()
            signal.raise_signal(number)
        self.kill(number)
        mark_sigterm_received(trainer)
        if callable(self._handler):
            self._handler(number, frame)

    def _restore_handler(self) -> None:
        if self._handler is not None:
            signal.signal(signal.SIGTERM, self._handler)
        self._handler = None

    def __getstate__(self) -> dict[str, Any]:
        """Leave out what belongs to this process."""
        return super().__getstate__() | {"_handler": None, "failure": None}

    def _wrapping_function(self, *args: Any, **kwargs: Any) -> None:
        self._restore_handler()  # a fork inherits it
        # Pickled CPU tensors arrive in shared memory, so all ranks would update the same weights.
        # Lightning copies them only for "spawn", and only if the accelerator is of its own package.
        on_cpu = is_instance(self._strategy.accelerator, CPUAccelerator)
        if self._start_method != "fork" and on_cpu:
            _disable_module_memory_sharing(self._strategy.lightning_module)
        super()._wrapping_function(*args, **kwargs)

    def _collect_rank_zero_results(self, trainer: Trainer, results: Any) -> Any:
        # The module of the first process is not sharded.
        def with_full_tensors(state_dict: Callable[[], dict[str, Any]]) -> dict[str, Any]:
            state = state_dict()
            for name in [name for name, value in state.items() if is_sharded(value)]:
                whole = full_tensor(state[name])
                state[name] = whole.cpu() if trainer.local_rank == 0 else None
            return state

        with Patches() as patches:
            if any(map(is_sharded, trainer.lightning_module.parameters())):
                patches.wrap(trainer.lightning_module, "state_dict", with_full_tensors)
            return super()._collect_rank_zero_results(trainer, results)

    def _recover_results_in_main_process(self, worker_output: Any, trainer: Trainer) -> None:
        if worker_output.weights_path is not None:  # which a module on the meta device would ignore
            materialize(trainer.lightning_module, torch.device("cpu"))
        super()._recover_results_in_main_process(worker_output, trainer)

    def get_extra_results(self, trainer: Trainer) -> dict[str, Any]:
        """Return what Lightning sends back, and the progress."""
        progress = [each.state_dict() for each in progress_trackers(trainer)]
        return {**super().get_extra_results(trainer), KEY: progress}

    def update_main_process_results(self, trainer: Trainer, extra: dict[str, Any]) -> None:
        """Restore what was sent back."""
        super().update_main_process_results(trainer, extra)
        for each, state in zip(progress_trackers(trainer), extra[KEY], strict=True):
            each.load_state_dict(state)


def _run_until_signal(
    trainer: Trainer, run: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    try:
        return run(*args, **kwargs)
    except BaseException as error:
        if not _is_stop(trainer, error):
            raise
        if isinstance(error, Exception):
            traceback.print_exc()
        matching(trainer, _interrupt)(trainer, error)
        require(trainer, "_teardown")()
        # After an exit code of 0, Lightning would wait for a result forever.
        raise SystemExit(1 if isinstance(error, KeyboardInterrupt) else EXIT_CODE) from None


def _is_stop(trainer: Trainer, error: BaseException) -> bool:
    if isinstance(error, Exception):
        # A single rank needs nobody to save, even if the signal has made its data loader fail.
        return trainer.world_size == 1 and trainer.received_sigterm
    return is_instance(error, (SIGTERMException, KeyboardInterrupt))


def calls_exception_hooks(trainer: Trainer, error: BaseException) -> bool:
    """Return whether ``on_exception`` follows in this process. Lightning skips it in forked and spawned ranks."""
    launcher = trainer.strategy.launcher
    if isinstance(launcher, ProgressLauncher):
        return _is_stop(trainer, error)
    return not is_instance(launcher, _MultiProcessingLauncher)


def complete_wandb_at_exit(trainer: Trainer) -> None:
    """Let a forked rank complete the W&B run that it has started. W&B relies on ``atexit``, which a fork skips."""
    if trainer.is_global_zero and is_instance(trainer.strategy.launcher, _MultiProcessingLauncher):
        loggers = [each for each in trainer.loggers if is_instance(each, WandbLogger)]
        # Reading the run gives this process its own connection, so a run of the main process stays open.
        if any(not each.experiment.disabled for each in loggers):
            Finalize(None, _complete_wandb, args=(trainer,), exitpriority=0)


def _complete_wandb(trainer: Trainer) -> None:
    import wandb

    wandb.teardown(exit_code=0 if trainer.state.finished else 1)


def outlive_children(strategy: Strategy) -> None:
    """Keep Lightning from killing this process when a rank that it has started as a script exits with an error code."""
    started = launched_processes(strategy)
    for thread in threading.enumerate():
        is_observer = is_instance(thread, _ChildProcessObserver)
        if is_observer and require(thread, "_child_processes") == started:
            assign(thread, "_child_processes", [])


def connect_ranks(strategy: DDPStrategy, store: Store, timeout: timedelta | None) -> None:
    """Create the default process group as ``DDPStrategy`` does, but on a given store."""
    assert strategy.cluster_environment is not None
    backend = require(strategy, "_get_process_group_backend")()
    device = strategy.root_device
    settings = {"timeout": timeout, "device_id": None if device.type == "cpu" else device}
    _init_dist_connection(strategy.cluster_environment, backend, store=store, **settings)  # type: ignore[arg-type]  # keywords


def launched_processes(strategy: Strategy) -> list[Popen[bytes]]:
    """Return the ranks that this process has started as scripts; none if they were forked or spawned."""
    launcher = strategy.launcher
    return list(launcher.procs) if is_instance(launcher, _SubprocessScriptLauncher) else []


def launch_as_scripts(strategy: DDPStrategy) -> None:
    """Start the other ranks as scripts, whatever ``start_method`` the strategy was given."""
    assign(strategy, "_start_method", "popen")
    require(strategy, "_configure_launcher")()
