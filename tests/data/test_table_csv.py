"""CSV files as people save them."""

from __future__ import annotations

import csv
import gzip
import io
import pickle
from contextlib import nullcontext
from random import Random

import numpy as np
import pytest
import torch

from lightning_sgd import TableDataModule
from lightning_sgd._inputs import cells, csv_syntax
from lightning_sgd._inputs.notation import parse, read_number
from lightning_sgd.data.tables.reading import read_table


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    """Make small files span several blocks, and extend beyond the inspected sample."""
    monkeypatch.setattr(csv_syntax, "ROWS_PER_PART", 7)
    monkeypatch.setattr(cells, "NUM_SAMPLED", 4)


@pytest.fixture
def save(tmp_path):
    def save(text, name="t.csv", encoding="utf-8"):
        content = text.encode(encoding)
        (tmp_path / name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
        return str(tmp_path / name)

    return save


def lines(header, row, num_rows=40):
    return "\n".join([header, *map(row, range(num_rows)), ""])


def fitted(path, **settings):
    data = TableDataModule(path, **settings)
    data.setup("fit")
    return data


def features(data):
    return torch.cat(list(data.predict_dataloader()))


WORDS = ["Bonn", "Köln", "東京", "a, b", "a;b", "a|b", "a\tb", '27"', '"so" big', "two\nlines", "-"]
FORMATS = ["{:.2f}", "{:.2f}", "{:,.2f}", "{:.10E}", "${:,.2f}", "{:.2f} €", "{:+.2f}", " {:.2f} "]


def random_table(random):
    num_rows, words = random.randint(5, 40), random.sample(WORDS, 3)
    columns = {
        "town, part": ["Ulm", *random.choices([*words, None], k=num_rows - 1)],
        "count": [random.randint(1, 900_000) for _ in range(num_rows)],
        "target": [random.randint(-(10**7), 10**8) / 100 for _ in range(num_rows)],
        "größe": [random.choice([n / 4, n * 999.0, np.nan]) for n in range(num_rows)],
    }
    return dict(random.sample(list(columns.items()), 4))


def in_random_dialect(columns, random, has_total):
    marks = str.maketrans(".,", random.choice([".,", ",.", ",\u00a0", ".'"]))
    formats = {name: random.choice(FORMATS) for name in ("target", "größe")}
    formats["count"] = random.choice(["{}", "{:,}"])

    def cell(name, value):
        if name not in formats:
            return value or random.choice(["", "NA"])
        if value != value:
            return random.choice(["", "NA", "-", "#N/A", "nUll"])
        return formats[name].format(value).translate(marks)

    rows = list(zip(*columns.values(), strict=True))
    if has_total:
        sums = {name: np.nansum(columns[name]) for name in formats}
        rows.append([sums.get(name, "Total") for name in columns])
    rows = [list(columns), *([*map(cell, columns, row)] for row in rows)]
    if random.random() < 0.3:
        rows = [[n - 1 if n else "", *row] for n, row in enumerate(rows)]
    if random.random() < 0.3:
        rows = [[*row, ""] for row in rows]
    empty = [""] * len(rows[0])
    for _ in range(random.randrange(3)):
        rows.insert(random.randrange(len(rows)), random.choice([[], ["  "]]))
    title = random.choice([[], [["Sales, 2024"], []], [["Report", *empty[1:]], empty]])
    text = io.StringIO()
    quoting = random.choice([csv.QUOTE_MINIMAL, csv.QUOTE_ALL])
    writer = csv.writer(text, delimiter=random.choice(",;\t|"), quoting=quoting)
    writer.writerows([*title, *rows, *[empty] * random.randrange(2)])
    content = text.getvalue().removesuffix(random.choice(["", "\r\n"]))
    return content.replace("\r\n", random.choice(["\n", "\r\n", "\r"]))


@pytest.mark.parametrize("seed", range(4))
def test_random_tables_in_random_dialects_give_the_model_of_the_clean_table(save, seed):
    random = Random(seed)
    for _ in range(25):
        columns, has_total = random_table(random), random.random() < 0.3
        text = in_random_dialect(columns, random, has_total)
        encoding = random.choice(["utf-8", "utf-8-sig", "utf-16"])
        path = save(text, random.choice(["t.csv", "t.TSV", "t.csv.gz"]), encoding)
        with pytest.warns(UserWarning, match="is a total") if has_total else nullcontext():
            data = fitted(path)
        table, clean = data._read(), fitted(columns)
        for name, values in columns.items():
            found = table.texts(name) if table.is_text(name) else table.numbers(name)
            np.testing.assert_array_equal(found, values, err_msg=text)
        assert data.feature_names == clean.feature_names
        assert torch.equal(features(data), features(clean))
        assert data._fitted().fingerprint == clean._fitted().fingerprint


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("seed", range(2))
def test_a_damaged_file_is_read_or_rejected_clearly(tmp_path, seed):
    random, path, errors = Random(seed), tmp_path / "t.csv", []
    for _ in range(60):
        text = list(in_random_dialect(random_table(random), random, has_total=False))
        for _ in range(random.randint(1, 2)):
            text.insert(random.randint(0, len(text)), random.choice('""",;\n\r 0.e-'))
        path.write_bytes("".join(text).encode())
        try:
            read_table(str(path)).fingerprint()
        except ValueError as error:
            errors.append(str(error))
    assert all(error.startswith("Expected `path`") for error in errors)
    assert 5 < len(errors) < 55


@pytest.mark.parametrize("seed", [14, 20])
def test_bulk_conversion_agrees_with_the_grammar(seed):
    random, pieces = Random(seed), [*"0011..,,+-eE_ x", "200", "inf", "nan", "NA"]
    for _ in range(500):
        column = [random.choice(["1000", "0.25", "0,25", "1.200", "1,200"])] * 4
        column += ["".join(random.choices(pieces, k=random.randrange(5))), "7"]
        expected = parse(column, np.arange(6))
        found = cells.Cells.of(column).parsed
        if not expected.invalid:
            assert np.array_equal(found.by_row(), expected.values, equal_nan=True), column
            assert found[1:3] == expected[1:3], column
        assert bool(found.invalid) == bool(expected.invalid), column


def test_ordinary_files_are_converted_in_bulk(save):
    text = lines("Title\na;b", lambda n: f'"{n},25";{n * 999 or "NA"}\n ')
    assert [each.parsed.codes for each in read_table(save(text)).columns.values()] == [None, None]


def test_only_spreadsheet_numbers_are_numbers():
    numbers = {"-$1,200.5": -1200.5, "($3)": -3, "−2": -2, "1.5-": -1.5, "0.7%": 0.007}
    numbers |= {"12,34,567": 1234567, "1 200": 1200, ".5": 0.5, "1e3": 1000}
    numbers |= {"100.-": 100, "1'200.–": 1200, "-5.--": -5, "(5.-)": -5, "１２": 12}
    assert {cell: read_number(cell, ".") for cell in numbers} == numbers
    for cell in (
        "1_000",
        "inf",
        "Infinity",
        "0x1F",
        "١٢",
        "1,20",
        "0,200",
        "1.2.3",
        "2-",
        "100,-",
        "2²",
        "$",
        "$$",
    ):
        assert read_number(cell, ".") is None, cell


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("a;b\n950;0,5\n1.200;1", [950, 1200]),
        ("a;b\n950;0.5\n1.200;1", [950, 1.2]),
        ("a,b\n9.500,1\n1.200,1", [9.5, 1.2]),
        ("a\tb\n9.500\t1\n1.200\t1", [9.5, 1.2]),
        ("a\tb\n3,5E-05\t1\n-\t1", [3.5e-5, np.nan]),
        ("a;b\n100,-;1\n€ 7,--;1\n8,– €;1\n124.646,-;1\n2,50-;1", [100, 7, 8, 124646, -2.5]),
        ("a;b\n950;5,-\n1.200;7,-", [950, 1200]),
        ("a,b\n1,x\n２,x\n3,x", [1, 2, 3]),
        ("a,b\n5%,x\n0,x\n-,x\n7%,x", [0.05, 0, np.nan, 0.07]),
        ("b,a,c\nAverage,1,1\nGood,3,1\nAverage,2,", [1, 3, 2]),
        ("b,a\nEva,1\nTom,3\nMax,2\nUte,5", [1, 3, 2, 5]),
        ("a,b\n1,x;y;z\n2,u;v;w", [1, 2]),
        ("sep=;\na;b\n1;2", [1]),
        ('b, a\n"x, y", "1"\nz, 2', [1, 2]),
        ('a\n1\n\n""\n2', [1, np.nan, 2]),
        ("Exported,2024,\n,Group,\na,b,c\n1,2,3", [1]),
        ("Title\na,2023,2024\n1,2,3", [1]),
        ("a,,c\n1,2,3\n4,5,6", [1, 4]),
        ("brand,a\nTotal,1\nShell,2\nTotal,3", [1, 2, 3]),
        ('a,b\n1,27" screen\n2,"so" big', [1, 2]),
        ('a,b\n1,"Main Street\nBonn, DE"\n2,x', [1, 2]),
    ],
)
def test_values(save, text, expected):
    np.testing.assert_array_equal(read_table(save(text)).numbers("a"), expected)


@pytest.mark.parametrize(
    ("text", "value"),
    [("a,b\n950,1\n1.200,1", 1.2), ('a,b\n950,1\n"1,200",1', 1200), ("a;b\n950;1\n1,200;1", 1.2)],
)
def test_a_decimal_mark_that_only_the_delimiter_decides_warns(save, text, value):
    with pytest.warns(UserWarning, match=f"'1.200' in `a` is read as {value}, .* set `decimal`"):
        assert read_table(save(text)).numbers("a").tolist() == [950, value]


@pytest.mark.parametrize("name", ["~/t.csv", "~t.csv"])
def test_a_path_may_begin_with_a_tilde(save, tmp_path, monkeypatch, name):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    save(with_notes({}), name.removeprefix("~/"))
    data = fitted(name)
    assert len(features(data)) == 40
    save(lines("a,target,note", lambda n: f"{n},{n},ok", 50), name.removeprefix("~/"))
    assert len(features(data)) == 50


def with_notes(notes):
    return lines("a,target,note", lambda n: f"{n},{n},{notes.get(n, 'ok')}")


ERRORS = {
    "stray quote in line 7": with_notes({5: '"big'}),
    "stray quote in line 8": with_notes({6: '"big', 9: '"small'}),
    "stray quote in line 9": with_notes({7: '"big', 8: '27"'}),
    "stray quote in line 41": with_notes({39: '"big'}).rstrip(),
    "got 1 in line 42 .* a note": with_notes({}) + "Source: sales",
    "'Total' with other values in line 42": with_notes({}) + "5,5,Total",
    "'Average' with other values in line 42": with_notes({}) + ",5,Average",
    "'Total' in line 42 .* other rows below": with_notes({}) + "780,780,Total\n1,148,Tax",
    "got 3 in line 2 .* `index_label=False`, start the header with ','": "a,target\n0,5,1\n1,6,2",
    "got 3 in line 2 .* remove the trailing ','": "a,target\n5,1,\n6,2,",
    "got 2 in line 2 .* The header ends with ','": "a,target,\n5,1\n6,2",
    "got 3 in line 4 .* A header with other columns": "a,target\n5,1\n6,2\na,b,target\n1,2,3",
    "`target` .* not by spaces": "a target\n5 1\n6 2",
    "got 2 in line 2 .* not by spaces": "a target\n5,5 1\n6 2",
    "got 2 in line 2 .* one cell: .* not by spaces": "a target\n5 1,5\n6 2,5\n7 3,5",
    r"got 3 in line 3 of t.csv\. Quote": "a,target\n5,1\n1,6,2\n7,3",
    "`a` .* '3' in line 5 .* % in all": lines("a,target", lambda n: f"{n}{'%' * (n != 3)},{n}"),
    "`a` .* '9-' in line 11": lines("a,target", lambda n: f"{n}{'-' * (n == 9)},{n}"),
    "`a` .* '٣' in line 2": lines("a,target", lambda n: f"{n % 5 if n else '٣'},{n}"),
    "`a` .* '#DIV/0!' in line 7": 'Title\n\na,target,b\n1,1,"x\ny"\n\n#DIV/0!,2,z\n3,3,z',
    "`a` .* '1.200' in line 3 .* set `decimal`": "a;target\n950;1\n1.200;2\n7;3",
    "`a` .* '1,200' in line 2 .* set `decimal`": "a\ttarget\n1,200\t1\n9\t2\n7\t3",
    "`a` .* '1.5' in line 4 .* one decimal mark": "a;target\n0,5;1\n2,5;2\n1.5;3",
    "`a` .* '£3' in line 4 .* one currency": "a,target\n$1,1\n$2,2\n£3,3",
    "`a` .* 'tbd' in line 2": lines("a,target", lambda n: f"{n if n % 4 else 'tbd'},{n}"),
    "`target` .* '0 kg' is not read": lines("a,target", lambda n: f"{n},{n % 25} kg", 99),
    "`target` .* 40 distinct texts": lines("a,target", lambda n: f"{n},name{n}"),
}
WARNINGS = {
    "`a` looks numeric .* '0 kg'": lines("a,target", lambda n: f"{n % 15} kg,{n}"),
    "`a` looks numeric .* '1_000'": lines("a,target", lambda n: f"{n % 5 or '1_000'},{n}"),
    "`a` looks numeric .* 'w'": lines("a,target", lambda n: f"{'wxyz'[n] if n < 4 else n % 3},{n}"),
    "`target` looks numeric .* 7 classes": lines("a,target", lambda n: f"{n},{n % 7 + 1}9 EUR"),
    "'Max' in line 42 .* read as data": with_notes({}) + "39,5,Max",
    "`note` has both 'ok' and 'OK'": with_notes(dict.fromkeys(range(1, 20), "OK")),
    "line 42 of t.csv is the sum": with_notes({}) + ",780,",
    "the numbers from line 2 to there are skipped": "a,target\n5,1\n" + with_notes({}),
    "every cell is empty": with_notes({3: "ok\n,,"}),
}


@pytest.mark.parametrize("message", ERRORS)
def test_an_ambiguous_file_is_rejected_with_its_cause(save, message):
    with pytest.raises(ValueError, match=message):
        fitted(save(ERRORS[message]), val_fraction=0, test_fraction=0)


@pytest.mark.parametrize("message", WARNINGS)
def test_a_doubtful_reading_warns(save, message):
    with pytest.warns(UserWarning, match=message):
        fitted(save(WARNINGS[message]), val_fraction=0, test_fraction=0)


@pytest.mark.parametrize(
    "summaries",
    [
        "19.5,19.5,Average",
        ",20,Avg.",
        ",780,Total\n,19.5,Average\n,40,Count",
        "40,40,Count:\n780,780,Sum",
        "19.5,780,Total\n0,0,Min\n39,39,Max",
        "11.69,11.69,Std. dev.\n19.5,19.5,Median",
        ",780,Total général",
    ],
)
def test_summary_rows_are_skipped(save, summaries):
    with pytest.warns(UserWarning, match="from line 42 of t.csv on is skipped"):
        table = read_table(save(with_notes({}) + summaries))
    assert table.fingerprint() == read_table(save(with_notes({}))).fingerprint()


def test_an_overflow_at_prediction_names_its_line(save):
    new = TableDataModule(save("a,note\n1,ok\n-1e45,ok", "new.csv"))
    new.load_state_dict(fitted(save(with_notes({}))).state_dict())
    with pytest.raises(ValueError, match=r"`a` .* float32 .* '-1e45' in line 3 of new\.csv"):
        features(new)
    with pytest.warns(UserWarning, match="1 of 2 predictions are not finite, .* line 3"):
        new.predictions(torch.tensor([0, torch.nan]))


def test_the_decimal_mark_is_stored_for_files_of_the_same_dialect(save):
    trained = fitted(save(lines("a;b;target", lambda n: f"1.{n:03};{n};{n}")), decimal=",")
    for text in ("a;b\n1.001;1", 'a,b\n"1,001",1', "a;b\n1,001;1.0"):
        new = TableDataModule(save(text, "new.csv"))
        new.load_state_dict(trained.state_dict())
        with pytest.warns(UserWarning, match="read as 1001") if '"' in text else nullcontext():
            assert torch.equal(features(new)[0], features(trained)[1])


def test_an_oversized_cell_is_read_and_the_global_limit_restored(save):
    limit, note = csv.field_size_limit(), "x" * 200_000
    assert read_table(save(with_notes({3: note}))).keys("note")[3] == note
    assert csv.field_size_limit() == limit


def test_a_table_can_be_sent_to_a_spawned_rank(save):
    data = fitted(save(with_notes({})))
    assert torch.equal(features(pickle.loads(pickle.dumps(data))), features(data))
