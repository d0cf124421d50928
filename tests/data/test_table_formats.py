"""Sources with declared types, and svmlight files."""

from __future__ import annotations

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
import torch
from sklearn.datasets import dump_svmlight_file

from lightning_sgd import TableDataModule
from lightning_sgd.data.tables import svmlight
from lightning_sgd.data.tables.reading import read_table


def features_like(trained, source):
    data = TableDataModule(source)
    data.load_state_dict(trained.state_dict())
    return torch.cat(list(data.predict_dataloader()))


@pytest.fixture(params=["pandas", "polars", "arrow", "parquet"])
def convert(request, tmp_path):
    def parquet(frame):
        frame.to_parquet(tmp_path / "t.parquet")
        return tmp_path / "t.parquet"

    kinds = {"pandas": pd.DataFrame, "polars": pl.from_pandas, "arrow": pa.table}
    return kinds.get(request.param, parquet)


def test_declared_types_are_kept(convert):
    columns = {
        "version": ["1.1", "1.10", "2"] * 20,
        "country": ["NA", "DE", None] * 20,
        "kind": pd.Categorical(["1", "2", None] * 20),
        "rooms": pd.array([1, 2, None] * 20, dtype="Int64"),
        "target": ["none", "1", "2"] * 20,
    }
    data = TableDataModule(convert(pd.DataFrame(columns)), task="classification")
    assert data.feature_names == [
        *("version=1.1", "version=1.10", "version=2"),
        *("country=missing", "country=DE", "country=NA"),
        *("kind=missing", "kind=1", "kind=2"),
        *("rooms", "rooms is missing"),
    ]
    assert data.classes == ["1", "2", "none"]


def test_keys_keep_their_values_and_types(convert):
    keys = {
        "integer": range(9),
        "nullable": pd.array([2**60 + 1] * 8 + [None], dtype="Int64"),
        "float": np.arange(9) / 7,
        "category": pd.Categorical([1, 5, 9] * 3),
        "text": ["007", " NA", "1.10"] * 3,
        "day": pd.date_range("2024-01-01", periods=9),
        "zoned": pd.date_range("2024-01-01", periods=9, tz="UTC"),
    }
    frame = pd.DataFrame({**keys, "x": range(9), "target": range(9)})
    data = TableDataModule(convert(frame), ignore=list(keys))
    found = pd.DataFrame(data.predictions(torch.zeros(9)))
    for name in keys:
        assert found[name].dropna().tolist() == frame[name].dropna().tolist(), name
    kinds = [found[name].dtype.kind for name in ("integer", "float", "day", "nullable", "category")]
    assert kinds == [*"ifMOi"]


def test_the_index_of_pandas_is_no_feature(tmp_path):
    frame = pd.DataFrame({"x": np.arange(30.0), "target": range(30)}, index=np.arange(30) ** 2)
    frame.to_csv(tmp_path / "once.csv")
    pd.read_csv(tmp_path / "once.csv").to_csv(tmp_path / "twice.csv")
    frame.set_index(frame.index + 1, append=True).to_csv(tmp_path / "levels.csv")
    frame.to_parquet(tmp_path / "unnamed.parquet")
    frame.rename_axis("key").to_parquet(tmp_path / "named.parquet")
    for path in tmp_path.iterdir():
        data = TableDataModule(path)
        assert data.feature_names == ["x"], path
        assert "is not a feature" in data._describe(data._fitted()).full
    with pytest.warns(UserWarning, match="`index` looks like row numbers"):
        TableDataModule(frame.reset_index()).setup("fit")


def test_integer_categories_survive_parquet(tmp_path):
    frame = pd.DataFrame({"x": pd.Categorical([1, 5] * 9), "target": range(18)})
    frame.to_parquet(tmp_path / "t.parquet")
    assert TableDataModule(tmp_path / "t.parquet").feature_names == ["x=1", "x=5"]


def test_only_a_column_without_any_known_category_warns():
    trained = TableDataModule({"town": ["Bonn", "Ulm", None] * 9, "target": range(27)})
    features_like(trained, {"town": ["Bonn", "Rom"]})
    features_like(trained, {"town": [None]})
    with pytest.warns(UserWarning, match="`town` has only unseen categories .* 'BONN'"):
        features_like(trained, {"town": ["BONN", None]})


@pytest.mark.parametrize("name", ["t.parquet", "t.npy", "t.npz", "t.csv.gz", "t.svm"])
def test_a_damaged_file_is_named(tmp_path, name):
    (tmp_path / name).write_bytes(b"PK\x03\x04 damaged")
    with pytest.raises(ValueError, match=f"Expected `path` .*{name}"):
        read_table(str(tmp_path / name))


@pytest.mark.parametrize(("name", "task"), [("train.txt", "auto"), ("t.svm", "ranking")])
def test_a_letor_file_is_ranked_by_its_queries(tmp_path, monkeypatch, name, task):
    monkeypatch.setattr(svmlight, "LINES_PER_PART", 3)  # the first part has only comments
    X = np.random.default_rng(0).integers(0, 3, (40, 3)) / 2
    y, query, path = np.arange(40) % 3, np.arange(40) // 4, str(tmp_path / name)
    dump_svmlight_file(X, y, path, query_id=query, comment="docs")
    data = TableDataModule(path, task=task)
    expected = TableDataModule({"x": X, "target": y, "qid": query}, group="qid")
    assert (data.feature_names, data.loss) == (["x0", "x1", "x2"], "pairwise_logistic")
    torch.testing.assert_close(list(data.train_dataloader()), list(expected.train_dataloader()))
    # The first and the last feature are absent, which means zero.
    (tmp_path / "new.txt").write_text("0 qid:7 1:0.5 #docid = a\n")
    found = features_like(data, tmp_path / "new.txt")
    assert torch.equal(found, features_like(data, np.array([[0, 0.5, 0]])))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 1:1\n\n0 2:1 1:1\n", "line 3 of t.svm"),
        ("1 qid:1 1:1\n0 1:2\n", "`qid` to be present in every row or in none"),
        ("1 1:1\n0 1:2\n", "`group` to be given"),
        ("", "a table with rows"),
    ],
)
def test_a_bad_svmlight_file_is_rejected(tmp_path, text, message):
    (tmp_path / "t.svm").write_text(text)
    with pytest.raises(ValueError, match=message):
        TableDataModule(tmp_path / "t.svm", task="ranking").setup("fit")
