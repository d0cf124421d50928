"""HardSampleMonitor, against a module whose batches carry their own indices and that writes down its losses."""

from __future__ import annotations

import copy
import csv
import json
import math
import pickle
import re
import signal
from collections import defaultdict
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
from lightning.pytorch import Callback, LightningModule, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from support.rank_processes import run_as_torchrun
from support.training import trainer
from support.waiting import HANG_TIMEOUT
from torch import nn
from torch.nn import functional
from torch.utils.data import (
    BatchSampler,
    ConcatDataset,
    DataLoader,
    Dataset,
    DistributedSampler,
    RandomSampler,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
    default_collate,
    get_worker_info,
)

from lightning_sgd import (
    GaussianityMonitor,
    HardSampleMonitor,
    NoEffectWarning,
    PrioritySampling,
    ResumableDataLoader,
)
from lightning_sgd._lightning.position import restart_batches
from lightning_sgd._lightning.signals import is_requeueing
from lightning_sgd._run.finding import full_text
from lightning_sgd.callbacks._monitoring.origins import origins_of
from lightning_sgd.callbacks.hard_sample_monitor import outputs
from lightning_sgd.callbacks.hard_sample_monitor.table import SampleTable
from lightning_sgd.report import report

NUM, WRONG, FUSED = 45, [4, 17, 30], "_transformer_encoder_layer_fwd"


def dataset(num=NUM, wrong=WRONG):
    labels = torch.arange(num) % 3
    noise = torch.randn(num, 1, 4, 4, generator=torch.Generator().manual_seed(0))
    images = 0.2 * noise + functional.one_hot(labels, 16).view(num, 1, 4, 4)
    labels[wrong] = (labels[wrong] + 1) % 3
    return TensorDataset(images, labels, torch.arange(num))


class Witness(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Flatten(), nn.Dropout(0.1), nn.Linear(16, 3))
        self.seen, self.is_real = [], False

    def loss(self, logits, labels):
        return functional.cross_entropy(logits, labels)

    def training_step(self, batch, batch_idx):
        logits = self.net(batch[0])
        if self.is_real:
            losses = -logits.detach().log_softmax(1).gather(1, batch[1][:, None])[:, 0]
            self.seen += zip(batch[2].tolist(), losses.tolist(), strict=True)
        return self.loss(logits, batch[1])

    def on_before_zero_grad(self, optimizer):
        self.is_real = False

    def on_train_batch_start(self, batch, batch_idx):
        self.is_real = True

    def on_train_end(self):
        torch.save(self.seen, f"{self.trainer.default_root_dir}/seen{self.global_rank}")

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


class OwnLoss(Witness):
    def loss(self, logits, labels):
        return (logits.logsumexp(1) - logits[torch.arange(len(labels)), labels]).mean()


class Flipping(Witness):
    def on_after_batch_transfer(self, batch, dataloader_idx):
        order = torch.arange(len(batch[0])).flip(0)
        return [each[order] for each in batch]


class Reordering(Witness):
    def training_step(self, batch, batch_idx):
        return super().training_step([each.flip(0) for each in batch], batch_idx)


class FrozenEncoder(Witness):
    """torch runs its encoder with a fused kernel, unless it finds a hook or a function mode."""

    def __init__(self):
        super().__init__()
        self.encoder = nn.TransformerEncoderLayer(4, 2, 8, batch_first=True).requires_grad_(False)

    def training_step(self, batch, batch_idx):
        with mock.patch.object(torch, FUSED, wraps=getattr(torch, FUSED)) as kernel:
            features = self.encoder.eval()(batch[0][:, 0])
        assert kernel.called
        return super().training_step([features, *batch[1:]], batch_idx)


def means(seen):
    losses = defaultdict(list)
    for index, loss in seen:
        losses[index].append(loss)
    return torch.stack([torch.tensor(losses[index]).mean() for index in range(NUM)])


def fit(folder, loader, *callbacks, module=Witness, ckpt_path=None, **settings):
    seed_everything(0, verbose=False)
    model = module()
    run = trainer(folder, callbacks=list(callbacks), **{"max_epochs": 3, **settings})
    run.fit(model, loader(), ckpt_path=ckpt_path)
    return model


def shuffled(**settings):
    return DataLoader(dataset(), 8, shuffle=True, **settings)


def sort_and_drop(items):
    return default_collate(sorted(items, key=lambda item: float(item[0].sum()))[1:])


def sees_its_dataset(_):
    assert isinstance(get_worker_info().dataset, TensorDataset)


class Unsized:
    """Lightning fetches one batch ahead from it. It reuses its list, and draws in `iter`."""

    def __iter__(self):
        order, batch = torch.randperm(NUM).split(9), []
        return (batch.clear() or batch.extend(each.tolist()) or batch for each in order)


def persistent():
    return shuffled(
        num_workers=1, persistent_workers=True, prefetch_factor=3, worker_init_fn=sees_its_dataset
    )


def resumable(**settings):
    return ResumableDataLoader(dataset(), 8, shuffle=True, **settings)


def whole_batches():
    return DataLoader(dataset(), None, sampler=BatchSampler(RandomSampler(range(NUM)), 8, False))


def with_replacement():
    return DataLoader(dataset(), 8, sampler=WeightedRandomSampler(torch.arange(NUM) % 5, 40))


@pytest.mark.parametrize(
    ("loader", "settings"),
    [
        pytest.param(shuffled, {"accumulate_grad_batches": 2}, id="accumulation"),
        pytest.param(with_replacement, {}, id="replacement"),
        pytest.param(whole_batches, {}, id="whole batches"),
        pytest.param(lambda: DataLoader(dataset(), batch_sampler=Unsized()), {}, id="no length"),
        pytest.param(lambda: shuffled(collate_fn=sort_and_drop), {}, id="collate"),
        pytest.param(shuffled, {"module": FrozenEncoder}, id="fast path"),
        pytest.param(shuffled, {"module": Flipping}, id="transfer hook"),
        pytest.param(shuffled, {"module": Reordering}, id="reordered in the step"),
        pytest.param(shuffled, {"module": OwnLoss, "accumulate_grad_batches": 2}, id="own loss"),
        pytest.param(resumable, {}, id="resumable"),
        pytest.param(shuffled, {"reload_dataloaders_every_n_epochs": 1}, id="reloading"),
        pytest.param(
            lambda: resumable(num_workers=1, persistent_workers=True),
            {"reload_dataloaders_every_n_epochs": 2},
            id="resumable with workers",
            marks=pytest.mark.ranks,
        ),
        pytest.param(persistent, {"limit_train_batches": 2}, id="workers", marks=pytest.mark.ranks),
    ],
)
def test_scores_are_the_mean_losses_and_training_is_unchanged(tmp_path, loader, settings):
    alone = fit(tmp_path, loader, **settings)
    state, monitor = torch.get_rng_state(), HardSampleMonitor(save_figure=False)
    model = fit(tmp_path, loader, monitor, **settings)
    assert model.seen == alone.seen
    assert torch.equal(torch.get_rng_state(), state)
    torch.testing.assert_close(monitor.scores, means(model.seen), equal_nan=True)


class Copying(Callback):
    """Uses the loader in each hook around the creation of its iterator."""

    def __init__(self, loader):
        self.loader, self.method = loader, DataLoader._get_iterator

    def check(self, trainer, *_):
        assert DataLoader._get_iterator is self.method
        assert trainer.train_dataloader is self.loader
        assert "_get_iterator" not in vars(self.loader)
        for duplicate in (copy.copy, copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))):
            assert len(duplicate(self.loader)) == len(self.loader)

    on_train_start = on_train_epoch_start = on_train_batch_start = on_train_end = check


@pytest.mark.parametrize("make", [shuffled, resumable])
def test_neither_the_loader_nor_its_class_is_left_patched_in_a_hook(tmp_path, make):
    loader, monitor = make(), HardSampleMonitor(save_figure=False)
    model = fit(tmp_path, lambda: loader, monitor, Copying(loader))
    torch.testing.assert_close(monitor.scores, means(model.seen))


@pytest.mark.parametrize("make", [resumable, pytest.param(persistent, marks=pytest.mark.ranks)])
def test_two_monitors_score_repeated_fits_on_one_loader(tmp_path, make):
    monitors = [HardSampleMonitor(every_n_epochs=n, save_figure=False) for n in (1, 2)]
    model, loader, run = Witness(), make(), trainer(tmp_path, callbacks=monitors)
    for num_epochs in (2, 4):
        run.fit_loop.max_epochs = num_epochs
        model.seen.clear()  # each fit starts with new scores
        run.fit(model, loader)
        for monitor in monitors:
            torch.testing.assert_close(monitor.scores, means(model.seen))


class Restarting(Callback):
    """Starts the batches anew in mid-epoch, as TrajectoryRegularization does."""

    def on_train_batch_end(self, trainer, *_):
        if trainer.global_step == 2:
            restart_batches(trainer)


def test_batches_that_start_anew_within_an_epoch_are_scored(tmp_path):
    monitor = HardSampleMonitor(save_figure=False)
    model = fit(tmp_path, shuffled, monitor, Restarting())
    torch.testing.assert_close(monitor.scores, means(model.seen))


def test_extra_batches_of_another_monitor_are_not_scored(tmp_path):
    monitor = HardSampleMonitor(save_figure=False)
    other = GaussianityMonitor(
        num_batches=20, num_directions=4, every_n_steps=9, max_overhead=None, save_figure=False
    )
    fit(tmp_path, shuffled, other, monitor, module=Flipping)
    torch.testing.assert_close(monitor.scores, means(fit(tmp_path, shuffled, module=Flipping).seen))


class Strict(Witness):
    """Raises in the step after the NaN, by which the gradients have carried it to every rank."""

    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        if not self.net[2].weight.isfinite().all():
            raise FloatingPointError
        return loss


@pytest.mark.ranks
def test_two_ranks_with_padding_and_then_with_a_nan_that_only_rank_1_sees(tmp_path, capsys):
    def work(rank):
        monitor = HardSampleMonitor(save_figure=False)
        fit(tmp_path, shuffled, monitor, devices=2, strategy=DDPStrategy(timeout=HANG_TIMEOUT))
        scores = monitor.scores

        monitor, data = HardSampleMonitor(every_n_epochs=1), dataset()
        data.tensors[0][19] = math.nan
        loader = DataLoader(data, 8, sampler=DistributedSampler(data, 2, rank, shuffle=False))
        logger = CSVLogger(tmp_path / "failed", name="")  # only rank 0 knows its version
        settings = {"devices": 2, "strategy": DDPStrategy(timeout=HANG_TIMEOUT), "logger": logger}
        with pytest.raises(FloatingPointError):
            trainer(tmp_path, callbacks=[monitor], log_every_n_steps=1, **settings).fit(
                Strict(), loader
            )
        return scores, monitor.findings

    outcomes = run_as_torchrun(work, 2, tmp_path)
    assert [each.error for each in outcomes] == ["", ""]
    seen = [pair for rank in range(2) for pair in torch.load(tmp_path / f"seen{rank}")]
    assert len(seen) == 3 * (NUM + 1)
    for outcome in outcomes:
        torch.testing.assert_close(outcome.result[0], means(seen))

    (finding,) = outcomes[1].result[1]
    assert (finding.code, finding.values["indices"]) == ("non_finite_loss", [19])
    assert (finding.values["rank"], finding.values["batch"]) == (1, 1)
    # Rank 0 blames none of its samples, whether or not it has found the file of rank 1 in time.
    assert outcomes[0].result[1] == (finding,) or outcomes[0].result[1][0].code == "diverged"
    report(tmp_path / "failed")
    printed = capsys.readouterr().out
    assert "rank 0 failed with FloatingPointError at step 2" in printed
    assert printed.count("warning:") == 1
    assert "on rank 1, the loss is not finite at index 19" in printed


@pytest.mark.filterwarnings("ignore:Checkpoint directory")
def test_resuming_in_mid_epoch_keeps_the_losses_since_the_last_exchange(tmp_path):
    def loader():
        return ResumableDataLoader(dataset(), 8, shuffle=True)

    def saving():
        return ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=8, save_top_k=-1)

    first = fit(
        tmp_path, loader, HardSampleMonitor(save_figure=False), saving(), enable_checkpointing=True
    )
    monitor, file = HardSampleMonitor(save_figure=False), tmp_path / "step=8.ckpt"
    second = fit(tmp_path, loader, monitor, saving(), ckpt_path=file, enable_checkpointing=True)
    torch.testing.assert_close(monitor.scores, means(first.seen[: NUM + 16] + second.seen))


def test_the_files_rank_wrong_labels_first(tmp_path):
    monitor = HardSampleMonitor()
    fit(tmp_path, shuffled, monitor, logger=CSVLogger(tmp_path, "", ""), log_every_n_steps=1)
    rows = list(csv.DictReader((tmp_path / "hard_samples.csv").read_text().splitlines()))
    assert sorted(int(row["index"]) for row in rows[:3]) == WRONG
    for row in rows[:3]:
        true = int(row["index"]) % 3
        assert [int(row[key]) for key in ("visits", "label", "prediction")] == [
            3,
            (true + 1) % 3,
            true,
        ]
    scores = [float(row["score"]) for row in rows]
    assert scores == pytest.approx(monitor.scores.sort(descending=True).values.tolist())
    assert json.loads((tmp_path / "findings.json").read_text())["figures"].keys() == {
        "hard_samples/hardest"
    }


def test_the_file_has_the_indices_from_before_a_split(tmp_path):
    twice = Subset(Subset(dataset(), range(NUM - 1, 1, -1)), torch.arange(1, NUM - 2))
    monitor = HardSampleMonitor(save_figure=False)
    fit(
        tmp_path,
        lambda: DataLoader(twice, 5),
        monitor,
        logger=CSVLogger(tmp_path, "", ""),
        log_every_n_steps=1,
    )
    rows = list(csv.DictReader((tmp_path / "hard_samples.csv").read_text().splitlines()))
    assert sorted(int(row["original_index"]) for row in rows[:3]) == WRONG
    assert f'"17 ({NUM - 2 - 17} of the subset)"' in (tmp_path / "hard_samples.json").read_text()
    said = re.search(r"indices (.*?) of the whole", (tmp_path / "findings.json").read_text())
    assert sorted(map(int, said[1].split(","))) == WRONG


class Files(Dataset):
    """Lists its files as `ImageFolder` does."""

    classes = ("a", "b", "c")

    def __init__(self, names=None):
        names = names or [f"images/{k}.png" for k in range(NUM)]
        self.items = dict(zip(names, dataset(), strict=True))
        self.samples = [(name, int(item[1])) for name, item in self.items.items()]
        Path("images").mkdir(exist_ok=True)
        Path(names[0]).touch()

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        return self.items[self.samples[index][0]]


class Wrapper(Dataset):
    def __init__(self, inner, read=lambda inner, index: inner[index]):
        self.inner, self.read = inner, read

    def __len__(self):
        return len(self.inner)

    def __getitem__(self, index):
        return self.read(self.inner, index)


class WithoutLength(Dataset):
    def __getitem__(self, index):
        return dataset()[index]


class WithoutClasses(Files):
    @property
    def classes(self):
        raise NotImplementedError


class ByName(Dataset):
    def __getitem__(self, name):
        return dataset()[int(name[1:])]


def split(data):
    return Subset(data, [(7 * k) % NUM for k in range(NUM)])


def backwards(inner, index):
    return inner[len(inner) - 1 - index]


def cached(inner):
    items = list(inner)
    return Wrapper(inner, lambda _, index: items[index])


ORIGINS = {
    "a folder": (Files, True, True),
    "a wrapper": (lambda: Wrapper(split(Files())), True, True),
    "wrappers between splits": (lambda: Wrapper(split(Wrapper(split(Files())))), True, True),
    "past the subset": (lambda: Wrapper(split(Files()), lambda x, k: x.dataset[x.indices[k]]), True, True),
    "negative indices": (lambda: Wrapper(Subset(Files(), range(-NUM, 0))), True, True),
    "no length": (lambda: split(WithoutLength()), True, False),
    "classes that raise": (lambda: Wrapper(split(WithoutClasses())), True, True),
    "no files": (lambda: Wrapper(split(dataset())), True, False),
    "reordered": (lambda: Wrapper(split(Files()), backwards), False, False),
    "cached": (lambda: cached(split(Files())), False, False),
    "concatenated": (lambda: ConcatDataset([Subset(Files(), range(9, NUM)), Subset(Files(), range(9))]), False, False),
}  # fmt: skip


def rows_of(folder):
    with (folder / "hard_samples.csv").open(newline="", encoding="utf-8") as file:
        return list(csv.DictReader(file))


@pytest.mark.parametrize(("make", "has_indices", "has_files"), ORIGINS.values(), ids=ORIGINS)
def test_an_index_and_a_path_name_the_sample_or_are_left_out(
    tmp_path, monkeypatch, make, has_indices, has_files
):
    monkeypatch.chdir(tmp_path)
    data = make()
    fit(tmp_path, lambda: DataLoader(data, 8), HardSampleMonitor(save_figure=False))
    rows = rows_of(tmp_path)
    assert len(rows) == NUM
    for row in rows:
        true = int(data[int(row["index"])][2])
        assert row["original_index"] == (str(true) if has_indices else "")
        assert row.get("path") == (f"images/{true}.png" if has_files else None)
    while data is not None:  # nothing stays patched
        assert type(getattr(data, "samples", [])) is list
        assert isinstance(data, Dataset)
        data = getattr(data, "inner", getattr(data, "dataset", None))


@pytest.mark.parametrize("wrap", [Wrapper, lambda data: data], ids=["wrapped", "bare"])
def test_the_scores_are_written_if_the_samples_cannot_be_traced(tmp_path, caplog, wrap):
    data = wrap(Subset(ByName(), [f"k{k}" for k in range(NUM)]))
    monitor = HardSampleMonitor(save_figure=False)
    with pytest.warns(UserWarning, match="cannot be traced to the whole data set"):
        fit(tmp_path, lambda: DataLoader(data, 8), monitor)
    rows = sorted(rows_of(tmp_path), key=lambda row: int(row["index"]))
    assert [float(row["score"]) for row in rows] == pytest.approx(monitor.scores.tolist(), rel=1e-4)
    assert {row["original_index"] for row in rows} == {""}
    assert "All scores" in caplog.text


def test_a_wrapper_that_reorders_a_folder_gets_no_paths(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = Wrapper(Files(), backwards)
    fit(tmp_path, lambda: DataLoader(data, 8), HardSampleMonitor(save_figure=False))
    assert "path" not in rows_of(tmp_path)[0]


def test_a_path_stays_text_in_a_spreadsheet(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    odd = ["=1+1", "+a", "-b", "@c", "\t=d", " =e", "007", 'f,"g"\n=h', "é\r.png"]
    names = odd + [f"k{k}" for k in range(NUM - len(odd))]
    fit(tmp_path, lambda: DataLoader(Files(names), 8), HardSampleMonitor(save_figure=False))
    found = {int(row["index"]): row["path"] for row in rows_of(tmp_path)}
    assert [Path(found[k]) for k in range(NUM)] == list(map(Path, names))
    assert all(each[0] == "." or each[0].isalpha() for each in found.values())


def test_the_message_names_the_figure(tmp_path, caplog):
    fit(tmp_path, shuffled, HardSampleMonitor())
    assert f"Figure: {tmp_path}/hard_samples.png" in caplog.text
    assert "All scores: hard_samples.csv" in caplog.text


@pytest.mark.parametrize(
    ("num_wrong", "num_epochs", "finding"),
    [
        (0, 1, "the run is too short"),
        (30, 2, "the run is too short"),
        (0, 3, "no gap"),
        (30, 3, "warning: some labels"),
    ],
)
def test_labels_are_questioned_only_if_some_stand_out(
    tmp_path, caplog, num_wrong, num_epochs, finding
):
    wrong = list(range(0, 10 * num_wrong, 10))
    loader = DataLoader(dataset(300, wrong), 32, shuffle=True)
    monitor = HardSampleMonitor(save_figure=False)
    fit(tmp_path, lambda: loader, monitor, max_epochs=num_epochs)
    *_, said = (each for each in caplog.messages if each.startswith("HardSampleMonitor"))
    assert said.startswith(f"HardSampleMonitor: {finding}")
    assert len(said.replace(str(tmp_path / "hard_samples.csv"), "")) <= 2 * 120
    named = re.search(r"first at indices (\d+), (\d+), (\d+)\.", said)
    assert bool(named) == (num_epochs == 3)
    assert ("stands out" in said) == ("may be wrong" in said) == bool(named and wrong)
    assert not (named and wrong) or set(map(int, named.groups())) <= set(wrong)


@pytest.mark.parametrize("scale", ["any bits", "usual", "ties"])
def test_the_table_is_written_as_python_formats_and_sorts_it(tmp_path, scale):
    size, generator = 25_000, torch.Generator().manual_seed(0)
    integers = partial(torch.randint, size=(size,), generator=generator, dtype=torch.int32)
    powers = 10.0 ** torch.arange(-7, 10)
    sums = {
        "any bits": integers(-(2**31), 2**31 - 1).view(torch.float32).nan_to_num(),
        "usual": torch.randn(size, generator=generator) * 10.0 ** integers(-5, 8),
        "ties": integers(-(2**14), 2**14) / 2.0 ** integers(0, 14),
    }[scale]
    edges = torch.cat([powers, powers.nextafter(0 * powers), torch.tensor([0, -0.0, torch.inf])])
    counts = integers(0, 3) * 10 ** integers(0, 2)
    sums[: len(edges)], counts[: len(edges)] = edges, 1
    labels, predictions = (integers(-1, 1001).where(counts > 0, -1) for _ in range(2))
    table = SampleTable(sums * (counts > 0), counts, labels, predictions)
    outputs._write_table(table, tmp_path / "hard_samples.csv", origins_of(None, torch.arange(size)))
    rows = zip(*(x.tolist() for x in (table.scores, counts, labels, predictions)), strict=True)
    ranked = sorted(enumerate(rows), key=lambda x: -x[1][0] if x[1][1] else math.inf)
    expected = [
        [k, f"{score:.7g}" if count else "", count, *("" if x < 0 else x for x in classes), k]
        for k, (score, count, *classes) in ranked
    ]
    lines = (tmp_path / "hard_samples.csv").read_text().splitlines()[1:]
    assert lines == [",".join(map(str, row)) for row in expected]


def test_both_files_have_every_sample(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(outputs, "ROWS_PER_WRITE", 4)
    order = list(range(NUM))[::-1]
    monitor = HardSampleMonitor(save_figure=False)
    model = fit(tmp_path, lambda: DataLoader(Subset(dataset(), order), 8, drop_last=True), monitor)
    expected = means(model.seen)[order]
    saved = torch.load(tmp_path / "hard_samples.pt", weights_only=True)
    torch.testing.assert_close(saved["score"], expected, equal_nan=True)
    assert saved["original_index"].tolist() == order
    assert saved["visits"].tolist() == [3] * 40 + [0] * 5
    rows = list(csv.DictReader((tmp_path / "hard_samples.csv").read_text().splitlines()))
    assert list(rows[0]) == ["index", *saved]
    assert [int(x["index"]) for x in rows] == expected.nan_to_num().neg().argsort(
        stable=True
    ).tolist()
    assert f"All scores: {tmp_path}/hard_samples.csv" in caplog.text


class Texts(list):
    classes = ("=1+1", "<b>", "c")
    tokenizer = SimpleNamespace(decode=lambda tokens, **_: f"=SUM(A1) <script>{tokens[0]}</script>")


class OnTexts(Witness):
    def training_step(self, batch, batch_idx):
        return super().training_step([batch["x"], batch["y"], batch["input_ids"][:, 0]], batch_idx)


def test_text_is_shown_escaped(tmp_path):
    texts = Texts({"x": x.flatten(), "y": y, "input_ids": i[None]} for x, y, i in dataset())
    logging = {"logger": CSVLogger(tmp_path, "", ""), "log_every_n_steps": 1}
    fit(tmp_path, lambda: DataLoader(texts, 8), HardSampleMonitor(), module=OnTexts, **logging)
    report(tmp_path)
    page = (tmp_path / "report.html").read_text()
    assert "<td>=1+1</td><td>c</td><td>=SUM(A1) &lt;script&gt;17&lt;/script&gt;</td>" in page
    assert "<script>" not in page
    assert "<td>&lt;b&gt;</td>" in page
    assert "=" not in (tmp_path / "hard_samples.csv").read_text()
    for damaged in ("{", "[[1]]", "3"):
        (tmp_path / "hard_samples.json").write_text(damaged)
        report(tmp_path)
        assert "hard_samples.json cannot be read" in (tmp_path / "report.html").read_text()


class Relabeled(Witness):
    def loss(self, logits, labels):
        return super().loss(logits, (labels + self.current_epoch) % 3)


class Pooled(Witness):
    def loss(self, logits, labels):
        return logits.norm()


class Compiled(Witness):
    def on_fit_start(self):
        self._compiler_ctx = {
            "compiler": "dynamo"
        }  # as the Trainer marks it, without the cost of compiling


def test_what_would_give_wrong_scores_is_said(tmp_path):
    monitor = HardSampleMonitor(save_figure=False)
    with pytest.warns(UserWarning, match="saw the label of a sample change"):
        fit(tmp_path, shuffled, monitor, module=Relabeled)
    with pytest.warns(NoEffectWarning, match="its samples cannot be seen"):
        fit(tmp_path, shuffled, monitor, module=Pooled)
    assert monitor.scores.isnan().all()
    with pytest.warns(NoEffectWarning, match="is idle: .* a list has no sample indices"):
        fit(tmp_path, lambda: [shuffled()], monitor, module=OnFirst)
    with pytest.warns(NoEffectWarning, match="compile only the model"):
        fit(tmp_path, shuffled, monitor, module=Compiled, max_epochs=1, limit_train_batches=1)
    with pytest.raises(ValueError, match="without PrioritySampling"):
        fit(tmp_path, shuffled, monitor, PrioritySampling())


class OwnIterator(DataLoader):
    def __iter__(self):
        return reversed(list(super().__iter__()))


def with_keys():
    return DataLoader({str(i): item for i, item in enumerate(dataset())}, batch_sampler=["012"])


def mixing():
    def mix(items):
        images, *others = default_collate(items)
        return [(images + images.roll(1, 0)) / 2, *others]

    return shuffled(collate_fn=mix)


def started():
    next(iter(loader := persistent()))
    return loader


@pytest.mark.parametrize(
    ("loader", "reason"),
    [
        (lambda: OwnIterator(dataset(), 8), "overrides `__iter__`"),
        (lambda: shuffled(in_order=False), "`in_order=False`"),
        (with_keys, "does not draw batches of integer indices"),
        (mixing, "rows that mix several samples"),
        pytest.param(started, "started before `fit`", marks=pytest.mark.ranks),
    ],
)
def test_a_loader_without_a_remedy_is_called_unsupported(tmp_path, loader, reason):
    monitor = HardSampleMonitor(save_figure=False)
    with pytest.warns(NoEffectWarning, match=f"{reason}.* is not supported"):
        fit(tmp_path, loader, monitor, max_epochs=1)
    assert monitor.scores.isnan().all()


class OnFirst(Witness):
    def training_step(self, batch, batch_idx):
        return super().training_step(batch[0], batch_idx)


class Growing(Witness):
    def train_dataloader(self):
        self.seen.clear()
        return DataLoader(dataset(NUM if self.current_epoch else NUM - 5), 8)


def test_a_reloaded_data_set_of_another_size_starts_anew(tmp_path):
    monitor, settings = (
        HardSampleMonitor(save_figure=False),
        {"reload_dataloaders_every_n_epochs": 2},
    )
    with pytest.warns(UserWarning, match="has 45 samples now and had 40"):
        model = fit(tmp_path, lambda: None, monitor, module=Growing, **settings)
    torch.testing.assert_close(monitor.scores, means(model.seen))


def test_a_checkpoint_of_slurms_signal_handler_is_recognized(tmp_path, monkeypatch):
    found = []

    class Signal(Callback):
        def on_train_end(self, trainer, pl_module):
            trainer.save_checkpoint(tmp_path / "usual.ckpt")
            with pytest.raises(KeyError, match="SLURM_JOB_ID"):  # after the save, before `scontrol`
                trainer._signal_connector._slurm_sigusr_handler_fn(signal.SIGINT, None)

        def on_save_checkpoint(self, trainer, pl_module, checkpoint):
            found.append(is_requeueing(trainer))

    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    monkeypatch.delenv("SLURM_ARRAY_JOB_ID", raising=False)
    fit(tmp_path, shuffled, Signal(), max_epochs=1)
    assert found == [False, True]


class SkipsNaN(Witness):
    def training_step(self, batch, batch_idx):
        loss = super().training_step(batch, batch_idx)
        return loss if loss.isfinite() else None


@pytest.mark.filterwarnings("ignore:`training_step` returned `None`", "ignore:Be aware that")
@pytest.mark.filterwarnings("ignore:HardSampleMonitor found that the loss is not finite")
def test_a_failed_sample_is_still_named_after_resuming(tmp_path, caplog):
    data = dataset()
    data.tensors[0][7] = math.nan
    saver = ModelCheckpoint(tmp_path, "first")
    fit(
        tmp_path,
        lambda: DataLoader(data, 4),
        HardSampleMonitor(save_figure=False),
        saver,
        module=SkipsNaN,
        enable_checkpointing=True,
        max_epochs=1,
    )
    caplog.clear()
    monitor, loader = HardSampleMonitor(save_figure=False), lambda: DataLoader(dataset(), 4)
    fit(tmp_path, loader, monitor, ckpt_path=tmp_path / "first.ckpt")
    assert "the loss is not finite at index 7, first in batch 1." in caplog.text
    assert json.loads((tmp_path / "hard_samples.json").read_text())[0][0] == "7"


class Binary(Witness):
    def __init__(self, loss):
        super().__init__()
        self.criterion = loss

    def training_step(self, batch, batch_idx):
        images, labels, indices = (each.flip(0) for each in batch)
        logits = self.net(images)
        self.seen += zip(indices.tolist(), (logits[:, 0] > 0).tolist(), strict=True)
        return self.criterion(logits, labels)


def with_logits(logits, labels, **settings):
    targets = (labels[:, None] == 0).float()
    return functional.binary_cross_entropy_with_logits(logits[:, :1], targets, **settings)


BINARY = {
    "logits": with_logits,
    "unreduced": lambda *args: with_logits(*args, reduction="none").mean(),
    "probabilities": lambda x, y: functional.binary_cross_entropy(
        x[:, 0].sigmoid(), (y == 0).float()
    ),
}


@pytest.mark.parametrize("name", BINARY)
def test_a_binary_cross_entropy_has_labels_and_predictions(tmp_path, name):
    model = fit(
        tmp_path,
        shuffled,
        HardSampleMonitor(save_figure=False),
        module=partial(Binary, BINARY[name]),
    )
    saved, predicted = torch.load(tmp_path / "hard_samples.pt"), dict(model.seen)
    assert saved["label"].tolist() == (dataset().tensors[1] == 0).tolist()
    assert saved["prediction"].tolist() == [predicted[index] for index in range(NUM)]


@pytest.mark.parametrize("loss", [with_logits, functional.cross_entropy])
def test_random_binary_labels_are_assumed_without_a_warning(tmp_path, loss):
    def of_pairs(logits, labels):
        return loss(logits, (labels + torch.randint(2, labels.shape)) % 2)

    monitor = HardSampleMonitor(save_figure=False)
    model = fit(tmp_path, shuffled, monitor, module=partial(Binary, of_pairs))
    assert monitor.scores.isfinite().all()
    assert "meant to vary" in full_text(monitor.compute_findings(model.trainer, model))


def test_the_labels_of_a_cross_entropy_go_before_binary_ones(tmp_path):
    module = partial(Binary, lambda *args: with_logits(*args) + functional.cross_entropy(*args))
    fit(tmp_path, shuffled, HardSampleMonitor(save_figure=False), module=module)
    assert (
        torch.load(tmp_path / "hard_samples.pt")["label"].tolist() == dataset().tensors[1].tolist()
    )


class Regressor(Witness):
    def training_step(self, batch, batch_idx):
        losses = (self.net[2](batch[0].flatten(1))[:, 0] - batch[1] - 20).square()
        self.seen.append((batch[2], losses.detach().double()))
        return losses.mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


def test_a_regression_is_ranked_by_relative_losses_and_resumes_exactly(tmp_path):
    def run(**resume):
        torch.manual_seed(0)
        model, monitor = Regressor(), HardSampleMonitor(save_figure=False)
        saver = ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1, enable_version_counter=False)
        fitter = trainer(
            tmp_path, callbacks=[monitor, saver], max_epochs=4, enable_checkpointing=True
        )
        fitter.fit(model, DataLoader(dataset(), 9), **resume)
        return model.seen, monitor

    seen, monitor = run()
    sums, relative, so_far = torch.zeros(NUM).double(), torch.zeros(NUM).double(), []
    for indices, losses in seen:  # fewer than 256 samples, whose running mean is their mean
        so_far.append(losses)
        sums[indices] += losses
        relative[indices] += losses / torch.cat(so_far).mean()
    torch.testing.assert_close(monitor.scores, sums.float() / 4)
    torch.testing.assert_close(monitor.ranking_scores, relative.float() / 4)
    with (tmp_path / "hard_samples.csv").open() as file:
        rows = list(csv.DictReader(file))
    order = relative.argsort(descending=True)
    assert [int(row["index"]) for row in rows] == order.tolist()
    assert [float(row["score"]) for row in rows] == pytest.approx(sums[order] / 4, rel=1e-5)
    assert [float(row["ranking_score"]) for row in rows] == pytest.approx(
        relative[order] / 4, rel=1e-5
    )

    file = tmp_path / "epoch=1.ckpt"
    with pytest.warns(UserWarning, match="exists and is not empty"):
        assert torch.equal(run(ckpt_path=file)[1].ranking_scores, monitor.ranking_scores)


def test_the_mean_losses_of_an_earlier_release_count_relative_to_their_mean():
    table = SampleTable.empty(3)
    table.sums += torch.tensor([2.0, 6.0, 0.0])
    table.counts += torch.tensor([2, 2, 0])
    assert table.ranking_scores[:2].tolist() == [1.0, 3.0]
    bits = torch.tensor([0.125]).view(torch.int32).item()
    table.update(torch.tensor([[7, 2, bits, -1, -1]]))
    assert table.ranking_scores.tolist() == [0.5, 1.5, 1.0]


def test_soft_binary_targets_keep_the_mean_loss_and_are_no_labels(tmp_path):
    class Soft(Witness):
        def loss(self, logits, labels):
            return functional.binary_cross_entropy_with_logits(logits[:, 0], 0.1 + 0.3 * labels)

    monitor = HardSampleMonitor(save_figure=False)
    trainer(tmp_path, callbacks=[monitor], max_epochs=2).fit(Soft(), DataLoader(dataset(), 9))
    assert torch.equal(monitor.ranking_scores, monitor.scores)
    assert torch.load(tmp_path / "hard_samples.pt")["label"].tolist() == [-1] * NUM
