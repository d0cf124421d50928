"""Which row of a foreign table is its header, and which column its step."""

import pytest

from lightning_sgd.report.csv_log import read_csv


@pytest.fixture
def read(tmp_path):
    def read(text):
        (file := tmp_path / "metrics.csv").write_text(text)
        return read_csv(file)

    return read


@pytest.mark.parametrize("title", ["", "My run\n\n"])
@pytest.mark.parametrize("delimiter", ",;\t")
@pytest.mark.parametrize("second", ["epoch,loss,accuracy,lr", "epoch,loss,step,lr"])
@pytest.mark.parametrize(
    "first",
    [
        "epoch,loss\n0,9.25\n1,8.5\n",
        "loss\n9.25\n8.5\n",
        "phase,epoch,loss\ntrain,0,9.25\ntrain,1,8.5\n",
        "loss\n9.25\nepoch,loss\n1,8.5\n",
    ],
)
def test_the_rows_above_a_wider_header_are_read(read, title, delimiter, second, first):
    rows = "".join(f"{epoch},0.5,{epoch},0.1\n" for epoch in range(2, 8))
    series, _ = read(f"{title}{first}{second}\n{rows}".replace(",", delimiter))
    assert series["loss"].values.tolist() == [9.25, 8.5] + [0.5] * 6
    assert series["loss"].steps.tolist() == list(range(8))


def test_a_table_with_other_columns_above_the_log_keeps_its_names(read):
    series, _ = read("lr,width\n0.1,32\nepoch,loss,accuracy\n" + "1,2,3\n" * 4)
    found = {name: each.values.tolist() for name, each in series.items()}
    assert found == {"lr": [0.1], "width": [32], "loss": [2] * 4, "accuracy": [3] * 4}


@pytest.mark.parametrize("above", ["0,9.25\n1,8.5\n", "seed,42\nlr,0.1\n"])
def test_numbers_without_a_header_get_a_note(read, above):
    series, notes = read(above + "step,loss,lr\n2,1,1\n3,1,1\n4,1,1\n")
    assert series["loss"].steps.tolist() == [2, 3, 4]
    assert notes == ["2 rows above the first header are left out: no column names their numbers"]


@pytest.mark.parametrize("above", ["schedule,step\n\n", "schedule,step\nlr,0.1\n"])
def test_a_setting_that_reads_step_does_not_hide_the_header(read, above):
    series, _ = read(above + "epoch,loss,lr\n0,3,1\n1,2,1\n2,1,1\n")
    found = {name: each.values.tolist() for name, each in series.items()}
    assert found == {"loss": [3, 2, 1], "lr": [1, 1, 1]}


def test_a_value_that_reads_step_makes_no_header(read):
    series, _ = read("epoch,loss,schedule\n0,3,step\n1,2,step\n")
    assert series["loss"].values.tolist() == [3, 2]


@pytest.mark.parametrize(
    ("text", "steps"),
    [
        ("Step,trainer/global_step,loss\n1,100,3\n2,200,2\n", [100, 200]),
        ("Step, step, loss\n1, 100, 3\n2, 200, 2\n", [100, 200]),
        ("Step,loss\n10,3\n20,2\n", [10, 20]),
        ("Epoch,Step,loss\n1,20,3\n0,10,2\n", [20, 10]),  # resumed from an earlier checkpoint
        ("Epoch,Step,loss\n0,20,3\n1,10,2\n", [0, 1]),  # counted within each epoch
    ],
)
def test_the_step_column(read, text, steps):
    assert read(text)[0]["loss"].steps.tolist() == steps
