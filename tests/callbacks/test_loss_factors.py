"""Scores do not depend on how a divisor is written, nor on the other samples of a batch.

The oracle is the same step on a batch of one sample.
"""

from __future__ import annotations

import copy
import math
import pickle
import warnings
from contextlib import nullcontext
from functools import partial, reduce

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from support.callback_training import gloo
from support.training import trainer
from support.waiting import HANG_SECONDS
from torch import distributed as dist
from torch import nn
from torch.distributed import _functional_collectives as collectives
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence
from torch.utils.data import DataLoader

from lightning_sgd import HardSampleMonitor, NoEffectWarning, PrioritySampling, ResumableDataLoader
from lightning_sgd._capture.step_trace import StepTrace

N, B, CLASSES = 29, 8, 7


def sequences():
    generator = torch.Generator().manual_seed(0)
    lengths = torch.randint(3, 20, (N,), generator=generator).tolist()
    return [torch.randint(1, CLASSES, (length,), generator=generator) for length in lengths]


def collate(samples):
    x, lengths = pad_sequence(samples, True), list(map(len, samples))
    y = x.masked_fill(x == 0, -100)
    return {"x": x, "y": y, "lengths": lengths, "count": torch.tensor(sum(lengths))}


class Model(LightningModule):
    def __init__(self, loss):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.loss = nn.Sequential(nn.Embedding(CLASSES, 5), nn.Linear(5, CLASSES)), loss

    def training_step(self, batch):
        return self.loss(self, batch)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.0)


def loader(size=B, **options):
    return DataLoader(sequences(), size, **{"collate_fn": collate, **options})


def fit(folder, model, callback=None, data=None, ckpt_path=None, **settings):
    callback = callback or HardSampleMonitor(save_figure=False)
    run = trainer(folder, callbacks=[callback], **{"max_epochs": 2, **settings})
    run.fit(model, data or loader(), ckpt_path=ckpt_path)
    return callback


@torch.no_grad()
def alone(model, data=None):
    model = model if isinstance(model, LightningModule) else Model(model)
    return torch.stack([model.training_step(batch).reshape(()) for batch in data or loader(1)])


def tokens(m, b, reduction="none"):
    return functional.cross_entropy(m.net(b["x"]).mT, b["y"], reduction=reduction)


total = partial(tokens, reduction="sum")


def first(m, b, reduction="mean"):
    return functional.cross_entropy(m.net(b["x"][:, 0]), b["y"][:, 1], reduction=reduction)


def errors(m, b, reduction="mean"):
    mask = (b["x"] != 0)[..., None]
    return functional.mse_loss(
        m.net(b["x"]) * mask, mask.expand(-1, -1, CLASSES).float(), reduction=reduction
    )


def size(b):
    return len(b["x"])


def loop(m, b):
    return [
        functional.cross_entropy(z, y, reduction="sum")
        for z, y in zip(m.net(b["x"]), b["y"], strict=True)
    ]


def positives(b):
    return ((b["x"] == 1) & (b["x"].roll(1, 1) == 2) & (b["x"].cumsum(1) > 1)).sum()


def memorized(m, b):
    logits = m.net(b["x"]) + 100 * functional.one_hot(b["x"], CLASSES) * (b["x"] == 3)[..., None]
    losses = functional.cross_entropy(logits.mT, b["x"], reduction="none")
    return (losses * (b["x"] != 0)).sum() / b["count"]


ANSWERED = {
    "a tensor of the collator": lambda m, b: total(m, b) / b["count"],
    "a list of the collator": lambda m, b: total(m, b) / sum(b["lengths"]),
    "a NumPy count": lambda m, b: tokens(m, b).sum() / np.sum(b["lengths"]),
    "an inverse": lambda m, b: total(m, b) * (1 / b["count"]),
    "a product with the count": lambda m, b: total(m, b) / (2 * sum(b["lengths"])),
    "a product with the size": lambda m, b: total(m, b) / (2 * size(b)),
    "a small multiple of the inverse size": lambda m, b: first(m, b) + total(m, b) * (0.3 / size(b)),
    "a round constant": lambda m, b: first(m, b) + total(m, b) / 1000,
    "a weight that equals the size": lambda m, b: first(m, b) + 8 * tokens(m, b, "mean"),
    "a count that may be zero": lambda m, b: first(m, b, "sum") / max(1, positives(b).item()),
    "losses of zero": memorized,
    "times the size": lambda m, b: first(m, b) * size(b),
    "divided before the sum": lambda m, b: (tokens(m, b) / size(b)).sum(),
    "divided by a count before the sum": lambda m, b: (tokens(m, b) / b["count"]).sum(1).sum(),
    "divided in a loop": lambda m, b: sum(each / size(b) for each in loop(m, b)),
    "own lengths in a loop": lambda m, b: sum(x / n for x, n in zip(loop(m, b), b["lengths"], strict=True)) / size(b),
    "a mean over padding": errors,
    "a sum over the padded size": lambda m, b: total(m, b) / b["x"].numel(),
    "a sum over both sizes": lambda m, b: total(m, b) / size(b) / b["x"].shape[1],
    "a mean over shifted padding": lambda m, b: tokens(m, b)[:, 1:].mean(),
    "a weight that is the inverse size": lambda m, b: (first(m, b, "sum") + 0.125 * total(m, b)) / size(b),
    "a divisor that is a multiple of the size": lambda m, b: first(m, b, "sum") + total(m, b) / 4096,
    "a constant that equals the size": lambda m, b: 8 * first(m, b),
}  # fmt: skip
# While all batches have one size, these are constants.
WITH_ONE_SIZE = {
    "a product with the size": lambda m, b: total(m, b) / (2 * B),
    "a small multiple of the inverse size": lambda m, b: first(m, b) + total(m, b) * (0.3 / B),
    "times the size": lambda m, b: first(m, b) * B,
}


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("name", ANSWERED)
def test_a_score_is_the_loss_alone_for_any_divisor(tmp_path, name, drop_last):
    found = fit(tmp_path, Model(ANSWERED[name]), data=loader(drop_last=drop_last)).scores
    num = N - N % B * drop_last
    loss = (ANSWERED | WITH_ONE_SIZE if drop_last else ANSWERED)[name]
    torch.testing.assert_close(found[:num], alone(loss)[:num])


@pytest.mark.parametrize("name", ANSWERED)
def test_priority_sampling_has_the_same_losses(tmp_path, name):
    callback = PrioritySampling("loss_per_token", half_life=None, save_figure=False)
    is_stale = name == "a small multiple of the inverse size"  # one of two terms is corrected
    with pytest.warns(UserWarning, match="earlier priorities") if is_stale else nullcontext():
        fit(tmp_path, Model(ANSWERED[name]), callback)
    table = callback.run.sampler.table
    rows = table.measured_at >= (N // B + 1) * is_stale
    torch.testing.assert_close(table.scores[rows], alone(ANSWERED[name])[rows])
    assert rows.sum() > (N // 3 if is_stale else N - 1)


CORRECTED = {
    "sum": lambda m, b: total(m, b) / B,
    "mean": lambda m, b: B * first(m, b),
    "inverse": lambda m, b: total(m, b) * (1 / size(b)),
    "one term": lambda m, b: first(m, b) + total(m, b) / B,
    "nested": lambda m, b: (first(m, b, "sum") + 3 * (total(m, b) * (1 / size(b)))) * (0.5 / size(b)),
}  # fmt: skip


@pytest.mark.filterwarnings("ignore:Be aware that when using `ckpt_path`")
@pytest.mark.parametrize("name", CORRECTED)
@pytest.mark.parametrize("num_steps", [2, 4], ids=["saved before", "saved after"])
def test_a_smaller_batch_corrects_earlier_scores_also_after_resuming(tmp_path, name, num_steps):
    make = partial(HardSampleMonitor, every_n_steps=1, max_overhead=None, save_figure=False)
    loss, data = CORRECTED[name], partial(ResumableDataLoader, sequences(), B, collate_fn=collate)
    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    run = trainer(tmp_path, callbacks=[make(), saver], max_epochs=2, enable_checkpointing=True)
    run.fit(Model(loss), data())
    path = (tmp_path / f"step={num_steps}.ckpt").rename(tmp_path / "saved.ckpt")
    resumed = fit(tmp_path, Model(loss), make(), data(), ckpt_path=path)
    torch.testing.assert_close(resumed.scores, alone(loss))
    assert torch.equal(resumed.scores, fit(tmp_path, Model(loss), make(), data()).scores)
    table = resumed.state_dict()["table"]
    assert table["counts"].tolist() == [2] * N
    assert not table["contributions"].numel()  # the terms are no longer kept apart


def twice(m, b):
    term = total(m, b)
    return first(m, b) + term + term / B


@pytest.mark.parametrize("loss", [twice, lambda m, b: first(m, b) + size(b) * tokens(m, b, "mean")])
def test_scores_that_cannot_be_corrected_are_discarded_once(tmp_path, loss):
    with pytest.warns(UserWarning, match="discards 24 earlier losses") as caught:
        monitor = fit(tmp_path, Model(loss), max_epochs=3)
    assert sum("discards" in str(each.message) for each in caught) == 1
    torch.testing.assert_close(monitor.scores, alone(loss))


@pytest.mark.parametrize("name", ["a mean over padding", "losses of zero"])
def test_a_diverged_run_keeps_its_scores_and_blames_no_factor(tmp_path, name):
    def loss(m, b):
        if m.current_epoch:
            m.net[1].bias.data.fill_(torch.nan)
        return ANSWERED[name](m, b)

    # With a time budget, the clock decides whether a measurement finds the NaN before the end.
    monitor = HardSampleMonitor(max_overhead=None, save_figure=False)
    with pytest.warns(UserWarning, match="found that the loss is not finite"):
        fit(tmp_path, Model(loss), monitor)
    torch.testing.assert_close(monitor.scores, alone(ANSWERED[name]))


def mean_over_epochs(weight, num_epochs, size=B):
    """Return each sample's mean of a weight that is a function of step and epoch."""
    num = -(-N // size)
    steps = [[(k * num + row // size, k) for row in range(N)] for k in range(num_epochs)]
    return torch.tensor([[float(weight(*each)) for each in row] for row in steps]).mean(0)


SCHEDULES = {
    "a ramp": lambda step, epoch: (step + 1) / 7,
    "a ramp from the inverse size": lambda step, epoch: min(1, (step + 1) / B),
    "cycles of steps": lambda step, epoch: (step % 4 + 1) / 4,
    "cycles by the ratio of the sizes": lambda step, epoch: (0.5, 0.8)[epoch % 2],  # of 5 and 8 rows
    "a switch at a smaller batch": lambda step, epoch: 0.5 if step < 7 else 0.8,
    "alternating integers": lambda step, epoch: (1, 10, 3)[step % 3],
    "adaptive": lambda step, epoch: 1 + 0.3 * math.sin(7 * step**2),
    "a decay": lambda step, epoch: 1 / (epoch + 2),
}  # fmt: skip


@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_counts_with_its_value(tmp_path, name, is_alone):
    def loss(m, b):
        weight, term = SCHEDULES[name](m.global_step, m.current_epoch), total(m, b)
        term = term / round(1 / weight) if name == "a decay" else weight * term
        return (term if is_alone else first(m, b, "sum") + term) / size(b)

    expected = alone(first) * (not is_alone) + mean_over_epochs(SCHEDULES[name], 8) * alone(total)
    torch.testing.assert_close(fit(tmp_path, Model(loss), max_epochs=8).scores, expected)


def test_a_count_keeps_its_history_beside_a_weight_for_each_epoch(tmp_path):
    def loss(m, b):
        return first(m, b) + total(m, b) * ((m.current_epoch + 1) / 10 / size(b))

    expected = alone(first) + 0.25 * alone(total)
    torch.testing.assert_close(fit(tmp_path, Model(loss), max_epochs=4).scores, expected)


@pytest.mark.filterwarnings("ignore:HardSampleMonitor discards")
def test_a_schedule_that_is_divided_by_a_count_gives_no_score(tmp_path):
    def loss(m, b):
        return first(m, b) + total(m, b) * ((1 + m.global_step / 100) / size(b))

    with pytest.warns(UserWarning, match="untraced number that changes.*priority_mean"):
        assert fit(tmp_path, Model(loss), max_epochs=3).scores.isnan().all()


def test_a_guess_in_a_checkpoint_of_0_4_0_is_withdrawn(tmp_path):
    """That release took 0.125 for the inverse batch size. This is its state, without unused hypotheses."""

    def loss(m, b):
        return 0.125 * first(m, b, "sum")

    run = trainer(tmp_path, callbacks=[HardSampleMonitor(save_figure=False)], max_epochs=1)
    run.fit(Model(loss), loader(drop_last=True))
    run.save_checkpoint(path := tmp_path / "old.ckpt")
    (state,) = (checkpoint := torch.load(path))["callbacks"].values()
    ratios = {"constant": 0.125, "/samples": 1.0}
    factor = {"hypothesis": "/samples", "ratios": ratios, "shared": ratios, "is_confirmed": False}
    factor |= {"num_restarts": 0, "last": [], "changes": [0, 0, 0]}
    state["loss_history"] = {"forms": {"mul": {"0 mul True False": factor}}, "num_terms": 1}
    state["table"]["sums"] *= 8
    del state["table"]["contributions"]
    torch.save(checkpoint, path)
    found = fit(tmp_path, Model(loss), data=loader(drop_last=True), ckpt_path=path).scores
    torch.testing.assert_close(found[:24], alone(loss)[:24])


UNTRACEABLE = {
    "divisor": lambda m, b: total(m, b) / (sum(b["lengths"]) + 3),
    "inverse": lambda m, b: total(m, b) * (1 / (sum(b["lengths"]) + 3)),
    "unrelated": lambda m, b: total(m, b) * (1 / (3 + 7 * m.global_step**2 % 11)),
    "factor of a mean": lambda m, b: tokens(m, b, "mean") * (sum(b["lengths"]) + 3),
}


@pytest.mark.parametrize("loss", UNTRACEABLE.values(), ids=UNTRACEABLE)
def test_an_untraceable_count_gives_the_own_mean_or_no_score(tmp_path, loss):
    with pytest.warns(UserWarning, match="by the mean of its own elements|discards") as caught:
        found = fit(tmp_path, Model(loss), max_epochs=4).scores
    assert any("own elements" in str(each.message) for each in caught)
    torch.testing.assert_close(found, alone(partial(tokens, reduction="mean")))


@pytest.mark.filterwarnings("ignore:HardSampleMonitor discards")
def test_an_untraceable_count_beside_another_term_gives_no_score(tmp_path):
    with pytest.warns(UserWarning, match="untraced number that changes"):
        monitor = fit(tmp_path, Model(lambda m, b: first(m, b) + UNTRACEABLE["divisor"](m, b)))
    assert monitor.scores.isnan().all()


PADDED = {
    "unmasked": lambda m, b: functional.cross_entropy(m.net(b["x"]).mT, b["x"]),
    "averaged by sample": lambda m, b: tokens(m, b).mean(1).mean(),
}


@pytest.mark.filterwarnings("ignore:HardSampleMonitor discards")
@pytest.mark.parametrize("loss", PADDED.values(), ids=PADDED)
def test_a_term_that_counts_padding_is_declined(tmp_path, loss):
    with pytest.warns(NoEffectWarning, match="counts the padding"):
        assert fit(tmp_path, Model(loss), max_epochs=5).scores.isnan().all()


@pytest.mark.parametrize("name", ["a mean over padding", "a sum over the padded size"])
def test_padding_is_left_out_between_checks_too(tmp_path, name):
    found = fit(tmp_path, Model(ANSWERED[name]), max_epochs=5).scores
    torch.testing.assert_close(found, alone(ANSWERED[name]))


@pytest.mark.filterwarnings("ignore:HardSampleMonitor discards")
def test_a_small_term_that_counts_padding_is_left_out(tmp_path):
    def loss(m, b):
        return tokens(m, b, "mean") + 0.01 * PADDED["unmasked"](m, b)

    with pytest.warns(UserWarning, match=r"leave out 1\.\d% .* counts the padding"):
        found = fit(tmp_path, Model(loss)).scores
    torch.testing.assert_close(found, alone(partial(tokens, reduction="mean")))


def padded_to(width, samples):
    batch = collate([each[: width(samples)] for each in samples])
    widths = 0, width(samples) - batch["x"].shape[1]
    return {"x": functional.pad(batch["x"], widths)}


@pytest.mark.filterwarnings("ignore:HardSampleMonitor discards")
@pytest.mark.parametrize("width", [12, 19, 24])
def test_padding_to_a_fixed_size_is_part_of_the_loss_alone(tmp_path, width):
    data = partial(loader, collate_fn=partial(padded_to, lambda _: width))
    torch.testing.assert_close(
        fit(tmp_path, Model(errors), data=data()).scores, alone(errors, data(1))
    )


@pytest.mark.filterwarnings("ignore:HardSampleMonitor discards")
def test_padding_to_a_multiple_is_left_out(tmp_path):
    data = loader(4, collate_fn=partial(padded_to, lambda x: -(-max(map(len, x)) // 4) * 4))
    found = fit(tmp_path, Model(errors), data=data).scores[
        :-1
    ]  # the last sample is alone in its batch
    torch.testing.assert_close(found, alone(errors)[:-1])


@pytest.mark.parametrize("reduction", ["mean", "sum"])
def test_rare_ignored_targets_do_not_look_like_unmasked_padding(tmp_path, reduction):
    def with_unknown(samples):
        x = padded_to(lambda x: -(-max(map(len, x)) // 8) * 8, samples)["x"]
        is_unknown = (x == 1) & (x.roll(1, 1) == 1) & (torch.arange(x.shape[1]) > 0)
        return {"x": x, "y": x.masked_fill((x == 0) | is_unknown, -100)}

    loss, data = partial(tokens, reduction=reduction), partial(loader, collate_fn=with_unknown)
    found = fit(tmp_path, Model(loss), data=data(3)).scores
    torch.testing.assert_close(found, alone(loss, data(1)))


@pytest.mark.filterwarnings("ignore:HardSampleMonitor discards")
def test_a_count_over_several_batches_of_one_sample_is_noticed(tmp_path):
    counts = [sum(map(len, sequences()[k : k + 4])) for k in range(0, N, 4)]
    model = Model(lambda m, b: total(m, b) / counts[m.global_step % N // 4])
    with pytest.warns(UserWarning, match="own elements"):
        found = fit(tmp_path, model, data=loader(1)).scores
    torch.testing.assert_close(found, alone(partial(tokens, reduction="mean")))


def test_batches_of_equal_lengths_have_no_padding(tmp_path):
    lengths = np.array(list(map(len, sequences())))
    buckets = [np.flatnonzero(lengths == each).tolist() for each in set(lengths)]
    found = fit(tmp_path, Model(PADDED["unmasked"]), data=loader(1, batch_sampler=buckets)).scores
    torch.testing.assert_close(found, alone(PADDED["unmasked"]))


class Texts(Model):
    def __init__(self, layer, is_time_first):
        super().__init__(None)
        self.layer, self.is_time_first = layer, is_time_first

    def training_step(self, texts):
        ids = pad_sequence([torch.tensor(list(map(int, x))) for x in texts], not self.is_time_first)
        logits = self.net[1](self.layer(self.net[0](ids))[0] if self.layer else self.net[0](ids))
        return functional.cross_entropy(logits.flatten(0, 1), ids.flatten(), ignore_index=0)


@pytest.mark.parametrize("is_time_first", [False, True])
@pytest.mark.parametrize("is_square", [False, True])
def test_texts_that_the_step_tokenizes_are_scored(tmp_path, is_time_first, is_square):
    texts = ["".join(map(str, x[: B if is_square else None].tolist())) for x in sequences()]
    model = Texts(nn.GRU(5, 5, batch_first=not is_time_first) if is_square else None, is_time_first)
    found = fit(tmp_path, model, data=DataLoader(texts, B)).scores
    torch.testing.assert_close(found, alone(model, DataLoader(texts, 1)))


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.linear, self.has_penalty, self.penalty = nn.Linear(5, 5), False, 0

    def forward(self, x):
        x = torch.erf(self.linear(x))
        self.penalty = x.square().mean() if self.has_penalty else 0
        return x


class Deep(Model):
    def __init__(self, penalty_from):
        super().__init__(None)
        self.blocks, self.penalty_from = nn.ModuleList([Block(), Block()]), penalty_from

    def training_step(self, b):
        x = self.net[0](b["x"][:, 0])
        self.blocks[1].has_penalty = self.global_step >= self.penalty_from
        for block in self.blocks:
            x = block(x)
        return functional.cross_entropy(self.net[1](x), b["y"][:, 1]) + self.blocks[1].penalty


@pytest.mark.parametrize(("penalty_from", "num_traced"), [(np.inf, 2 * 2), (0, 2 + 8)])
def test_only_blocks_without_a_term_are_skipped(tmp_path, monkeypatch, penalty_from, num_traced):
    def call(self, function, *args):
        calls.append(function)
        return original(self, function, *args)

    calls, original = [], StepTrace.call
    monkeypatch.setattr(StepTrace, "call", call)
    found = fit(tmp_path, Deep(penalty_from)).scores
    assert calls.count(torch.erf) == num_traced
    torch.testing.assert_close(found, alone(Deep(penalty_from)))


def test_a_term_that_starts_in_a_skipped_block_costs_one_batch(tmp_path):
    with pytest.warns(NoEffectWarning, match="All blocks are traced from now on"):
        found = fit(tmp_path, Deep(4)).scores
    before, after = alone(Deep(np.inf)), alone(Deep(0))
    torch.testing.assert_close(found[:B], before[:B])
    torch.testing.assert_close(found[B:], (before + after)[B:] / 2)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's compiler
def test_compiled_blocks_are_compiled_once(tmp_path):
    def loss(m, b):
        x = reduce(apply, m.blocks, m.net[0](b["x"][:, 0]))
        return functional.cross_entropy(m.net[1](x), b["y"][:, 1])

    torch.compiler.reset()
    model, graphs = Model(loss), []
    model.blocks = nn.ModuleList(Block() for _ in range(3))
    apply = torch.compile(lambda x, block: block(x), backend=lambda x, _: graphs.append(x) or x)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The .grad attribute")  # of torch's compiler
        fit(tmp_path, model, data=loader(drop_last=True))
    assert len(graphs) == 1


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_a_block_that_the_step_copies_is_independent(tmp_path, duplicate):
    class Copying(Deep):
        def training_step(self, batch):
            copies.append(duplicate(self.blocks[0]))
            return super().training_step(batch)

    copies = []
    fit(tmp_path, Copying(np.inf))
    for block in copies:
        nn.init.zeros_(block.linear.weight), nn.init.zeros_(block.linear.bias)
        assert not block(torch.ones(5)).any()


def reduced(count):
    dist.all_reduce(count)
    return count / dist.get_world_size()


def broadcast(count):
    dist.broadcast(count, 0)
    return count


def functional_sum(count):
    return collectives.wait_tensor(collectives.all_reduce(count, "sum", dist.group.WORLD))


OVER_RANKS = {
    "gathered": lambda m, b: first(m, b) + total(m, b) / m.all_gather((b["y"] >= 0).sum()).float().mean(),
    "reduced": lambda m, b: first(m, b) + total(m, b) / reduced((b["y"] >= 0).sum()),
    "of the collator": lambda m, b: first(m, b) + total(m, b) / reduced(b["count"]),
    "as in DETR": lambda m, b: first(m, b) + total(m, b) / reduced(b["count"][None]).clamp(min=1).item(),
    "labels for a metric": lambda m, b: 0 * m.all_gather(b["y"][:, 1]).numel() + first(m, b) + tokens(m, b, "mean"),
}  # fmt: skip


def on_two_ranks(folder, loss):
    return fit(folder, Model(loss), data=loader(4), devices=2, strategy=gloo(HANG_SECONDS)).scores


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore:.*all_gather is deprecated")  # Lightning calls it
@pytest.mark.parametrize("name", OVER_RANKS)
def test_a_count_is_followed_through_collectives(tmp_path, name):
    expected = alone(lambda m, b: first(m, b) + tokens(m, b, "mean"))
    torch.testing.assert_close(on_two_ranks(tmp_path, OVER_RANKS[name]), expected)


@pytest.mark.ranks
@pytest.mark.parametrize(
    "loss", [lambda m, b: total(m, b) / 4, lambda m, b: first(m, b) + total(m, b) / 4]
)
def test_ranks_correct_the_scale_together(tmp_path, loss):
    torch.testing.assert_close(on_two_ranks(tmp_path, loss), alone(loss))


class SavesTable(PrioritySampling):
    def on_train_end(self, trainer, pl_module):
        super().on_train_end(trainer, pl_module)
        torch.save(
            self.run.sampler.table.scores, f"{trainer.default_root_dir}/{trainer.global_rank}"
        )


@pytest.mark.ranks
def test_ranks_rescale_their_priorities_together(tmp_path):
    callback = SavesTable("loss_per_token", half_life=None, save_figure=False)
    model = Model(lambda m, b: total(m, b) * (1 / size(b)))
    fit(tmp_path, model, callback, loader(4), devices=2, strategy=gloo(HANG_SECONDS))
    for rank in "01":
        torch.testing.assert_close(torch.load(tmp_path / rank), alone(total))


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore:HardSampleMonitor (scores each|discards)")
@pytest.mark.parametrize("collective", [broadcast, functional_sum])
def test_another_collective_ends_a_trace(tmp_path, collective):
    found = on_two_ranks(tmp_path, lambda m, b: total(m, b) / collective((b["y"] >= 0).sum()))
    torch.testing.assert_close(found, alone(partial(tokens, reduction="mean")))
