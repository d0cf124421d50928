"""The capture of per-sample losses, on steps that the generated programs do not contain.

The oracle is the same step on a batch of one sample.
"""

from __future__ import annotations

import warnings
from contextlib import nullcontext

import pytest
import torch
from lightning.pytorch import Callback, LightningModule
from support.training import trainer
from torch import nn
from torch.fft import fft
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn import functional
from torch.nn.utils.rnn import pack_padded_sequence, pad_sequence
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset, default_collate

from lightning_sgd import HardSampleMonitor, NoEffectWarning, PrioritySampling, priority_mean
from lightning_sgd._capture import loss_checks, torch_internals

# Batch size, length, width and classes are equal, to mislead.
N, B = 10, 4


def samples():
    generator = torch.Generator().manual_seed(0)
    x, y = torch.randn(N, B, B, generator=generator), torch.randint(B, (N, B), generator=generator)
    return TensorDataset(x, y, torch.arange(B) <= torch.arange(N)[:, None] * 3 % B)


class Model(LightningModule):
    def __init__(self, loss, lr=0.0):
        super().__init__()
        torch.manual_seed(0)
        self.net = nn.Sequential(nn.Linear(B, B), nn.Tanh(), nn.Linear(B, B))
        self.norm, self.loss, self.lr = nn.BatchNorm1d(B), loss, lr

    def training_step(self, batch, batch_idx):
        return self.loss(self, *batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


def fit(folder, model, *callbacks, loader=None, **settings):
    loader = DataLoader(samples(), B) if loader is None else loader
    trainer(folder, callbacks=list(callbacks), **{"max_epochs": 2, **settings}).fit(model, loader)
    return model


def scores(folder, model, **settings):
    fit(folder, model, monitor := HardSampleMonitor(save_figure=False), **settings)
    return monitor.scores


@torch.no_grad()
def alone(loss, collate=None):
    model = Model(loss)
    batches = DataLoader(samples(), 1, collate_fn=collate)
    return torch.stack([model.training_step(batch, 0).reshape(()) for batch in batches])


def tokens(m, x, y):
    return functional.cross_entropy(m.net(x).mT, y, reduction="none")


def plain(m, x, y, mask):
    return functional.cross_entropy(m.net(x[:, 0]), y[:, 0])


def packed(m, x, y, mask):
    lengths = mask.sum(1)
    x, y = (pack_padded_sequence(each, lengths, True, False).data for each in (x, y))
    return functional.cross_entropy(m.net(x), y)


def by_length(m, x, y, mask):
    lengths, order = mask.sum(1).sort(descending=True)
    kept = torch.arange(B) < lengths[:, None]
    logits = m.net(x[order])
    return (
        functional.cross_entropy(logits.mT, y[order], reduction="none") * kept
    ).sum() / lengths.sum() + logits.square().mean()


def in_a_buffer(m, x, y, mask):
    terms = torch.zeros(2)
    terms[0] += tokens(m, x, y).mean()
    terms[1] = functional.l1_loss(m.net(x), x)
    return (terms * torch.tensor([0.5, 3.0])).sum()


def ctc(m, x, y, mask):
    lengths = mask[:, :2].sum(1)
    return functional.ctc_loss(
        m.net(x).log_softmax(2).transpose(0, 1),
        y[:, :2].clamp(min=1),
        torch.full([len(x)], B),
        lengths,
    )


def confident(m, x, y, mask):
    errors = (m.net(x[:, 0]) - x[:, 1]).square()
    is_kept = m.net(x[:, 2]) > -0.3
    return (errors * is_kept).sum() / is_kept.sum().clamp(min=1)


def loop(m, x, y, mask):
    return [functional.cross_entropy(m.net(a)[c], b[c]) for a, b, c in zip(x, y, mask, strict=True)]


def decoded(m, x, y, mask):
    steps = range(int(mask.sum(1).max()))
    return [(m.net(x[:, t]), y[:, t].masked_fill(~mask[:, t], -100)) for t in steps]


def by_step(*args):
    return [functional.cross_entropy(z, y) for z, y in decoded(*args)]


def by_token(*args):
    total = sum(functional.cross_entropy(z, y, reduction="sum") for z, y in decoded(*args))
    return total / sum((y >= 0).sum().item() for _, y in decoded(*args))


def filled(m, x, y, mask):
    targets = torch.zeros(len(y), B, dtype=torch.long)
    for i, length in enumerate(mask[:, 1:].sum(1).tolist()):
        targets[i, :length] = y[i, :length]
    total = functional.cross_entropy(m.net(x).flatten(0, 1), targets.flatten(), reduction="sum")
    return total / ((targets > 0).sum(1) + 1).sum()


def as_a_metric(m, x, y, mask):
    """Accumulate in place, as a torchmetrics metric that serves as the loss does."""
    total, count = torch.tensor(0.0), torch.tensor(0)
    total += (tokens(m, x, y) * mask).sum()
    count += mask.sum()
    return total / count


def with_empty_samples(m, x, y, mask):
    rows = zip(m.net(x), y, mask[:, 1:], strict=True)
    return sum(
        functional.cross_entropy(z[1:][k], t[1:][k], reduction="sum") for z, t, k in rows
    ) / len(x)


SEPARABLE = {
    "targets filled by row": filled,
    "a metric": as_a_metric,
    "samples without targets": with_empty_samples,
    "a count summed over steps": by_token,
    "ignored": lambda m, x, y, mask: functional.cross_entropy(m.net(x).mT, y.masked_fill(~mask, -100)),
    "selected": lambda m, x, y, mask: functional.cross_entropy(m.net(x)[mask], y[mask]),
    "masked": lambda m, x, y, mask: (tokens(m, x, y) * mask).sum() / mask.sum(),
    "masked by a number": lambda m, x, y, mask: (tokens(m, x, y) * mask).sum() / max(mask.sum().item(), 1),
    "weighted by a number": lambda m, x, y, mask: (tokens(m, x, y) * y.exp()).sum() / float(y.exp().sum()),
    "selected by a length": lambda m, x, y, mask: tokens(m, x, y)[mask].sum() / len(y[mask]),
    "packed": packed,
    "stacked loop": lambda *args: torch.stack(loop(*args)).mean(),
    "summed loop": lambda *args: sum(loop(*args)) / len(args[1]),
    "time first": lambda m, x, y, mask: functional.cross_entropy(m.net(x.transpose(0, 1)).flatten(0, 1), y.T.flatten()),
    "sorted, with a term without a target": by_length,
    "per task": lambda m, x, y, mask: ((m.net(x[:, 0]) - y).square().mean(0) * torch.arange(B)).sum(),
    "terms in a buffer": in_a_buffer,
    "connectionist temporal classification": ctc,
    "weighted L1": lambda m, x, y, mask: functional.l1_loss(m.net(x), x, weight=x.detach().abs()),
    "a norm without a target": lambda m, x, y, mask: m.net(x[:, 0]).norm(dim=1).mean(),
    "normalized parameters": lambda m, x, y, mask: plain(m, x * m.norm.weight / m.norm.weight.sum(), y, mask),
    "complex activations": lambda m, x, y, mask: functional.cross_entropy(z := fft(m.net(x) * 1j).abs(), y) + z.mean(),
    "confident predictions": confident,
    "constants of another type": lambda m, x, y, mask: plain(m, x, y, mask) * x.new_tensor(2.0) / torch.ones(()).to(x),
    "checkpointed": lambda m, x, y, mask: checkpoint(plain, m, x, y, mask, use_reentrant=False),
    "stated": lambda m, x, y, mask: priority_mean(tokens(m, x.flip(0), y.flip(0)).sum(1)),
}  # fmt: skip
# Their terms have denominators of their own, or are no sum over samples.
OTHERS = {
    "stacked steps": lambda *args: torch.stack(by_step(*args)).mean(),
    "summed steps": lambda *args: sum(losses := by_step(*args)) / len(losses),
    "root of the mean": lambda m, x, y, mask: functional.mse_loss(m.net(x), x).sqrt(),
    "Dice": lambda m, x, y, mask: 1 - (m.net(x).exp() * mask[..., None]).sum() / (mask.sum() + tokens(m, x, y).sum()),
}  # fmt: skip


@pytest.mark.parametrize("name", [*SEPARABLE, *OTHERS])
def test_a_score_is_the_loss_of_the_sample_alone(tmp_path, name):
    loss = (SEPARABLE | OTHERS)[name]
    torch.testing.assert_close(scores(tmp_path, Model(loss)), alone(loss))
    monitored = fit(tmp_path, Model(loss, 0.3), HardSampleMonitor(save_figure=False))
    expected = fit(tmp_path, Model(loss, 0.3)).state_dict()
    torch.testing.assert_close(monitored.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("name", SEPARABLE)
def test_priority_sampling_weights_and_scores_the_same_samples(tmp_path, name):
    loss, steps = SEPARABLE[name], []

    class Gradients(Callback):
        def on_train_batch_start(self, trainer, module, batch, batch_idx):
            self.batch = batch
            batch[0].requires_grad_()

        def on_after_backward(self, trainer, module):
            weights = callback.run._weights
            if weights is not None:
                steps.append((self.batch, weights))

    callback = PrioritySampling("loss_per_token", alpha=4.0, half_life=None, save_figure=False)
    fit(tmp_path, Model(loss), callback, Gradients())
    torch.testing.assert_close(callback.run.sampler.table.scores, alone(loss))
    fit(tmp_path, Model(loss), PrioritySampling(save_figure=False))  # without a warning
    assert max(weights.max() / weights.min() for _, weights in steps) > 1.05
    for (x, *others), weights in steps:
        (unweighted,) = torch.autograd.grad(loss(Model(loss), x, *others), x)
        expected = weights[:, None, None] * unweighted
        # A denominator that depends on the data may be weighted too.
        torch.testing.assert_close(x.grad / x.grad.norm(), expected / expected.norm())


COLLATES = {
    "time first": (
        lambda items: [pad_sequence([item[k] for item in items]) for k in (0, 1)],
        lambda m, x, y: functional.cross_entropy(m.net(x).flatten(0, 1), y.flatten()),
    ),
    "concatenated": (
        lambda items: [torch.cat([item[k][item[2]] for item in items]) for k in (0, 1)],
        lambda m, x, y: functional.cross_entropy(m.net(x), y) + m.net(x).square().mean(),
    ),
    "an index that cannot be read": (
        lambda items: (
            batch := default_collate(items),
            batch[0].to("meta")[batch[1].to("meta")[0]],
        )[0],
        plain,
    ),
    "lists": (
        lambda items: [[item[k][item[2]] for item in items] for k in (0, 1)],
        lambda m, x, y: functional.cross_entropy(m.net(torch.cat(x)), torch.cat(y)),
    ),
}


@pytest.mark.parametrize(("collate", "loss"), COLLATES.values(), ids=COLLATES)
def test_the_layout_of_a_batch_comes_from_its_collate_function(tmp_path, collate, loss):
    found = scores(tmp_path, Model(loss), loader=DataLoader(samples(), B, collate_fn=collate))
    torch.testing.assert_close(found, alone(loss, collate))


def test_a_visit_that_draws_no_row_of_a_sample_does_not_count(tmp_path):
    def loss(m, x, y, mask):
        rows = torch.arange(len(x))[m.current_epoch :: 2]
        return plain(m, x[rows], y[rows], None)

    torch.testing.assert_close(
        scores(tmp_path, Model(loss), loader=DataLoader(samples(), 5)), alone(plain)
    )


class Fused(torch.autograd.Function):
    @staticmethod
    def forward(ctx, z):
        ctx.save_for_backward(z)
        return z.square().sum()

    @staticmethod
    def backward(ctx, grad):
        return 2 * grad * ctx.saved_tensors[0]


def mixup(m, x, y, mask):
    z = m.net(x[:, 0] + x[:, 0].roll(1, 0))
    return functional.cross_entropy(z, y[:, 0]) + functional.cross_entropy(z, y[:, 0].roll(1, 0))


def centered(m, x, y, mask):
    z = m.net(x[:, 0])
    return functional.cross_entropy(z - z.mean(0), y[:, 0])


def load_balance(m, x, y, mask):
    routes = m.net(x).softmax(2) * mask[..., None]
    return (routes.argmax(2).flatten().bincount(minlength=B) * routes.mean((0, 1))).sum()


def balanced(m, x, y, mask):
    return functional.binary_cross_entropy_with_logits(
        m.net(x[:, 0]), mask.float(), pos_weight=1 / mask.float().mean()
    )


DECLINED = {
    "a histogram of the batch": (load_balance, "to a single sample"),
    "classes balanced in the batch": (balanced, "to a single sample"),
    "MixUp": (mixup, "to a single sample"),
    "centered outputs": (centered, "to a single sample"),
    "standardized targets": (lambda m, x, y, mask: functional.mse_loss(m.net(x), x / x.std()), "to a single sample"),
    "frozen keys": (lambda m, x, y, mask: (m.net(x[:, 0]) @ x[:, 1].T).logsumexp(1).mean(), "to a single sample"),
    "mean activation": (lambda m, x, y, mask: m.net(x[:, 0]).mean(0).square().sum(), "to a single sample"),
    "hardest of the batch": (lambda m, x, y, mask: tokens(m, x, y).flatten().topk(B).values.mean(), "single sample"),
    "custom function": (lambda m, x, y, mask: Fused.apply(m.net(x)), "cannot be seen"),
    "symmetric without a target": (lambda m, x, y, mask: m.net(x).square().mean(), "change the batch size"),
}  # fmt: skip


@pytest.mark.parametrize(("loss", "reason"), DECLINED.values(), ids=DECLINED)
def test_a_loss_without_a_value_per_sample_is_declined_with_its_reason(tmp_path, loss, reason):
    with pytest.warns(NoEffectWarning, match=f"{reason}.*priority_mean"):
        found = scores(tmp_path, Model(loss), loader=DataLoader(samples(), B, drop_last=True))
    assert found.isnan().all()


def test_a_small_term_that_is_left_out_is_reported_with_its_size(tmp_path):
    def loss(m, x, y, mask):
        return plain(m, x, y, mask) + 0.01 * Fused.apply(m.net(x))

    model, (x, *others) = Model(loss), samples()[:B]
    fraction = 1 - plain(model, x, *others) / loss(model, x, *others)
    with pytest.warns(UserWarning, match=f"leave out {fraction:.1%} of the loss"):
        torch.testing.assert_close(scores(tmp_path, model), alone(plain))


def test_a_check_is_repeated_after_a_loss_that_is_not_finite(tmp_path):
    def loss(m, x, y, mask):
        return (
            plain(m, x, y, mask)
            + 0.01 * Fused.apply(m.net(x))
            + (torch.inf if m.global_step < 2 else 0)
        )

    with pytest.warns(UserWarning, match="cannot be seen"):
        torch.testing.assert_close(scores(tmp_path, Model(loss)), alone(plain))


def test_a_loss_is_checked_again_at_intervals(tmp_path, monkeypatch):
    def loss(m, x, y, mask):
        z = m.net(x[:, 0])
        return functional.cross_entropy(z - z.mean(0 if m.global_step >= 3 else 1, True), y[:, 0])

    monkeypatch.setattr(loss_checks, "CHECK_EVERY", 5)
    scores(tmp_path, Model(loss), max_steps=5)
    with pytest.warns(NoEffectWarning, match="to a single sample"):
        scores(tmp_path, Model(loss), max_steps=6)


@pytest.mark.parametrize("name", ["hardest of the batch", "centered outputs"])
def test_a_loss_that_changes_its_form_is_checked_at_once(tmp_path, name):
    def loss(m, *batch):
        first = (
            plain
            if name == "centered outputs"
            else lambda m, x, y, _: tokens(m, x, y).flatten().mean()
        )
        return (first if m.global_step < 4 else DECLINED[name][0])(m, *batch)

    with pytest.warns(NoEffectWarning, match="to a single sample"):
        scores(tmp_path, Model(loss), max_steps=5)


@pytest.mark.parametrize("target", ["tracer.OwnerTracer.of_loss", "loss_checks._Check.run"])
def test_an_error_of_the_capture_is_reported_and_training_continues(tmp_path, monkeypatch, target):
    monkeypatch.setattr(f"lightning_sgd._capture.{target}", lambda *_: 1 / 0)
    with pytest.warns(NoEffectWarning, match="internal error, ZeroDivisionError"):
        found = scores(tmp_path, model := Model(plain, 0.3))
    assert found.isnan().all()
    torch.testing.assert_close(model.state_dict(), fit(tmp_path, Model(plain, 0.3)).state_dict())
    with pytest.raises(IndexError, match="out of bounds"):
        scores(tmp_path, Model(lambda m, x, y, mask: plain(m, x, y + B, mask)))


@pytest.mark.parametrize(
    ("target", "warns", "keeps_weights"),
    [
        ("step_trace.StepTrace._note_data", False, True),
        ("tracer.Owners", False, True),
        ("tracer.OwnerTracer.of_loss", True, True),
        ("loss_checks._Check.run", True, False),
    ],
)
def test_priority_sampling_survives_an_error_of_the_capture(
    tmp_path, monkeypatch, target, warns, keeps_weights
):
    def run():
        torch.manual_seed(0)
        callback = PrioritySampling(alpha=4.0, save_figure=False)
        return fit(tmp_path, Model(plain, 0.3), callback, max_epochs=4).state_dict()

    expected = run()
    monkeypatch.setattr(f"lightning_sgd._capture.{target}", lambda *_: 1 / 0)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        found = run()
    assert sum("internal error, ZeroDivisionError" in str(x.message) for x in caught) == warns
    if keeps_weights:
        torch.testing.assert_close(found, expected)
    with warnings.catch_warnings(), pytest.raises(IndexError, match="out of bounds"):
        warnings.simplefilter("ignore")
        fit(tmp_path, Model(lambda m, x, y, mask: plain(m, x, y + B, mask)), PrioritySampling())


def test_an_error_of_a_score_function_raises(tmp_path):
    with pytest.raises(ZeroDivisionError):
        fit(tmp_path, Model(plain), PrioritySampling(lambda batch, outputs: 1 / 0))


@pytest.mark.parametrize("kind", [HardSampleMonitor, PrioritySampling])
def test_lazy_layers_train_as_ordinary_ones(tmp_path, kind):
    def run(*layers):
        model = Model(plain, 0.3)
        model.net = nn.Sequential(*layers)
        torch.manual_seed(0)
        fit(tmp_path, model, callback := kind(save_figure=False), loader=DataLoader(samples(), 5))
        return callback.scores if kind is HardSampleMonitor else callback.run.sampler.table.scores

    class Lazy(nn.LazyLinear):
        def reset_parameters(self):
            if not self.has_uninitialized_params() and self.in_features:
                self.load_state_dict(initial)

    linear = nn.Linear(B, B)
    initial = {name: x.clone() for name, x in linear.state_dict().items()}
    expected = run(nn.BatchNorm1d(B), linear)
    torch.testing.assert_close(run(nn.LazyBatchNorm1d(), Lazy(B)), expected, equal_nan=True)


@pytest.fixture(params=["installed", "absent"])
def unpack_hook(request, monkeypatch):
    """Whether torch shows the hooks on saved tensors; 2.9 does not."""
    if request.param == "absent":
        monkeypatch.setattr(torch_internals, "UNPACK_HOOK", "Node._raw_saved_result.absent")
    return not torch_internals.missing(torch_internals.UNPACK_HOOK)


def test_a_check_unpacks_no_saved_tensor(tmp_path, unpack_hook):
    def loss(m, x, y, mask):
        with torch.autograd.graph.saved_tensors_hooks(lambda x: [x.detach()], list.pop):
            z = m.net(x[:, 0]).tanh()
            return (z - y).square().mean() + z.abs().sum(1).mean()

    with nullcontext() if unpack_hook else pytest.warns(UserWarning, match="cannot check that"):
        torch.testing.assert_close(scores(tmp_path, Model(loss)), alone(loss))


@pytest.mark.usefixtures("unpack_hook")
def test_a_coupled_loss_behind_a_checkpoint_is_declined(tmp_path):
    def loss(m, x, y, mask):
        z = checkpoint(m.net, x[:, 0], use_reentrant=False)
        return functional.cross_entropy(z - z.mean(0), y[:, 0])

    with pytest.warns(NoEffectWarning, match="to a single sample"):
        assert scores(tmp_path, Model(loss)).isnan().all()


def test_without_a_private_name_of_torch_nothing_is_captured(tmp_path, monkeypatch):
    monkeypatch.delattr(torch._C._autograd, "_top_saved_tensors_default_hooks")
    with pytest.warns(NoEffectWarning, match="is idle.* lacks `torch._C._autograd._top_saved"):
        assert not len(scores(tmp_path, Model(plain)))
    with pytest.raises(RuntimeError, match=r"cannot weight the loss, because torch .* lacks"):
        fit(tmp_path, Model(plain), PrioritySampling())


@pytest.mark.usefixtures("unpack_hook")
def test_a_check_runs_no_hook_and_recomputes_no_checkpoint(tmp_path):
    def loss(m, x, y, mask):
        z = checkpoint(lambda h: m.norm(m.net(h)).tanh(), x[:, 0], use_reentrant=False)
        z.register_hook(calls.append)
        return (z - y).square().mean() + z.abs().sum(1).mean()

    calls = []
    model = fit(tmp_path, Model(loss, 0.3), HardSampleMonitor(save_figure=False))
    assert len(calls) == model.trainer.global_step
    expected = fit(tmp_path, Model(loss, 0.3)).state_dict()
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.parametrize("kind", [HardSampleMonitor, PrioritySampling])
def test_no_activation_outlives_its_use(tmp_path, kind):
    def loss(m, x, y, mask):
        def block(h):
            for _ in range(3):
                h = m.net(h) * mask[..., None]
                m.log("size", h.abs().mean())
                storages.append(StorageWeakRef(h.untyped_storage()))
            return h + x

        storages = [StorageWeakRef((logged := m.net(x)).untyped_storage())]
        m.log("square", logged.square().mean())
        del logged
        result = functional.cross_entropy(checkpoint(block, x, use_reentrant=False).mT, y)
        alive.append(sum(not each.expired() for each in storages))
        return result

    alive = []
    fit(tmp_path, Model(loss), kind(save_figure=False))
    assert set(alive) == {0}


def test_losses_are_copied_from_memory_that_is_reused(tmp_path):
    class Replay(torch.autograd.Function):
        memory = torch.zeros(B)

        @staticmethod
        def forward(ctx, losses):
            return Replay.memory[: len(losses)].copy_(losses).detach()

        @staticmethod
        def backward(ctx, grad):
            return grad

    def loss(m, x, y, mask):
        return priority_mean(Replay.apply(tokens(m, x, y).sum(1)))

    torch.testing.assert_close(scores(tmp_path, Model(loss)), alone(SEPARABLE["stated"]))


def compiled(function, graphs, fullgraph=True):
    torch.compiler.reset()
    backend = torch._dynamo.lookup_backend("aot_eager")
    return torch.compile(
        function, backend=lambda *args: graphs.append(args) or backend(*args), fullgraph=fullgraph
    )


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's compiler
@pytest.mark.parametrize("kind", [HardSampleMonitor, PrioritySampling])
def test_a_compiled_model_stays_one_graph(tmp_path, kind):
    def normalized(x):
        return model.net(x * x.square().mean(-1, keepdim=True).rsqrt() - x.sum() * 0)

    graphs = []
    forward = compiled(normalized, graphs)
    model = Model(lambda m, x, y, mask: functional.cross_entropy(forward(x)[mask], y[mask]))
    fit(tmp_path, model, kind(save_figure=False), loader=DataLoader(samples(), 5))
    assert len(graphs) == 1


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's compiler
@pytest.mark.filterwarnings("ignore:The .grad attribute")  # likewise, at a graph break
@pytest.mark.parametrize("name", ["flattened", "time first", "masked", "two terms"])
def test_a_compiled_loss_is_scored_behind_a_graph_break(tmp_path, name):
    def flattened(m, x, y, mask):
        return functional.cross_entropy(m.net(x)[:, :-1].flatten(0, 1), y[:, 1:].flatten())

    def two_terms(m, x, y, mask):
        return (plain(m, x, y, mask) + 0.1 * (m.net(x[:, 1]) - y).square().mean()) / 2

    loss = (SEPARABLE | {"flattened": flattened, "two terms": two_terms})[name]
    model = Model(compiled(loss, [], fullgraph=False))
    torch.testing.assert_close(
        scores(tmp_path, model, loader=DataLoader(samples(), 5)), alone(loss)
    )


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's compiler
def test_a_loss_in_a_full_graph_names_the_limit(tmp_path):
    graphs, loader = [], DataLoader(samples(), 5)
    with pytest.warns(NoEffectWarning, match="drop `fullgraph=True`"):
        scores(tmp_path, Model(compiled(plain, graphs)), loader=loader)
    assert len(graphs) == 1
    with pytest.raises(Exception, match="Compute the loss outside of the compiled model"):
        fit(tmp_path, Model(compiled(plain, [])), PrioritySampling(), loader=loader)
    callback = PrioritySampling("loss", half_life=None, save_figure=False)
    with warnings.catch_warnings():
        warnings.filterwarnings(
            "ignore", "The .grad attribute"
        )  # of torch's compiler, at a graph break
        fit(tmp_path, Model(compiled(plain, [], fullgraph=False)), callback, loader=loader)
    torch.testing.assert_close(callback.run.sampler.table.scores, alone(plain))
