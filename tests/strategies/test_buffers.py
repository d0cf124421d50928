"""Large buffers, codebooks, sparse gradients and settings written for DDP. All runs on four ranks share one launch."""

import copy
import inspect
import os
import random
import re
import warnings
from datetime import timedelta
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint, WeightAveraging
from lightning.pytorch.strategies import DDPStrategy
from omegaconf import OmegaConf
from rich.filesize import decimal
from support.once import once
from support.processes import run_ranks
from support.sharding import torchrun
from support.training import trainer
from torch import nn
from torch.optim.swa_utils import update_bn
from torch.utils.data import DataLoader

import lightning_sgd
from lightning_sgd import ByzantineStrategy, HogwildStrategy, LocalSGDStrategy, ShardedStepStrategy
from lightning_sgd._run.finding import full_text
from lightning_sgd.catalogue import plugins
from lightning_sgd.cli import main
from lightning_sgd.functional.distributed.buffer_rounds import buffer_periods
from lightning_sgd.strategies._averaging import parameter_averaging
from lightning_sgd.strategies._comm import replica_groups
from lightning_sgd.strategies._stopping import preemption

STRATEGIES = [getattr(lightning_sgd, plugin.name) for plugin in plugins("strategy")]
DTYPES = torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.complex64
local = partial(LocalSGDStrategy, period=2)
int2 = partial(local, compression="int2")
RARE = {
    "auto": int2,
    "average": partial(int2, buffers="average"),
    "rank0": partial(int2, buffers="rank0"),
    "nodes": partial(int2, buffers="average", ranks_per_replica=2, fragments=2),
}
DEFAULTS = {
    "local": local,
    "nodes": partial(local, ranks_per_replica=2),
    "gossip": partial(lightning_sgd.GossipPGAStrategy, period=2),
    "overlap": lightning_sgd.OverlapLocalSGDStrategy,
    "sharded": ShardedStepStrategy,
    "hogwild": HogwildStrategy,
    "byzantine": ByzantineStrategy,
    "sign": lightning_sgd.StochasticSignStrategy,
}
TOLERANT = {
    "byzantine": ByzantineStrategy,
    "gathered": partial(ByzantineStrategy, exchange="gathered"),
}
diloco = partial(local, outer_optimizer="nesterov", outer_lr=2.0)
OUTER = {
    "local": diloco,
    "nodes": partial(diloco, ranks_per_replica=2, fragments=2),
    "overlap": partial(lightning_sgd.OverlapLocalSGDStrategy, outer_optimizer="nesterov"),
}


def noise(rank, step, *shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(100 * rank + step))


class Plain(LightningModule):
    """A round in int2 takes 256 blocks of 66 bytes."""

    def __init__(self, **buffers):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.seen = nn.Linear(256, 256, bias=False), {}
        for name, buffer in buffers.items():
            self.register_buffer(name, buffer)

    def training_step(self, _):
        draw = partial(noise, self.global_rank, self.global_step)
        return self.net(draw(8, 256)).square().mean() + (self.more(draw) or 0)

    def more(self, draw):
        pass

    def on_train_batch_end(self, *_):
        self.seen[self.global_step] = {k: x.clone() for k, x in self.named_buffers()}

    def validation_step(self, _):
        self.seen[-self.global_step] = {k: x.clone() for k, x in self.named_buffers()}

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


class Large(Plain):
    """Its 48 kB take the bytes of three rounds. ``early`` would make that six, but differs only at first."""

    def __init__(self):
        super().__init__(sums=torch.zeros(12_000), counts=torch.zeros(3), early=torch.zeros(12_000))
        self.norm, self.head = nn.BatchNorm1d(4096, affine=False), nn.Module()
        self.head.register_buffer("center", torch.zeros(5))

    def more(self, draw):
        self.early.fill_(0.5 * self.global_rank * (self.global_step < 2))
        self.norm.running_mean += draw(4096)
        for buffer in self.sums, self.counts, self.head.center:
            buffer += draw(len(buffer))


def by_hand(size, steps, combine, also_first, last):
    """The buffer of each rank after a step, if it is combined every so many steps."""
    values = torch.zeros(4, size)
    for step in range(last):
        values += torch.stack([noise(rank, step, size) for rank in range(4)])
        if (step + 1) % steps == 0 or (also_first and step == 0):
            values[:] = combine(values).clone()
    return values


def half_equal(rank, dtype):
    return torch.cat([noise(rank, 0, 5000), noise(9, 0, 5001)]).to(dtype)


class Typed(Plain):
    def __init__(self):
        super().__init__(**{f"x{i}": half_equal(0, x) for i, x in enumerate(DTYPES)})

    def more(self, draw):
        for buffer in self.buffers():
            buffer.copy_(half_equal(self.global_rank, buffer.dtype))


class Poisoned(Typed):
    def more(self, draw):
        self.x1[-1] = torch.nan if self.global_rank == 2 else 2


class Kinds(Plain):
    """Statistics, a queue with its pointer, and a cache that each rank fills at another step."""

    def __init__(self):
        super().__init__(keys=torch.zeros(12, 3), pointer=torch.tensor(0))
        self.register_buffer("cache", torch.full((3,), 0.5), persistent=False)
        self.norm = nn.BatchNorm1d(3, affine=False)

    def more(self, draw):
        self.keys[self.global_step] = draw(3)
        self.pointer += 1 + self.global_rank
        self.norm.running_mean += draw(3)
        if self.global_step == 2 * self.global_rank:
            self.cache.copy_(torch.arange(3.0) + self.global_rank)


def keys_of(rank, num_steps):
    rows = [noise(rank, step, 3) for step in range(num_steps)]
    return torch.cat([torch.stack(rows), torch.zeros(12 - num_steps, 3)])


class NotFinite(Kinds):
    """Every rank has an infinity, and rank 0 also a NaN."""

    def more(self, draw):
        super().more(draw)
        self.keys[-1] = -torch.inf
        self.keys[-2] = torch.nan if self.global_rank == 0 else 0


class Named(Kinds):
    def training_step(self, batch):
        return super().training_step(batch) * (torch.nan if self.global_rank == 0 else 1)


class Paired(Plain):
    """A table that skips compressed rounds, and the count of its rows."""

    def __init__(self):
        super().__init__(table=torch.zeros(12_000), count=torch.tensor(0))

    def more(self, draw):
        self.table += draw(12_000)
        self.count += 1 + self.global_rank


class Normalized(Plain):
    """A step has dropout and a counter, on which the weights depend. The second norm is frozen."""

    def __init__(self, fails=False):
        super().__init__(count=torch.tensor(0))
        norms = nn.BatchNorm1d(4), nn.BatchNorm1d(4).eval()
        self.net = nn.Sequential(nn.Linear(4, 4), *norms)
        self.fails = fails
        self.weights = []

    def training_step(self, batch):
        assert torch.is_grad_enabled() or not self.fails
        self.count += 1
        return 50 * (nn.functional.dropout(self.net(batch)) - batch).square().mean() / self.count

    def on_train_batch_end(self, *_):
        self.weights.append(torch.cat([x.flatten() for x in self.net.state_dict().values()]))

    def validation_step(self, _):
        self.seen[-self.global_step] = copy.deepcopy(self.net.state_dict())


ROWS = noise(9, 0, 128, 4) + 3


def expected_statistics(state, batches):
    """What torch estimates for the weights of a ``Normalized``."""
    net = Normalized().net
    net.load_state_dict(state)
    update_bn(batches, net[:2])
    net[1].num_batches_tracked.copy_(state["1.num_batches_tracked"])
    return net.state_dict()


def fit_outer(folder, strategy, *, is_stream=False, fails=False, ckpt_path=None):
    saver = ModelCheckpoint(folder, "{step}", save_top_k=-1)
    settings = {"devices": 4, "callbacks": [saver], "enable_checkpointing": True}
    run, module = trainer(folder, strategy=strategy(), **settings), Normalized(fails)
    rank = int(os.environ["RANK"])
    data = ROWS[rank::4].reshape(4, 8, 4) if is_stream else DataLoader(ROWS, 8)
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        run.fit(module, data, range(1), ckpt_path=ckpt_path)
    saved = torch.load(folder / "step=4.ckpt")["state_dict"]
    return {
        "final": dict(module.net.state_dict()),
        "validated": module.seen.get(-4),
        "saved": {name.removeprefix("net."): x for name, x in saved.items() if name != "count"},
        "weights": module.weights,
        "said": [str(x.message) for x in said if "batch statistics" in str(x.message)],
    }


class Sparse(Plain):
    def __init__(self):
        super().__init__(constant=torch.ones(100_000))
        self.table = nn.EmbeddingBag(2000, 254, sparse=True)

    def more(self, draw):
        return self.table(torch.arange(200)[None] // 2 + 100 * self.global_rank).sum()


def fit(folder, strategy, module, max_steps=10, ckpt_path=None, **settings):
    strategy, module, error = strategy(), module(), ""
    run = trainer(
        folder,
        devices=4,
        strategy=strategy,
        max_steps=max_steps,
        max_epochs=-1,
        **{"num_sanity_val_steps": 0, "limit_val_batches": 0} | settings,
    )
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        try:
            run.fit(module, range(4), range(1), ckpt_path=ckpt_path)
        except (ValueError, FloatingPointError) as failure:
            error = str(failure)
    assert not any(x._post_accumulate_grad_hooks for x in module.parameters())
    found = {"seen": module.seen, "final": dict(module.named_buffers()), "error": error}
    if not error and hasattr(strategy, "traffic"):
        found |= {"bytes": strategy.traffic.num_bytes, "end": full_text(strategy._make_findings())}
    return found | {"said": [str(x.message) for x in said]}


def work(folder, rank):
    run, found = partial(fit, folder), {}
    with torchrun(rank, 4), mock.patch.object(preemption, "report_failure"):
        for name, strategy in RARE.items():
            saver = ModelCheckpoint(folder / name, "{step}", save_top_k=-1)
            hooks = {"callbacks": [saver], "enable_checkpointing": True, "limit_val_batches": 1}
            found[name] = run(strategy, Large, **hooks)
            file = folder / name / "step=4.ckpt"
            found[name]["saved"] = dict(torch.load(file)["state_dict"])
            found[name, "resumed"] = run(strategy, Large, ckpt_path=file)
        found["uncompressed"] = run(local, Large, 2)
        found["plain"] = run(local, Plain, 2, sync_batchnorm=True)
        with (
            mock.patch.object(replica_groups, "BUCKET", 4096),
            mock.patch.object(dist, "all_to_all_single", wraps=dist.all_to_all_single) as spy,
        ):
            found["typed"] = run(partial(local, buffers="average"), Typed, 2)
            found["typed"]["wire"] = sum(call.args[1].nbytes for call in spy.call_args_list)
        found["typed, rank0"] = run(partial(local, buffers="rank0"), Typed, 2)
        for name, strategy in DEFAULTS.items():
            found[name, "kinds"] = run(strategy, Kinds, 9, limit_val_batches=1)
        for name, strategy in TOLERANT.items():
            found[name, "not finite"] = run(strategy, NotFinite, 9)
            found[name, "named"] = run(strategy, Named, 9)
        found["verified"] = run(partial(TOLERANT["byzantine"], initial_weights="verify"), Kinds, 9)
        found["warm-up"] = run(partial(local, warmup_steps=5), Kinds, 9)
        found["paired"] = run(int2, Paired)
        saver = ModelCheckpoint(folder / "swapped", "last")
        hooks = {"callbacks": [WeightAveraging(), saver], "enable_checkpointing": True}
        found["swapped"] = run(partial(local, period=None), Kinds, 8, limit_val_batches=1, **hooks)
        found["swapped"]["saved"] = dict(torch.load(saver.best_model_path)["state_dict"])
        for name, strategy in OUTER.items():
            outer = partial(fit_outer, folder / f"outer {name}", strategy)
            found[name, "outer"] = outer()
            for step in 4, 8:
                found[name, step] = outer(ckpt_path=folder / f"outer {name}/step={step}.ckpt")
            found[name, "stale"] = fit_outer(folder / f"stale {name}", strategy, fails=True)
        found["stream"] = fit_outer(folder / "stream", diloco, is_stream=True)
        found["sparse"] = run(local, Sparse)
        monitor = lightning_sgd.CommunicationMonitor(save_table=False, hang_seconds=None)
        run(DDPStrategy, Sparse, callbacks=[monitor])
        found["sparse"]["ddp"] = monitor.ranks[rank][0]
        with mock.patch.object(parameter_averaging, "MIN_REPLICAS", 3):
            for period in 8, 9:
                found[period] = run(partial(int2, period=period, lr_compensation=True), Plain, 1)
        for strategy in LocalSGDStrategy, ByzantineStrategy:
            found[strategy.__name__] = run(strategy, Large, sync_batchnorm=True)
        found["converted"] = run(local, lambda: nn.SyncBatchNorm.convert_sync_batchnorm(Large()))
        found["nan"] = run(partial(local, buffers="average"), Poisoned)
    return found


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("buffers")
    return once(tmp_path_factory, "buffers", lambda: run_ranks(partial(work, folder), 4, folder))


@pytest.mark.ranks
class TestOnFourRanks:
    @pytest.mark.parametrize("name", RARE)
    def test_large_buffers_skip_rounds_but_no_evaluation(self, ranks, name):
        steps = {"sums": 6, "counts": 6, "head.center": 2, "norm.running_mean": 2}
        for rank, found in enumerate(each[name] for each in ranks):
            for key, every in steps.items():
                is_copied = name == "rank0" or (name == "auto" and key != "norm.running_mean")
                combine = (lambda x: x[0]) if is_copied else (lambda x: x.mean(0))
                first = name == "auto" and is_copied
                expected = partial(by_hand, len(found["final"][key]), every, combine, first)
                for step in range(1, 11):
                    torch.testing.assert_close(found["seen"][step][key], expected(step)[rank])
                for step, state in (
                    (8, found["seen"][-8]),
                    (4, found["saved"]),
                    (10, found["final"]),
                ):
                    torch.testing.assert_close(state[key], combine(expected(step)))

    @pytest.mark.parametrize("name", RARE)
    def test_they_resume_exactly(self, ranks, name):
        for found in ranks:
            resumed, whole = found[name, "resumed"]["seen"][10], found[name]["seen"][10]
            torch.testing.assert_close(resumed, whole, rtol=0, atol=0)

    def test_an_uncompressed_round_has_all_buffers(self, ranks):
        torch.testing.assert_close(*(x["uncompressed"]["seen"][2] for x in ranks[:2]))

    def test_buffers_are_sent_in_their_dtype_and_rounded_once(self, ranks):
        size, first = 10_001 * (4 + 2 + 1 + 8), ranks[0]
        assert first["typed"]["wire"] == pytest.approx(size, rel=0.01)
        for name, factor in ("typed", 1.5), ("typed, rank0", 0.75):
            extra = first[name]["bytes"] - first["plain"]["bytes"]
            assert extra == pytest.approx(factor * size, rel=0.01)
        for index, dtype in enumerate(DTYPES):
            wide = torch.complex128 if dtype.is_complex else torch.float64
            rows = torch.stack([half_equal(rank, dtype).to(wide) for rank in range(4)])
            for name, expected in ("typed", rows.mean(0)), ("typed, rank0", rows[0]):
                for found in ranks:
                    assert found[name]["final"][f"x{index}"].tolist() == expected.to(dtype).tolist()

    def test_a_nan_in_a_large_buffer_names_its_rank(self, ranks):
        assert all("from rank 2." in found["nan"]["error"] for found in ranks)

    @pytest.mark.parametrize("name", DEFAULTS)
    def test_by_default_each_kind_of_buffer_has_its_rule(self, ranks, name):
        sums = torch.stack([keys_of(rank, 9).sum(0) for rank in range(4)])
        is_robust = name in ("byzantine", "sign")
        statistics = sums.quantile(0.5, 0) if is_robust else sums.mean(0)
        for rank, found in enumerate(each[name, "kinds"] for each in ranks):
            for step, state in (8, found["seen"][-8]), (9, found["final"]):
                assert state["keys"].equal(keys_of(0, step))
                assert state["pointer"] == step
                assert state["cache"].tolist() == [rank, rank + 1, rank + 2]
            torch.testing.assert_close(found["final"]["norm.running_mean"], statistics)

    @pytest.mark.parametrize(
        ("key", "steps"),
        [
            (("local", "kinds"), [1, 2, 4, 6, 8]),
            (("gossip", "kinds"), [1, 2, 4, 6, 8]),
            (("sharded", "kinds"), [1, 2, 3, 4, 5, 6, 7, 8, 9]),
            (("overlap", "kinds"), [1]),
            (("hogwild", "kinds"), [1]),
            (("byzantine", "kinds"), [1]),
            (("sign", "kinds"), [1]),
            ("verified", []),
            ("warm-up", [1, 2, 3, 4, 5, 7, 9]),
        ],
    )
    def test_the_steps_after_which_ranks_train_with_the_buffers_of_rank_0(self, ranks, key, steps):
        seen = ranks[3][key]["seen"]
        assert [t for t in range(1, 10) if seen[t]["keys"].equal(keys_of(0, t))] == steps
        assert [t for t in range(1, 10) if seen[t]["pointer"] == t] == steps

    def test_a_count_skips_the_rounds_that_its_table_skips(self, ranks):
        first, last = (ranks[rank]["paired"]["seen"] for rank in (0, 3))
        for name in "table", "count":
            assert [t for t in range(1, 11) if first[t][name].equal(last[t][name])] == [1, 6]

    def test_buffers_that_a_callback_has_averaged_over_time_are_not_blended(self, ranks):
        expected = torch.stack([keys_of(0, step) for step in range(1, 9)]).mean(0)
        for found in (each["swapped"] for each in ranks):
            for state in found["seen"][-8], found["saved"], found["final"]:
                torch.testing.assert_close(state["keys"], expected)

    @pytest.mark.parametrize("name", TOLERANT)
    @pytest.mark.parametrize("fault", ["not finite", "named"])
    def test_no_buffer_comes_from_a_faulty_rank(self, ranks, name, fault):
        for found in (each[name, fault]["final"] for each in ranks):
            # In the first step, only values that are not finite show a fault.
            first = 1 if fault == "not finite" and name != "hogwild" else 0
            assert found["keys"][0].equal(keys_of(first, 1)[0])
            assert found["keys"][1:-1].equal(keys_of(1, 9)[1:-1])
            assert found["pointer"] == 1 + first + 2 * 8

    @pytest.mark.parametrize("name", OUTER)
    def test_batch_statistics_fit_the_weights_after_an_outer_step(self, ranks, name):
        batches = [ROWS[start::16] for start in range(16)]
        for found in (each[name, "outer"] for each in ranks):
            for state in found["validated"], found["saved"], found["final"]:
                expected = expected_statistics(state, batches)
                torch.testing.assert_close(list(state.values()), list(expected.values()))
                assert expected["2.running_var"].tolist() == [1] * 4
        stale = ranks[0][name, "stale"]["final"]
        assert not stale["1.running_mean"].allclose(expected["1.running_mean"], atol=0.1)

    @pytest.mark.parametrize("name", OUTER)
    def test_their_estimate_changes_no_step_and_resumes_exactly(self, ranks, name):
        same = partial(torch.testing.assert_close, rtol=0, atol=0)
        for found in ranks:
            whole = found[name, "outer"]
            same(whole["weights"], found[name, "stale"]["weights"])
            same(whole["weights"][4:], found[name, 4]["weights"])
            same([found[name, 4]["final"], found[name, 8]["final"]], 2 * [whole["final"]])
        assert ranks[0][name, "outer"]["said"] == []
        assert "update_bn" in ranks[0][name, "stale"]["said"][0]

    def test_a_stream_has_its_latest_batches_repeated(self, ranks):
        state = ranks[0]["stream"]["final"]
        batches = [batch for rank in range(4) for batch in ROWS[rank::4].split(8)]
        torch.testing.assert_close(state, dict(expected_statistics(state, batches)))

    def test_sparse_gradients_count_as_their_distinct_rows(self, ranks):
        # A ring of the dense layer, 100 rows with an index to each peer, and a broadcast.
        sent = 10 * (1.5 * 4 * 256**2 + 3 * 100 * 1024 + 0.75 * 400_000)
        assert ranks[0]["sparse"]["ddp"] == sent
        assert f"({decimal(round(sent))} with" in ranks[0]["sparse"]["end"]

    def test_a_period_beyond_the_study_warns(self, ranks):
        said = [[x for x in ranks[0][period]["said"] if "is long" in x] for period in (8, 9)]
        assert said[0] == []
        assert re.search("9 is long for 4 replicas.*`period=4`", said[1][0])

    def test_sync_batchnorm_is_rejected_only_with_such_layers(self, ranks):
        assert ranks[0]["plain"]["error"] == ""
        for name in "LocalSGDStrategy", "ByzantineStrategy":
            assert f"False with {name}, got True. Remove it" in ranks[0][name]["error"]
        assert "use GroupNorm" in ranks[0]["ByzantineStrategy"]["error"]
        assert "Remove `convert_sync_batchnorm`" in ranks[0]["converted"]["error"]


@pytest.mark.filterwarnings("ignore:You defined a `validation_step`", "ignore:Found 1 module")
def test_a_single_device_has_fresh_statistics_after_an_outer_step_too(tmp_path):
    run = trainer(tmp_path, strategy=diloco(), max_steps=4)
    run.fit(module := Normalized(), DataLoader(ROWS, 8))
    state = module.net.state_dict()
    expected = expected_statistics(state, [ROWS[start::16] for start in range(16)])
    torch.testing.assert_close(state, expected)


@pytest.mark.filterwarnings("ignore:You defined a `validation_step`", "ignore:Found 1 module")
def test_a_norm_may_be_removed_while_an_outer_optimizer_trains(tmp_path):
    class Shrinking(Normalized):
        def on_train_batch_start(self, *_):
            if self.global_step == 2:
                del self.spare

    module = Shrinking()
    module.spare = nn.BatchNorm1d(4, affine=False)
    trainer(tmp_path, strategy=diloco(), max_steps=4).fit(module, DataLoader(ROWS, 8))
    state = module.net.state_dict()
    expected = expected_statistics(state, [ROWS[start::16] for start in range(16)])
    torch.testing.assert_close(state, expected)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_sync_batchnorm_does_nothing_on_one_device(tmp_path):
    run = trainer(tmp_path, strategy="sharded_step", sync_batchnorm=True)
    run.fit(module := Kinds(), range(2))
    assert (type(module.norm), run.global_step) == (nn.BatchNorm1d, 4)


def test_buffers_take_no_more_bytes_than_the_limit():
    draw = random.Random(0)
    for _ in range(200):
        sizes = {str(i): int(10 ** draw.uniform(0, 6)) for i in range(draw.randint(1, 9))}
        periods = buffer_periods(sizes, 50_000)
        assert sum(size / periods[name] for name, size in sizes.items()) <= 50_000
        assert (set(periods.values()) == {1}) == (sum(sizes.values()) <= 50_000)


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_every_argument_of_ddp_gets_a_remedy(strategy):
    classes = DDPStrategy, nn.parallel.DistributedDataParallel, strategy
    of_lightning, of_torch, own = (inspect.signature(x).parameters for x in classes)
    assert not {"kwargs", "static_graph"} & set(own)
    for name in {*of_lightning, *of_torch} - {*own, "kwargs"}:
        with pytest.raises(TypeError, match=rf"no argument `{name}`\. (Remove|Set|Pass|Use) "):
            strategy(**{name: True})


def test_the_command_line_gives_the_remedy_too(tmp_path, capsys):
    line = "{class_path: LocalSGDStrategy, init_args: {broadcast_buffers: false}}"
    (file := tmp_path / "ddp.yaml").write_text(f"trainer:\n  strategy: {line}", encoding="utf-8")
    with pytest.raises(SystemExit), mock.patch("sys.argv", ["lightning-sgd"]):
        main(["fit", "--config", str(file)])
    assert "`buffers='local'` replaces False" in capsys.readouterr().err


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_a_timeout_from_omegaconf(strategy):
    for text, seconds in ("0:10:00", 600), ("'1:00:00.5'", 3600.5), ("1 day, 0:00:00", 86400):
        assert strategy(**OmegaConf.create(f"timeout: {text}"))._timeout == timedelta(0, seconds)
    for text in "1:00:00", "0:00:00", "10 minutes":  # YAML reads the first as a number
        with pytest.raises(ValueError, match=r"`timeout`.*with its quotes"):
            strategy(**OmegaConf.create(f"timeout: {text}"))


@pytest.mark.parametrize(
    ("given", "hint"),
    [("2bit", "mean 'int2'"), ("1-bit", "mean 'int1'"), ("fp16", "mean 'bf16'"), ("int3", "Omit")],
)
def test_a_suggested_format_has_the_given_number_of_bits(given, hint):
    with pytest.raises(ValueError, match=hint):
        LocalSGDStrategy(compression=given)
