"""The closing messages and the plan of real ranks, whose steps and links take known times on a virtual clock."""

from __future__ import annotations

import inspect
import json
import logging
import re
import time
import warnings
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
import yaml
from lightning.pytorch import Callback, LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from support.rank_processes import run_as_torchrun
from support.training import trainer
from torch.utils.data import DataLoader

import lightning_sgd
from lightning_sgd._tensors.rendezvous import ACTIVE
from lightning_sgd.callbacks.communication_monitor.advice import measure_links
from lightning_sgd.cli import main

pytestmark = [pytest.mark.ranks, pytest.mark.drill]

COMPUTE, LATENCY, INSIDE, ENCODING = 0.1, 0.002, 8e9, 0.08
SLOW, FAST = 40e6, 8e9  # the model has 8e6 bits


class Clock(Callback):
    """Only batches, rounds and collectives take time; what is no step takes a minute."""

    straggler, is_broken = None, False

    def __init__(self, rate, ddp_waiting, devices):
        self.now, self.rate, self.ddp_waiting, self.devices = 0.0, rate, ddp_waiting, devices

    def install(self):
        """Patch this process, which ends with the test."""
        time.perf_counter = lambda: self.now
        dist.all_reduce = self.taking(dist.all_reduce, self.ring)
        dist.batch_isend_irecv = self.taking(dist.batch_isend_irecv, self.message)
        dist.all_to_all_single = self.taking(dist.all_to_all_single, self.all_pairs)
        local_sgd = lightning_sgd.LocalSGDStrategy
        local_sgd.synchronize = self.taking(local_sgd.synchronize, lambda *_: ENCODING)

    def taking(self, function, seconds):
        def call(*args, **kwargs):
            self.now += seconds(*args)
            return function(*args, **kwargs)

        return call

    def ring(self, tensor, *_):
        if not tensor.is_floating_point() and ACTIVE.get():  # the monitor's ranks meet
            return 1
        if tensor.dtype == torch.float64 and tensor.numel() > 1000:  # its consensus distance
            return 600 * dist.get_rank()
        return (2 - 2 / dist.get_world_size()) * 8 * tensor.nbytes / self.rate

    def message(self, operations):
        if not any(frame.function == "measure_links" for frame in inspect.stack(0)):
            return 0
        if self.is_broken:
            raise dist.DistBackendError("NCCL error: out of memory")
        _, sent = operations
        is_inside = sent.peer // self.devices == dist.get_rank() // self.devices
        return 8 * sent.tensor.nbytes / INSIDE if is_inside else LATENCY

    def all_pairs(self, *_):
        assert not any(frame.function == "measure_links" for frame in inspect.stack(0))
        return LATENCY

    def on_before_backward(self, trainer, *_):
        self.now += COMPUTE if trainer.global_step else 60
        self.now += trainer.global_rank == self.straggler

    def on_after_backward(self, trainer, _):
        if getattr(trainer.model, "require_backward_grad_sync", False):
            self.now += self.ddp_waiting

    def on_validation_batch_end(self, *_):
        self.now += 60

    def on_save_checkpoint(self, *_):
        self.now += 60 + 600 * (dist.get_rank() == 1)


class Model(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(500, 500)
        self.net.bias.requires_grad_(False)

    def training_step(self, batch):
        return self.net(batch["x"]).square().mean()

    def validation_step(self, batch):
        pass

    def configure_optimizers(self):
        return torch.optim.Adam([self.net.weight])


class Averaged(Model):
    def __init__(self):
        super().__init__()
        self.register_buffer("average", torch.zeros(500, 500))
        self.register_buffer("constant", torch.ones(500))
        self.register_buffer("running_mean", torch.zeros(100))

    def on_train_batch_end(self, *_):
        self.average.lerp_(self.net.weight.detach(), 0.1)
        self.running_mean += 0.1


class Sparse(Model):
    def __init__(self):
        super().__init__()
        self.net.requires_grad_(False)
        self.table = torch.nn.Embedding(1000, 254, sparse=True)  # 1,024 bytes with an index

    def training_step(self, batch, batch_idx):
        rows = torch.tensor([0, 0, 1 + batch_idx]) + 100 * self.global_rank
        return super().training_step(batch) + self.table(rows).sum()

    def configure_optimizers(self):
        return torch.optim.SGD([self.table.weight])


def fit(folder, rank, rate=SLOW, ddp_waiting=0.2, devices=1, num_nodes=2, monitor=True, **settings):
    """Return the closing messages as they are printed."""
    model = settings.pop("model", Model)
    (clock := Clock(rate, ddp_waiting, devices if num_nodes > 1 else 1)).install()
    said, listener = [], logging.Handler()
    listener.emit = lambda record: said.append(record.getMessage())
    logging.getLogger("lightning.pytorch").addHandler(listener)
    warnings.simplefilter("ignore")
    monitors = [lightning_sgd.CommunicationMonitor(5, max_overhead=None)] * monitor
    place = {"LOCAL_RANK": str(rank % devices), "GROUP_RANK": str(rank // devices)}
    loader = DataLoader([{"x": x} for x in torch.randn(36, 500)], batch_size=3)
    with mock.patch.dict("os.environ", place):
        trainer(
            folder,
            **{"strategy": "ddp", "max_steps": 20, "max_epochs": -1} | settings,
            devices=devices,
            num_nodes=num_nodes,
            callbacks=[clock, *monitors, ModelCheckpoint(every_n_train_steps=7)],
            enable_checkpointing=True,
            logger=CSVLogger(folder),
        ).fit(model(), loader, loader)
    return [message for message in said if re.match(r"\w+: .*(of it|others) waiting", message)]


@pytest.fixture
def run(tmp_path):
    def run(ranks=2, **settings):
        outcomes = run_as_torchrun(partial(fit, tmp_path, **settings), ranks, tmp_path)
        assert [outcome.error for outcome in outcomes] == [""] * ranks
        for message in outcomes[0].result:
            assert len(message.partition("\n  strategy: ")[0].splitlines()) <= 2
        return outcomes[0].result

    return run


@pytest.fixture
def plan(tmp_path, capsys):
    def plan():
        capsys.readouterr()
        main(["plan", str(tmp_path), "--json"])
        return json.loads(capsys.readouterr().out)

    return plan


def expect_given(found, **wanted):
    wanted = {"parameters": 250_000, "frozen_parameters": 500, "batch_size": 3} | wanted
    # Headers and the ranks' checks add a few bytes.
    assert {name: found["given"][name] for name in wanted} == pytest.approx(wanted, rel=1e-3)


def test_a_slow_ddp_run_ends_with_the_line_of_the_planner(run, plan):
    finding, _, line = run()[0].rpartition("\n")
    # A quarter of: two hops, 64 kB at 5 MB/s, and 5 + 3 ms of encoding.
    assert finding == (
        "CommunicationMonitor: communication slows DDP down: 300 ms per step, 67% of it waiting.\n"
        "  For about 107 ms, plus validation and checkpoints (loss -3.1% to +1.8% in our runs), try:"
    )
    assert line.endswith("}}  # local_sgd_int2")
    found = plan()
    assert found["yaml"] == f"trainer:\n{line}"
    expect_given(found, ranks=2, samples=120, step_time=COMPUTE, bandwidth=SLOW, latency=LATENCY)


def test_a_failed_measurement_costs_only_the_advice(run, monkeypatch):
    monkeypatch.setattr(Clock, "is_broken", True)
    [message] = run()
    assert re.search(r"67% of it waiting.\s+No advice, because the links were not", message)


def test_nccl_connects_nothing_on_a_full_gpu(monkeypatch):
    free = [2**29]
    monkeypatch.setattr(torch.cuda, "empty_cache", lambda: free.append(2**30 - 1))
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (free[-1], 2**36))
    run = mock.Mock(global_rank=0, world_size=1, **{"strategy.root_device": torch.device("cuda")})
    with pytest.raises(ConnectionError, match="less than 1 GiB free"):
        measure_links(run, 1, 1000)
    assert len(free) == 2


def test_a_straggler_is_named_in_place_of_a_strategy(run, monkeypatch):
    monkeypatch.setattr(Clock, "straggler", 0)
    [message] = run()
    assert "rank 0 on host" in message
    assert "works 1100 ms per step, most ranks 100 ms. Check" in " ".join(message.split())
    assert "strategy:" not in message


def test_accumulated_batches_make_one_step_and_sparse_gradients_keep_ddp(run, plan):
    [message] = run(accumulate_grad_batches=3, model=Sparse)
    assert re.search(r"500 ms per step, 40% of it waiting.\s+Keep DDP", message)
    sparse = {"parameters": 254_000, "sparse_parameters": 254_000, "sparse_bytes": 4 * 1024}
    sparse["frozen_parameters"] = 250_500
    expect_given(found := plan(), accumulated=3, step_time=COMPUTE, samples=360, **sparse)
    assert found["strategy"] == "ddp"
    assert found["traffic_bytes_per_node_and_step"] == pytest.approx(4096, abs=1)


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ({"rate": FAST, "ddp_waiting": 0.005}, "DDP is fine"),
        ({"ddp_waiting": 0.005}, "DDP is fine"),  # as with PowerSGD
        ({"rate": FAST}, "gradients cause little of the wait"),
        ({"max_steps": 11}, "run at least 12 steps"),
    ],
)
def test_no_strategy_is_advised_unless_it_would_help(run, settings, said):
    [message] = run(**settings)
    assert said in message
    assert "strategy:" not in message


def test_the_line_for_nodes_of_two_ranks_trains(run, plan):
    run = partial(run, model=Averaged)
    line = run(4, devices=2, rate=4e6, ddp_waiting=3.0)[0].splitlines()[-1]
    links = {"bandwidth": 4e6, "latency": LATENCY, "intra_node_bandwidth": INSIDE}
    links |= {"buffer_bytes": 1_002_400, "changing_bytes": 1e6, "statistics_bytes": 400}
    expect_given(plan(), ranks=4, gpus_per_node=2, **links)
    assert "#" not in line  # no name selects replicas of several ranks
    arguments = yaml.safe_load(line)["strategy"]["init_args"]
    assert (arguments["ranks_per_replica"], "buffers" in arguments) == ("node", False)
    run(4, devices=2, rate=4e6, strategy=lightning_sgd.OverlapLocalSGDStrategy(**arguments))
    expect_given(plan(), ranks=4, gpus_per_node=2, **links)


@pytest.mark.parametrize("monitor", [True, False])
def test_a_strategy_ends_with_the_numbers_of_the_monitor(run, plan, monitor):
    *others, own = run(strategy=lightning_sgd.LocalSGDStrategy(4), monitor=monitor)
    pace = "170 ms per step, 29% of it waiting"  # a quarter of 80 ms, and of 200 ms on the link
    assert f"20 steps at {pace};" in own
    assert [f"{pace}. DDP would take about 304 ms." in x for x in others] == [True] * monitor
    expect_given(found := plan(), step_time=COMPUTE, bandwidth=SLOW)
    assert bool(found["warnings"]) != monitor


@pytest.mark.parametrize(
    "name",
    [
        "local_sgd_int2",
        "overlap_local_sgd",
        "gossip_pga",
        "hogwild",
        "sharded_step",
        "stochastic_sign",
        "byzantine",
    ],
)
def test_a_plan_needs_no_option_after_any_strategy(run, plan, name):
    ranks = 3 if name == "byzantine" else 2
    assert len(run(ranks, strategy=name, devices=ranks, num_nodes=1)) == 2
    expect_given(plan(), ranks=ranks, step_time=COMPUTE, bandwidth=SLOW)
