"""Checkpoints of 0.2.0 to 0.8.0 keep resuming, with the state that each of these releases added.

``middle.ckpt`` lies inside an epoch, a round and a measurement interval; ``end.ckpt`` is that release's uninterrupted
run at its end.
"""

from __future__ import annotations

import shutil
from dataclasses import dataclass, field, replace
from functools import partial, reduce
from operator import getitem
from unittest.mock import patch

import pytest
import torch
from lightning.pytorch import Callback, LightningDataModule, seed_everything
from lightning.pytorch.strategies import DDPStrategy
from support.callback_training import end_children, stopped_clock, using_clock
from support.frozen_checkpoints import (
    Samples,
    SaveLoaded,
    Scheduled,
    as_earlier,
    assert_nearly_equal,
    content,
    round_as_in_0_5_0,
    with_last_iterate,
)
from support.strategy_training import FORK, samples, sgd
from support.training import NormalizedRegression, Regression, batches, trainer
from support.watching import assert_equal
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from lightning_sgd import (
    ByzantineMonitor,
    ByzantineStrategy,
    CriticalBatchSizeMonitor,
    GossipPGAStrategy,
    HardSampleMonitor,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    RandomStates,
    RankMonitor,
    SkipBadSteps,
    TailAveraging,
    TailIndexMonitor,
    WarmupCosineLR,
)

pytestmark = [pytest.mark.core, pytest.mark.filterwarnings("ignore::UserWarning")]

KEY, SAVED_AT, STEPS = "lightning_sgd", 22, 35
MEASURED = {"every_n_steps": 8, "max_overhead": None, "save_figure": False}
NOISE_SCALE = partial(CriticalBatchSizeMonitor, **MEASURED)
ACCUMULATED = {"accumulate_grad_batches": 2}


class Classification(Regression):
    """Has labels and predictions to store."""

    def training_step(self, batch, batch_idx):
        logit = self.net(batch[0])
        labels = (batch[1][:, 0] > 0).long()
        return torch.nn.functional.cross_entropy(torch.cat([-logit, logit], 1), labels)


class WithFactors(Regression):
    """Has three untraced numbers in its loss: a constant, a schedule and the batch size."""

    def training_step(self, batch, batch_idx):
        output = self.net(batch[0])
        error, penalty = (output - batch[1]).square().sum(), output.abs().sum()
        return (0.7 * error + 0.003 * (1 + self.global_step) * penalty) / len(output)


class WithFailedSamples(Regression):
    """Samples whose first feature is large have an infinite loss, but a finite gradient."""

    def training_step(self, batch, batch_idx):
        errors = (self.net(batch[0]) - batch[1]).square().sum(1)
        return (errors + torch.where(batch[0][:, 0] > 1.5, torch.inf, 0.0)).mean()


class WithFaultyRank(Regression):
    """Rank 1 has gradients that are not finite, before ``middle.ckpt`` and after it."""

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        is_faulty = self.global_rank == 1 and self.global_step in (9, 15, 28)
        return loss * torch.nan if is_faulty else loss


class WithBadSteps(Regression):
    """Has a spike before ``middle.ckpt``, and a loss that is not finite before and after it."""

    def training_step(self, batch, batch_idx):
        factor = {9: torch.nan, 19: 1000.0, 28: torch.nan}.get(self.global_step, 1.0)
        return factor * super().training_step(batch, batch_idx)


class WithOwnTargets(Regression):
    """Each rank shifts its targets another way, as if it held other data."""

    def training_step(self, batch, batch_idx):
        x, y = batch
        shift = x @ torch.tensor([[1.0], [-1.0], [2.0], [-2.0]]) + 1
        return super().training_step((x, y + (-3) ** self.global_rank * shift), batch_idx)


class Shuffled(LightningDataModule):
    """An ordinary loader, which does not save its position."""

    def __init__(self, num_ranks):
        super().__init__()
        self.batch_size = 8 // num_ranks

    def train_dataloader(self):
        return DataLoader(samples(), self.batch_size, shuffle=True)


class WithZeroGradients(Regression):
    """From step 12 on, the gradients of the last rank are zero."""

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        is_last = self.global_rank == self.trainer.world_size - 1
        return 0 * loss if is_last and self.global_step >= 12 else loss


class Collapsing(NormalizedRegression):
    """From step 6 on, the first layer gives the same output for every input."""

    def forward(self, x):
        hidden = self.net[:3](x)
        if self.global_step >= 6:
            hidden = 0 * hidden + 1
        return self.net[3:](hidden)

    def training_step(self, batch, batch_idx):
        return torch.nn.functional.mse_loss(self(batch[0]), batch[1])

    def validation_step(self, batch, batch_idx):
        self(batch[0])

    def val_dataloader(self):
        return batches()


class RollsBack(Callback):
    """Returns to the weights of step 12 twice: before ``middle.ckpt``, and after it."""

    weights = None

    def on_train_batch_start(self, trainer, module, *_):
        if trainer.global_step == 12:
            self.weights = {name: x.clone() for name, x in module.state_dict().items()}
        elif trainer.global_step in (17, 26):
            module.load_state_dict(self.weights)

    def state_dict(self):
        return {"weights": self.weights}

    def load_state_dict(self, state):
        self.weights = state["weights"]


@dataclass
class Case:
    """``recorded`` is what the state of a recorder with ``source="auto"`` must contain.

    ``holds`` is a path of keys to the state for which the case exists, in its callback or in its strategy on rank 0.
    """

    callback: object = None
    strategy: object = None
    module: type = Regression
    settings: dict = field(default_factory=dict)
    recorded: dict | None = None
    optimizer: object = sgd
    release: str = "d914324b"
    holds: tuple = ()
    data: type = Samples
    lead: int = 0  # further steps before ``middle.ckpt``


CASES = {
    "noise_scale-auto-examples": Case(NOISE_SCALE, recorded={"source": "examples"}),
    "noise_scale-auto-successive": Case(
        NOISE_SCALE, module=NormalizedRegression, recorded={"source": "successive"}
    ),
    "noise_scale-auto-microbatches": Case(
        NOISE_SCALE, settings=ACCUMULATED, recorded={"source": "microbatches"}
    ),
    "noise_scale-auto-ranks": Case(NOISE_SCALE, DDPStrategy, recorded={"source": "ranks"}),
    "noise_scale-microbatches": Case(
        partial(NOISE_SCALE, source="microbatches"), settings=ACCUMULATED
    ),
    "noise_scale-ranks": Case(partial(NOISE_SCALE, source="ranks"), DDPStrategy),
    "tail_index-auto": Case(partial(TailIndexMonitor, **MEASURED), recorded={"is_sliced": False}),
    "hard_samples": Case(partial(HardSampleMonitor, **MEASURED), module=Classification),
    "local_sgd-drift": Case(strategy=partial(LocalSGDStrategy, period=4, drift_correction=True)),
    "gossip_pga-drift": Case(strategy=partial(GossipPGAStrategy, period=4, drift_correction=True)),
}
DEFAULT_NOISE_SCALE = partial(CriticalBatchSizeMonitor, save_figure=False)
KEEP_AVERAGE = partial(TailAveraging, 10, keep_average=True)
OF_0_3_0 = {
    "noise_scale-default-successive": Case(DEFAULT_NOISE_SCALE, recorded={"source": "successive"}),
    "noise_scale-default-ranks": Case(
        DEFAULT_NOISE_SCALE, DDPStrategy, recorded={"source": "ranks"}
    ),
    "noise_scale-default-extra": Case(
        DEFAULT_NOISE_SCALE, optimizer=partial(torch.optim.SGD, lr=0.1)
    ),
    "tail_index-default": Case(
        partial(TailIndexMonitor, save_figure=False), recorded={"is_sliced": False}
    ),
    "keep_average": Case(KEEP_AVERAGE, module=NormalizedRegression),
    "keep_average-local_sgd": Case(KEEP_AVERAGE, partial(LocalSGDStrategy, period=4)),
}
CASES |= {name: replace(case, release="ed7cf797") for name, case in OF_0_3_0.items()}
INT4 = {"period": 4, "compression": "int4"}
DELAYED = partial(OverlapLocalSGDStrategy, period=4, outer_optimizer="delayed_average")
OF_0_4_0 = {
    "local_sgd-int4": Case(strategy=partial(LocalSGDStrategy, **INT4)),
    "local_sgd-int4-nesterov-fragments": Case(
        strategy=partial(LocalSGDStrategy, **INT4, outer_optimizer="nesterov", fragments=2)
    ),
    "overlap_local_sgd-delayed_average": Case(strategy=DELAYED),
    "overlap_local_sgd-delayed_average-int4": Case(strategy=partial(DELAYED, **INT4)),
    "hard_samples-factors": Case(partial(HardSampleMonitor, **MEASURED), module=WithFactors),
}
CASES |= {name: replace(case, release="75334aee") for name, case in OF_0_4_0.items()}
LOCAL = partial(LocalSGDStrategy, period=4)
ADAM = partial(torch.optim.AdamW, lr=0.01)
OF_0_5_0 = {
    "local_sgd-int1": Case(strategy=partial(LOCAL, compression="int1")),
    "local_sgd-int2-compensation": Case(
        strategy=partial(LOCAL, compression="int2", lr_compensation=True), optimizer=ADAM
    ),
    "overlap_local_sgd-int2-compensation": Case(
        strategy=partial(DELAYED, compression="int2", lr_compensation=True), optimizer=ADAM
    ),
    "local_sgd-loads": Case(RollsBack, partial(LOCAL, outer_optimizer="nesterov")),
}
CASES |= {name: replace(case, release="58f51b58") for name, case in OF_0_5_0.items()}
OF_0_6_0 = {
    "local_sgd-int4-blocks": Case(strategy=partial(LOCAL, compression="int4")),
    "local_sgd-int2-feedback": Case(
        strategy=partial(LOCAL, compression="int2", lr_compensation=True), optimizer=ADAM
    ),
    "overlap_local_sgd-int1-feedback": Case(strategy=partial(DELAYED, compression="int1")),
    "byzantine-faults": Case(
        partial(ByzantineMonitor, every_n_steps=8, max_overhead=None),
        ByzantineStrategy,
        WithFaultyRank,
    ),
    "rank-features": Case(
        partial(RankMonitor, min_side=4, **MEASURED), module=NormalizedRegression
    ),
    "hard_samples-failures": Case(partial(HardSampleMonitor, **MEASURED), module=WithFailedSamples),
}
CASES |= {name: replace(case, release="e640632b") for name, case in OF_0_6_0.items()}
OF_0_7_0 = {
    "gossip_pga-samples": Case(
        strategy=partial(GossipPGAStrategy, period=4, lr_compensation=True),
        optimizer=ADAM,
        holds=("lr_samples", 0),
    ),
    "rank-collapse": Case(
        partial(RankMonitor, min_side=4, **MEASURED),
        module=Collapsing,
        holds=("features", "collapse", "verdict", "first_collapse"),
    ),
    "tail_index-norms": Case(
        partial(TailIndexMonitor, source="microbatches", **MEASURED),
        settings={"accumulate_grad_batches": 7},
        holds=("norms", "histories", 0, "recent"),
    ),
    "tail_index-zeros": Case(
        partial(TailIndexMonitor, **MEASURED),
        module=WithZeroGradients,
        holds=("recorder", "zeros", 0, "since"),
    ),
    "byzantine-zeros": Case(
        partial(ByzantineMonitor, every_n_steps=8, max_overhead=None),
        ByzantineStrategy,
        WithZeroGradients,
        holds=("zeros", "counts", 1),
    ),
    "hard_samples-relative": Case(
        partial(HardSampleMonitor, **MEASURED), holds=("table", "relative_sums", 0)
    ),
}
CASES |= {name: replace(case, release="efd5bfb9") for name, case in OF_0_7_0.items()}
OVERLAP = partial(OverlapLocalSGDStrategy, period=4)
OF_0_8_0 = {
    "local_sgd-moments": Case(
        strategy=LOCAL, optimizer=ADAM, holds=("second_moments", 0, "started_at")
    ),
    "overlap_local_sgd-int2-moments": Case(
        strategy=partial(OVERLAP, period=5, compression="int2"),
        optimizer=ADAM,
        holds=("second_moments", 0, "steps"),
    ),
    "local_sgd-skew": Case(
        strategy=partial(LOCAL, period=2),
        module=WithOwnTargets,
        optimizer=ADAM,
        holds=("drift_correction", 0, "slices"),
        lead=259,
    ),
    "overlap_local_sgd-skew": Case(
        strategy=partial(OVERLAP, period=2),
        module=WithOwnTargets,
        optimizer=ADAM,
        holds=("drift_correction", 0, "slices"),
        lead=259,
    ),
    "skip_bad_steps-skips": Case(SkipBadSteps, module=WithBadSteps, holds=("skips", 0, "count")),
    "warmup_cosine": Case(
        module=partial(
            Scheduled, schedule=partial(WarmupCosineLR, warmup_steps=5, total_steps=STEPS)
        )
    ),
    "position-shuffled": Case(RandomStates, data=Shuffled),
    "position-local_sgd": Case(strategy=LOCAL, data=Shuffled),
}
CASES |= {name: replace(case, release="342d4a18") for name, case in OF_0_8_0.items()}
WITH_BLOCKS_PER_TENSOR = OF_0_6_0 | OF_0_7_0 | OF_0_8_0
each_case = pytest.mark.parametrize(
    "name",
    [pytest.param(x, marks=[pytest.mark.ranks] if CASES[x].strategy else []) for x in CASES],
)


class Save(Callback):
    def __init__(self, folder):
        self.folder, self.due = folder, {SAVED_AT: "middle.ckpt", STEPS: "end.ckpt"}

    def on_train_batch_end(self, trainer, *_):
        step = trainer.global_step + STEPS - trainer.max_steps
        if name := self.due.pop(step, None):  # once: later batches may accumulate
            trainer.save_checkpoint(self.folder / name)


def train(case, folder, resume=None, saver=Save):
    num_ranks = 2 if case.strategy else 1
    seed_everything(0, verbose=False)
    # The log of faults names hosts.
    with using_clock(stopped_clock), patch("socket.gethostname", return_value="localhost"):
        try:
            trainer(
                folder,
                devices=num_ranks,
                strategy=case.strategy(**FORK) if case.strategy else "auto",
                callbacks=[*([case.callback()] if case.callback else []), saver(folder)],
                max_epochs=-1,
                max_steps=STEPS + case.lead,
                **case.settings,
            ).fit(case.module(case.optimizer), datamodule=case.data(num_ranks), ckpt_path=resume)
        finally:
            end_children()


@pytest.fixture
def stored(name, root, request, tmp_path_factory):
    """The folder of a case; ``--write-checkpoints`` writes it if it is missing."""
    kept = root / "tests" / "checkpoints" / CASES[name].release / name
    if request.config.getoption("--write-checkpoints") and not kept.exists():
        written = tmp_path_factory.mktemp("written")
        train(CASES[name], written)
        kept.mkdir(parents=True)
        for file in written.glob("*.ckpt"):
            shutil.copy(file, kept)
    return kept


def plugin_state(case, checkpoint):
    if case.callback:
        (state,) = checkpoint["callbacks"].values()
        return state
    return checkpoint[KEY]["ranks"][0][KEY]["own"]


@each_case
def test_a_checkpoint_loads_whole(name, stored, tmp_path):
    case, expected = CASES[name], content(stored / "middle.ckpt")
    if case.holds:
        assert reduce(getitem, case.holds, plugin_state(case, expected))
    if case.recorded:
        (state,) = expected["callbacks"].values()
        assert case.recorded.items() <= state["recorder"].items()
        assert state["recorder"].get("num_pending") or state["recorder"]["steps"]
        for key in ("doubt", "is_exact"):  # of per-example gradients, which are no source any more
            state["recorder"].pop(key, None)
        if state["recorder"].get("source") == "examples":
            state["recorder"] |= {"source": None, "moments": None, "num_pending": 0}
    train(case, tmp_path, stored / "middle.ckpt", SaveLoaded)
    if case.callback is RandomStates:  # its generators are restored only at the first batch
        (rank,) = plugin_state(case, expected)["ranks"]
        del rank["torch"]
    for rank in expected.get(KEY, {}).get("ranks", []):
        del rank[KEY]["random"]  # applied only at the first batch
        if name in WITH_BLOCKS_PER_TENSOR:
            continue
        for sums in rank[KEY].get("own", {}).get("lr_sums", []):  # with the gain of the quantizer
            sums[:] = min(sums[3] / sums[2], 1) ** 2 * sums[0], sums[1]
        if old := rank[KEY].get("reloads"):  # the rest served thresholds that no longer exist
            recent = {"own": old["last"].view(torch.int64)}
            rank[KEY]["reloads"] = {
                "seen": old["seen"],
                "previous": old["previous"],
                "recent": recent,
            }
    ours = with_last_iterate(content(tmp_path / "loaded.ckpt"), expected)
    assert_equal(as_earlier(ours, expected), expected, "the state")


def hypotheses_of(state):
    (form,) = state["loss_history"].pop("forms").values()
    return [factor["hypothesis"] for factor in form.values()]


@each_case
def test_a_checkpoint_resumes_to_what_the_release_reached(name, stored, tmp_path, monkeypatch):
    if name not in WITH_BLOCKS_PER_TENSOR:
        round_as_in_0_5_0(monkeypatch)
    train(CASES[name], tmp_path, stored / "middle.ckpt")
    ours, expected = (content(place / "end.ckpt") for place in (tmp_path, stored))
    middle = content(stored / "middle.ckpt")
    if name in OF_0_5_0 and "int2" in name:  # today's factor assumes an unbiased scale
        now, then, before = (
            parameters_to_vector(x["state_dict"].values()) for x in (ours, expected, middle)
        )
        assert (now - then).norm() < 0.04 * (before - then).norm()
        assert ours[KEY]["shared"]["lr_factors"][0] == pytest.approx(
            expected[KEY]["shared"]["lr_factors"][0], rel=0.03
        )
        return
    if CASES[name].recorded:
        # The estimators of `auto` may improve. Past measurements must stay, and new ones follow them.
        (now,), (then,), (before,) = (x.pop("callbacks").values() for x in (ours, expected, middle))
        if CASES[name].recorded.get("source") == "examples":
            then["times"].remove(24)  # the source that takes over needs three steps
        assert now["times"] == then["times"]
        assert 0 < len(before["times"]) < len(now["times"])
        for key, past in before["values"].items():
            assert_equal(now["values"][key][: len(past)], past, key)
    if name == "hard_samples-factors":  # the evidence on factors is migrated to another form
        now, then = (hypotheses_of(*x["callbacks"].values()) for x in (ours, expected))
        assert then == ["constant", "schedule", "/samples"]
        assert now == ["constant", "constant", "/samples"]
    expected.get(KEY, {}).pop("digests", None)  # hashes of weights depend on rounding
    for rank in expected.get(KEY, {}).get("ranks", []):
        rank[KEY].pop("reloads", None)
    assert_nearly_equal(as_earlier(with_last_iterate(ours, expected), expected), expected)
    with pytest.raises(AssertionError):  # the comparison can fail
        assert_nearly_equal(middle["state_dict"], expected["state_dict"])
