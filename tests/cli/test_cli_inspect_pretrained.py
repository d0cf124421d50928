"""``lightning-sgd inspect`` on the folders that transformers and peft write."""

from __future__ import annotations

import json
import sys
import weakref

import pytest
import torch
from safetensors.torch import save, save_file
from support.pretrained import tiny_gpt2

from lightning_sgd.cli.pretrained import SafeTensors

INDEX = "model.safetensors.index.json"
WEIGHTS = save({"a.weight": torch.eye(4)})


@pytest.fixture
def inspect(command, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")

    def run(path):
        command("inspect", path)
        text = capsys.readouterr().out
        return {
            line.split()[0]: line.split()[1:] for line in text.splitlines() if "×" in line
        }, text

    return run


def stable_rank(matrix):
    sigma = torch.linalg.svdvals(matrix.detach())
    return f"{sigma.square().sum() / sigma[0] ** 2:.1f}"


@pytest.mark.parametrize("shard_size", ["1GB", "5KB"])
def test_every_matrix_of_a_folder_is_measured_once(tmp_path, inspect, shard_size):
    model = tiny_gpt2(lora_rank=None)
    model.save_pretrained(tmp_path, max_shard_size=shard_size)
    assert (tmp_path / INDEX).exists() == (shard_size == "5KB")
    table, _ = inspect(tmp_path)
    expected = {name: stable_rank(p) for name, p in model.named_parameters() if p.ndim == 2}
    assert {name: row[3] for name, row in table.items()} == expected


@pytest.mark.parametrize("safe", [True, False])
def test_adapters_are_measured_as_their_updates(tmp_path, inspect, safe):
    model = tiny_gpt2(lora_rank=4)
    model.save_pretrained(tmp_path, safe_serialization=safe)
    assert "saved before training" in inspect(tmp_path)[1]
    torch.manual_seed(0)
    layers = [block.attn.c_attn for block in model.transformer.h]
    for layer in layers:
        layer.lora_B.default.weight.data[:, :3].normal_()
    model.save_pretrained(tmp_path, safe_serialization=safe)
    for row, layer in zip(inspect(tmp_path)[0].values(), layers, strict=True):
        assert row[:3] == ["48×16", "r=4", "3"]
        assert row[4] == stable_rank(layer.get_delta_weight("default"))
        sigma = torch.linalg.svdvals(layer.get_delta_weight("default").detach())
        assert row[-1] == f"{torch.distributions.Categorical(sigma).perplexity():.1f}/4"


def test_tensors_are_read_one_at_a_time_in_layer_order(tmp_path, inspect, monkeypatch):
    weights = {f"h.{index}.weight": torch.eye(4).bfloat16() for index in range(12)}
    quantized = {"q.weight": torch.eye(4).to(torch.int8)}
    save_file(weights | quantized, tmp_path / "model.safetensors")
    read, storages = SafeTensors.__getitem__, []

    def tracked(self, name):
        assert sum(storage() is not None for storage in storages) <= 1
        tensor = read(self, name)
        storages.append(weakref.ref(tensor.untyped_storage()))
        return tensor

    monkeypatch.setattr(SafeTensors, "__getitem__", tracked)
    table, text = inspect(tmp_path)
    assert list(table) == list(weights)
    assert "Quantized weights skipped: 1." in text


def test_shards_of_torch_save_are_read(tmp_path, inspect):
    for name in "ab":
        torch.save({name: torch.eye(3)}, tmp_path / f"{name}.bin")
    index = json.dumps({"weight_map": {"a": "a.bin", "b": "b.bin"}})
    (tmp_path / "pytorch_model.bin.index.json").write_text(index, encoding="utf-8-sig")
    assert list(inspect(tmp_path)[0]) == ["a", "b"]


@pytest.mark.parametrize(
    ("files", "message"),
    [
        ({"config.json": b"{}"}, "has no *.safetensors"),
        ({"last.ckpt": b""}, "last.ckpt'?"),
        ({"model.safetensors": WEIGHTS[:-4]}, "cannot be read as safetensors"),
        ({"model.safetensors": b"version https://git-lfs.github.com/spec/v1"}, "git lfs pull"),
        ({"a.safetensors": WEIGHTS, "b.safetensors": WEIGHTS}, "name one file"),
        ({"model-00001-of-00002.safetensors": WEIGHTS}, "has shards but no"),
        ({INDEX: b"{"}, "is not valid JSON"),
        ({INDEX: b"[]"}, "has no `weight_map`"),
        ({INDEX: b'{"weight_map": {"a": "../a.safetensors"}}'}, "not in its folder"),
        ({INDEX: b'{"weight_map": {"a": []}}'}, "not in its folder"),
    ],
)
def test_incomplete_folders_are_rejected_with_a_remedy(tmp_path, complaint, files, message):
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    assert message in complaint("inspect", tmp_path)


def test_without_safetensors_the_extra_is_named(tmp_path, complaint, monkeypatch):
    (tmp_path / "model.safetensors").write_bytes(WEIGHTS)
    monkeypatch.setitem(sys.modules, "safetensors", None)
    assert "pip install 'lightning-sgd[huggingface]'" in complaint("inspect", tmp_path)
