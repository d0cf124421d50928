"""WeightRescaling against groups made by hand, trainings written out, and networks whose layers are known."""

from __future__ import annotations

import copy
from functools import partial

import pytest
import torch
from lightning.pytorch.callbacks import Callback, ModelCheckpoint, WeightAveraging
from lightning.pytorch.plugins import MixedPrecision
from lightning.pytorch.strategies import DDPStrategy
from support.training import (
    NUM_BATCHES,
    NormalizedRegression,
    Regression,
    batches,
    loss_of,
    trainer,
)
from support.waiting import HANG_TIMEOUT
from torch import nn
from torch.optim.lr_scheduler import OneCycleLR, StepLR

from lightning_sgd import (
    MLBFGS,
    TRSGD,
    ByzantineStrategy,
    GossipPGAStrategy,
    LocalSGDStrategy,
    MaSS,
    NoEffectWarning,
    NovoGrad,
    OverlapLocalSGDStrategy,
    ResumableDataLoader,
    ShardedStepStrategy,
    TailAveraging,
    TrajectoryRegularization,
    WeightRescaling,
)

DECAY = 0.1
"""Large, so that it shows."""
NEVER = {"every_n_epochs": 1000}
OPTIMIZERS = {
    "SGD": partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=DECAY),
    "SGD, fused": partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=DECAY, fused=True),
    "Adam": partial(torch.optim.Adam, lr=0.01, weight_decay=DECAY),
    "AdamW": partial(torch.optim.AdamW, lr=0.01, weight_decay=DECAY),
    "RMSprop": partial(torch.optim.RMSprop, lr=0.01, weight_decay=DECAY),
    "MaSS": partial(MaSS, lr=0.02, weight_decay=DECAY),
    "NovoGrad": partial(NovoGrad, lr=0.01, weight_decay=DECAY),
}
sgd = OPTIMIZERS["SGD"]


def fit(folder, make, *callbacks, module=NormalizedRegression, schedule=None, **settings):
    """Train; returns the module."""
    trained = module(make, schedule=schedule) if schedule else module(make)
    trainer(folder, callbacks=list(callbacks), **settings).fit(trained, batches())
    return trained


def assert_same(ours, theirs):
    pairs = zip(ours.state_dict().values(), theirs.state_dict().values(), strict=True)
    assert all(torch.equal(a, b) for a, b in pairs)


def norm_of(module, name="net.0"):
    return module.get_submodule(name).weight.detach().norm().item()


def by_hand(make, params, names=("0.weight", "0.bias", "3.weight", "3.bias")):
    """The groups that a user would make: the layers in front of normalisations without decay."""
    net = NormalizedRegression(None).net
    free = [number for number, (name, _) in enumerate(net.named_parameters()) if name in names]
    params = list(params)
    return make(
        [
            {"params": [p for number, p in enumerate(params) if number not in free]},
            {"params": [params[number] for number in free], "weight_decay": 0.0},
        ]
    )


SCHEDULES = {
    "none": None,
    "steps": lambda optimizer: {"scheduler": StepLR(optimizer, 3, 0.5), "interval": "step"},
    "one cycle": lambda optimizer: {
        "scheduler": OneCycleLR(optimizer, 0.05, 14, cycle_momentum=False),
        "interval": "step",
    },
}


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("schedule", SCHEDULES)
def test_decay_is_off_as_in_groups_made_by_hand(tmp_path, name, schedule):
    make = OPTIMIZERS[name]
    ours = fit(tmp_path, make, WeightRescaling(**NEVER), schedule=SCHEDULES[schedule])
    theirs = fit(tmp_path, partial(by_hand, make), schedule=SCHEDULES[schedule])
    assert_same(ours, theirs)
    plain = fit(tmp_path, make, schedule=SCHEDULES[schedule])
    assert not torch.equal(ours.net[0].weight, plain.net[0].weight)


def scaled():
    """2²² overflows half precision for several steps, and the scaler leaves them out."""
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**22, growth_interval=1000)
    return {"plugins": [MixedPrecision("16-mixed", "cpu", scaler)]}


@pytest.mark.parametrize(
    "settings",
    [dict, lambda: {"accumulate_grad_batches": 3}, lambda: {"precision": "bf16-mixed"}, scaled],
    ids=["plain", "accumulation", "bf16-mixed", "scaler"],
)
def test_decay_is_off_in_every_way_to_step(tmp_path, settings):
    ours = fit(tmp_path, sgd, WeightRescaling(**NEVER), **settings())
    assert_same(ours, fit(tmp_path, partial(by_hand, sgd), **settings()))


def test_decay_is_kept_where_it_should_be(tmp_path):
    kept = fit(tmp_path, sgd, WeightRescaling(weight_decay="keep", **NEVER))
    assert_same(kept, fit(tmp_path, sgd))
    assert_same(fit(tmp_path, sgd, WeightRescaling(target=None)), kept)


class Groups(Callback):
    """Looks at the groups wherever others may."""

    def __init__(self):
        self.seen = set()

    def look(self, trainer):
        self.seen |= {
            (len(trainer.optimizers[0].param_groups), len(group["params"]), group["weight_decay"])
            for group in trainer.optimizers[0].param_groups
        }

    def on_before_optimizer_step(self, trainer, *_):
        self.look(trainer)

    def on_train_batch_start(self, trainer, *_):
        self.look(trainer)

    def on_train_batch_end(self, trainer, *_):
        self.look(trainer)

    def on_exception(self, trainer, *_):
        self.look(trainer)


def test_others_see_the_groups_as_they_were_made(tmp_path):
    groups = Groups()
    fit(tmp_path, sgd, WeightRescaling(**NEVER), groups)
    assert groups.seen == {(1, 10, DECAY)}


def test_a_failing_step_leaves_the_groups_whole(tmp_path):
    class Failing(torch.optim.SGD):
        def __setstate__(self, state):
            super().__setstate__(state)

        def _init_group(self, group, *args):
            if not group["weight_decay"]:
                raise RuntimeError("in the middle of the step")
            return super()._init_group(group, *args)

    groups = Groups()
    run = trainer(tmp_path, callbacks=[WeightRescaling(), groups])
    module = NormalizedRegression(partial(Failing, lr=0.1, weight_decay=DECAY))
    with pytest.raises(RuntimeError, match="in the middle"):
        run.fit(module, batches())
    assert groups.seen == {(1, 10, DECAY)}
    assert not run.optimizers[0]._optimizer_step_pre_hooks
    assert not run.optimizers[0]._optimizer_step_post_hooks


def test_two_instances_for_different_layers(tmp_path):
    pair = [WeightRescaling(2.0, layers=["net.0"]), WeightRescaling(3.0, layers=["net.3"])]
    module = fit(tmp_path, sgd, *pair)
    assert (norm_of(module), norm_of(module, "net.3")) == pytest.approx((2.0, 3.0), rel=1e-6)
    never = [WeightRescaling(layers=[name], **NEVER) for name in ("net.0", "net.3")]
    assert_same(fit(tmp_path, sgd, *never), fit(tmp_path, partial(by_hand, sgd)))


class Steps(Callback):
    """Writes down the norm of the first layer after every batch."""

    def __init__(self):
        self.norms = []

    def on_train_batch_end(self, trainer, pl_module, *_):
        self.norms.append(norm_of(pl_module))


def is_one(norms):
    return [
        number for number, norm in enumerate(norms, start=1) if norm == pytest.approx(1, abs=1e-6)
    ]


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, [3, 6, 9, 12]),
        # Steps after batches 2, 4, 6, 7 of each epoch: the third is that of batch 6, the sixth that of batch 4 of the
        # second epoch.
        ({"accumulate_grad_batches": 2}, [6, 11]),
    ],
)
def test_steps_are_counted_not_batches(tmp_path, settings, expected):
    steps = Steps()
    fit(tmp_path, sgd, WeightRescaling("unit", every_n_steps=3), steps, **settings)
    first = [steps.norms[number - 1] for number in expected]
    assert first == pytest.approx([1.0] * len(expected), abs=1e-6)
    changes = [n for n in is_one(steps.norms) if steps.norms[n - 2] != steps.norms[n - 1]]
    assert changes == expected


def test_a_skipped_step_is_not_counted(tmp_path):
    steps, callback = Steps(), WeightRescaling("unit", every_n_steps=3)
    fit(tmp_path, sgd, callback, steps, **scaled())
    num_skipped = sum(norm == steps.norms[0] for norm in steps.norms)
    ((num_steps, _),) = callback.state_dict()["steps"]
    assert 0 < num_skipped < 10
    assert num_steps == 2 * NUM_BATCHES - num_skipped
    assert is_one(steps.norms)[0] == num_skipped + 3


class TwoNormalized(NormalizedRegression):
    """Manual optimization: the first layers in every batch, the others in every other."""

    def __init__(self, make):
        super().__init__(make)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        first, last = self.optimizers()
        self.manual_backward(loss_of(self.net, batch))
        for optimizer in [first, last] if batch_idx % 2 else [first]:
            optimizer.step()
            optimizer.zero_grad()

    def validation_step(self, batch, batch_idx):
        loss_of(self.net, batch)

    def val_dataloader(self):
        return batches()

    def configure_optimizers(self):
        return self.make(self.net[:3].parameters()), self.make(self.net[3:].parameters())


def test_two_optimizers_count_each_for_itself(tmp_path):
    steps, callback = Steps(), WeightRescaling("unit", every_n_steps=2)
    module = fit(tmp_path, sgd, callback, steps, module=TwoNormalized)
    assert is_one(steps.norms) == [2, 4, 6, 8, 10, 12, 14]
    assert norm_of(module, "net.3") == pytest.approx(1, abs=1e-6)
    assert [num for num, _ in callback.state_dict()["steps"]] == [14, 6]


def test_manual_optimization_needs_a_step_that_does_not_train(tmp_path):
    class Unvalidated(TwoNormalized):
        validation_step = Regression.validation_step
        val_dataloader = Regression.val_dataloader

    with pytest.raises(ValueError, match="`validation_step` to be defined with manual"):
        fit(tmp_path, sgd, WeightRescaling(), module=Unvalidated)


@pytest.mark.parametrize(("every", "expected"), [(1, [1, 2, 3]), (2, [2])])
def test_epochs_are_counted(tmp_path, every, expected):
    class Epochs(Callback):
        def __init__(self):
            self.norms = []

        def on_train_epoch_end(self, trainer, pl_module):
            self.norms.append(norm_of(pl_module))

    epochs = Epochs()
    fit(tmp_path, sgd, WeightRescaling("unit", every_n_epochs=every), epochs, max_epochs=3)
    assert is_one(epochs.norms) == expected


@pytest.mark.parametrize("target", ["init", "unit", 2.5])
@pytest.mark.parametrize("granularity", ["layer", "filter"])
def test_norms_are_those_that_were_asked_for(tmp_path, target, granularity):
    before = NormalizedRegression(sgd).net[0].weight.detach()
    callback = WeightRescaling(target, granularity, layers=["net.0"])
    weight = fit(tmp_path, sgd, callback).net[0].weight.detach()
    rows = (lambda w: w.norm(dim=1)) if granularity == "filter" else (lambda w: w.norm()[None])
    expected = torch.full_like(rows(weight), {"unit": 1.0, "init": 0.0}.get(target, 2.5))
    torch.testing.assert_close(rows(weight), rows(before) if target == "init" else expected)


def test_unfrozen_layers_are_rescaled_from_then_on(tmp_path):
    class Frozen(NormalizedRegression):
        def configure_optimizers(self):
            return self.make(self.net[3:].parameters())

    class Unfreezes(Callback):
        def on_train_epoch_start(self, trainer, pl_module):
            if trainer.current_epoch == 1:
                group = {"params": list(pl_module.net[:3].parameters())}
                trainer.optimizers[0].add_param_group(group)

    before = norm_of(NormalizedRegression(sgd))
    once = fit(tmp_path, sgd, WeightRescaling("unit"), module=Frozen, max_epochs=1)
    assert norm_of(once) == pytest.approx(before)
    later = fit(tmp_path, sgd, WeightRescaling("unit"), Unfreezes(), module=Frozen)
    assert norm_of(later) == pytest.approx(1.0)


@pytest.mark.parametrize("make", [sgd, partial(torch.optim.Adam, lr=0.01, eps=1e-30)])
def test_with_momentum_and_learning_rate_rescaled_nothing_changes(tmp_path, make):
    # The path of a weight does not depend on its norm if the rest follows: what the model computes is the same.
    class Double(NormalizedRegression):
        def __init__(self, make):
            super().__init__(make)
            self.double()
            # Without gradient but for rounding, which Adam would turn into steps of full size.
            self.net[0].bias = None
            for norm in (self.net[1], self.net[4]):
                norm.eps = 1e-40

        def training_step(self, batch, batch_idx):
            return super().training_step([part.double() for part in batch], batch_idx)

    make = partial(make, weight_decay=0.0)
    follow = {"momentum": "rescale", "lr_compensation": True}
    callback = WeightRescaling("unit", every_n_steps=2, **follow)
    ours, theirs = (fit(tmp_path, make, *own, module=Double) for own in ([callback], []))
    x = torch.randn(20, 4, dtype=torch.float64)
    rescaled, plain, at_first = (m.eval().net(x) for m in (ours, theirs, Double(make)))
    assert norm_of(ours) == pytest.approx(1.0)
    assert norm_of(theirs) > 1.2
    torch.testing.assert_close(rescaled, plain, rtol=1e-7, atol=1e-9)
    assert (plain - at_first).abs().max() > 0.1


def test_the_norm_of_weight_decay(tmp_path):
    # ν⁴ = ηĝ²/(2λ(1 − μ)) with the mean of ‖g‖²‖w‖² over the steps until then, by a training without the callback.
    products = []

    class Gradients(Callback):
        def on_before_optimizer_step(self, trainer, pl_module, optimizer):
            self.grad = pl_module.net[0].weight.grad.norm().item()

        def on_train_batch_end(self, trainer, pl_module, *_):
            products.append((self.grad * norm_of(pl_module)) ** 2)

    fit(tmp_path, partial(by_hand, sgd), Gradients(), max_epochs=1)
    expected = (0.05 * sum(products) / len(products) / (2 * DECAY * 0.1)) ** 0.25
    module = fit(
        tmp_path, sgd, WeightRescaling("equilibrium"), schedule=SCHEDULES["steps"], max_epochs=1
    )
    plain = fit(tmp_path, sgd, WeightRescaling("equilibrium"), max_epochs=1)
    assert norm_of(plain) == pytest.approx(expected, rel=1e-5)
    assert norm_of(module) == pytest.approx(expected, rel=0.1), (
        "the rate before any schedule counts"
    )


class Weights(Callback):
    """Writes the weights of every rank, and its norms whenever they were set.

    Args:
        folder: Where they go.
    """

    def __init__(self, folder):
        self.folder, self.norms = folder, []

    def on_train_epoch_end(self, trainer, pl_module):
        self.norms.append(norm_of(pl_module))

    def on_fit_end(self, trainer, pl_module):
        torch.save([self.norms, pl_module.state_dict()], self.folder / f"{trainer.global_rank}.pt")


STRATEGIES = {
    "DDP": lambda: DDPStrategy(start_method="fork", timeout=HANG_TIMEOUT),
    "LocalSGD": lambda: LocalSGDStrategy(period=3, start_method="fork", timeout=HANG_TIMEOUT),
    "GossipPGA": lambda: GossipPGAStrategy(period=3, start_method="fork", timeout=HANG_TIMEOUT),
    "Byzantine": lambda: ByzantineStrategy("median", start_method="fork", timeout=HANG_TIMEOUT),
}


@pytest.mark.ranks
@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.ranks
def test_all_ranks_end_with_the_same_weights(tmp_path, name):
    callbacks = WeightRescaling("unit"), Weights(tmp_path)
    fit(tmp_path, sgd, *callbacks, strategy=STRATEGIES[name](), devices=2)
    (norms, weights), (others, same) = (torch.load(tmp_path / f"{rank}.pt") for rank in (0, 1))
    assert norms == pytest.approx([1.0, 1.0], abs=1e-6)
    assert others == pytest.approx([1.0, 1.0], abs=1e-6)
    assert all(torch.equal(weights[key], same[key]) for key in weights if "running" not in key)


@pytest.mark.filterwarnings("ignore:The dirpath has changed:UserWarning")
@pytest.mark.filterwarnings("ignore:You're resuming from a checkpoint that ended before the epoch")
@pytest.mark.parametrize("interrupted_at", [6, 7, 8, 10])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"target": "unit"},
        {"target": "equilibrium"},
        {"target": "init", "every_n_steps": 3, "granularity": "filter", "layers": ["net.0"]},
        {"every_n_steps": 3, "lr_compensation": True, "momentum": "rescale"},
    ],
    ids=["epochs", "unit", "equilibrium", "filters", "compensation"],
)
def test_resume_everywhere(tmp_path, interrupted_at, settings):
    # 7 steps an epoch.
    def run(folder, resume_from=None):
        keep = ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)
        callback = WeightRescaling(**settings)
        running = trainer(
            folder, max_epochs=3, callbacks=[callback, keep], enable_checkpointing=True
        )
        loader = ResumableDataLoader(batches().dataset, batch_size=8)
        module = NormalizedRegression(sgd, schedule=SCHEDULES["steps"])
        running.fit(module, loader, ckpt_path=resume_from)
        return module, callback.state_dict()

    through, state = run(tmp_path / "through")
    resumed, resumed_state = run(
        tmp_path / "resumed", tmp_path / "through" / f"step={interrupted_at}.ckpt"
    )
    assert_same(resumed, through)
    assert str(resumed_state) == str(state)


class Validated(NormalizedRegression):
    """Validates at the end of every epoch, before Lightning ends it."""

    def validation_step(self, batch, batch_idx):
        loss_of(self.net, batch)

    def val_dataloader(self):
        return batches()


class Saves(Callback):
    """Writes a checkpoint in one hook.

    Args:
        folder: Where it goes.
        hook: Name of the hook.
    """

    def __init__(self, folder, hook):
        setattr(
            self,
            hook,
            lambda trainer, _: trainer.save_checkpoint(folder / f"{trainer.current_epoch}.ckpt"),
        )


@pytest.mark.parametrize("hook", ["on_validation_end", "on_train_epoch_end"])
def test_resume_between_epochs(tmp_path, hook):
    def run(resume_from=None):
        callback = WeightRescaling(every_n_epochs=2)
        running = trainer(
            tmp_path,
            max_epochs=4,
            callbacks=[callback, Saves(tmp_path, hook)],
            num_sanity_val_steps=0,
        )
        loader = ResumableDataLoader(batches().dataset, batch_size=8)
        running.fit(module := Validated(sgd), loader, ckpt_path=resume_from)
        return module, callback.state_dict()

    through, state = run()
    for epoch in (0, 1, 2):
        resumed, resumed_state = run(tmp_path / f"{epoch}.ckpt")
        assert_same(resumed, through)
        assert str(resumed_state) == str(state)


def test_resume_from_before_the_first_batch(tmp_path):
    """No layers were looked for then, which does not mean that there are none."""

    def run(resume_from=None):
        saves = Saves(tmp_path, "on_train_start")
        loader = ResumableDataLoader(batches().dataset, batch_size=8)
        running = trainer(tmp_path, callbacks=[WeightRescaling("unit", every_n_steps=2), saves])
        running.fit(module := NormalizedRegression(sgd), loader, ckpt_path=resume_from)
        return module

    through = run()
    assert_same(run(tmp_path / "0.ckpt"), through)
    assert norm_of(through) == pytest.approx(1, rel=1e-6)


def test_the_last_line_has_the_norms_of_the_start_and_of_the_end(tmp_path, caplog):
    # By default values are logged every 50 steps, here never.
    before = NormalizedRegression(sgd)
    norms = [norm_of(before, name) for name in ("net.0", "net.3")]
    with caplog.at_level("INFO", "lightning.pytorch.utilities.rank_zero"):
        fit(tmp_path, sgd, WeightRescaling("unit"), log_every_n_steps=50)
    begin = (norms[0] * norms[1]) ** 0.5
    assert f"went from {begin:.3g} to 1 and was rescaled 2 times." in caplog.text


class Network(nn.Module):
    """A small residual network in which every way to normalise occurs.

    Args:
        taps: Whether the output of one convolution is used before its normalisation.
    """

    def __init__(self, taps=False):
        super().__init__()
        self.stem, self.stem_norm = nn.Conv2d(1, 8, 3, padding=1), nn.BatchNorm2d(8)
        self.conv, self.norm = nn.Conv2d(8, 8, 3, padding=1, bias=False), nn.BatchNorm2d(8)
        self.tapped, self.tapped_norm = nn.Conv2d(8, 8, 1), nn.BatchNorm2d(8)
        self.active, self.after_active = nn.Conv2d(8, 8, 1), nn.BatchNorm2d(8)
        self.grouped, self.group_norm = nn.Conv2d(8, 8, 1), nn.GroupNorm(2, 8)
        self.up, self.up_norm = (
            nn.ConvTranspose2d(8, 8, 2, 2),
            nn.InstanceNorm2d(8, track_running_stats=True),
        )
        self.tied, self.tied_norms = (
            nn.Linear(8, 8),
            nn.ModuleList([nn.LayerNorm(8), nn.LayerNorm(8)]),
        )
        self.again = nn.Linear(8, 8)
        self.again.weight = self.tied.weight
        self.head, self.taps = nn.Linear(8, 4), taps
        # As in residual networks: what comes before it is invisible in the output at first.
        nn.init.zeros_(self.norm.weight)

    def forward(self, x):
        x = self.stem_norm(self.stem(x)).relu()
        x = x + self.norm(self.conv(x))
        y = self.tapped(x)
        x = (self.tapped_norm(y) + (0.1 * y if self.taps else 0)).relu()
        x = self.after_active(self.active(x).relu())
        x = self.up_norm(self.up(self.group_norm(self.grouped(x))))
        x = x.mean(dim=(2, 3))
        x = self.tied_norms[0](self.tied(x)).relu()
        return self.head(self.tied_norms[1](self.again(x)))


NORMALIZED = ["net.stem", "net.conv", "net.tapped", "net.grouped", "net.up", "net.tied"]


class Images(Regression):
    """Trains the network on noise."""

    def __init__(self, make, taps=False, wrap=lambda net: net):
        super().__init__(make)
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.net = wrap(Network(taps))

    def training_step(self, batch, batch_idx):
        generator = torch.Generator().manual_seed(batch_idx)
        images = torch.randn(8, 1, 6, 6, generator=generator)
        return nn.functional.cross_entropy(self.net(images), torch.arange(8) % 4)


def layers_of(callback):
    return [layer["names"][0] for layer in callback.state_dict()["layers"]]


def test_layers_are_found_and_tied_weights_are_one(tmp_path):
    callback = WeightRescaling(3.0)
    module = fit(tmp_path, sgd, callback, module=Images)
    assert layers_of(callback) == NORMALIZED
    assert callback.state_dict()["layers"][-1]["names"] == ["net.tied", "net.again"]
    for name in NORMALIZED:
        assert norm_of(module, name) == pytest.approx(3.0, rel=1e-6)


def test_a_layer_whose_output_is_used_elsewhere_is_left_out(tmp_path):
    callback = WeightRescaling()
    with pytest.warns(UserWarning, match=r"skips net\.tapped: the weight is not scale-invariant"):
        fit(tmp_path, sgd, callback, module=partial(Images, taps=True))
    assert layers_of(callback) == [name for name in NORMALIZED if name != "net.tapped"]


def test_compiled_layers_keep_their_names(tmp_path):
    compiled = partial(Images, wrap=partial(torch.compile, backend="eager"))
    callback = WeightRescaling(every_n_steps=3)
    ours = fit(tmp_path, sgd, callback, module=compiled)
    assert layers_of(callback) == NORMALIZED
    assert_same(ours, fit(tmp_path, sgd, WeightRescaling(every_n_steps=3), module=Images))


def test_patterns_choose_layers(tmp_path):
    callback = WeightRescaling(layers=["net.t*", "*.stem"])
    fit(tmp_path, sgd, callback, module=Images)
    assert layers_of(callback) == ["net.stem", "net.tapped", "net.tied"]


def test_filters_that_are_normalised_together_have_no_norm_of_their_own(tmp_path):
    with pytest.raises(ValueError, match=r"as those of net\.grouped, net\.up, net\.tied, got"):
        fit(tmp_path, sgd, WeightRescaling(granularity="filter"), module=Images)


class Outputs(Callback):
    """Compares what the model computes before and after norms are set; to be built around the callback."""

    def __init__(self, callback):
        self.changes, self.rescale = [], callback._rescale
        callback._rescale = self.compare

    def compare(self, optimizers):
        before = self.compute()
        self.rescale(optimizers)
        self.changes.append(((self.compute() - before).norm() / before.norm()).item())

    @torch.no_grad()
    def compute(self):
        net = copy.deepcopy(self.module.net).eval()
        return net(torch.randn(16, 1, 6, 6, generator=torch.Generator().manual_seed(9)))

    def on_train_start(self, trainer, pl_module):
        self.module = pl_module


@pytest.mark.parametrize("target", ["unit", 10.0])
def test_what_the_model_computes_stays(tmp_path, target):
    callback = WeightRescaling(target, layers=["net.stem", "net.conv", "net.tapped", "net.up"])
    outputs = Outputs(callback)
    fit(tmp_path, partial(sgd, lr=0.01), callback, outputs, module=Images, max_epochs=4)
    assert len(outputs.changes) == 4
    assert max(outputs.changes) < 1e-4


def test_without_its_statistics_the_model_computes_something_else(tmp_path, monkeypatch):
    place = "lightning_sgd.callbacks.weight_rescaling.rescaled_optimizer.scale_with_weights_"
    monkeypatch.setattr(place, lambda *_: None)
    callback = WeightRescaling("unit", layers=["net.stem", "net.conv", "net.tapped", "net.up"])
    outputs = Outputs(callback)
    fit(tmp_path, partial(sgd, lr=0.01), callback, outputs, module=Images, max_epochs=1)
    assert outputs.changes[0] > 0.1


class Rates(Callback):
    """Keeps what is logged."""

    def __init__(self):
        self.rates = []

    def on_train_batch_end(self, trainer, *_):
        self.rates.append(float(trainer.callback_metrics["weight_rescaling/effective_lr"]))


def test_the_effective_rate_follows_the_schedule_where_norms_are_set(tmp_path):
    rates = Rates()
    callback = WeightRescaling(2.0, every_n_steps=1)
    fit(tmp_path, sgd, callback, rates, schedule=SCHEDULES["steps"], log_every_n_steps=1)
    expected = [0.05 * 0.5 ** (step // 3) / 4 for step in range(1, 2 * NUM_BATCHES + 1)]
    assert rates.rates == pytest.approx(expected, rel=1e-5)


def test_the_effective_rate_grows_by_itself_with_weight_decay(tmp_path):
    # From norms above the balance, where a training with decay spends most of its time after the first phase.
    class Long(NormalizedRegression):
        def __init__(self, make):
            super().__init__(make)
            for layer in (self.net[0], self.net[3]):
                layer.weight.data.mul_(10)

    rates = Rates()
    fit(tmp_path, sgd, WeightRescaling(None), rates, module=Long, log_every_n_steps=1, max_epochs=3)
    assert all(after > before for before, after in zip(rates.rates, rates.rates[1:], strict=False))
    assert rates.rates[-1] > 1.2 * rates.rates[0]


def test_outputs_that_come_close_to_eps_are_named(tmp_path):
    with pytest.warns(
        UserWarning, match=r"outputs of net\.0, net.3 are so small at this norm that `eps`"
    ):
        fit(tmp_path, sgd, WeightRescaling(1e-3))


@pytest.mark.parametrize(
    ("settings", "offers_filter"),
    [
        ({"layers": ["net.0"]}, True),
        ({"layers": ["net.3"]}, False),  # layer norm
        ({}, False),
        ({"layers": ["net.0"], "granularity": "filter"}, False),
        ({"layers": ["net.0"], "lr_compensation": True}, False),
    ],
)
def test_the_eps_warning_offers_only_remedies_that_apply(tmp_path, settings, offers_filter):
    with pytest.warns(UserWarning, match="`eps`") as caught:
        fit(tmp_path, sgd, WeightRescaling(1e-3, **settings), max_epochs=1)
    assert any("'filter'" in str(each.message) for each in caught) == offers_filter


def test_a_network_without_normalisation_is_named(tmp_path):
    with pytest.warns(NoEffectWarning, match="no layer is directly followed by a normalisation"):
        fit(tmp_path, sgd, WeightRescaling(), module=Regression)
    with pytest.warns(
        NoEffectWarning, match=r"no layer that matches head\.\* is directly followed"
    ):
        fit(tmp_path, sgd, WeightRescaling(layers=["head.*"]))


REFUSED = {
    "TRSGD": (partial(TRSGD, lr=0.1), {}, "to keep no weights of earlier steps, got TRSGD"),
    "MLBFGS": (partial(MLBFGS, lr=0.1), {}, "to keep no weights of earlier steps, got MLBFGS"),
    "momentum": (OPTIMIZERS["RMSprop"], {"momentum": "reset"}, "`momentum` to be 'keep' with RMS"),
    "rate": (OPTIMIZERS["MaSS"], {"lr_compensation": True}, "`lr_compensation` to be False with M"),
    "equilibrium": (OPTIMIZERS["AdamW"], {"target": "equilibrium"}, "'equilibrium' with AdamW"),
    "no decay": (partial(sgd, weight_decay=0.0), {"target": "equilibrium"}, "above 0 in the optim"),
    "decay": (
        sgd,
        {"weight_decay": "refuse"},
        "`weight_decay` to be 0 for rescaled layers, got 0.1",
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_does_not_go_together_is_refused(tmp_path, name):
    make, settings, message = REFUSED[name]
    with pytest.raises(ValueError, match=message):
        fit(tmp_path, make, WeightRescaling(**settings))


@pytest.mark.ranks
def test_slices_of_weights_are_refused(tmp_path):
    strategy = ShardedStepStrategy(start_method="fork", timeout=HANG_TIMEOUT)
    with pytest.raises(Exception, match="WeightRescaling"):  # from another process
        fit(tmp_path, sgd, WeightRescaling(), strategy=strategy, devices=2)


@pytest.mark.ranks
def test_anchors_of_other_plugins_are_refused(tmp_path):
    with pytest.raises(ValueError, match="got TrajectoryRegularization"):
        fit(tmp_path, sgd, WeightRescaling(), TrajectoryRegularization())
    fit(tmp_path, sgd, WeightRescaling(None), TrajectoryRegularization())  # changes nothing
    strategy = OverlapLocalSGDStrategy(start_method="fork")
    with pytest.raises(Exception, match="got OverlapLocalSGDStrategy"):  # from another process
        fit(tmp_path, sgd, WeightRescaling(), strategy=strategy)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"target": 0.0}, r"`target` to be a number above 0, got 0\.0"),
        ({"target": "one"}, "`target` to be one of auto, unit, init, equilibrium, None, got 'one'"),
        ({"every_n_steps": 0}, "`every_n_steps` to be at least 1, got 0"),
        ({"every_n_steps": 1, "every_n_epochs": 1}, "`every_n_epochs` to be unset"),
        ({"layers": "net"}, "`layers` to be a list of patterns, got 'net'"),
        ({"granularity": "filter", "lr_compensation": True}, "'layer' with `lr_compensation`"),
    ],
)
def test_bad_settings_are_refused_in_one_sentence(settings, message):
    with pytest.raises(ValueError, match=message):
        WeightRescaling(**settings)


def test_filters_on_another_axis_than_the_channels_are_rejected(tmp_path):
    module = Regression(sgd)
    module.net = nn.Sequential(
        nn.Unflatten(1, (2, 2)), nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Flatten(), nn.Linear(4, 1)
    )
    with pytest.raises(ValueError, match=r"`granularity` to be 'layer' .* net\.1"):
        trainer(tmp_path, callbacks=[WeightRescaling(granularity="filter")]).fit(module, batches())


class FeatureLoss(NormalizedRegression):
    """Has a loss on the features before the normalisation, as in metric learning."""

    def training_step(self, batch, batch_idx):
        return loss_of(self.net, batch) + self.net[0](batch[0]).square().mean()


class MaskedFeatures(NormalizedRegression):
    """Also outputs these features, with a mask."""

    def forward(self, x):
        return self.net[0](x).index_fill(1, torch.tensor(0), -torch.inf)

    def training_step(self, batch, batch_idx):
        self(batch[0])
        return loss_of(self.net, batch)


@pytest.mark.parametrize("module", [FeatureLoss, MaskedFeatures])
def test_a_layer_whose_scale_reaches_the_loss_or_a_masked_output_is_skipped(tmp_path, module):
    with pytest.warns(UserWarning, match=r"skips net\.0:"):
        trained = fit(tmp_path, partial(sgd, lr=0.0), WeightRescaling(), module=module)
    assert norm_of(trained) == norm_of(module(sgd))


@pytest.mark.parametrize("average", [WeightAveraging, partial(TailAveraging, batch_norm="average")])
def test_averaging_different_norms_warns(tmp_path, average):
    with pytest.warns(UserWarning, match="averages weights of different norms"):
        fit(tmp_path, sgd, WeightRescaling(), average(), max_steps=2)
    fit(tmp_path, sgd, WeightRescaling(every_n_steps=1), average(), max_steps=2)


@pytest.mark.parametrize("granularity", ["layer", "filter"])
def test_a_layer_with_an_l2_penalty_is_rescaled(tmp_path, granularity):
    class Penalized(NormalizedRegression):
        def training_step(self, batch, batch_idx):
            return loss_of(self.net, batch) + sum(p.square().sum() for p in self.parameters())

    callback = WeightRescaling(3.0, granularity=granularity, layers=["net.0"])
    layer = fit(tmp_path, partial(sgd, lr=0.0), callback, module=Penalized).net[0]
    norms = layer.weight.norm(dim=1 if granularity == "filter" else None)
    torch.testing.assert_close(norms, torch.full_like(norms, 3.0))
    assert not layer._forward_hooks
    assert not layer._forward_pre_hooks
