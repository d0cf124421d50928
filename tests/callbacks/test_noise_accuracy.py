"""The default noise monitors against brute force, and what they hold in memory."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import LightningModule
from support import noise_judge
from support.markers import in_full_matrix
from support.recorded_steps import Regression, noise, stream, tail, trainer
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn.functional import cross_entropy, normalize
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import CriticalBatchSizeMonitor, TailIndexMonitor
from lightning_sgd.functional.noise.noise_scale import GradientNoise, NoiseScale, pooled_scale


class Model(LightningModule):
    def __init__(self, net, loss, **optimizer):
        super().__init__()
        self.net, self.loss, self.optimizer = net, loss, {"lr": 0.0} | optimizer

    def training_step(self, batch):
        return self.loss(self.net, *batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), **self.optimizer)


def classify(net, inputs, labels):
    return cross_entropy(net(inputs), labels)


def contrast(net, inputs, labels):
    first, second = (normalize(net(each)) for each in inputs.unbind(1))
    return cross_entropy(first @ second.T / 0.1, torch.arange(len(inputs)))


def bag(sparse=False, rows=1000):
    net = nn.Sequential(nn.EmbeddingBag(rows, 16, mode="sum", sparse=sparse), nn.Linear(16, 2))
    nn.init.normal_(net[0].weight, std=0.02)
    nn.init.zeros_(net[1].bias)
    return net, classify, (torch.randint(rows, (2048, 32)), (torch.rand(2048) < 0.25).long())


def towers():
    views = torch.randn(2048, 1, 12) + 0.7 * torch.randn(2048, 2, 12)
    return nn.Linear(12, 12), contrast, (views, torch.zeros(2048))


def brute_force(model, data, size):
    def gradient():
        loss = model.training_step(data[torch.randint(len(data), (size,))])
        return torch.cat(
            [x.to_dense().flatten() for x in torch.autograd.grad(loss, model.parameters())]
        )

    rows = torch.stack([gradient() for _ in range(400)])
    variance = rows.var(0).sum()
    return float(size * variance / (rows.mean(0).square().sum() - variance / len(rows)))


@pytest.mark.parametrize(
    ("momentum", "accumulate"), [(0.9, 1), (0.0, 1), (0.0, 2)], ids=["steps", "passes", "micro"]
)
@pytest.mark.parametrize("make", [bag, lambda: bag(True), towers], ids=["bag", "sparse", "towers"])
@pytest.mark.core
@pytest.mark.matrix
def test_embeddings_and_coupled_losses_count_in_full(make, momentum, accumulate):
    torch.manual_seed(0)
    net, loss, tensors = make()
    model, data = Model(net, loss, momentum=momentum), TensorDataset(*tensors)
    monitor = noise(every_n_steps=30, num_coordinates=4096)
    run = trainer(monitor, steps=90, accumulate_grad_batches=accumulate)
    run.fit(model, DataLoader(data, 32, shuffle=True))
    assert monitor.noise_scale.value == pytest.approx(brute_force(model, data, 32), rel=0.3)


def test_batches_of_one_epoch_are_corrected_for_sharing_no_sample():
    """Without the correction, the noise scale of 43 in 64 samples comes out as 1 / (1/43 − 1/64) = 130."""
    rows = torch.randn(64, 400, generator=torch.Generator().manual_seed(0))
    rows = rows - rows.mean(0) + 43**-0.5
    model = Model(nn.Linear(400, 1, bias=False), lambda net, x: net(x).mean())
    run = trainer(monitor := noise(), steps=80, accumulate_grad_batches=4)
    run.fit(model, DataLoader(TensorDataset(rows), 4, shuffle=True))
    assert monitor.noise_scale.value == pytest.approx(43, rel=0.1)


def test_the_interval_covers_the_spread_between_points():
    """With exact points and a constant trace, it is the inverse of the interval of the mean ‖G‖²."""
    squares = torch.tensor([1.0, 3.0, 2.0, 6.0, 2.0, 4.0])
    scale = pooled_scale([GradientNoise(30.0, float(x), 0, 0, 0, 15) for x in squares])
    error = 2 * (5 / 4) ** 0.5 * float(squares.std()) / 6**0.5
    assert (scale.low, scale.high) == pytest.approx((30 / (3 + error), 30 / (3 - error)))


@pytest.mark.parametrize("seed", [0, in_full_matrix(5)])
def test_generated_programs(seed):
    verdicts = noise_judge.judge(seed, max_overhead=None, every_n_steps=20)
    assert [each.outcome for each in verdicts] == [noise_judge.RIGHT] * 2, verdicts


def test_dead_units_under_a_penalty_give_no_heavy_tails():
    """Half of this program's coordinates only drift; with them the index is 1.0 instead of 1.9."""
    _, verdict = noise_judge.judge(1000007, max_overhead=None, every_n_steps=100)
    assert verdict.outcome == noise_judge.RIGHT, verdict


def test_the_judge_notices_a_wrong_interval(monkeypatch):
    monkeypatch.setattr(noise_judge, "NUM_STEPS", 30)
    monkeypatch.setattr(noise_judge, "NUM_POINTS", 1)
    monkeypatch.setattr(CriticalBatchSizeMonitor, "noise_scale", NoiseScale(900.0, 800.0, 1000.0))
    assert noise_judge.judge(0)[0].outcome == noise_judge.WRONG


class Allocations(TorchDispatchMode):
    """Note the dense storages that operations create."""

    def __init__(self):
        super().__init__()
        self.sizes = {}

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        out = func(*args, **(kwargs or {}))
        is_new = not (func.is_view or func._schema.is_mutable)
        if is_new and isinstance(out, torch.Tensor) and not out.is_sparse:
            self.sizes[StorageWeakRef(out.untyped_storage())] = out.untyped_storage().nbytes()
        return out


@pytest.mark.parametrize(
    ("kind", "settings", "accumulate"),
    [
        (TailIndexMonitor, {}, 1),
        (TailIndexMonitor, {"num_batches": 4, "num_coordinates": 4096}, 1),
        (CriticalBatchSizeMonitor, {"num_coordinates": 4096}, 1),
        (CriticalBatchSizeMonitor, {}, 2),
    ],
    ids=["tail index", "tail index, passes", "noise scale, passes", "noise scale"],
)
def test_nothing_of_the_size_of_a_sparse_table_is_allocated(kind, settings, accumulate):
    net, loss, tensors = bag(sparse=True, rows=300_000)
    monitor = kind(save_figure=False, **settings)
    run = trainer(monitor, steps=4, accumulate_grad_batches=accumulate)
    with Allocations() as allocations:
        run.fit(Model(net, loss), DataLoader(TensorDataset(*tensors), 8))
    assert monitor.times[-1] == 4
    assert max(allocations.sizes.values()) < net[0].weight.nbytes / 16


@pytest.mark.parametrize("settings", [{}, {"num_batches": 16, "num_coordinates": 999}])
def test_sparse_gradients_give_the_tail_index_of_dense_ones(settings):
    found = []
    for sparse in (False, True):
        torch.manual_seed(0)
        # Integer gradients, whose sums do not depend on their order.
        data = TensorDataset(torch.randint(200, (256, 32)), torch.randint(-99, 99, (256, 32, 16)))
        model = Model(nn.Embedding(200, 16, sparse=sparse), lambda net, x, y: (net(x) * y).sum())
        trainer(monitor := tail(**settings), steps=20).fit(model, DataLoader(data, 8))
        found.append([monitor.values, [each.recent for each in monitor.gradient_norms.values()]])
    torch.testing.assert_close(*found, rtol=1e-5, atol=0, equal_nan=True)


def test_checkpointed_activations_are_not_kept():
    def kept(*callbacks):
        def loss(net, inputs):
            with Allocations() as allocations:
                out = checkpoint(
                    lambda x: sum(each(x) for each in net), inputs, use_reentrant=False
                )
            sizes.append(sum(n for ref, n in allocations.sizes.items() if not ref.expired()))
            return out.square().mean()

        adapters = (nn.Sequential(nn.Linear(64, 2), nn.Linear(2, 64)) for _ in range(3))
        model, sizes = Model(nn.ModuleList(adapters), loss, momentum=0.9), []
        trainer(*callbacks, steps=4).fit(
            model, DataLoader(TensorDataset(torch.randn(32, 9, 64)), 8)
        )
        return max(sizes)

    assert kept(noise(), tail()) == kept()


@pytest.mark.parametrize("make", [noise, tail])
def test_costly_recording_skips_steps_to_fit_the_budget(make, monkeypatch):
    """On the monitor's clock a step takes 1 s, and recording it 0.1 s."""
    monitor, now = make(max_overhead=0.02), [0.0]
    kind = type(monitor.recorder)

    class Slow(Regression):
        def training_step(self, batch):
            now[0] += 1.0
            return self.loss(batch)

    def end_batch(recorder, trainer, original=kind.end_batch):
        before = recorder.num_recorded
        original(recorder, trainer)
        now[0] += 0.1 * (recorder.num_recorded - before)

    monkeypatch.setattr(kind, "end_batch", end_batch)
    monkeypatch.setattr("time.perf_counter", lambda: now[0])
    module = Slow(momentum=0.9)
    nn.init.constant_(module.net.weight, 0.1)
    trainer(monitor, steps=400).fit(module, stream(2))
    assert 2 < monitor._hook_seconds < 0.02 * 400
