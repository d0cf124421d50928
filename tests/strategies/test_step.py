"""Every optimizer step is seen, however the module takes it. All runs on two ranks share one launch."""

import copy
import gc
import pickle
import re
import warnings
import weakref
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.plugins import MixedPrecision
from support.once import once
from support.processes import run_ranks
from support.sharding import torchrun
from support.training import trainer
from torch.nn.utils import parameters_to_vector
from torch.optim.optimizer import _global_optimizer_post_hooks, _global_optimizer_pre_hooks

from lightning_sgd import (
    ByzantineStrategy,
    GossipPGAStrategy,
    HogwildStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    ShardedStepStrategy,
    StochasticSignStrategy,
)
from lightning_sgd.optimizers.overrides import override, restore, scheduled_lrs
from lightning_sgd.strategies._core import foreign_steps
from lightning_sgd.strategies._stopping import preemption

NUM_STEPS = 14
GUIDE = (Path(__file__).parents[2] / "CONTRIBUTING.md").read_text(encoding="utf-8")
EXAMPLE = re.search(r"### Writing a strategy.*?```python\n(.*?)```", GUIDE, re.DOTALL)[1]
PICKLED = Path(__file__).parents[1] / "checkpoints/58f51b58/pickled_strategy/local_sgd.pkl"
adam = partial(torch.optim.Adam, lr=0.05)
local = partial(LocalSGDStrategy, period=3, lr_compensation=False)
AVERAGING = {
    "int2": partial(local, compression="int2", lr_compensation=True),
    "outer": partial(local, outer_optimizer="nesterov", fragments=3),
    "overlap": partial(OverlapLocalSGDStrategy, period=3, outer_optimizer="average"),
    "gossip": partial(GossipPGAStrategy, period=3, lr_compensation=False),
}
NEED_GRADIENTS = {
    "byzantine": partial(ByzantineStrategy, "mean"),
    "sign": StochasticSignStrategy,
    "sharded": ShardedStepStrategy,
    "warm-up": partial(local, warmup_steps=2),
    "drift": partial(local, drift_correction=True),
    "inside": partial(local, ranks_per_replica=2),
    "lockstep": partial(HogwildStrategy, lockstep=True),
}


def network():
    torch.manual_seed(0)
    return torch.nn.Linear(6, 6)


def loss_of(net, rank, step):
    x = torch.randn(4, 6, generator=torch.Generator().manual_seed(100 * rank + step))
    return (net(x) - x.abs()).square().mean()


class SAM(torch.optim.Optimizer):
    """Is driven by two methods of its own, and shares its groups with the optimizer that updates."""

    def __init__(self, params):
        super().__init__(params, {})
        self.base = adam(self.param_groups)
        self.param_groups = self.base.param_groups

    def first_step(self):
        self.clean = {x: x.data.clone() for x in self.param_groups[0]["params"]}
        for x in self.clean:
            x.data.add_(x.grad, alpha=0.1)
        self.zero_grad()

    def second_step(self):
        for x, clean in self.clean.items():
            x.data = clean
        self.base.step()


def by_hand(rounds=range(3, NUM_STEPS, 3), *, sam=False):
    nets = [network(), network()]
    optimizers = [(SAM if sam else adam)(net.parameters()) for net in nets]
    for step in range(1, NUM_STEPS + 1):
        for rank, (net, optimizer) in enumerate(zip(nets, optimizers, strict=True)):
            for update in ["first_step", "second_step"] if sam else ["step"]:
                net.zero_grad()
                loss_of(net, rank, step).backward()
                getattr(optimizer, update)()
        if step in (*rounds, NUM_STEPS):
            for a, b in zip(*(net.parameters() for net in nets), strict=True):
                a.data.copy_(b.data.add_(a.data).div_(2))
    return parameters_to_vector(nets[0].parameters()).detach()


class Wrapped(LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.automatic_optimization = network(), False

    def configure_optimizers(self):
        self.raw = adam(self.parameters())
        return self.raw

    def loss(self):
        step = self.trainer.fit_loop.epoch_loop.total_batch_idx + 1
        return loss_of(self.net, self.global_rank, step)

    def training_step(self, batch):
        self.zero_grad()
        self.manual_backward(self.loss())
        self.update()

    def update(self):
        self.optimizers().step()


class Direct(Wrapped):
    def update(self):
        self.optimizers(use_pl_optimizer=False).step()


class Closure(Wrapped):
    def training_step(self, batch):
        self.zero_grad()
        self.raw.step(lambda: self.manual_backward(self.loss()))


class InHook(Wrapped):
    def update(self):
        pass

    def on_train_batch_end(self, *_):
        self.raw.step()


class Automatic(Wrapped):
    def setup(self, stage):
        self.automatic_optimization = True

    def training_step(self, batch):
        return self.loss()

    def optimizer_step(self, epoch, batch_idx, optimizer, closure):
        closure()
        self.raw.step()


class Foreign(Wrapped):
    def on_train_start(self):
        self.update = adam(self.parameters()).step


class Compiled(Wrapped):
    def on_train_start(self):
        self.update = torch.compile(self.raw.step, backend="eager")


class Sharpness(Wrapped):
    def configure_optimizers(self):
        return SAM(self.parameters())

    def update(self):
        self.optimizers().first_step()
        self.manual_backward(self.loss())
        self.optimizers().second_step()


class Overflow(Wrapped):
    def update(self):
        scaler = self.trainer.precision_plugin.scaler
        if self.global_rank and self.current_epoch:
            self.net.bias.grad.fill_(torch.inf)
        scaler.step(self.raw)
        scaler.update()


class Two(Wrapped):
    """The optimizers share the bias."""

    use_pl_optimizer = True

    def configure_optimizers(self):
        return adam(self.parameters()), adam([self.net.bias])

    def update(self):
        for optimizer in self.optimizers(self.use_pl_optimizer):
            optimizer.step()


class TwoDirect(Two):
    use_pl_optimizer = False


class Unlisted(Wrapped):
    def configure_optimizers(self):
        self.other = adam([self.net.bias])
        return adam([self.net.weight])

    def update(self):
        super().update()
        self.other.step()


class ByHand(Wrapped):
    def update(self):
        self.net.bias.data -= self.net.bias.grad


def descend(params, num_steps=1, make=adam):
    params = list(params)
    for _ in range(num_steps):
        with torch.enable_grad():
            sum(x.square().sum() for x in params).backward()
        make(params).step()


def adapt(net, **settings):
    saved = [x.detach().clone() for x in net.parameters()]
    descend(net.parameters(), **settings)
    for x, old in zip(net.parameters(), saved, strict=True):
        x.data.copy_(old)


def solve(_):
    x = torch.ones(2, requires_grad=True)
    torch.optim.LBFGS([x], max_iter=2).step(lambda: (x.sum().backward(), x.sum().detach())[1])


BYSTANDERS = {
    "nothing": lambda _: None,
    "inner loop": lambda m: adapt(m.net),
    "several inner optimizers": lambda m: adapt(m.net, num_steps=3),
    "inner loops of different lengths": lambda m: adapt(m.net, num_steps=1 + m.global_rank),
    "inner loop on one rank": lambda m: m.global_rank and adapt(m.net),
    "copy of the model": lambda m: descend(copy.deepcopy(m.net).parameters()),
    "adversarial input": lambda _: descend([torch.ones(6, requires_grad=True)], 2),
    "probe on one rank": lambda m: m.global_rank and descend(network().parameters()),
    "line search": solve,
    "no learning rate": lambda m: descend(m.parameters(), make=partial(adam, lr=0.0)),
    "no gradient": lambda m: (m.zero_grad(), adam(m.parameters()).step()),
}


class Accumulating(Wrapped):
    """Runs another optimizer in every batch, and its own in every second."""

    def __init__(self, other):
        super().__init__()
        self.other = other

    def training_step(self, batch):
        self.other(self)
        if batch % 2:
            super().training_step(batch)


class Reptile(Wrapped):
    """Adapts the weights over batches 0 to 2, 3 and 4, and 5 and 6; the difference is the gradient of its own step."""

    def training_step(self, batch):
        if batch in (0, 3, 5):
            self.start = [x.detach().clone() for x in self.parameters()]
        self.zero_grad()
        self.loss().backward()
        self.adapt()
        if batch in (2, 4, 6):
            for x, start in zip(self.parameters(), self.start, strict=True):
                x.grad = start - x.data
                x.data.copy_(start)
            self.update()

    def adapt(self):
        torch.optim.SGD(self.parameters(), 0.1).step()


class ReptileByHand(Reptile):
    """The oracle, whose inner loop no strategy can see."""

    def adapt(self):
        for x in self.parameters():
            x.data.add_(x.grad, alpha=-0.1)


class DirectReptile(Reptile, Direct):
    pass


def announcing(module):
    """Apply the upgrade step for inner loops that are longer than the period."""

    class Announcing(module):
        def training_step(self, batch):
            if self.global_step == 0:
                self.optimizers().step()
            super().training_step(batch)

    return Announcing()


class Copying(Wrapped):
    """Adapts a new submodule in each batch, as first-order MAML does."""

    def __init__(self):
        super().__init__()
        self.copies = []

    def training_step(self, batch):
        self.adapted = copy.deepcopy(self.net)
        self.copies.append(weakref.ref(self.adapted.weight))
        descend(self.adapted.parameters())
        super().training_step(batch)

    def on_train_epoch_end(self):
        del self.adapted
        gc.collect()
        self.num_alive = sum(each() is not None for each in self.copies)


class Switching(Wrapped):
    def on_train_epoch_end(self):
        self.update = adam(self.parameters()).step


INNER_LOOPS = {
    "plain": local,
    "int2": AVERAGING["int2"],
    "outer": partial(local, outer_optimizer="nesterov"),
    "overlap": AVERAGING["overlap"],
    **{name: NEED_GRADIENTS[name] for name in ("byzantine", "sharded", "warm-up", "drift")},
}


def inner_loops(run, resumed):
    found = {}
    for module in Reptile, ReptileByHand:
        for name, make in INNER_LOOPS.items():
            found[name, module.__name__] = run(module(), make)
        found["announced", module.__name__] = run(announcing(module), AVERAGING["gossip"])
    with mock.patch.object(foreign_steps, "checksums", wraps=foreign_steps.checksums) as spy:
        run(Accumulating(BYSTANDERS["inner loop"]))
        found["checksums"] = spy.call_count
        spy.reset_mock()
        run(Copying())
    run(copying := Copying())  # without the spy, which keeps its arguments
    found["copies"] = spy.call_count, copying.num_alive
    return found | {
        "DirectReptile": run(DirectReptile()),
        "resumed Reptile": resumed(Reptile, AVERAGING["int2"]),
        "resumed Sharpness": resumed(Sharpness, local),
        "resumed Foreign": resumed(Foreign, local),
        "long inner loop": run(Reptile(), AVERAGING["gossip"]),
        "Switching": run(Switching()),
        "never counted": run(Foreign(), NEED_GRADIENTS["drift"]),
    }


class Eager(LocalSGDStrategy):
    def before_step(self, replica):
        assert not torch.compiler.is_compiling()

    def before_update(self, optimizer):
        super().before_update(optimizer)
        self.updated = optimizer

    def after_step(self, replica):
        assert vars(self).pop("updated") is replica.optimizer
        assert not torch.compiler.is_compiling()
        super().after_step(replica)


def everything(folder, rank):
    def run(module, make=local, ckpt_path=None, **settings):
        running, said = trainer(folder, devices=2, strategy=make(), **settings), []
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            try:
                running.fit(module, list(range(NUM_STEPS // 2)), ckpt_path=ckpt_path)
            except ValueError as error:
                said.append(f"batch {running.fit_loop.epoch_loop.total_batch_idx}: {error}")
        return {
            "weights": parameters_to_vector(module.parameters()).detach(),
            "steps": running.strategy.num_replica_steps,
            "said": said + [str(x.message) for x in caught if "deprecated" not in str(x.message)],
        }

    def resumed(module, make):
        file = folder / f"{module.__name__}.ckpt"
        save = LambdaCallback(on_train_epoch_end=lambda running, _: running.save_checkpoint(file))
        run(module(), make, callbacks=[save], max_epochs=1)
        return run(module(), make, file)

    def note(running, *_):
        joined = running.strategy._phases._joined.values()
        found["joined"].append([name for each in joined for name, _ in each])

    exec(EXAMPLE, example := {})
    found = {"joined": []}
    with torchrun(rank, 2):
        for module in Direct, Closure, InHook, Automatic, Foreign, Compiled, Sharpness:
            found[module.__name__] = run(module())
        for name, make in AVERAGING.items():
            for module in Wrapped, Direct, Two, TwoDirect:
                found[name, module.__name__] = run(module(), make)
        found["compiled"] = run(
            torch.compile(Wrapped(), backend="eager"),
            partial(Eager, period=3, lr_compensation=False),
        )
        found["pickled"] = run(Wrapped(), lambda: pickle.loads(PICKLED.read_bytes()))
        found["resumed"] = resumed(Direct, AVERAGING["int2"])
        found["example"] = resumed(Wrapped, example["GrowingPeriodStrategy"])
        found["late"] = run(Foreign(), partial(local, lr_compensation=True))
        found["Unlisted"], found["ByHand"] = run(Unlisted()), run(ByHand())
        scaling = MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", 4.0))
        found["overflow"] = run(Overflow(), plugins=[scaling])
        found["hogwild"] = run(Direct(), HogwildStrategy)
        run(Sharpness(), callbacks=[LambdaCallback(on_train_batch_start=note)])
        for name, other in BYSTANDERS.items():
            found["int2", name] = run(Accumulating(other), AVERAGING["int2"])
            found["sharded", name] = run(Accumulating(other), ShardedStepStrategy)
        found |= inner_loops(run, resumed)
    # A report would abort the process group, which the next run needs.
    with torchrun(rank, 2), mock.patch.object(preemption, "report_failure"):
        for name, make in NEED_GRADIENTS.items():
            together = LambdaCallback(on_after_backward=lambda *_: torch.distributed.barrier())
            module = Sharpness if name == "byzantine" else Direct
            found["error", name] = run(module(), make, callbacks=[together])
    return found | {"hooks": len(_global_optimizer_pre_hooks) + len(_global_optimizer_post_hooks)}


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    folder = tmp_path_factory.mktemp("step")
    return once(tmp_path_factory, "step", lambda: run_ranks(partial(everything, folder), 2, folder))


def assert_same(found, key, other):
    assert found[key]["weights"].equal(found[other]["weights"])
    assert (found[key]["steps"], found[key]["said"]) == (found[other]["steps"], [])


@pytest.mark.ranks
class TestOnTwoRanks:
    @pytest.mark.parametrize(
        "way", ["Direct", "Closure", "InHook", "Automatic", "Foreign", "Compiled", "Sharpness"]
    )
    def test_direct_steps_are_local_sgd(self, ranks, way):
        for found in ranks:
            torch.testing.assert_close(found[way]["weights"], by_hand(sam=way == "Sharpness"))
            assert not found[way]["said"]

    @pytest.mark.parametrize("name", AVERAGING)
    def test_direct_steps_equal_those_through_lightning(self, ranks, name):
        assert_same(ranks[0], (name, "Direct"), (name, "Wrapped"))
        if name != "gossip":  # which would mix the shared bias between the two steps
            assert_same(ranks[0], (name, "TwoDirect"), (name, "Two"))

    def test_the_phases_stay_eager_in_a_compiled_training_step(self, ranks):
        torch.testing.assert_close(ranks[0]["compiled"]["weights"], by_hand())

    @pytest.mark.stored
    def test_a_strategy_that_a_release_has_pickled_trains(self, ranks):
        assert_same(ranks[0], "pickled", ("int2", "Wrapped"))

    def test_direct_steps_resume_exactly(self, ranks):
        assert_same(ranks[0], "resumed", ("int2", "Wrapped"))

    @pytest.mark.parametrize("name", ["overflow", "hogwild"])
    def test_all_ranks_count_every_step(self, ranks, name):
        assert [(x[name]["steps"], x[name]["said"]) for x in ranks] == [(NUM_STEPS, [])] * 2

    @pytest.mark.parametrize("name", NEED_GRADIENTS)
    def test_a_strategy_that_needs_the_gradient_raises_in_the_first_batch(self, ranks, name):
        for found in ranks:
            assert re.match(r"batch 0: .*`self.optimizers\(\)`", found["error", name]["said"][0])

    @pytest.mark.parametrize("strategy", ["int2", "sharded"])
    @pytest.mark.parametrize("name", list(BYSTANDERS)[1:])
    def test_other_optimizers_are_left_alone(self, ranks, strategy, name):
        assert_same(ranks[0], (strategy, name), (strategy, "nothing"))
        assert ranks[0][strategy, name]["steps"] == 6

    @pytest.mark.parametrize("name", [*INNER_LOOPS, "announced"])
    def test_an_inner_loop_over_batches_is_no_step(self, ranks, name):
        assert_same(ranks[0], (name, "Reptile"), (name, "ReptileByHand"))

    def test_a_foreign_optimizer_only_warns_where_the_gradient_is_needed(self, ranks):
        first, second = ranks[0]["never counted"]["said"]
        assert "steps of Adam, which it takes for an inner loop" in first
        assert "saw no step of optimizer 0" in second

    def test_a_direct_step_ends_an_inner_loop_too(self, ranks):
        assert_same(ranks[0], "DirectReptile", ("plain", "ReptileByHand"))

    def test_a_resumed_run_knows_which_optimizer_counts(self, ranks):
        assert_same(ranks[0], "resumed Reptile", ("int2", "ReptileByHand"))
        for found in ranks[0]["resumed Sharpness"], ranks[0]["resumed Foreign"]:
            assert (found["steps"], found["said"]) == (NUM_STEPS, [])

    def test_inner_loops_take_checksums_only_before_the_first_step(self, ranks):
        # Before and after the loop of the first batch, and before that of the second.
        assert ranks[0]["checksums"] == 3

    def test_copies_for_inner_loops_are_compared_once_and_not_kept(self, ranks):
        assert ranks[0]["copies"] == (2, 0)

    @pytest.mark.parametrize(
        ("key", "text"),
        [
            ("late", "`lr_compensation` has no effect on direct steps"),
            ("Unlisted", "no optimizer of the Trainer has its parameters"),
            ("long inner loop", "begin the first batch with `self.optimizers().step()`"),
            ("Switching", "steps of Adam, which it takes for an inner loop"),
            ("ByHand", "saw no step of optimizer 0"),
        ],
    )
    def test_what_has_no_effect_warns_once(self, ranks, key, text):
        (said,) = ranks[0][key]["said"]
        assert text in said

    def test_a_step_that_is_seen_late_is_averaged_without_compensation(self, ranks):
        torch.testing.assert_close(ranks[0]["late"]["weights"], by_hand())

    def test_finished_checks_leave_the_step_and_no_hook_outlives_a_run(self, ranks):
        first, *_, last = ranks[0]["joined"]
        assert [sum("Check." in name for name in each) for each in (first, last)] == [3, 0]
        assert ranks[0]["hooks"] == 0

    def test_the_strategy_of_the_guide(self, ranks):
        torch.testing.assert_close(ranks[1]["example"]["weights"], by_hand([1, 3, 6, 10]))


@pytest.mark.parametrize("make", [partial(LocalSGDStrategy, period=1), ShardedStepStrategy])
def test_an_inner_loop_on_one_rank_is_plain_training_and_does_not_warn(make, tmp_path):
    plain, module = Reptile(), Reptile()
    trainer(tmp_path).fit(plain, list(range(7)))
    trainer(tmp_path, strategy=make()).fit(module, list(range(7)))
    assert module.net.weight.equal(plain.net.weight)


def test_an_outer_step_in_the_first_inner_loop_warns_on_one_rank_too(tmp_path):
    running = trainer(tmp_path, strategy=LocalSGDStrategy(period=1, outer_optimizer="nesterov"))
    with pytest.warns(UserWarning, match="begin the first batch with"):
        running.fit(Reptile(), list(range(7)))


@pytest.mark.parametrize(("keeps_writes", "expected"), [(True, 7.0), (False, 2.0)])
def test_overrides_of_the_learning_rate_nest(keeps_writes, expected):
    optimizer = adam(network().parameters(), lr=1.0)
    (group,) = optimizer.param_groups
    override(optimizer, [{"lr": 2.0}])
    num_earlier = override(optimizer, [{"lr": 6.0, "weight_decay": 0.5}])
    assert (group["lr"], scheduled_lrs(optimizer)) == (6.0, [1.0])
    group["lr"] = 7.0
    restore(optimizer, num_earlier, keeps_writes=keeps_writes)
    assert (group["lr"], group["weight_decay"]) == (expected, 0)
    restore(optimizer)
    assert group["lr"] == 1.0
