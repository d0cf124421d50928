"""Code that reads or edits gradients gets what it would under DDP, or a warning. All runs share one launch."""

from __future__ import annotations

import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from lightning.pytorch.utilities import grad_norm
from support.once import once
from support.processes import run_ranks
from support.sharded_step_training import (
    EXACT,
    NUM_STEPS,
    OPTIMIZERS,
    OVERFLOW_AT,
    Overflowing,
    Scaled,
    by_hand,
    loader,
    scaling,
    weights,
)
from support.sharding import torchrun
from support.training import trainer

from lightning_sgd import (
    ByzantineStrategy,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    ShardedStepStrategy,
    StochasticSignStrategy,
    TailAveraging,
)

LIMIT = 0.3
clip = partial(torch.nn.utils.clip_grad_norm_, max_norm=LIMIT)
sgd, fused = OPTIMIZERS["SGD"], OPTIMIZERS["AdamW"]
STRATEGIES = {"sharded": ShardedStepStrategy, "byzantine": partial(ByzantineStrategy, "mean")}
lean = partial(ShardedStepStrategy, full_gradients=False)
plain = partial(torch.optim.SGD, lr=0.01)
WITH_LOCAL_GRADIENTS = {
    "lean": lean,
    "byzantine": STRATEGIES["byzantine"],
    "local": partial(LocalSGDStrategy, period=1, warmup_steps=1),
    "overlap": partial(OverlapLocalSGDStrategy, period=1, warmup_steps=1),
}


class BeforeStep(Scaled):
    def on_before_optimizer_step(self, optimizer):
        clip(self.parameters())


class ByOptimizer(Scaled):
    def configure_gradient_clipping(self, optimizer, **_):
        clip([param for group in optimizer.param_groups for param in group["params"]])


class AfterBackward(Scaled):
    def on_after_backward(self):
        clip(self.parameters())


class InClosure(Scaled):
    def optimizer_step(self, epoch, batch_idx, optimizer, closure):
        optimizer.step(lambda: (closure(), clip(self.parameters()))[0])


class InBackward(Scaled):
    def backward(self, loss):
        loss.backward()
        clip(self.parameters())


class Late(Scaled):
    def on_before_optimizer_step(self, optimizer):
        if self.global_step:
            grad_norm(self, 2)


class Harmless(Scaled):
    """Overrides every hook that is watched, and reads no gradient."""

    def backward(self, loss):
        loss.backward()

    def optimizer_step(self, epoch, batch_idx, optimizer, closure):
        optimizer.step(closure)

    def on_before_optimizer_step(self, optimizer):
        self.clip_gradients(optimizer, LIMIT, "norm")


class Manual(Scaled):
    def __init__(self, make):
        super().__init__(make)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad(set_to_none=False)
        self.manual_backward(super().training_step(batch, batch_idx))
        self.after_backward()
        self.optimizers().step()

    def after_backward(self):
        clip(self.parameters())


class ManualWithHook(BeforeStep, Manual):
    def after_backward(self):
        pass


class ManualOnly(Scaled):
    """Has no hooks. It accumulates over the samples of its batch, in passes that are not synchronized but the last."""

    def __init__(self, make):
        super().__init__(make)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        optimizer = self.optimizers()
        optimizer.zero_grad()
        for index in range(4):
            with optimizer.toggle_model(sync_grad=index == 3):
                sample = [x[index : index + 1] for x in batch]
                self.manual_backward(super().training_step(sample, batch_idx) / 4)
        self.clip_gradients(optimizer, LIMIT, "norm")
        optimizer.step()


class Uneven(Scaled):
    """Makes one backward pass that Lightning does not see; in every other batch, rank 0 makes two that it sees."""

    def __init__(self, make):
        super().__init__(make)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        if self.global_rank or batch_idx % 2:
            super().training_step(batch, batch_idx).backward()
        else:
            for _ in range(2):
                self.manual_backward(super().training_step(batch, batch_idx) / 2)
        self.optimizers().step()


class Masking(Scaled):
    """Masks the first row of a weight on all ranks, and the second on rank 1 alone."""

    def on_before_optimizer_step(self, optimizer):
        self.net[0].weight.grad[: 1 + self.global_rank] = 0


class ClippedOverflow(BeforeStep, Overflowing):
    pass


EARLY_CLIPPING = {
    "on_after_backward": AfterBackward,
    "training_step": Manual,
    "optimizer_step": InClosure,
    "InBackward.backward": InBackward,
}


def everything(folder, rank):
    def run(module, strategy=ShardedStepStrategy, max_steps=NUM_STEPS, **settings):
        settings |= {"max_steps": max_steps, "max_epochs": -1, "use_distributed_sampler": False}
        running = trainer(folder, devices=2, strategy=strategy(), **settings)
        with warnings.catch_warnings(record=True) as caught:
            warnings.filterwarnings("always", "Gradients are (still local|sharded)")
            running.fit(module, loader())
        sent = running.strategy.traffic.num_bytes
        return {"weights": weights(module), "said": [str(w.message) for w in caught], "bytes": sent}

    def read(trainer, module, optimizer):
        found["read"].append(module.scale.grad.clone())

    found = {"read": []}
    with torchrun(rank, 2):
        for name, strategy in STRATEGIES.items():
            for module in (BeforeStep, ByOptimizer, ManualWithHook):
                found[name, module.__name__] = run(module(sgd), strategy)
        for where, make in EARLY_CLIPPING.items():
            found["sharded", where] = run(make(sgd))
            for name, strategy in WITH_LOCAL_GRADIENTS.items():
                found[name, where] = run(make(sgd), strategy, 2)
        found["accumulated"] = run(ManualOnly(sgd))
        found["uneven"] = run(Uneven(sgd))
        found["masked"] = run(Masking(plain), StochasticSignStrategy, 1)
        for module in (BeforeStep, ByOptimizer, Late):
            found["lean", module.__name__] = run(module(sgd), lean, 3)
        rows = partial(ByzantineStrategy, "mean", workers="both")
        found["rows"] = run(InClosure(sgd), rows, 2, accumulate_grad_batches=2)
        found["rows", "Harmless"] = run(Harmless(sgd), rows, 2, accumulate_grad_batches=2)
        for name, strategy in (STRATEGIES | {"lean": lean}).items():
            found[name, "Harmless"] = run(Harmless(sgd), strategy)
        found["no warm-up"] = run(AfterBackward(sgd), partial(LocalSGDStrategy, period=1), 2)
        readers = [] if rank else [LambdaCallback(on_before_optimizer_step=read)]
        found["reader"] = run(Scaled(sgd), callbacks=readers, gradient_clip_val=LIMIT)
        found["ours"] = run(Scaled(sgd), callbacks=[TailAveraging()])
        found["scaler"] = run(ClippedOverflow(sgd), plugins=[scaling()])
        full = partial(ShardedStepStrategy, full_gradients=True)
        found["fused"] = run(Overflowing(fused), full, plugins=[scaling()])
    return found


@pytest.fixture(scope="module")
def found(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hooks")
    start = partial(everything, folder)
    return once(tmp_path_factory, "gradient_hooks", lambda: run_ranks(start, 2, folder))


def assert_follows(found, key, make=sgd, **settings):
    module, _ = by_hand(make, **settings)
    for of_rank in found:
        torch.testing.assert_close(of_rank[key]["weights"], weights(module), **EXACT)
        assert not of_rank[key]["said"]


@pytest.mark.ranks
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("module", ["BeforeStep", "ByOptimizer", "ManualWithHook"])
def test_a_hook_clips_the_full_gradient(found, strategy, module):
    assert_follows(found, (strategy, module), clip=clip)


@pytest.mark.ranks
def test_a_callback_on_one_rank_reads_the_mean_gradient(found):
    expected = []

    def read_and_clip(params):
        params = list(params)
        expected.append(params[0].grad.clone())
        clip(params)

    assert_follows(found, "reader", clip=read_and_clip)
    torch.testing.assert_close(found[0]["read"], expected, **EXACT)


@pytest.mark.ranks
def test_gathered_gradients_are_unscaled_and_an_overflow_skips_the_step(found):
    assert_follows(found, "scaler", clip=clip, skip=OVERFLOW_AT)
    assert_follows(found, "fused", fused, skip=OVERFLOW_AT)


@pytest.mark.ranks
def test_only_user_hooks_cost_an_all_gather(found):
    half = sum(-(-p.numel() // 2) * 8 for p in Scaled(sgd).parameters() if p.requires_grad)
    assert found[0]["reader"]["bytes"] - found[0]["ours"]["bytes"] == NUM_STEPS * half


@pytest.mark.ranks
@pytest.mark.parametrize("where", EARLY_CLIPPING)
def test_sharded_steps_clip_the_mean_right_after_the_backward_pass(found, where):
    assert_follows(found, ("sharded", where), clip=clip)


@pytest.mark.ranks
def test_passes_without_synchronization_send_nothing_and_the_mean_is_sent_once(found):
    assert_follows(found, "accumulated", clip=clip)
    # Beside the gradients, each step takes two more messages of five integers.
    assert found[0]["accumulated"]["bytes"] - found[0]["reader"]["bytes"] == NUM_STEPS * 2 * 5 * 8


@pytest.mark.ranks
def test_ranks_may_make_different_backward_passes(found):
    assert_follows(found, "uneven")


@pytest.mark.ranks
@pytest.mark.parametrize("strategy", WITH_LOCAL_GRADIENTS)
@pytest.mark.parametrize("where", EARLY_CLIPPING)
def test_clipping_a_local_gradient_warns_once(found, strategy, where):
    (message,) = (text for of_rank in found for text in of_rank[strategy, where]["said"])
    assert where in message.split(":")[0]
    assert "use `on_before_optimizer_step`" in message


@pytest.mark.ranks
def test_clipping_after_micro_batch_gradients_were_moved_warns(found):
    (message,) = found[0]["rows"]["said"]
    assert "InClosure.optimizer_step" in message
    assert not found[0]["rows", "Harmless"]["said"]


@pytest.mark.ranks
@pytest.mark.parametrize("module", ["BeforeStep", "ByOptimizer", "Late"])
def test_reading_gradients_that_were_not_gathered_warns_once(found, module):
    (message,) = found[0]["lean", module]["said"]
    assert f"{module}." in message
    assert "`full_gradients=True`" in message


@pytest.mark.ranks
@pytest.mark.parametrize("strategy", [*STRATEGIES, "lean"])
def test_hooks_that_read_no_gradient_do_not_warn(found, strategy):
    assert_follows(found, (strategy, "Harmless"), clip=clip)


@pytest.mark.ranks
def test_entries_that_a_hook_masks_on_all_ranks_get_no_vote(found):
    start = Scaled(sgd).net[0].weight.detach()
    for of_rank in found:
        moved = (of_rank["masked"]["weights"]["net.0.weight"] - start).abs()
        assert not moved[0].any()
        torch.testing.assert_close(moved[1:], torch.full_like(moved[1:], 0.01))


@pytest.mark.ranks
def test_local_steps_may_clip_local_gradients(found):
    assert not found[0]["no warm-up"]["said"]
