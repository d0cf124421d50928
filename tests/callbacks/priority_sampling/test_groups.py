"""With ``draw_every_n_batches``, batches are drawn and their scores entered a group at a time."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from support.priority_training import (
    BATCHES,
    B,
    Clusters,
    Linear,
    N,
    fit,
    gloo,
    loader,
    quiet,
    ranks,
)
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from lightning_sgd import InBatchSelection, PrioritySampler
from lightning_sgd.callbacks.priority_sampling import exchange

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

EVERY = 3
"""An epoch of 7 batches has groups of 3, 3 and 1."""


def grouped(**settings):
    return quiet(draw_every_n_batches=EVERY, **settings)


def assert_same_state(first, second):
    for name in ("scores", "measured_at", "is_drawn", "num_updates", "generator"):
        torch.testing.assert_close(first["sampler"][name], second["sampler"][name], rtol=0, atol=0)


@pytest.mark.parametrize("stratified", [False, True])
def test_a_group_holds_the_batches_of_single_draws_from_the_same_scores(stratified):
    found = []
    for every in (1, EVERY):
        sampler = PrioritySampler(
            N, B, warmup_epochs=0, stratified=stratified, draw_every_n_batches=every
        )
        sampler.table.update(torch.arange(N), torch.arange(N) ** 2)
        found.append(
            [(batch, sampler.take().probabilities.tolist()) for batch in sampler.batches()]
        )
    assert len(found[0]) == BATCHES
    assert found[0] == found[1]


@pytest.mark.parametrize(
    ("num_batches", "log_every", "beta_end"),
    [(BATCHES, 50, None), (5, 2, None), (BATCHES, 50, 0.0)],
)
def test_probabilities_and_weights_are_those_computed_by_hand(
    tmp_path, num_batches, log_every, beta_end
):
    settings = {"score": "loss", "offset": 0.0, "half_life": None, "uniform_mix": 0.5}
    callback = grouped(beta=1.0, beta_end=beta_end, **settings)
    limits = {"limit_train_batches": num_batches, "log_every_n_steps": log_every}
    module, draws, _ = fit(tmp_path, callback, **limits)
    data, by_hand = Clusters(), Linear()
    optimizer, scores = by_hand.configure_optimizers(), torch.full((N,), torch.nan)
    for step, draw in enumerate(draws):
        epoch, position = divmod(step, num_batches)
        if position == 0:
            unseen = scores.nanmean()
        if position % EVERY == 0:
            known = scores.where(~scores.isnan(), unseen)
            p = 0.5 * known / known.sum() + 0.5 / N if epoch else torch.full((N,), 1 / N)
        torch.testing.assert_close(draw.probabilities.float(), p[draw.indices])
        losses = cross_entropy(
            by_hand.layer(data.x[draw.indices]), data.y[draw.indices], reduction="none"
        )
        beta = 1.0 if beta_end is None else 1 - step / len(draws)
        optimizer.zero_grad()
        (losses * (N * p[draw.indices]) ** -beta).mean().backward()
        optimizer.step()
        scores[draw.indices] = losses.detach()
    torch.testing.assert_close(module.layer.weight, by_hand.layer.weight)
    assert callback.run.sampler.table.num_updates == 3 * num_batches


def test_scores_leave_the_device_once_per_group(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(exchange, "to_host", lambda given: sizes.append(len(given)) or given)
    fit(tmp_path, grouped(), max_epochs=2)
    assert sizes == [6, 6, 2] * 2  # scores and labels of each batch


def test_the_lag_counts_the_earlier_batches_of_the_group(tmp_path):
    lags = []

    class Lags(Callback):
        def on_train_batch_end(self, trainer, *_):
            lags.append(int(trainer.callback_metrics["priority/lag"]))

    fit(tmp_path, grouped(), callbacks=[Lags()], max_epochs=2, log_every_n_steps=1)
    assert lags == [0, 1, 2, 0, 1, 2, 0] * 2


def test_an_epoch_that_a_hook_ends_early_keeps_its_scores(tmp_path):
    class Short(Linear):
        def on_train_batch_start(self, batch, batch_idx):
            return -1 if batch_idx == 2 else None

    _, draws, _ = fit(tmp_path, grouped(), Short(), max_epochs=2)
    assert [draw.step for draw in draws] == [0, 0, 0, 2, 2, 2]


@pytest.mark.parametrize(
    ("workers", "accumulate", "steps"),
    [
        (0, 1, (2, 8, 9, 10, 14)),
        (0, 2, (5, 6)),
        pytest.param(1, 1, (8, 9), marks=pytest.mark.ranks),
    ],
)
def test_a_run_resumes_exactly_within_a_group(tmp_path, workers, accumulate, steps):
    def train(**settings):
        callback, data = grouped(), loader(num_workers=workers)
        module, *_ = fit(
            tmp_path, callback, data=data, accumulate_grad_batches=accumulate, **settings
        )
        return module.layer.weight, callback.state_dict()

    weight, state = train()
    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
    runs = [train(callbacks=[saver], enable_checkpointing=True)]  # saving changes nothing
    runs += [train(ckpt_path=tmp_path / f"step={step}.ckpt") for step in steps]
    for other_weight, other_state in runs:
        assert torch.equal(other_weight, weight)
        assert_same_state(other_state, state)


@pytest.mark.parametrize(("before", "after"), [(1, EVERY), (EVERY, 1)])
def test_a_run_resumes_with_another_group_size(tmp_path, before, after):
    saver = ModelCheckpoint(tmp_path, "nine", every_n_train_steps=9)
    fit(
        tmp_path,
        quiet(draw_every_n_batches=before),
        callbacks=[saver],
        max_steps=10,
        enable_checkpointing=True,
    )
    callback = quiet(draw_every_n_batches=after)
    fit(tmp_path, callback, ckpt_path=tmp_path / "nine.ckpt")
    assert callback.run.sampler.table.num_updates == 3 * BATCHES


@pytest.mark.ranks
def test_two_ranks_draw_as_one_process_and_resume_exactly(tmp_path):
    def train(name, num, **more):
        (tmp_path / name).mkdir()
        data = loader(num=56, batch_size=B // num)
        return ranks(
            tmp_path / name, num, settings={"draw_every_n_batches": EVERY}, data=data, **more
        )

    (one,), two = train("one", 1), train("two", 2)
    assert torch.equal(torch.cat(one["indices"]), torch.cat(two[1]["indices"]))
    torch.testing.assert_close(one["weight"], two[0]["weight"])
    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=9, save_top_k=-1)
    settings = {"devices": 2, "strategy": gloo(), "max_steps": 10, "enable_checkpointing": True}
    fit(tmp_path, grouped(), data=loader(num=56, batch_size=B // 2), callbacks=[saver], **settings)
    for resumed in train("resumed", 2, ckpt_path=tmp_path / "step=9.ckpt"):
        assert torch.equal(resumed["weight"], two[0]["weight"])
        assert_same_state(resumed["state"], two[0]["state"])


class ExpectExchanged(Callback):
    def on_train_batch_end(self, trainer, *_):
        assert not trainer.callbacks[0].run.unexchanged


@pytest.mark.ranks
def test_a_checkpoint_on_exception_needs_no_other_rank(tmp_path):
    # With an odd size, whose last warm-up batch is padded and ends a group of three.
    data, callbacks = (
        loader(num=45, batch_size=B // 2),
        [ExpectExchanged(), OnExceptionCheckpoint(tmp_path)],
    )
    fit(
        tmp_path,
        grouped(),
        data=data,
        callbacks=callbacks,
        devices=2,
        strategy=gloo(),
        max_epochs=2,
        enable_checkpointing=True,
    )


def test_unsupported_settings_are_rejected_before_the_first_step(tmp_path):
    with pytest.raises(ValueError, match=r"draw_every_n_batches.*at least 1"):
        quiet(draw_every_n_batches=0)
    with pytest.raises(ValueError, match=r"draw_every_n_batches.*1 with `selection`"):
        grouped(selection=InBatchSelection())
    data = DataLoader(Clusters(), B, sampler=PrioritySampler(N, B, draw_every_n_batches=EVERY))
    with pytest.raises(ValueError, match=r"draw_every_n_batches.*1 with `selection`"):
        fit(tmp_path, quiet(selection=InBatchSelection()), data=data)
    with pytest.warns(UserWarning, match="Pass it to that sampler"):
        fit(tmp_path, quiet(draw_every_n_batches=2), data=data, max_epochs=2)
