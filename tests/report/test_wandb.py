"""The log of a Weights & Biases run, written here by hand. ``make trackers`` reads those of the library."""

from __future__ import annotations

import json
import math
import random
import struct
import sys
import zlib

import pytest

from lightning_sgd.report import ReportError, report
from lightning_sgd.report.series import Series
from lightning_sgd.report.sources import find_runs, read_run
from lightning_sgd.report.wandb_log import read_history

pytestmark = pytest.mark.usefixtures("wandb")

BLOCK = 32768


def varint(number):
    return bytes([number]) if number < 128 else bytes([number % 128 + 128]) + varint(number // 128)


def field(number, content):
    return varint(8 * number + 2) + varint(len(content)) + content


def history(row):
    items = b""
    for key, value in row.items():
        path = b"".join(field(2, part.encode()) for part in key.split("|"))
        items += field(1, path + b"\x18\x01" + field(16, json.dumps(value).encode()))
    return b"\x08\x07" + field(2, items)


def log_of(records):
    content = b":W&B\xe1\xbe\x00"
    for record in records:
        rest, is_first = record, True
        while rest:
            if (room := -len(content) % BLOCK) < 7:
                content += bytes(room)
                room = BLOCK
            part, rest = rest[: room - 7], rest[room - 7 :]
            kind = {(True, False): 1, (True, True): 2, (False, True): 3, (False, False): 4}
            body = bytes([kind[is_first, bool(rest)]]) + part
            content += struct.pack("<IH", zlib.crc32(body), len(part)) + body
            is_first = False
    return content


def losses(num):
    return [history({"loss": k / 4, "trainer/global_step": 10 * k, "_step": k}) for k in range(num)]


def test_numbers_are_read_across_blocks_and_nothing_else_is(tmp_path):
    others = {
        "trainer/global_step": 5,
        "epoch": 0,
        "_runtime": 1.5,
        "bad": math.nan,
        "worse": "Infinity",
        "name": "12",
        "flag": True,
        "image|_type": "images/separated",
        "image|width": 100,
        "group|value": 2,
    }
    output = field(13, bytes(3 * BLOCK))
    (file := tmp_path / "run-a.wandb").write_bytes(log_of([output, *losses(3000), history(others)]))
    metrics = {
        "bad": Series([5], [math.nan]),
        "group.value": Series([5], [2]),
        "loss": Series(range(0, 30000, 10), [k / 4 for k in range(3000)]),
        "worse": Series([5], [math.inf]),
    }
    assert read_history(file) == (metrics, [])


@pytest.mark.parametrize("key", ["trainer/global_step", "global_step", "step", "_step"])
def test_each_spelling_of_the_step(tmp_path, key):
    (file := tmp_path / "run-a.wandb").write_bytes(log_of([history({"_step": 0, key: 7, "x": 2})]))
    metrics, notes = read_history(file)
    assert metrics == {"x": Series([7], [2])}
    assert any("has no step of the Trainer" in note for note in notes) == (key == "_step")


def test_a_record_that_is_no_protocol_buffer_ends_the_log(tmp_path):
    (file := tmp_path / "run-a.wandb").write_bytes(log_of([*losses(1), b"\xff", *losses(2)]))
    note = "run-a.wandb is damaged: any later values are missing"
    assert read_history(file) == ({"loss": Series([0], [0])}, [note])


def test_without_wandb(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb.proto.wandb_internal_pb2", None)
    (tmp_path / "run-a.wandb").write_bytes(log_of(losses(3)))
    with pytest.raises(ReportError, match="`pip install wandb` to read it"):
        report(tmp_path)


def test_a_damaged_log_gives_its_first_values_and_a_note(tmp_path):
    content, rng, file = log_of(losses(20)), random.Random(0), tmp_path / "run-a.wandb"
    ends = {len(log_of(losses(num))) for num in range(21)}
    for place in rng.sample(sorted({*range(len(content))} - ends), 100):
        flipped = content[:place] + bytes([content[place] ^ 0x10]) + content[place + 1 :]
        for damaged in (content[:place], flipped):
            file.write_bytes(damaged)
            metrics, (note,) = read_history(file)
            values = metrics["loss"].values.tolist() if metrics else []
            assert values == [k / 4 for k in range(len(values))]
            assert "any later values are missing" in note


@pytest.mark.parametrize("given", ["", "project/abc", "wandb/offline-run-20270101_120000-abc"])
def test_the_report_has_curves_and_findings_from_any_of_the_folders(tmp_path, capsys, given):
    run = tmp_path / "wandb" / "offline-run-20270101_120000-abc"
    for folder in (run / "files", tmp_path / "project" / "abc"):
        folder.mkdir(parents=True)
        (folder / "findings.json").write_text('{"plugins": {"Monitor": {"end": "all is well."}}}')
    (run / "run-abc.wandb").write_bytes(log_of(losses(3)))
    (found,) = find_runs(tmp_path / given)
    assert read_run(found).metrics == {"loss": Series([0, 10, 20], [0, 0.25, 0.5])}
    report(tmp_path / given)
    assert "Monitor: all is well." in capsys.readouterr().out
    assert len(list((tmp_path / given).rglob("report.html"))) == 1
