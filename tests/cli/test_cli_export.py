"""The command line with distributed checkpoints: resuming, evaluating and ``export``."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from lightning_sgd import DigitsClassifier

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

RUN = (
    *("--model=DigitsClassifier", "--data=DigitsDataModule", "--seed_everything=0"),
    "--trainer={accelerator: cpu, devices: 1, logger: false, enable_progress_bar: false}",
    "--trainer.strategy={class_path: ByzantineStrategy, init_args: {save_distributed_checkpoint: true}}",
    "--trainer.callbacks=[{class_path: TailAveraging, init_args: {start: 0}}]",
)
FIRST, SECOND = (f"checkpoints/epoch=0-step={step}.ckpt" for step in (2, 4))


def test_a_folder_resumes_with_its_hyperparameters_and_is_exported(command, complaint, capsys):
    command("fit", *RUN, "--optimizer=SGD", "--trainer.max_steps=2", "--model.hidden_sizes=[7]")
    assert Path(FIRST).is_dir()
    command("fit", *RUN, "--optimizer=SGD", "--trainer.max_steps=4", "--ckpt_path", FIRST)
    command("validate", *RUN, "--use=average", "--ckpt_path", SECOND)
    capsys.readouterr()
    assert "lightning-sgd export" in complaint("inspect", SECOND)
    command("export", SECOND, "out/model.ckpt", "--no-optimizer")
    assert "optimizer_states" not in torch.load("out/model.ckpt", weights_only=True)
    assert list(DigitsClassifier.load_from_checkpoint("out/model.ckpt").hparams.hidden_sizes) == [7]
    assert "Wrote" in capsys.readouterr().out
    assert "neither a folder" in complaint("export", SECOND, "out")
    assert "cannot write" in complaint("export", SECOND, "out/model.ckpt/below")
    assert "does not exist" in complaint("export", "no.ckpt", "model.ckpt")
    next(Path(SECOND).glob("*/*/*.distcp")).unlink()
    assert "distcp is missing" in complaint("validate", *RUN, "--ckpt_path", SECOND)


def save(state_dict):
    torch.save({"pytorch-lightning_version": "2.6.0", "state_dict": state_dict}, "a.ckpt")


def test_a_safetensors_name_gets_that_format_with_every_name(command):
    tied = torch.arange(6.0).view(2, 3)
    weights = {"a": tied, "b": tied, "transposed": tied.T, "count": torch.tensor(3)}
    weights["half"] = torch.ones(2, dtype=torch.bfloat16)
    save(weights)
    command("export", "a.ckpt", "model.safetensors")
    torch.testing.assert_close(load_file("model.safetensors"), weights, rtol=0, atol=0)
    assert Path("model.safetensors").stat().st_mode == Path("a.ckpt").stat().st_mode


@pytest.mark.parametrize("value", [{"scale": 2}, torch.ones(2, dtype=torch.complex128)])
def test_safetensors_drops_nothing_silently(complaint, value):
    save({"weight": torch.ones(2), "other": value})
    Path("model.safetensors").write_text("the earlier one")
    assert "such as model.ckpt" in complaint("export", "a.ckpt", "model.safetensors")
    assert Path("model.safetensors").read_text() == "the earlier one"
