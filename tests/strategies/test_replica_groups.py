"""Replicas of several ranks, whole or sharded, against single ranks with larger batches."""

import gc
import os
import signal
import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.utilities.exceptions import SIGTERMException
from support.callback_training import Classifier, digits
from support.rank_processes import run_as_torchrun
from support.replica_training import (
    EXACT,
    Sharded,
    Whole,
    assert_same_run,
    fit,
    flat,
    loader,
    network,
    on_ranks,
    train,
    train_each,
)
from support.settings import SETTINGS
from support.strategy_training import FORK
from support.training import loss_of, trainer
from support.waiting import HANG_TIMEOUT
from torch.distributed.fsdp import fully_shard

import lightning_sgd
from lightning_sgd import (
    ByzantineMonitor,
    ByzantineStrategy,
    CommunicationMonitor,
    GossipPGAStrategy,
    LocalSGDStrategy,
    NovoGrad,
    OverlapLocalSGDStrategy,
    SignFlip,
)
from lightning_sgd._tensors.shards import local_part
from lightning_sgd.catalogue import plugins

pytestmark = [
    pytest.mark.filterwarnings("ignore:You defined a `validation_step`"),
    pytest.mark.filterwarnings("ignore:DTensor random operators"),
]

AVERAGING = {
    "local": partial(LocalSGDStrategy, period=2, warmup_steps=1, optimizer_state="average"),
    "tail": partial(LocalSGDStrategy, period=None, average="tail"),
    "outer": partial(LocalSGDStrategy, period=3, outer_optimizer="adam", fragments=3),
    "anchor": partial(OverlapLocalSGDStrategy, pullback=0.6, fragments=2, eval_model="anchor"),
    "delayed": partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov", overlap=False),
    "gossip": partial(GossipPGAStrategy, "ring", period=3, order="overlap", adaptive=True),
}
CLIPPED = {"gradient_clip_val": 0.3, "accumulate_grad_batches": 2}


def of_two(strategy, **settings):
    return partial(strategy, ranks_per_replica=2, **settings)


@pytest.mark.ranks
@pytest.mark.parametrize("name", AVERAGING)
def test_two_replicas_of_two_ranks_equal_two_ranks_with_doubled_batches(name, tmp_path):
    settings = (
        {
            **CLIPPED,
            "callbacks": [CommunicationMonitor(1, max_overhead=None, distance_every_n_looks=1)],
        }
        if name == "local"
        else CLIPPED
    )
    expected = train(tmp_path, 2, AVERAGING[name], **settings)
    assert not torch.equal(expected[0]["trace"], expected[1]["trace"])
    runs = [(of_two(AVERAGING[name]), module) for module in (Whole, Sharded)]
    for actual in train_each(tmp_path, 4, runs, **settings):
        assert_same_run(actual, expected)


@pytest.mark.ranks
def test_a_replica_sends_one_model_however_many_ranks_it_has(tmp_path):
    class Wide(Whole):
        def __init__(self):
            super().__init__()
            self.net = network(2000)

    class WideSharded(Wide, Sharded):
        pass

    strategy = partial(LocalSGDStrategy, period=7, ranks_per_replica=3)
    runs = [(strategy, Wide), (strategy, WideSharded)]
    model = sum(param.nbytes for param in network(2000).parameters())
    for ranks in train_each(tmp_path, 6, runs, max_epochs=1, limit_val_batches=0):
        # One round between two replicas; checksums and padding are the rest.
        assert sum(each["num_bytes"] for each in ranks[:3]) == pytest.approx(model, rel=0.03)


@pytest.mark.ranks
def test_a_single_replica_equals_one_rank(tmp_path):
    names = ("tail", "outer", "anchor", "delayed", "gossip")
    runs = [(partial(AVERAGING[name], ranks_per_replica="node"), Sharded) for name in names]
    runs.append((partial(ByzantineStrategy, ranks_per_replica="node"), Whole))
    alone = [(AVERAGING[name], Whole) for name in names] + [(ByzantineStrategy, Whole)]
    settings = {"max_epochs": 1, "limit_val_batches": 0}
    found = train_each(tmp_path, 2, runs, **settings), train_each(tmp_path, 1, alone, **settings)
    for actual, expected in zip(*found, strict=True):
        assert_same_run(actual, expected)
    (tail,) = found[1][0]
    torch.testing.assert_close(tail["final"], tail["trace"][-4:].mean(dim=0), **EXACT)


@pytest.mark.ranks
def test_byzantine_counts_replicas(tmp_path):
    """One faulty replica of three is two faulty ranks of six."""
    faulty = {"num_byzantine": 1, "attack": SignFlip(), "byzantine_ranks": [1]}
    rules = [
        partial(ByzantineStrategy, "cclip", worker_momentum=0.9, audit_every=2, **faulty),
        partial(ByzantineStrategy, "krum", workers="both", num_byzantine=1),
    ]

    def work(size, rank):
        warnings.simplefilter("ignore", lightning_sgd.OutsideIntendedUseWarning)
        settings = {**CLIPPED, "limit_train_batches": 6, "max_epochs": 1}
        return [
            fit(
                tmp_path,
                rank,
                3 * size,
                partial(rule, ranks_per_replica=size),
                callbacks=[ByzantineMonitor(1, max_overhead=None)],
                **settings,
            )
            for rule in rules
        ]

    single, double = (on_ranks(tmp_path, 3 * size, partial(work, size)) for size in (1, 2))
    for run in range(len(rules)):
        expected = [each[run] for each in single]
        for each in expected:
            each["metrics"] = {
                k.replace("rank_", "replica_"): x for k, x in each["metrics"].items()
            }
        assert "byzantine/distance/replica_2" in expected[0]["metrics"]
        assert_same_run([each[run] for each in double], expected)


class Finetuned(Whole):
    """Has a tied weight, a frozen layer, and one that is frozen between two rounds."""

    def __init__(self):
        super().__init__()
        self.net.insert(4, torch.nn.Linear(15, 15, bias=False).double())
        self.net.insert(5, torch.nn.Linear(15, 15, bias=False).double())
        self.net[5].weight = torch.nn.init.eye_(self.net[4].weight)
        self.net[0].requires_grad_(False)

    def on_train_batch_start(self, batch, batch_idx):
        if self.global_step == 5:
            self.net[2].requires_grad_(False)


class FinetunedSharded(Finetuned, Sharded):
    pass


@pytest.mark.ranks
def test_frozen_and_tied_weights_and_different_seeds(tmp_path):
    def perturbed(kind):
        module = kind()
        # The second replica starts elsewhere, in frozen weights too.
        if int(os.environ["RANK"]) >= int(os.environ["WORLD_SIZE"]) // 2:
            with torch.no_grad():
                for param in module.parameters():
                    param.add_(1)
        return module

    strategy = partial(LocalSGDStrategy, period=3, outer_optimizer="nesterov")
    expected = train(tmp_path, 2, strategy, Finetuned, max_epochs=1)
    runs = [(of_two(strategy), partial(perturbed, kind)) for kind in (Finetuned, FinetunedSharded)]
    for actual in train_each(tmp_path, 4, runs, max_epochs=1):
        assert_same_run(actual, expected)


@pytest.mark.ranks
def test_a_rank_without_a_loss_counts_as_zero_and_buffers_are_averaged(tmp_path):
    class Skipping(Whole):
        def __init__(self):
            super().__init__()
            self.register_buffer("seen", torch.zeros((), dtype=torch.float64))

        def training_step(self, batch, batch_idx):
            self.seen += self.global_rank
            return None if self.global_rank else 2 * loss_of(self.net, batch)

        def on_fit_end(self):
            assert self.seen == 3.5

    class Half(Whole):
        def training_step(self, batch, batch_idx):
            return loss_of(self.net, [each[: len(each) // 2] for each in batch])

    strategy = of_two(partial(LocalSGDStrategy, buffers="average"))
    actual = train(tmp_path, 2, strategy, Skipping, max_epochs=1)
    assert_same_run(actual, train(tmp_path, 1, LocalSGDStrategy, Half, max_epochs=1))


@pytest.mark.ranks
def test_sharding_halves_the_memory_for_model_and_state(tmp_path):
    class Weigh(Callback):
        def on_train_batch_end(self, trainer, module, *_):
            gc.collect()
            tensors = [x for x in gc.get_objects() if type(x) in (torch.Tensor, torch.nn.Parameter)]
            tensors += [x.grad for x in module.parameters()]
            storages = [
                local_part(x).untyped_storage()
                for x in tensors
                if x is not None and x.layout == torch.strided and x.is_cpu
            ]
            module.log("bytes", float(sum({s._cdata: s.nbytes() for s in storages}.values())))

    def wide(kind):
        module = kind()
        module.net = network(20_000)
        return module

    def work(rank):
        gc.freeze()  # hides what this process has inherited
        strategy = of_two(OverlapLocalSGDStrategy, outer_optimizer="nesterov", period=1)
        found = []
        for kind in (Sharded, Whole):
            run = trainer(
                tmp_path,
                devices=4,
                strategy=strategy(timeout=HANG_TIMEOUT),
                max_steps=3,
                limit_val_batches=0,
                callbacks=Weigh(),
                use_distributed_sampler=False,
            )
            run.fit(wide(kind), loader(rank, 4))
            found.append(float(run.callback_metrics["bytes"]))
            gc.freeze()
        return found

    model = sum(param.nbytes for param in network(20_000).parameters())
    for sharded, whole in on_ranks(tmp_path, 4, work):
        assert whole > 8 * model  # weights, gradients, Adam's two, the outer two, and two in flight
        assert 0.4 < sharded / whole <= 0.6


@pytest.mark.ranks
def test_a_module_on_the_meta_device_trains_and_validates(tmp_path):
    def work(rank):
        torch.manual_seed(rank)
        strategy = of_two(LocalSGDStrategy)(period=2, timeout=HANG_TIMEOUT)
        run = trainer(
            tmp_path, devices=4, strategy=strategy, max_steps=3, use_distributed_sampler=False
        )
        with run.init_module(empty_init=True):
            module = Sharded()
        assert all(param.is_meta for param in module.parameters())
        (before,) = run.validate(module, loader(0, 1), verbose=False)
        begin = flat(module)
        run.fit(module, loader(rank, 4), loader(0, 1))
        (after,) = run.validate(module, loader(0, 1), verbose=False)
        return begin, flat(module), [before["val_loss"], after["val_loss"]]

    found = on_ranks(tmp_path, 4, work)
    for begin, end, losses in found:
        assert torch.equal(begin, found[0][0])
        assert torch.equal(end, found[0][1])
        for weights, loss in zip((begin, end), losses, strict=True):
            net = network()
            torch.nn.utils.vector_to_parameters(weights, net.parameters())
            assert loss == pytest.approx(
                float(sum(loss_of(net, b).detach() for b in loader(0, 1)) / 7), rel=1e-5
            )


@pytest.mark.drill
@pytest.mark.ranks
def test_forked_ranks_return_the_full_weights(tmp_path):
    module = Sharded()
    strategy = LocalSGDStrategy(ranks_per_replica=2, **FORK)
    settings = {"max_epochs": 1, "limit_val_batches": 0}
    trainer(tmp_path, devices=2, strategy=strategy, use_distributed_sampler=False, **settings).fit(
        module, loader(0, 1)
    )
    (expected,) = train(tmp_path, 1, LocalSGDStrategy, **settings)
    torch.testing.assert_close(flat(module), expected["final"], **EXACT)


class ShardedClassifier(Classifier):
    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


@pytest.mark.ranks
@pytest.mark.parametrize(
    ("strategy", "module"),
    [
        (of_two(OverlapLocalSGDStrategy, compression="int8"), Classifier),
        (of_two(LocalSGDStrategy, period=3, compression="int4"), ShardedClassifier),
        pytest.param(of_two(ByzantineStrategy), Classifier, marks=pytest.mark.full_matrix),
        pytest.param(of_two(GossipPGAStrategy), ShardedClassifier, marks=pytest.mark.full_matrix),
    ],
    ids=["overlap", "local-sharded", "byzantine", "gossip-sharded"],
)
def test_monitors_leave_training_as_it_is(strategy, module, tmp_path):
    names = [each.name for each in plugins("callback") if each.name.endswith("Monitor")]
    if module is ShardedClassifier:  # the others reject FSDP2 under every strategy
        names = ["CommunicationMonitor", "RankMonitor"]

    def run(monitors):
        torch.manual_seed(0)
        net = module()
        callbacks = [getattr(lightning_sgd, name)(**SETTINGS.get(name, {})) for name in monitors]
        fitted = trainer(
            tmp_path,
            devices=4,
            strategy=strategy(timeout=HANG_TIMEOUT),
            callbacks=callbacks,
            limit_val_batches=1,
            limit_train_batches=3,
        )
        fitted.fit(net, datamodule=digits(4))
        return flat(net), {key.partition("/")[0] for key in fitted.callback_metrics}

    def work(rank):
        warnings.simplefilter("ignore", lightning_sgd.NoEffectWarning)
        return run([]), run(names)

    for (plain, _), (watched, keys) in on_ranks(tmp_path, 4, work):
        assert torch.equal(plain, watched)
        assert {"comm", "rank"} <= keys


class Happens(Callback):
    def __init__(self, rank, event):
        self.rank, self.event = rank, event

    def on_train_batch_start(self, trainer, *_):
        if (trainer.global_rank, trainer.global_step) == (self.rank, 4):
            self.event(trainer)


@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.parametrize("module", [Whole, Sharded])
# By default the other replica may be ahead, by up to two rounds of two steps.
@pytest.mark.parametrize(
    ("every", "steps"), [(1, [5, 6]), (None, [5, 6, 7, 8])], ids=["1", "default"]
)
def test_sigterm_to_one_rank_stops_all_after_the_same_step(module, every, steps, tmp_path):
    def work(rank):
        signals = Happens(3, lambda _: os.kill(os.getpid(), signal.SIGTERM))
        strategy = of_two(OverlapLocalSGDStrategy)(
            compression="int4", timeout=HANG_TIMEOUT, sigterm_every_n_batches=every
        )
        run = trainer(
            tmp_path,
            devices=4,
            strategy=strategy,
            callbacks=signals,
            limit_val_batches=0,
            use_distributed_sampler=False,
        )
        with pytest.raises(SIGTERMException):
            run.fit(module(), loader(rank, 4))
        torch.distributed.barrier()
        return run.global_step

    assert on_ranks(tmp_path, 4, work) in [[step] * 4 for step in steps]


def raises(trainer):
    raise ValueError("no such file")


@pytest.mark.ranks
@pytest.mark.parametrize(
    ("strategy", "module"),
    [
        (of_two(OverlapLocalSGDStrategy, compression="int4"), Whole),
        (of_two(LocalSGDStrategy, period=1), Sharded),
    ],
    ids=["overlap", "sharded"],
)
def test_all_ranks_name_the_one_that_failed(strategy, module, tmp_path):
    work = partial(
        fit, tmp_path, num_ranks=4, strategy=strategy, module=module, callbacks=[Happens(3, raises)]
    )
    *others, failed = run_as_torchrun(work, 4, tmp_path)
    assert failed.error == "ValueError: no such file"
    for outcome in others:
        assert "Rank 3 raised ValueError: no such file" in outcome.error, outcome.error


@pytest.mark.ranks
@pytest.mark.parametrize(
    "strategy", [partial(LocalSGDStrategy, period=8), ByzantineStrategy], ids=["local", "byzantine"]
)
def test_a_rank_that_validates_early_is_reported(strategy, tmp_path):
    early = Happens(1, lambda trainer: trainer.strategy.on_validation_start())
    work = partial(fit, tmp_path, num_ranks=4, strategy=of_two(strategy), callbacks=[early])
    for outcome in run_as_torchrun(work, 4, tmp_path):
        assert "out of sync: rank 0: gradients after step 4; rank 1:" in outcome.error, (
            outcome.error
        )


class OverAllRanks(Whole):
    def configure_model(self):
        fully_shard(self.net)


class PartlySharded(Whole):
    def configure_model(self):
        fully_shard(self.net[0], mesh=self.device_mesh["data_parallel"])


@pytest.mark.ranks
def test_models_that_would_train_wrongly_are_rejected_before_the_first_step(tmp_path):
    cases = {
        r"over the ranks of one replica, .*`net.0.weight`": (LocalSGDStrategy, OverAllRanks),
        "`net.2.weight` outside of every sharded": (of_two(LocalSGDStrategy), PartlySharded),
        "elementwise under FSDP2, got NovoGrad": (
            of_two(LocalSGDStrategy, outer_optimizer=NovoGrad),
            Sharded,
        ),
        "made of plain tensors": (of_two(ByzantineStrategy), Sharded),
        r"a divisor of the world size, 2, got 3.*\[1, 2\]": (
            partial(LocalSGDStrategy, ranks_per_replica=3),
            Whole,
        ),
        "less than half of 1 replicas": (of_two(ByzantineStrategy, num_byzantine=1), Whole),
    }
    for message, (strategy, module) in cases.items():

        def work(rank, message=message, strategy=strategy, module=module):
            with pytest.raises(ValueError, match=message):
                fit(tmp_path, rank, 2, strategy, module)

        on_ranks(tmp_path, 2, work)


@pytest.mark.parametrize("value", [0, -2, 1.5, True, "host", None])
def test_ranks_per_replica_is_checked(value):
    with pytest.raises((ValueError, TypeError), match="ranks_per_replica"):
        LocalSGDStrategy(ranks_per_replica=value)


def test_agreement_is_between_single_ranks():
    with pytest.raises(ValueError, match="1 with exchange='gathered'"):
        ByzantineStrategy(exchange="gathered", ranks_per_replica=2)


@pytest.mark.drill
@pytest.mark.ranks
def test_forked_ranks_return_weights_to_a_module_on_the_meta_device(tmp_path):
    class Constant(Sharded):
        def on_fit_end(self):
            for param in self.parameters():
                param.detach().fill_(3)

    strategy = LocalSGDStrategy(ranks_per_replica=2, **FORK)
    run = trainer(
        tmp_path, devices=2, strategy=strategy, max_steps=1, use_distributed_sampler=False
    )
    with run.init_module(empty_init=True):
        module = Constant()
    run.fit(module, loader(0, 1))
    assert (flat(module) == 3).all()


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore::UserWarning")  # about the layout and the data loader
def test_a_pending_round_of_an_unsharded_run_arrives_on_shards(tmp_path):
    class Save(Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == 3:
                trainer.save_checkpoint(tmp_path / "middle.ckpt")

    strategy = partial(OverlapLocalSGDStrategy, outer_optimizer="nesterov", fragments=2)
    settings = {"max_epochs": 1, "limit_val_batches": 0}
    train(tmp_path, 2, strategy, callbacks=[Save()], **settings)
    runs = [(of_two(strategy), module) for module in (Sharded, Whole)]
    assert_same_run(*train_each(tmp_path, 2, runs, resume=tmp_path / "middle.ckpt", **settings))
