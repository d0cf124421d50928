"""Buckets leave during the backward pass, in a fixed order, and change no bit of the result."""

from __future__ import annotations

import math
import time
import warnings
from datetime import timedelta
from functools import cache
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.plugins.precision import MixedPrecision
from support.byzantine_training import simulate
from support.once import once
from support.rank_processes import run_as_torchrun
from support.strategy_training import NUM_BATCHES, flat, loader, sgd
from support.training import Regression, loss_of, trainer
from support.waiting import HANG_TIMEOUT, short_timeout
from torch.utils.checkpoint import checkpoint

from lightning_sgd import ALIE, ByzantineStrategy, SignFlip
from lightning_sgd.strategies._comm.all_to_all import AllToAll
from lightning_sgd.strategies._equal import equal_replicas
from lightning_sgd.strategies._equal.gradient_replica import GradientReplica
from lightning_sgd.strategies.byzantine import bucket_scatter

pytestmark = [
    pytest.mark.ranks,
    # The tests edit each worker's own gradient on purpose.
    pytest.mark.filterwarnings("ignore:Gradients are still local"),
]


# The 49 parameters make 3 buckets of 4 pieces of 5 numbers; the last bucket holds the last layer.
NUM_RANKS, PIECE, PIECE_BYTES = 4, 4, 4 * 5
STEP_BYTES = 3 * (2 * 3 * PIECE_BYTES + 8 * (4 + 16) + 5 * 8)  # pieces and results, sums, metadata
ALL, NONE = [3] * NUM_BATCHES, [0] * NUM_BATCHES


class Plain(Regression):
    """Notes for each batch what torch was asked to send; in subclasses rank 1 is the odd one."""

    def __init__(self):
        super().__init__(sgd)
        self.sends = []
        self.seen = {key: [] for key in ("weights", "midway", "early", "order", "bytes", "counted")}

    @property
    def is_odd(self):
        return self.global_rank == 1

    def buckets(self):
        peer = (self.global_rank + 1) % NUM_RANKS
        tags = [tag for to, tag, size in self.sends if (to, size) == (peer, PIECE_BYTES)]
        return [tag - min(tags) for tag in tags]

    def on_train_batch_start(self, *_):
        self.sends.clear()
        self.before = self.trainer.strategy.traffic.num_bytes

    def training_step(self, batch, batch_idx):
        hidden = self.net[0](batch[0])
        hidden.register_hook(lambda _: self.seen["midway"].append(len(self.buckets())))
        return loss_of(self.net[1:], (hidden, batch[1]))

    def backward(self, loss):
        loss.backward()
        self.seen["early"].append(len(self.buckets()))

    def on_train_batch_end(self, *_):
        self.seen["weights"].append(flat(self))
        self.seen["order"].append(self.buckets())
        self.seen["bytes"].append(sum(size for *_, size in self.sends))
        self.seen["counted"].append(self.trainer.strategy.traffic.num_bytes - self.before)
        assert not any(param._post_accumulate_grad_hooks for param in self.parameters())


class Gaps(Plain):
    """Lacks the last layer in batches 0, 1 and 3, and a loss in batch 5."""

    def training_step(self, batch, batch_idx):
        if self.is_odd and batch_idx in (0, 1, 3):
            return self.net[0](batch[0]).square().mean()
        return None if self.is_odd and batch_idx == 5 else loss_of(self.net, batch)


class Reversed(Plain):
    def training_step(self, batch, batch_idx):
        if self.is_odd:
            return self.net[0](self.net[2](batch[0].repeat(1, 2)).expand(-1, 4)).square().mean()
        return loss_of(self.net, batch)


class Changes(Plain):
    def on_after_backward(self):
        if self.is_odd:
            self.net[2].weight.grad.data.mul_(0.5)  # by `data`, which no version counter sees


class Twice(Plain):
    def backward(self, loss):
        if self.is_odd:
            loss.backward(retain_graph=True)
        super().backward(loss)


class Reentrant(Plain):
    """The last layer gets a gradient from each of two inner backward passes."""

    def training_step(self, batch, batch_idx):
        hidden = self.net[0](batch[0])
        a, b = (checkpoint(self.net[2], x, use_reentrant=True) for x in (hidden, hidden.tanh()))
        return (a + b - batch[1]).square().mean() / 10


class Monitored(Plain):
    def look(self, *_):
        kept = [param.grad for param in self.parameters()]
        self.zero_grad()
        self.net(torch.ones(1, 4)).sum().backward()
        for param, gradient in zip(self.parameters(), kept, strict=True):
            param.grad = gradient

    on_before_backward = on_after_backward = look


class Overflows(Plain):
    def training_step(self, batch, batch_idx):
        factor = math.inf if self.is_odd and 0 < batch_idx < 5 else 0.0
        return loss_of(self.net, batch) + factor * self.net[0].bias.sum()


class Grows(Plain):
    """The optimizer gets the last layer while buckets are on their way."""

    def configure_optimizers(self):
        return sgd(self.net[0].parameters())

    def on_after_backward(self):
        if self.global_step == 2:
            self.trainer.optimizers[0].add_param_group({"params": self.net[2].parameters()})


class Regrouped(Plain):
    def configure_optimizers(self):
        self.net[2].frozen = torch.nn.Parameter(torch.ones(20), requires_grad=False)
        return sgd([{"params": self.net[index].parameters()} for index in (2, 0)])


class Saves(Plain):
    def on_train_epoch_end(self):
        self.trainer.save_checkpoint(f"{self.trainer.default_root_dir}/{self.current_epoch}.ckpt")


MOMENTUM = {"worker_momentum": 0.9}
CLIPPING = {"aggregator": "cclip(radius=0.05)", "audit_every": 1, **MOMENTUM}
GIVES_UP = [3, 3, 3, 0, 0, 0, 0]
CASES = {  # module, settings, and the buckets that have left rank 1 at the end of each backward pass
    "momentum, audits, last result": (Plain, CLIPPING, ALL),
    "unused parameters, no loss": (Gaps, MOMENTUM, [0, 3, 3, 0, 3, 0, 3]),
    "reversed layers, ALIE": (Reversed, {"attack": ALIE(1.5), "byzantine_ranks": [2]}, ALL),
    "accumulation": (Plain, {"accumulate": 3}, [0, 0, 3, 0, 0, 3, 3]),
    "changed gradients": (Changes, {}, GIVES_UP),
    "two backward passes": (Twice, MOMENTUM, GIVES_UP),
    "reentrant checkpoints": (Reentrant, {}, GIVES_UP),
    "extra passes": (Monitored, {}, ALL),
    "GradScaler": (Overflows, {"scale": 12.0, **MOMENTUM}, ALL),
    "added parameters": (Grows, MOMENTUM, [2, 2, 2, 3, 3, 3, 3]),
    "groups, frozen parameter": (Regrouped, {}, ALL),
    "attack by sender": (Plain, {"attack": SignFlip(), "byzantine_ranks": [1]}, NONE),
    "micro-batches": (Plain, {"workers": "both", "accumulate": 2}, NONE),
}

shared_exchange = cache(AllToAll)  # process groups take longer to create than a training takes


def fit(folder, kind, *, accumulate=1, scale=None, epochs=1, resume=None, hosts=1, **settings):
    module, post, native = kind(), dist.batch_isend_irecv, dist.all_to_all_single

    def noted(ops):
        module.sends += [(op.peer, op.tag, op.tensor.nbytes) for op in ops if op.op is dist.isend]
        return post(ops)

    def noted_native(output, rows, **options):
        module.sends += [(None, None, row.nbytes) for row in rows[1:]]  # one row stays on this rank
        return native(output, rows, **options)

    defaults = {"num_byzantine": 1, "overlap": True, "timeout": HANG_TIMEOUT}
    scalers = [torch.amp.GradScaler("cpu", scale, growth_interval=2)] if scale else []
    with (
        patch.object(bucket_scatter, "PIECE", PIECE),
        patch.object(equal_replicas, "AllToAll", shared_exchange),
        patch.object(dist, "batch_isend_irecv", noted),
        patch.object(dist, "all_to_all_single", noted_native),
        patch.dict("os.environ", {"LOCAL_RANK": "0"} if hosts > 1 else {}),
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        trainer(
            folder,
            strategy=ByzantineStrategy(**defaults | settings, sigterm_every_n_batches=0),
            devices=NUM_RANKS // hosts,
            num_nodes=hosts,
            max_epochs=epochs,
            accumulate_grad_batches=accumulate,
            use_distributed_sampler=False,
            plugins=[MixedPrecision("16-mixed", "cpu", scaler) for scaler in scalers],
        ).fit(module, loader(NUM_RANKS), ckpt_path=resume)
    warned = " ".join(str(each.message) for each in caught)
    return {**module.seen, "weights": torch.stack(module.seen["weights"]), "warned": warned}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    """By rank, what it saw of each training; all in the same processes, whose start takes longest."""
    folder = tmp_path_factory.mktemp("overlap")

    def work(rank):
        seen = {}
        for name, (kind, settings, _) in CASES.items():
            seen[name] = fit(folder, kind, **settings)
            seen[f"{name}, off"] = fit(folder, kind, **settings, overlap=False)
        seen["one host"] = fit(folder, Plain, overlap=None)
        seen["four hosts"] = fit(folder, Plain, overlap=None, hosts=4, aggregator="median")
        seen["gathered"] = fit(folder, Plain, **CLIPPING, exchange="gathered")
        seen["whole"] = fit(folder, Saves, **CLIPPING, epochs=2)
        seen["resumed"] = fit(folder, Plain, **CLIPPING, epochs=2, resume=folder / "0.ckpt")
        return seen

    def run():
        outcomes = run_as_torchrun(work, NUM_RANKS, folder)
        assert [(each.error, each.exit_code) for each in outcomes] == [("", 0)] * NUM_RANKS
        return [each.result for each in outcomes]

    return once(tmp_path_factory, "overlap", run)


@pytest.mark.parametrize("name", CASES)
def test_overlap_changes_no_bit(ranks, name):
    for seen in ranks:
        assert torch.equal(seen[name]["weights"], ranks[0][f"{name}, off"]["weights"])


@pytest.mark.parametrize("name", CASES)
def test_buckets_leave_early_where_they_can_and_in_one_order(ranks, name):
    *_, early = CASES[name]
    assert ranks[1][name]["early"] == early
    assert ranks[1][f"{name}, off"]["early"] == NONE
    assert ("From now on this rank sends after" in ranks[1][name]["warned"]) == (early == GIVES_UP)
    orders = [[order[:3] for order in seen[name]["order"]] for seen in ranks]
    assert orders == [orders[0]] * NUM_RANKS


def test_the_last_layer_leaves_before_the_first_has_a_gradient(ranks):
    assert ranks[0]["extra passes"]["midway"] == [1] * NUM_BATCHES
    assert ranks[0]["extra passes"]["order"] == [[2, 1, 0]] * NUM_BATCHES


def test_the_order_follows_the_module_where_groups_of_the_optimizer_do_not():
    params = [torch.zeros(4, requires_grad=True) for _ in range(3)]
    optimizer = sgd([{"params": params[1:]}, {"params": params[:1]}])
    replica = GradientReplica(0, optimizer, 2, dict.fromkeys(map(id, params), ""), lambda _: 3)
    assert bucket_scatter.BucketScatter(replica, None).order == [1, 0, 2]


def test_the_training_is_that_of_a_plain_loop(ranks):
    expected = torch.stack(simulate(NUM_RANKS, lambda rows: rows.quantile(0.5, dim=0), epochs=1))
    torch.testing.assert_close(ranks[0]["four hosts"]["weights"], expected.float())


def test_audits_and_the_last_result_find_the_columns_of_a_shard(ranks):
    seen = ranks[0]["momentum, audits, last result"]
    torch.testing.assert_close(seen["weights"], ranks[0]["gathered"]["weights"])
    assert "after step" not in seen["warned"]


def test_it_resumes_exactly(ranks):
    assert torch.equal(ranks[0]["resumed"]["weights"], ranks[0]["whole"]["weights"][NUM_BATCHES:])


def test_by_default_only_several_hosts_overlap(ranks):
    assert (ranks[0]["one host"]["early"], ranks[0]["four hosts"]["early"]) == (NONE, ALL)


@pytest.mark.parametrize("name", ["extra passes", "gathered", "micro-batches"])
def test_an_overlap_without_effect_is_named(ranks, name):
    assert ("`overlap` has no effect" in ranks[0][name]["warned"]) == (name != "extra passes")


def test_only_a_changed_bucket_costs_more_bytes(ranks):
    usual = [STEP_BYTES] * NUM_BATCHES
    more = [STEP_BYTES + 3 * PIECE_BYTES] * 3 + usual[3:]
    for rank, seen in enumerate(ranks):
        for name in ("one host", "extra passes", "changed gradients"):
            expected = more if (rank, name) == (1, "changed gradients") else usual
            assert seen[name]["bytes"] == seen[name]["counted"] == expected


@pytest.mark.drill
@pytest.mark.parametrize("fault", ["raises", "stands still", "announces what it never sends"])
def test_a_rank_that_fails_between_buckets_ends_the_others_in_time(tmp_path, fault):
    def fail(_):
        if fault == "raises":
            raise OSError("no memory")
        if fault == "stands still":
            while not (tmp_path / "outcome.0").exists():
                time.sleep(0.1)
        honest = AllToAll.all_to_all

        def lie(self, send, receive, numbers, *args, **kwargs):
            return honest(self, send, receive, [numbers[0], -1], *args, **kwargs)

        AllToAll.all_to_all = lie  # in this process alone

    class Fails(Plain):
        def on_before_backward(self, loss):
            if self.is_odd and self.global_step == 2:
                self.net[0].weight.register_hook(fail)

    timeout = timedelta(seconds=short_timeout())

    def work(rank):
        dist.init_process_group("gloo")  # with a timeout that tolerates a slow start
        fit(tmp_path, Fails, timeout=timeout)

    outcomes = run_as_torchrun(work, NUM_RANKS, tmp_path)
    for rank in (0, 2, 3):
        assert outcomes[rank].exit_code == 1  # neither killed by gloo, nor by the test
        assert outcomes[rank].error.startswith("ExchangeError")
    named = {"raises": "Rank 1 raised OSError", "stands still": "Rank 1 does not answer"}
    assert named.get(fault, "gradients after step 2") in outcomes[0].error
