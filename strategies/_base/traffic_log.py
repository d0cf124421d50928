"""What a strategy reports about its communication: start message, metrics and end message."""

from __future__ import annotations

from typing import TYPE_CHECKING

from torch.nn.parameter import is_lazy

from lightning_sgd._lightning.loops import num_stepped_batches
from lightning_sgd._run.log import log_metrics, logger_names
from lightning_sgd.functional.distributed.traffic import Traffic, all_reduce_traffic

if TYPE_CHECKING:
    from lightning.pytorch import Trainer

    from lightning_sgd.strategies._base.unwrapped import UnwrappedStrategy


class TrafficLog:
    """Reports on one run of a strategy."""

    def __init__(self, strategy: UnwrappedStrategy) -> None:
        self.strategy = strategy
        self._logged = Traffic()
        self._last_batch = -1
        self._resumed_at: list[int] = []  # steps of each optimizer before this run
        self._gradient_bytes = 0  # of all steps of this run, to compare with DDP

    @property
    def _trainer(self) -> Trainer:
        module = self.strategy.lightning_module
        assert module is not None
        return module.trainer

    def introduction(self) -> str:
        """Return the start message, and count from here."""
        strategy = self.strategy
        self._resumed_at = [replica.num_steps for replica in strategy.replicas]
        self._gradient_bytes = 0
        ranks = (
            "1 rank, nothing to exchange"
            if strategy.exchange is None
            else f"{strategy.num_ranks} ranks"
        )
        if strategy._inside is not None:
            replicas = (
                "1 replica" if strategy.num_replicas == 1 else f"{strategy.num_replicas} replicas"
            )
            ranks += (
                f" in {replicas} of {strategy._replica_size}{', sharded' * strategy._is_sharded}"
            )
        if any(is_lazy(tensor) for replica in strategy.replicas for tensor in replica.tensors):
            size = "a number of bytes, known after the first batch,"
        else:
            size = format_bytes(sum(replica.num_bytes for replica in strategy.replicas))
        if strategy.exchange is None:
            alone = strategy.describe_alone()
            return f"{ranks}, {size} of {strategy.exchanged}{alone and f', {alone}'}"
        logs = f"logs {strategy.logs} ({logger_names(self._trainer)})"
        method = (
            strategy.describe()
            if strategy.num_replicas > 1
            else strategy.describe_alone() or "no other replica to exchange with"
        )
        return f"{ranks}, {size} of {strategy.exchanged} each, {method}; {logs}"

    def after_step(self, traffic: Traffic, gradient_bytes: int) -> None:
        """Count an optimizer step, and log the traffic if that is due."""
        strategy = self.strategy
        self._gradient_bytes += gradient_bytes
        trainer = self._trainer
        batch = num_stepped_batches(trainer)
        # In manual optimization several optimizers may step in one batch, which counts once.
        if batch == self._last_batch:
            return
        self._last_batch = batch
        traffic.num_steps += 1
        every: int = trainer.log_every_n_steps  # type: ignore[attr-defined]  # set by a connector
        if every == 0 or traffic.num_steps % every:
            return
        rates = (traffic - self._logged).per_step()
        values = {f"comm/{name}": rate for name, rate in rates.items()} | strategy.own_metrics()
        self._logged = traffic - Traffic()
        log_metrics(trainer, values, num_uncounted=1)

    def conclusion(self) -> str:
        """Return the end message."""
        strategy = self.strategy
        steps = ", ".join(str(replica.num_steps) for replica in strategy.replicas)
        if strategy.exchange is None:
            return f"{steps} steps, nothing to exchange."
        traffic = strategy.exchange.traffic
        new = [
            r.num_steps - old for r, old in zip(strategy.replicas, self._resumed_at, strict=True)
        ]
        if any(self._resumed_at):
            steps += f" steps, {', '.join(map(str, new))} of them in this run"
        else:
            steps += " steps"
        # Per rank, and between replicas: DDP's ring crosses the link of a replica once in each direction.
        gradients, _ = all_reduce_traffic(self._gradient_bytes, strategy.num_ranks)
        where = "" if strategy._inside is None else " to other replicas"
        if strategy._inside is not None and not strategy._is_sharded:
            gradients /= strategy._replica_size
        return (
            f"{steps}, {traffic.num_bytes / 1e6:.3g} MB sent by rank 0{where} in {traffic.num_messages} messages "
            f"({gradients / 1e6:.3g} MB with a gradient all-reduce in every step, as in DDP), waited "
            f"{traffic.seconds:.2f} s for the other ranks."
        )


def format_bytes(num_bytes: float) -> str:
    """Write a number of bytes with a unit.

    Example:
        >>> [format_bytes(x) for x in (780, 5224, 94_300_000, 12.4e9)]
        ['0.78 kB', '5.22 kB', '94.3 MB', '12.4 GB']
    """
    size, units = num_bytes / 1e3, ["kB", "MB", "GB"]
    while size >= 999.5 and len(units) > 1:
        size /= 1e3
        del units[0]
    return f"{size:.3g} {units[0]}"
