"""Tables of any origin: what a model sees, what stands in a checkpoint, and what is said about a bad file."""

from __future__ import annotations

import gzip
import importlib

import numpy as np
import pandas as pd
import pytest
import torch
from lightning.pytorch import LightningModule
from sklearn.datasets import load_diabetes, load_iris
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from support.training import trainer

from lightning_sgd import TableDataModule
from lightning_sgd.data.tables.reading import read_table

CSV = """id,size,town,rooms,code,price
a1,50,Bonn,2,0101,100000
a2,60,Köln,,0102,120000
a3,,Bonn,3,0101,150000
a4,80.5,"Bad Ems, Nord",4,0102,200000
a5,90,Köln,4,0101,NA
"""


def write(path, text=CSV):
    path.write_text(text, encoding="utf-8")
    return str(path)


def houses(num=40):
    """Columns of every type, with a missing value each."""
    random = np.random.default_rng(0)
    town = random.choice(["Bonn", "Köln", "Ulm"], num).astype(object)
    size = random.normal(80, 20, num).round(1)
    size[3], town[4] = np.nan, None
    price = 1000 * random.normal(300, 50, num).round()
    return {"id": [f"h{n}" for n in range(num)], "size": size, "town": town, "price": price}


def ready(source, **settings):
    data = TableDataModule(source, **settings)
    data.setup("fit")
    return data


def test_a_csv_file_holds_numbers_names_and_missing_values(tmp_path):
    table = read_table(write(tmp_path / "houses.csv"))
    assert list(table.columns) == ["id", "size", "town", "rooms", "code", "price"]
    np.testing.assert_equal(table.numbers("size"), [50, 60, np.nan, 80.5, 90])
    np.testing.assert_equal(table.numbers("rooms"), [2, np.nan, 3, 4, 4])
    assert table.texts("town").tolist() == ["Bonn", "Köln", "Bonn", "Bad Ems, Nord", "Köln"]
    assert table.texts("rooms").tolist() == ["2", None, "3", "4", "4"]
    # A leading zero says that these are no quantities.
    assert table.is_text("code")
    assert not table.is_text("price")


def test_the_same_table_comes_from_every_kind_of_file(tmp_path):
    expected = read_table(write(tmp_path / "a.csv"))
    write(tmp_path / "a.tsv", CSV.replace('"Bad Ems, Nord"', "Bad Ems; Nord").replace(",", "\t"))
    write(
        tmp_path / "b.csv", "\ufeff" + CSV.replace(", ", "_").replace(",", ";").replace("_", ", ")
    )
    (tmp_path / "c.csv.gz").write_bytes(gzip.compress(CSV.replace("\n", "\r\n").encode()))
    columns = {name: expected.texts(name) for name in expected.columns}
    for name in ("a.tsv", "b.csv", "c.csv.gz"):
        table = read_table(str(tmp_path / name))
        for column in ("id", "size", "rooms", "code", "price"):
            assert table.texts(column).tolist() == columns[column].tolist(), (name, column)
    assert read_table(columns).fingerprint() == expected.fingerprint()
    numbers = np.arange(12.0).reshape(4, 3)
    np.save(tmp_path / "x.npy", numbers)
    np.savez(tmp_path / "x.npz", x=numbers)
    arrays = [str(tmp_path / "x.npy"), str(tmp_path / "x.npz"), numbers]
    assert len({read_table(source).fingerprint() for source in arrays}) == 1
    assert list(read_table((numbers, [1, 2, 3, 4])).columns) == ["x0", "x1", "x2", "target"]


def test_a_file_with_semicolons_may_have_decimal_commas(tmp_path):
    text = "size;town;price\n50,5;1,2 km;1.234,5\n60;Bonn;700\n;Ulm;-2.000\n"
    table = read_table(write(tmp_path / "a.csv", text))
    np.testing.assert_equal(table.numbers("size"), [50.5, 60, np.nan])
    np.testing.assert_equal(table.numbers("price"), [1234.5, 700, -2000])
    assert table.texts("town")[0] == "1,2 km"


@pytest.mark.parametrize("library", ["pandas", "polars", "pyarrow"])
def test_frames_are_read_as_files_are(tmp_path, library):
    frames = importlib.import_module(library)
    table = read_table(write(tmp_path / "houses.csv"))
    cells = {name: table.texts(name).tolist() for name in ("id", "town", "code")}
    cells |= {"size": [50.0, 60.0, None, 80.5, 90.0], "rooms": [2, None, 3, 4, 4]}
    cells["good"] = [True, False, None, True, True]
    frame = (frames.table if library == "pyarrow" else frames.DataFrame)(cells)
    found = read_table(frame)
    for name in ("id", "town", "code", "size", "rooms"):
        assert found.texts(name).tolist() == table.texts(name).tolist(), name
    assert found.texts("good").tolist() == ["True", "False", None, "True", "True"]
    if library == "pyarrow":
        from pyarrow import parquet

        parquet.write_table(frame, tmp_path / "houses.parquet")
        assert read_table(str(tmp_path / "houses.parquet")).fingerprint() == found.fingerprint()


def test_features_are_those_of_scikit_learn():
    columns = houses()
    data = ready(columns, target="price", ignore=["id"], val_fraction=0.2, test_fraction=0.1)
    split = data._split()
    assert [len(part) for part in split] == [28, 8, 4]
    assert sorted(np.concatenate(split)) == list(range(40))
    size = columns["size"][:, None]
    scaler = StandardScaler().fit(size[split.train])
    town = np.array([name or "" for name in columns["town"]], dtype=object)[:, None]
    names = OneHotEncoder(handle_unknown="ignore", sparse_output=False).fit(town[split.train])
    expected = [np.nan_to_num(scaler.transform(size))]
    expected += [np.isnan(size)] if np.isnan(size[split.train]).any() else []
    expected = np.hstack([*expected, names.transform(town)])
    found = torch.cat(list(data.predict_dataloader()))
    np.testing.assert_allclose(found, expected, atol=1e-6)
    assert len(data.feature_names) == data.num_features == expected.shape[1]
    price = columns["price"]
    for loader, rows in ((data.val_dataloader(), split.val), (data.test_dataloader(), split.test)):
        y = torch.cat([y for _, y in loader])
        mean, std = price[split.train].mean(), price[split.train].std()
        np.testing.assert_allclose(y, (price[rows] - mean) / std, rtol=1e-5, atol=1e-6)
        # And back, in the units of the table.
        np.testing.assert_allclose(data.decode(y)["price"], price[rows], rtol=1e-6)


def test_classes_have_names_and_a_fair_share_of_every_part():
    iris = load_iris()
    data = ready("sklearn:iris", val_fraction=0.2, test_fraction=0.2, batch_size=7)
    assert data.classes == ["setosa", "versicolor", "virginica"]
    assert data.num_outputs == 3
    split = data._split()
    for part, count in zip(split, (30, 10, 10), strict=True):
        assert np.bincount(iris.target[part]).tolist() == [count] * 3
    labels = torch.cat([y for _, y in data.test_dataloader()])
    assert labels.dtype == torch.int64
    assert labels.tolist() == iris.target[split.test].tolist()
    scores = torch.tensor([[0.0, 1.0, 0.0], [np.log(8), 0.0, 0.0]])
    table = data.decode(scores)
    assert table["target"].tolist() == ["versicolor", "setosa"]
    assert [table[f"target={name}"][1] for name in data.classes] == pytest.approx([0.8, 0.1, 0.1])


def test_two_classes_need_one_score():
    data = ready({"x": range(20), "good": ["no", "yes"] * 10}, target="good")
    assert data.num_outputs == 1
    table = data.decode(torch.tensor([[np.log(3)], [-1.0]]))
    assert table["good"].tolist() == ["yes", "no"]
    assert table["good=yes"][0] == pytest.approx(0.75)
    # Or two, of a model with a softmax.
    assert data.decode(torch.tensor([[0.0, np.log(3)]]))["good=yes"][0] == pytest.approx(0.75)


@pytest.mark.parametrize(
    ("target", "settings", "task"),
    [
        ([1.5, 2.5, 3.5], {}, "regression"),
        ([1, 2, 3], {}, "regression"),
        ([1, 2, 3], {"task": "classification"}, "classification"),
        ([1, 2, 1], {}, "classification"),
        (["a", "b", "c"], {}, "classification"),
        ([0, 1, 2], {"group": "g"}, "ranking"),
        ([0, 1, 2], {"group": "g", "task": "regression"}, "regression"),
    ],
)
def test_the_task_follows_from_the_target(target, settings, task):
    columns = {"x": range(24), "g": list("abcd") * 6, "target": target * 8}
    data = ready(columns, **settings)
    assert data._fitted().target.task == task
    # Numbers of classes are not told from other numbers, but whoever has them learns of it.
    is_hinted = "If its 3 values are classes, set `task" in data._describe(data._fitted()).full
    assert is_hinted == (target == [1, 2, 3] and not settings)


def test_weights_come_with_the_rows():
    columns = {"x": np.arange(30.0), "w": np.arange(30.0) / 10, "target": np.arange(30.0)}
    data = ready(columns, weight="w", batch_size=8)
    x, _, weight = next(iter(data.train_dataloader()))
    assert data.feature_names == ["x"]
    std, mean = (
        data._fitted().features.columns[0]["std"],
        data._fitted().features.columns[0]["mean"],
    )
    torch.testing.assert_close(x[:, 0] * std + mean, 10 * weight)
    with pytest.raises(ValueError, match="Expected `w` to be above 0 in some row, got 0"):
        ready({**columns, "w": np.zeros(30)}, weight="w").train_dataloader()


def test_groups_stay_together():
    random = np.random.default_rng(0)
    query = np.repeat(np.arange(10, 30), random.integers(1, 9, 20))
    random.shuffle(query)
    columns = {"x": random.normal(size=len(query)), "q": query, "target": query % 3}
    data = ready(columns, group="q", batch_size=16)
    seen = {"train": [], "val": [], "test": []}
    for part, numbers in seen.items():
        for batch in getattr(data, f"{part}_dataloader")():
            assert set(batch) == {"features", "target", "group"}
            found = batch["group"].unique().tolist()

            assert (
                batch["group"].bincount()[found].tolist() == np.bincount(query - 10)[found].tolist()
            )
            numbers += found
    assert sorted(seen["train"] + seen["val"] + seen["test"]) == list(range(20))


class Linear(LightningModule):
    """One layer, which writes down the batches that it sees."""

    def __init__(self, num_features):
        super().__init__()
        self.layer = torch.nn.Linear(num_features, 1)
        torch.nn.init.zeros_(self.layer.weight)
        self.seen, self.tested = [], []

    def forward(self, x):
        return self.layer(x)

    def training_step(self, batch):
        x, y = batch
        self.seen.append(x)
        return (self(x)[:, 0] - y).square().mean()

    def validation_step(self, batch):
        pass

    def test_step(self, batch):
        self.tested.append(batch[0])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def test_a_new_table_is_coded_as_the_old_one(tmp_path):
    columns = houses()
    settings = {"target": "price", "ignore": ["id"]}
    data = TableDataModule(columns, **settings)
    model, run = Linear(data.num_features), trainer(tmp_path)
    run.fit(model, datamodule=data)
    run.save_checkpoint(tmp_path / "saved.ckpt")
    expected = torch.cat(trainer(tmp_path).predict(model, datamodule=data))
    # Half of the rows, without a target, and with a town that is new.
    half = {name: list(column)[:20] for name, column in columns.items() if name != "price"}
    half["town"][0] = "Rom"
    new = TableDataModule(half, ignore=["id"])
    outputs = trainer(tmp_path).predict(
        model, datamodule=new, ckpt_path=tmp_path / "saved.ckpt", weights_only=True
    )
    torch.testing.assert_close(torch.cat(outputs)[1:], expected[1:20])
    found = new.predictions(outputs)
    assert list(found) == ["id", new.target] == ["id", "price"]
    assert found["id"].tolist() == columns["id"][:20]
    assert 200_000 < found["price"].mean() < 400_000
    loaded = TableDataModule.load_from_checkpoint(tmp_path / "saved.ckpt", path=half)
    assert loaded.feature_names == data.feature_names
    with pytest.raises(ValueError, match="to be a table with a checkpoint, got no checkpoint"):
        trainer(tmp_path).predict(model, datamodule=TableDataModule(half, **settings))


def test_a_test_sees_what_was_held_out_or_a_whole_new_table(tmp_path):
    diabetes = load_diabetes()
    data = TableDataModule("sklearn:diabetes", seed=3)
    model, run = Linear(data.num_features), trainer(tmp_path, max_epochs=1)
    run.fit(model, datamodule=data)
    run.save_checkpoint(tmp_path / "saved.ckpt")
    trained = torch.cat(model.seen)
    checkpoint = {"ckpt_path": tmp_path / "saved.ckpt", "weights_only": True, "verbose": False}
    # The settings of the split are those of the checkpoint, lest a test sees rows of the training.
    again = TableDataModule("sklearn:diabetes", seed=4)
    trainer(tmp_path).test(model, datamodule=again, **checkpoint)
    tested = torch.cat(model.tested)
    assert (len(trained), len(tested)) == (310, 66)
    assert not {tuple(row) for row in trained.tolist()} & {tuple(row) for row in tested.tolist()}
    model.tested.clear()
    half = {name: column[:99] for name, column in read_table("sklearn:diabetes").columns.items()}
    trainer(tmp_path).test(model, datamodule=TableDataModule(half), **checkpoint)
    assert len(torch.cat(model.tested)) == 99
    assert len(diabetes.target) == 442


@pytest.mark.ranks
def test_a_run_resumes_with_the_next_batch(tmp_path, assert_resumes):
    columns = {
        f"x{n}": column for n, column in enumerate(np.random.default_rng(0).random((64, 120)))
    }
    columns["target"] = np.arange(120) % 10

    def data():
        return TableDataModule(columns, task="classification", batch_size=16)

    assert_resumes(8, data, num_done=8, validate=True)


def test_a_single_row_at_the_end_is_left_out():
    # Batch normalisation refuses it.
    data = ready(
        {"x": range(23), "target": range(23)}, batch_size=16, val_fraction=0, test_fraction=0.3
    )
    assert [len(x) for x, _ in data.train_dataloader()] == [16]
    assert data.val_dataloader() == []


def test_columns_that_tell_nothing_are_left_out():
    columns = {"x": range(60), "same": [3.1] * 60, "text": [f"t{n}" for n in range(60)]}
    with pytest.warns(
        UserWarning, match="`text` is dropped because it has 42 distinct values in 42 rows"
    ):
        data = ready({**columns, "target": range(60)})
    assert data.feature_names == ["x"]
    data = ready({**columns, "target": range(60)}, categorical=["text"], max_categories=5)
    assert data.num_features == 6


@pytest.mark.parametrize(
    ("old", "new", "settings", "message"),
    [
        (
            "a3,,",
            "a3,",
            {},
            r"with 6 cells in every row, as its header has, got 5 in line 4 of t\.csv",
        ),
        (
            "NA",
            "",
            {},
            r"`price` to be present in every row, got an empty cell in line 6 of t\.csv",
        ),
        ("NA", "1e999", {}, r"Expected `price` to be finite, got '1e999' in line 6 of t\.csv"),
        ("NA", "inf", {}, r"Expected `price` to be a number, got 'inf' in line 6 of t\.csv"),
        ("size", "town", {}, r"unique column names, got \['town'\]"),
        (
            "x",
            "x",
            {"target": "prise"},
            r"`target` to be a column of t\.csv, got 'prise'. Did you mean 'price'",
        ),
        (
            "x",
            "x",
            {"weight": "w"},
            r"`weight` to be a column of t\.csv, got 'w'. Available columns: id, size, town",
        ),
    ],
)
def test_a_bad_file_names_row_and_column(tmp_path, old, new, settings, message):
    path = write(tmp_path / "t.csv", CSV.replace(old, new))
    with pytest.raises(ValueError, match=message):
        ready(path, **{"target": "price", **settings})


def test_a_mistake_among_numbers_is_no_name(tmp_path):
    rows = [f"{n},{n}" for n in range(100)]
    rows[41] = "4O,1"
    path = write(tmp_path / "t.csv", "\n".join(["x,target", *rows]))
    with pytest.raises(
        ValueError, match=r"Expected `x` to be a number, got '4O' in line 43 of t\.csv"
    ):
        ready(path)
    assert ready(path, categorical=["x"]).num_features == 32


def test_bad_sources_are_named(tmp_path):
    (tmp_path / "latin.csv").write_bytes("a,b\n1,2\nKöln,3\n".encode("latin-1"))
    for source, message in [
        (str(tmp_path / "none.csv"), "to be a file, got .*No such file exists"),
        ("table.xlsx", r"whose name ends with one of \.csv, \.tsv, \.parquet"),
        ("sklearn:california", "breast_cancer, diabetes, digits, iris, wine"),
        (str(tmp_path / "latin.csv"), r"in UTF-8, got other bytes in line 3 of latin\.csv"),
        (write(tmp_path / "empty.csv", ""), "a table with a header"),
        (write(tmp_path / "head.csv", "a,b\n"), "a table with rows, got none"),
        (np.zeros(3), r"to be a table, got a ndarray of shape \(3,\)"),
        ({"a": [1, 2], "b": [1]}, "columns of equal length"),
        (pd.DataFrame([[1, 2]], columns=["a", "a"]), r"unique column names, got \['a'\]"),
    ]:
        with pytest.raises(ValueError, match=message):
            ready(source)


def coded_like(trained, source):
    data = TableDataModule(source, ignore=trained.ignore)
    data.load_state_dict(trained.state_dict())
    return data


def test_keys_come_back_as_they_were_written(tmp_path):
    keys = ["1234567890123456789", "1234567890123456790", "1.10", "12e3", "NA"] * 2
    text = "id,x,target\n" + "".join(f"{key},{n},{n}\n" for n, key in enumerate(keys))
    data = ready(write(tmp_path / "keys.csv", text), ignore=["id"])
    assert data.predictions(torch.zeros(10))["id"].tolist() == keys


def test_long_numbers_are_different_names():
    assert read_table({"id": 2**60 + np.arange(2)}).texts("id")[1] == str(2**60 + 1)


@pytest.mark.parametrize("row", ["1.200;2.10;True", "1200;2.10;TRUE", "1200,0;2.10;1"])
def test_features_of_a_row_do_not_depend_on_other_rows(tmp_path, row):
    rows = "1.200;2.10;True;1\n900,5;beta;False;2\n7;2.1;False;3\n" * 10
    path = write(tmp_path / "old.csv", f"size;version;sold;target\n{rows}")
    trained = ready(path, categorical=["version"])
    alone = coded_like(trained, write(tmp_path / "new.csv", f"size;version;sold\n{row}\n"))
    (expected,), (found,) = trained.predict_dataloader(), alone.predict_dataloader()
    assert torch.equal(found[0], expected[0])


def test_further_training_keeps_the_coding_of_a_checkpoint():
    x = np.arange(40.0)
    trained = ready({"x": x, "target": x})
    other = coded_like(trained, {"x": x, "target": 2 * x})
    other.setup("fit")
    assert other.decode(torch.zeros(1)) == trained.decode(torch.zeros(1))


def test_numbers_with_many_dashes_are_no_classes():
    target = [str(n) if n % 5 else "-" for n in range(1, 61)]
    with pytest.raises(ValueError, match=r"empty cell in row 4 .* '-' is read as missing"):
        ready({"x": np.arange(60), "target": target})


@pytest.mark.parametrize(
    "column",
    [pd.Categorical([10, 20] * 25), pd.Categorical(["10"] * 49 + ["5+"]), ["10"] * 49 + ["01"]],
)
def test_declared_categories_and_codes_are_names(column):
    assert "x=10" in ready(pd.DataFrame({"x": column, "target": range(50)})).feature_names
