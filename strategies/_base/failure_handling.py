"""What a rank does when its run ends with an exception."""

from lightning.pytorch import LightningModule
from lightning.pytorch.utilities import rank_zero_warn

from lightning_sgd._lightning.launchers import ProgressLauncher
from lightning_sgd._lightning.modules import attached_trainer
from lightning_sgd.strategies._base.preemption import SharedStop
from lightning_sgd.strategies._comm.collectives import Collectives
from lightning_sgd.strategies._comm.failures import ExchangeError, is_failed_exchange
from lightning_sgd.strategies._comm.groups import retire_groups


def has_failed(module: LightningModule | None, stop: SharedStop | None) -> bool:
    """Tell whether the run was interrupted other than by a stop on which all ranks agreed."""
    trainer = attached_trainer(module)
    return trainer is not None and trainer.interrupted and not (stop and stop.is_agreed)


def has_lost_ranks(launcher: object, filepath: object) -> bool:
    """Tell whether this process has only started ranks that did not return, so that it would save step 0."""
    failure = launcher.failure if isinstance(launcher, ProgressLauncher) else None
    if isinstance(failure, Exception):  # after a signal, the ranks save
        rank_zero_warn(
            f"{filepath} was not saved: the ranks have failed, and this process does not have their progress. With "
            "`start_method='popen'`, rank 0 saves its own."
        )
    return failure is not None


def report_failure(error: BaseException, exchange: Collectives, stop: SharedStop | None) -> None:
    """Abort the process groups and tell the other ranks why, unless they know."""
    retire_groups()
    if stop is not None and stop.is_agreed:
        return  # its handlers stay until all ranks have saved
    if stop is not None:
        stop.remove()
    if isinstance(error, ExchangeError):
        return
    reports = exchange.failure_reports
    if is_failed_exchange(error):  # of Lightning or a metric: the cause lies on another rank
        exchange.abort("could not finish a collective")
        error.args = (f"{error} {reports.collect('something else')}",)
    else:
        # Published before the connections close, so that the others find it when they notice.
        report = f"raised {type(error).__name__}: {error}"
        reports.publish(report)
        exchange.abort(report)
        reports.linger()
