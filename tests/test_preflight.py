"""What is examined before the first step, said once for all plug-ins of the package."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.strategies import DDPStrategy
from support.training import Regression, batches, trainer
from support.waiting import HANG_TIMEOUT, wait_until
from torch.optim import SGD
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, OneCycleLR
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    BatchSizeDoubling,
    DiminishingLR,
    GradientErrorMonitor,
    LocalSGDStrategy,
    RandomStates,
    RankMonitor,
    ResumableDataLoader,
    TailAveraging,
    TrajectoryRegularization,
)
from lightning_sgd._run import preflight
from lightning_sgd._run.preflight import HEADING, about_batches, about_schedule, refuse_unequal

sgd = partial(SGD, lr=0.1)


def two_ranks(of=DDPStrategy):
    return {"devices": 2, "strategy": of(start_method="fork", timeout=HANG_TIMEOUT)}


def examined(caplog):
    """By subject, level and text of each line of the only block."""
    (block,) = (text for text in caplog.messages if text.startswith(HEADING))
    rows = (line.strip().partition(" ") for line in block.splitlines()[1:])
    parts = ((level, *rest.strip().partition(": ")) for level, _, rest in rows)
    return {subject: (level, text) for level, subject, _, text in parts}


@pytest.mark.usefixtures("verbose")
def test_all_plugins_share_one_block_before_their_own_lines(tmp_path, caplog):
    callbacks = [
        TrajectoryRegularization(),
        RankMonitor(every_n_epochs=1, min_side=2, save_figure=False),
        GradientErrorMonitor(every_n_steps=500),
    ]
    with caplog.at_level("INFO"):
        trainer(tmp_path, callbacks=callbacks, max_epochs=3).fit(Regression(sgd), batches())
    found = examined(caplog)
    assert list(found) == ["batches", "monitors"], "nothing about resuming"
    assert found["batches"] == ("ok", "7 per epoch")
    looks = "GradientErrorMonitor every 500 of 21 steps, too rarely for a trend; set `every_n_steps` to 7 or less"
    assert found["monitors"] == ("warning", looks)
    ours = [text for text in caplog.messages if text.startswith((HEADING, "TrajectoryReg"))]
    assert ours[0].startswith(HEADING)


@pytest.mark.parametrize(
    ("versions", "count"),
    [
        ("2.5.2 2.5.5 2.6 2.6.0rc1 2.6.6 2.6.10 2.6.7.post0 2.6.6+site.9 2.6.7.dev0 unknown", 0),
        ("2.7.0 2.7.0rc0 2.7.0.dev0 2.10.1 3.0", 1),
    ],
)
def test_only_a_newer_minor_version_is_untested(versions, count):
    for version in versions.split():
        assert len(list(preflight.about_version("lightning", version))) == count, version


@pytest.mark.usefixtures("verbose")
def test_a_run_with_an_untested_lightning_says_so_and_trains(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr("lightning.__version__", "2.7.0")
    with caplog.at_level("INFO"):
        run = trainer(tmp_path, callbacks=[RandomStates(), TailAveraging()], max_epochs=1)
        run.fit(Regression(sgd), batches())
    level, text = examined(caplog)["versions"]
    assert (level, run.global_step) == ("warning", 7)
    assert all(x in text for x in ("lightning 2.7.0", "patches private", "`lightning==2.6.*`"))


def test_a_plain_loader_gets_no_warning(tmp_path, caplog):
    with caplog.at_level("INFO"):
        run = trainer(tmp_path, callbacks=[RandomStates()], max_epochs=1)
        run.fit(Regression(sgd), DataLoader(batches().dataset, 8, shuffle=True))
    assert HEADING not in caplog.text


@pytest.mark.usefixtures("verbose")
def test_where_all_is_well_nothing_is_a_warning(tmp_path, caplog):
    loader = ResumableDataLoader(batches().dataset, batch_size=8, shuffle=True)
    monitor = RankMonitor(every_n_steps=2, min_side=2, save_figure=False)
    module = Regression(sgd, lambda optimizer: LambdaLR(optimizer, lambda epoch: 1.0))
    with caplog.at_level("INFO"):
        trainer(tmp_path, callbacks=[RandomStates(), monitor], max_epochs=1).fit(module, loader)
    found = examined(caplog)
    assert {level for level, _ in found.values()} == {"ok"}
    assert found["monitors"][1] == "RankMonitor every 2 of 7 steps"
    assert found["learning rate"][1] == "LambdaLR is stepped every epoch"


def test_only_warnings_are_printed(tmp_path, caplog):
    with caplog.at_level("INFO"):
        trainer(tmp_path, callbacks=[TailAveraging()]).fit(Regression(sgd), batches())
        assert HEADING not in caplog.text
        trainer(tmp_path, callbacks=[TailAveraging(500)]).fit(Regression(sgd), batches())
    warning = "TailAveraging starts at step 501, but the run ends at step 14; lower `start`"
    assert examined(caplog) == {"settings": ("warning", warning)}


def test_settings_that_never_act_are_named(tmp_path, caplog):
    callbacks = [TailAveraging(500), BatchSizeDoubling(), RandomStates()]
    with caplog.at_level("INFO"):
        trainer(tmp_path, callbacks=callbacks, max_epochs=1).fit(Regression(sgd), batches())
    (block,) = (text for text in caplog.messages if text.startswith(HEADING))
    beginnings = [line.partition(": ")[2] for line in block.splitlines() if " settings: " in line]
    end = "but the run ends at step 7; lower"
    assert beginnings == [
        f"TailAveraging starts at step 501, {end} `start`",
        f"BatchSizeDoubling starts at step 1001, {end} `every_n_steps`",
    ]


def test_without_a_plugin_of_the_package_nothing_is_said(tmp_path, caplog):
    with caplog.at_level("INFO"):
        trainer(tmp_path, callbacks=[Callback()], max_epochs=1).fit(Regression(sgd), batches())
    assert not any(text.startswith(HEADING) for text in caplog.messages)


def test_every_fit_is_examined(tmp_path, caplog):
    run = trainer(tmp_path, callbacks=[TailAveraging(500)], max_epochs=1)
    with caplog.at_level("INFO"):
        for epochs in (1, 2):
            run.fit_loop.max_epochs = epochs
            run.fit(Regression(sgd), batches())
    assert [text.startswith(HEADING) for text in caplog.messages].count(True) == 2


class Uneven(Regression):
    """Rank 0 has three batches, rank 1 two."""

    def train_dataloader(self):
        x = torch.ones(3 - self.global_rank, 4)
        return DataLoader(TensorDataset(x, x[:, :1]), batch_size=1)


@pytest.mark.ranks
@pytest.mark.parametrize("limit", [None, 2])
def test_ranks_with_models_of_their_own_need_as_many_batches(tmp_path, limit):
    settings = {**two_ranks(LocalSGDStrategy), "use_distributed_sampler": False, "max_epochs": 1}
    run = trainer(tmp_path, limit_train_batches=limit, **settings)
    if limit:  # the remedy
        run.fit(Uneven(sgd))
        return
    expected = r"to be the same length on every rank, got \[3, 2\]. Set `limit_train_batches` to 2, or give"
    with pytest.raises(Exception, match=expected):
        run.fit(Uneven(sgd))


@pytest.mark.parametrize(
    ("ranks", "settings", "is_manual", "level"),
    [
        ([[24, 1], [48, 2]], {}, False, "ok"),
        ([[20, 4], [19, 4]], {}, False, "ok"),
        ([[20, 1], [19, 1]], {}, True, "warning"),
        ([[20, 1], [19, 1]], {"max_steps": 50}, False, "warning"),
        ([[20, 1], [19, 1]], {"max_steps": 50, "enable_checkpointing": True}, False, None),
        ([[21, 4], [19, 4]], {}, False, None),
    ],
)
def test_only_unequal_steps_are_rejected(tmp_path, monkeypatch, ranks, settings, is_manual, level):
    monkeypatch.setattr(preflight, "gather_within", lambda *_: ranks)
    run, module = trainer(tmp_path, strategy=LocalSGDStrategy(), **settings), Regression(sgd)
    module.automatic_optimization = not is_manual
    run.strategy.connect(module)
    with nullcontext() if level else pytest.raises(ValueError, match="the same length"):
        assert preflight._about_batches(run).level == level


def test_a_training_that_ends_before_the_shorter_rank_is_not_refused():
    refuse_unequal([3, 2], needed=2)
    assert about_batches([3, 2], needed=2).level == "ok"
    with pytest.raises(ValueError, match="the same length on every rank"):
        refuse_unequal([3, 2], needed=3)


@pytest.mark.ranks
def test_a_rank_that_does_not_come_is_told_before_the_timeout(tmp_path, monkeypatch):
    class Late(Callback):
        def on_train_start(self, trainer, pl_module):
            if trainer.global_rank:
                wait_until((tmp_path / "raised").exists)

        def on_exception(self, *_):
            (tmp_path / "raised").touch()

    monkeypatch.setattr("lightning_sgd._run.preflight.PATIENCE", 0.5)
    run = trainer(tmp_path, callbacks=[Late(), RandomStates()], max_epochs=1, **two_ranks())
    with pytest.raises(Exception, match=r"Rank 0 waited 0\.5 s for the others to begin training"):
        run.fit(Regression(sgd), batches())


@pytest.mark.parametrize(
    ("make", "interval", "num_calls", "expected"),
    [
        (lambda o: OneCycleLR(o, 0.1, total_steps=700), "epoch", 10, "configured for 700 steps"),
        (lambda o: OneCycleLR(o, 0.1, total_steps=700), "step", 700, None),
        (lambda o: CosineAnnealingLR(o, T_max=10), "step", 700, "configured for 10 steps"),
        (lambda o: CosineAnnealingLR(o, T_max=10), "epoch", 10, None),
        (lambda o: DiminishingLR(o, mu=0.5, L=1.0), "epoch", 10, "set `interval: step`"),
        (lambda o: DiminishingLR(o, mu=0.5, L=1.0), "step", 700, None),
    ],
)
def test_a_schedule_that_is_called_at_the_wrong_interval_is_named(
    make, interval, num_calls, expected
):
    scheduler = make(SGD([torch.nn.Parameter(torch.ones(1))], lr=0.1))
    found = about_schedule(scheduler, interval, num_calls)
    assert found.level == ("ok" if expected is None else "warning")
    assert (expected or "is stepped every") in found.text
