"""``lightning-sgd inspect``: the weights of a checkpoint, whoever wrote it."""

from __future__ import annotations

import argparse
import io
import os
import zipfile

import pytest
import torch
from support.torch_versions import reads_legacy_format_safely
from torch import nn


@pytest.fixture
def weights():
    torch.manual_seed(0)
    net = nn.Sequential(nn.Conv2d(8, 60, 3), nn.Linear(60, 60, bias=False), nn.Linear(9, 9))
    with torch.no_grad():
        net[1].weight.copy_(torch.randn(60, 3) @ torch.randn(3, 60))
        net[2].weight.zero_()
    return net.state_dict()


@pytest.fixture
def show(command, capsys, monkeypatch):
    """Print the table of an object as 80 columns show it."""
    monkeypatch.setenv("COLUMNS", "80")

    def run(content, **settings):
        torch.save(content, "saved.ckpt", **settings)
        command("inspect", "saved.ckpt")
        return capsys.readouterr().out

    return run


def rows(text):
    return {line.split()[0]: line.split()[1:] for line in text.splitlines() if ".weight" in line}


def test_the_columns_are_those_of_a_singular_value_decomposition(show, weights):
    text = show({"state_dict": weights, "global_step": 7, "epoch": 2})
    table = rows(text)
    assert table["1.weight"][:2] == ["60×60", "3"]
    sigma = torch.linalg.svdvals(weights["0.weight"].flatten(1))
    energy = sigma.square().cumsum(0) / sigma.square().sum()
    expected = [
        "60×72",
        str(int((sigma / sigma.norm() > 1e-3).sum())),
        str(int((energy < 0.99).sum()) + 1),
        f"{float(sigma.square().sum() / sigma[0] ** 2):.1f}",
    ]
    assert table["0.weight"][:4] == expected
    assert "saved.ckpt: 3 weight matrices, step 7, epoch 2." in text
    assert "Dead: 2.weight (all zeros)." in text
    assert max(map(len, text.splitlines())) <= 80


def test_weights_that_vanished_or_are_not_finite_are_dead(show, weights):
    weights["1.weight"] *= 1e-9
    weights["0.weight"][0, 0] = torch.nan
    weights["2.weight"] += 1
    weights["3.weight"] = torch.ones(9, 9)
    assert "Dead: 0.weight (not finite), 1.weight (vanished)." in show(weights)


class Foreign:
    """Of the program that wrote the checkpoint, with code that must not run."""

    def __reduce__(self):
        return print, ("it ran",)


class Shell:
    def __reduce__(self):
        return os.system, ("echo it ran",)


def test_objects_of_other_programs_are_skipped_and_do_not_run(show, weights):
    settings = {"args": argparse.Namespace(lr=1), "own": Foreign()}
    text = show({"state_dict": weights, "hyper_parameters": settings})
    assert len(rows(text)) == 4  # three rows, and the sentence on the dead one
    assert "it ran" not in text


def test_files_of_older_versions_of_torch_are_read_or_get_a_remedy(show, weights, capsys):
    if reads_legacy_format_safely():
        text = show(weights, _use_new_zipfile_serialization=False)
    else:
        with pytest.raises(SystemExit):
            show(weights, _use_new_zipfile_serialization=False)
        assert "weights_only=False" in capsys.readouterr().err
        text = show(torch.load("saved.ckpt", "cpu", weights_only=False))
    assert len(rows(text)) == 4


@pytest.mark.parametrize("words", [("inspect", "old.ckpt"), ("export", "old.ckpt", "new.ckpt")])
def test_the_older_format_is_named_if_it_cannot_be_read_safely(command, capsys, words):
    content = {"pytorch-lightning_version": "1.0.0", "settings": argparse.Namespace()}
    torch.save(content, "old.ckpt", _use_new_zipfile_serialization=False)
    with pytest.raises(SystemExit):
        command(*words)
    assert "format from before torch 1.6" in capsys.readouterr().err


def test_attention_is_three_matrices_and_a_tied_weight_one(show):
    layer = nn.MultiheadAttention(16, 2).state_dict()
    layer["tied"] = layer["out_proj.weight"]
    names = ["in_proj_weight.q", "in_proj_weight.k", "in_proj_weight.v", "out_proj.weight"]
    assert [word for word in show(layer).split() if "_proj" in word or word == "tied"] == names


def zipped():
    """A small file that would be large in memory."""
    stored, packed = io.BytesIO(), io.BytesIO()
    torch.save(torch.zeros(1000, 1000), stored)
    with (
        zipfile.ZipFile(stored) as source,
        zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as target,
    ):
        for name in source.namelist():
            target.writestr(name, source.read(name))
    return packed.getvalue()


def saved(content):
    file = io.BytesIO()
    torch.save(content, file)
    return file.getvalue()


@pytest.mark.parametrize(
    ("content", "line"),
    [
        (lambda: b"no checkpoint", "is damaged, is not a checkpoint, or would run code"),
        (lambda: b"", "is damaged, is not a checkpoint, or would run code"),
        (
            lambda: saved(torch.ones(99, 99))[:5000],
            "is damaged, is not a checkpoint, or would run code",
        ),
        (
            lambda: saved({"w": torch.ones(9, 9), "x": Shell()}),
            "would run code when loaded: nothing",
        ),
        (zipped, "is compressed, which torch.save never does"),
        (lambda: saved({"w": torch.ones(1, 1).expand(10**7, 10**7)}), "holds no weight matrix"),
        (lambda: saved([1, 2]), "holds no weight matrix with 2 or more rows"),
        (lambda: saved(nn.Linear(9, 9)), "holds a whole model, whose code is not run"),
    ],
)
def test_other_files_are_refused_in_one_line(tmp_path, complaint, content, line):
    (tmp_path / "odd.ckpt").write_bytes(content())
    assert line in complaint("inspect", tmp_path / "odd.ckpt")


def test_files_that_are_none_are_refused_in_one_line(tmp_path, complaint):
    (tmp_path / "model.ckpt").write_bytes(b"")
    assert "did you mean" in complaint("inspect", tmp_path / "modell.ckpt")
    (tmp_path / "sharded").mkdir()
    assert "consolidate_checkpoint" in complaint("inspect", tmp_path / "sharded")
    os.mkfifo(tmp_path / "pipe")
    assert "is not a regular file" in complaint("inspect", tmp_path / "pipe")
