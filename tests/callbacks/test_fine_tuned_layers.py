"""The callbacks that read weights, on LoRA adapters, Hugging Face layers and layers that are frozen mid-run."""

from __future__ import annotations

import logging

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from support.pretrained import CausalLM, tiny_gpt2
from support.training import Regression, batches, trainer
from torch import nn

from lightning_sgd import RankMonitor, TeacherAlignmentMonitor, WeightRescaling
from lightning_sgd._run.finding import full_text
from lightning_sgd.callbacks.rank_monitor.adapters import AdapterRank, judge_adapters
from lightning_sgd.functional.spectra.weight_matrices import LoRAUpdate, WeightMatrix

pytestmark = pytest.mark.filterwarnings(
    "ignore:The dirpath has changed", "ignore:Checkpoint directory"
)


def rank_monitor(**settings):
    return RankMonitor(every_n_steps=1, max_overhead=None, save_figure=False, **settings)


def effective_rank(matrix, rank=None):
    sigma = torch.linalg.svdvals(matrix.detach().double())[:rank]
    return float(torch.special.entr(sigma / sigma.sum()).sum().exp())


class Normalized(Regression):
    def __init__(self, linear=nn.Linear):
        super().__init__(lambda params: torch.optim.SGD(params, lr=0.05))
        torch.manual_seed(0)
        first = linear(4, 8), nn.BatchNorm1d(8), nn.Tanh()
        self.net = nn.Sequential(*first, linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1))


class TrainsFirstLayer(Callback):
    """Unfreezes the first layer for one epoch, and fails if anything writes to it in the others."""

    def __init__(self, epoch):
        self.epoch = epoch

    def setup(self, trainer, pl_module, stage):
        pl_module.net[0].requires_grad_(False)

    def on_train_epoch_start(self, trainer, pl_module):
        pl_module.net[0].requires_grad_(trainer.current_epoch == self.epoch)
        self.before = pl_module.net[0].weight.detach().clone()

    def on_train_epoch_end(self, trainer, pl_module):
        weight = pl_module.net[0].weight
        assert torch.equal(weight, self.before) != weight.requires_grad


@pytest.mark.parametrize("rank", [1, 4, 24])
@pytest.mark.usefixtures("verbose")
def test_adapters_are_measured_from_their_factors(tmp_path, caplog, monkeypatch, rank):
    for kind in (WeightMatrix, LoRAUpdate):  # neither frozen weights nor dense updates are read
        monkeypatch.delattr(kind, "read")

    class StartsAtZero(Callback):
        def on_train_start(self, trainer, pl_module):
            assert set(map(float, trainer.callback_metrics.values())) == {0.0}

    module, monitor = CausalLM(tiny_gpt2(rank)), rank_monitor()
    run = trainer(tmp_path, callbacks=[monitor, StartsAtZero()], max_steps=3)
    with caplog.at_level(logging.INFO):
        run.fit(module)
    layers = [block.attn.c_attn for block in module.model.transformer.h]
    used = [effective_rank(layer.get_delta_weight("default"), rank) for layer in layers]
    available, logged = min(rank, 16), run.callback_metrics
    assert logged["rank/effective_rank"] == pytest.approx(sum(used) / 2, rel=1e-4)
    assert logged["rank/rank_utilization"] == pytest.approx(sum(used) / 2 / available, rel=1e-4)
    assert f"h.0 {used[0]:.1f}/{available}, h.1 {used[1]:.1f}/{available}" in caplog.text


def test_the_heat_map_is_readable_with_long_names_and_ends_with_the_run(tmp_path):
    monitor = rank_monitor(include_frozen=True)
    trainer(tmp_path, callbacks=[monitor], max_steps=3).fit(CausalLM())
    figure = monitor.plot()
    figure.draw_without_rendering()
    axes = figure.axes[0]
    assert axes.get_position().width * figure.get_figwidth() > 3.5  # inches
    assert axes.get_xlim() == (0, 3)
    assert len({label.get_text() for label in axes.get_yticklabels()}) == 2 + 9


@pytest.mark.parametrize(
    ("used", "severity", "code", "expected"),
    [
        ([0.0, 4.0], "warning", "untrained_adapters", "1 of 2 are still zero."),
        ([torch.nan, 4.0], "warning", "diverged", "1 of 2 LoRA updates are not finite"),
        ([7.9] * 8 + [7.0], "info", "adapter_rank", "from a8 7.0/8 to a7 7.9/8."),
        ([7.9], "info", "adapter_rank", "This is no evidence that a larger r"),
    ],
)
def test_advice_follows_the_finding(used, severity, code, expected):
    finding = judge_adapters([AdapterRank(f"a{index}", x, 8) for index, x in enumerate(used)])
    assert (finding.severity, finding.code) == (severity, code)
    assert expected in full_text([finding])


def test_a_matrix_is_read_only_while_it_is_trained(tmp_path, monkeypatch):
    module, monitor = Normalized(), rank_monitor(min_side=4)
    run = trainer(tmp_path, callbacks=[monitor, TrainsFirstLayer(1)], max_epochs=3)
    steps = []

    def read(matrix):
        if matrix.name == "net.0.weight":
            steps.append(run.global_step)
        return matrix.read()

    monkeypatch.setattr(WeightMatrix, "read_compact", read)
    run.fit(module, batches())
    assert steps == list(range(8, 16))  # its epoch, and once after it
    expected = sum(effective_rank(module.net[index].weight) for index in (0, 3)) / 2
    assert run.callback_metrics["rank/effective_rank"] == pytest.approx(expected, rel=1e-5)


@pytest.mark.core
@pytest.mark.filterwarnings("ignore:The loaded checkpoint was produced with Lightning")
def test_a_history_of_factors_and_frozen_matrices_is_continued(root, tmp_path):
    path = root / "tests/checkpoints/RankMonitor/lora_factors.ckpt"
    (old,) = torch.load(path, weights_only=True)["callbacks"].values()
    monitor = rank_monitor()
    run = trainer(tmp_path, callbacks=[monitor], limit_train_batches=2)
    run.fit(CausalLM(tiny_gpt2(8), torch.optim.SGD), ckpt_path=path)
    new = monitor.state_dict()
    assert new["times"] == [0, 1, 2, 3, 4]
    assert new["names"][:-2] == old["names"]
    assert torch.equal(torch.stack(new["history"])[:3, :, :-2], torch.stack(old["history"]))
    assert run.callback_metrics["rank/rank_utilization"] > 0


def test_measuring_only_frozen_matrices_warns(tmp_path):
    callbacks = [rank_monitor(include=["net.0.*"], min_side=4), TrainsFirstLayer(None)]
    with pytest.warns(UserWarning, match="All matrices that RankMonitor measures are frozen"):
        trainer(tmp_path, callbacks=callbacks, max_steps=1).fit(Normalized(), batches())


@pytest.mark.parametrize("epoch", [0, 1, 2])
def test_freezing_and_unfreezing_resume_exactly(tmp_path, epoch):
    def fit(ckpt_path=None):
        module, monitor = Normalized(), rank_monitor(min_side=4, log_bound=True)
        saver = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
        callbacks = [WeightRescaling(2.0), monitor, TrainsFirstLayer(epoch), saver]
        run = trainer(tmp_path, callbacks=callbacks, max_epochs=3, enable_checkpointing=True)
        run.fit(module, batches(), ckpt_path=ckpt_path)
        assert module.net[0].weight.norm().item() == pytest.approx(2.0)
        return module.state_dict(), monitor.history.tables

    torch.testing.assert_close(fit(), fit(tmp_path / "epoch=1.ckpt"), rtol=0, atol=0)


@pytest.mark.filterwarnings("ignore:Found 1 module")
def test_frozen_batch_statistics_are_not_rescaled(tmp_path):
    module = Normalized()
    module.net[1].eval().requires_grad_(False)
    trainer(tmp_path, callbacks=[WeightRescaling()]).fit(module, batches())
    assert torch.equal(module.net[1].running_var, torch.ones(8))


@pytest.mark.parametrize("teacher", [None, "net.0.weight"])
def test_conv1d_is_treated_like_the_equivalent_linear_layer(tmp_path, teacher):
    from transformers.pytorch_utils import Conv1D

    def conv1d(num_inputs, num_outputs):
        linear = nn.Linear(num_inputs, num_outputs)
        with torch.random.fork_rng(devices=[]):
            layer = Conv1D(num_outputs, num_inputs)
        layer.load_state_dict({"weight": linear.weight.T, "bias": linear.bias})
        return layer

    def metrics(linear):
        callbacks = [
            WeightRescaling(),
            rank_monitor(min_side=4, log_bound=True),
            TeacherAlignmentMonitor(teacher=teacher, max_overhead=None, save_figure=False),
        ]
        run = trainer(tmp_path, callbacks=callbacks, log_every_n_steps=1)
        run.fit(Normalized(linear), batches())
        return run.callback_metrics

    torch.testing.assert_close(metrics(conv1d), metrics(nn.Linear), rtol=1e-3, atol=1e-5)
