"""Whatever is frozen, at any time, stays unchanged under every optimizer, callback and strategy of the catalogue."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import Callback
from support.callback_training import Classifier, digits
from support.settings import SETTINGS
from support.strategy_training import FORK, Run, flat, loader, sgd
from support.training import NormalizedRegression, batches, loss_of, network, trainer

import lightning_sgd
from lightning_sgd.catalogue import plugins

pytestmark = pytest.mark.filterwarnings(r"ignore:Found \d+ module")


def each(kind):
    return pytest.mark.parametrize("name", [plugin.name for plugin in plugins(kind)])


def build(name, *args, **settings):
    return getattr(lightning_sgd, name)(*args, **SETTINGS[name] | settings)


@each("optimizer")
@pytest.mark.parametrize(("at", "gradient"), [(0, None), (7, None), (7, "zero"), (7, "stale")])
def test_optimizers(name, at, gradient, recwarn):
    net = network()
    optimizer = build(name, net.parameters(), weight_decay=0.1)
    for step, batch in enumerate([*batches()] * 2):
        if step == at:
            net[0].requires_grad_(False)
            frozen, trained = flat(net[0]), flat(net[2])
        cleared = net[2] if gradient == "stale" and step >= at else net
        cleared.zero_grad(set_to_none=gradient != "zero")
        loss_of(net, batch).backward()
        optimizer.step()
    assert torch.equal(flat(net[0]), frozen)
    assert not torch.equal(flat(net[2]), trained)
    assert any("Discarded" in str(w.message) for w in recwarn) == (gradient == "stale")


class Freezer(Callback):
    """Freezes ``layers[step]`` before that step, and checks them in training, in evaluation and in a checkpoint.

    Args:
        layers: Names of submodules by step.
        statistics_only: Only switch them to eval mode.
    """

    def __init__(self, layers, statistics_only=False):
        self.layers, self.statistics_only, self.expected = layers, statistics_only, {}

    def on_train_batch_start(self, trainer, pl_module, *_):
        for name in self.layers.get(trainer.global_step, ()):
            layer = pl_module.get_submodule(name).eval().requires_grad_(self.statistics_only)
            for key, x in (*layer.named_parameters(name), *layer.named_buffers(name)):
                if x.is_floating_point() and not x.requires_grad:
                    # Where replicas differ, the model is their mean.
                    self.expected[key] = trainer.strategy.reduce(x.clone(), reduce_op="mean")

    def check(self, state):
        for key in self.expected.keys() & state.keys():
            assert torch.equal(state[key], self.expected[key]), key

    def on_train_batch_end(self, trainer, pl_module, *_):
        self.check(dict(pl_module.named_parameters()))

    def on_validation_batch_end(self, trainer, pl_module, *_):
        self.check(pl_module.state_dict())

    def on_train_end(self, trainer, pl_module):
        file = f"{trainer.default_root_dir}/weights.ckpt"
        trainer.save_checkpoint(file, weights_only=True)
        self.check(torch.load(file)["state_dict"])

    def on_fit_end(self, trainer, pl_module):
        assert any(key.endswith("running_var") for key in self.expected)
        self.check(pl_module.state_dict())


@each("callback")
@pytest.mark.parametrize(
    ("at", "statistics_only"), [(0, False), (4, False), (4, True)], ids=["start", "later", "eval"]
)
@pytest.mark.filterwarnings("ignore::lightning_sgd.NoEffectWarning")
def test_callbacks(tmp_path, name, at, statistics_only):
    callbacks = [Freezer({at: ["net.1", "net.2"]}, statistics_only), build(name)]
    settings = {"max_epochs": 1, "limit_val_batches": 1, "num_sanity_val_steps": 0}
    trainer(tmp_path, callbacks=callbacks, **settings).fit(Classifier(), datamodule=digits())


class KeepsGradients(NormalizedRegression):
    """Leaves gradients of zero on frozen parameters, which torch's optimizers would step."""

    def optimizer_zero_grad(self, epoch, batch_idx, optimizer):
        optimizer.zero_grad(set_to_none=False)

    def validation_step(self, batch, batch_idx):
        return loss_of(self.net, batch)


@each("strategy")
@pytest.mark.ranks
def test_strategies(tmp_path, name):
    callbacks = [Freezer({0: ["net.3"], 4: ["net.0", "net.1"]}), build("TailAveraging")]
    Run(tmp_path, build(name, **FORK), KeepsGradients(sgd), val=loader(2), callbacks=callbacks)


def test_trajectory_regularization_does_not_pull_a_stale_gradient(tmp_path):
    callbacks = [Freezer({4: ["net.0", "net.1"]}), build("TrajectoryRegularization")]
    trainer(tmp_path, callbacks=callbacks).fit(KeepsGradients(sgd), batches(), batches())


@each("optimizer")
@pytest.mark.parametrize("at", [0, 3])
@pytest.mark.parametrize("in_place", [False, True])
def test_optimizers_apply_assigned_gradients(name, at, in_place):
    if name == "MLBFGS":
        pytest.skip("its blocks hold only parameters with `requires_grad=True`")
    net, master = network(), network()
    optimizers = [build(name, model.parameters()) for model in (net, master)]
    for step, batch in enumerate(batches()):
        master.requires_grad_(step < at)
        net.zero_grad()
        loss_of(net, batch).backward()
        for source, param in zip(net.parameters(), master.parameters(), strict=True):
            param.grad = param.grad.copy_(source.grad) if in_place and step else source.grad.clone()
        for optimizer in optimizers:
            optimizer.step()
    assert torch.equal(flat(master), flat(net))


class FrozenForTheStep(NormalizedRegression):
    """Freezes a layer between backward and step, like a discriminator while the generator's loss is computed."""

    def on_train_batch_start(self, batch, batch_idx):
        self.net[0].requires_grad_(True)

    def backward(self, loss):
        loss.backward()
        self.net[0].requires_grad_(False)


@pytest.mark.parametrize("name", ["LocalSGDStrategy", "TrajectoryRegularization"])
def test_a_fresh_gradient_is_applied(tmp_path, name):
    modules = FrozenForTheStep(sgd), NormalizedRegression(sgd)
    for module in modules:
        plugin = {"strategy" if "Strategy" in name else "callbacks": build(name)}
        trainer(tmp_path, **plugin).fit(module, batches())
    assert torch.equal(*map(flat, modules))


@pytest.mark.parametrize("name", ["ByzantineStrategy", "StochasticSignStrategy"])
def test_a_layer_that_is_frozen_between_micro_batches_finishes_that_step(tmp_path, name):
    class Module(KeepsGradients):
        def on_train_batch_start(self, batch, batch_idx):
            self.net[0].requires_grad_((self.current_epoch, batch_idx) <= (1, 0))

        def on_train_epoch_end(self):
            points.append(flat(self.net[0]))

    points, strategy = [], build(name, workers="micro_batch")
    running = trainer(tmp_path, strategy=strategy, accumulate_grad_batches=7, max_epochs=3)
    running.fit(Module(sgd), batches(), batches())
    assert torch.equal(points[1], points[2])
