"""A command handles a URL or rejects it, and creates no local folder that is named after the scheme."""

from __future__ import annotations

import pytest
from fsspec import filesystem

URL = "memory://urls/thing"


@pytest.fixture(autouse=True)
def memory():
    files = filesystem("memory")
    yield files
    if files.exists("/urls"):
        files.rm("/urls", recursive=True)


@pytest.mark.parametrize(
    "line",
    [
        "inspect {}",
        "plan {}",
        "report {}",
        "export last.ckpt {}",
        "doctor --config {}",
        "scan --config {} --ckpt_path last.ckpt",
        "scan --config my.yaml --ckpt_path last.ckpt --reference {}",
        "reproduce --output {}",
        "reproduce --data {}",
        "study {}",
        "study --output {}",
        "study --data {}",
        "fit --config {}",
    ],
)
def test_a_url_is_rejected_in_one_line(complaint, memory, tmp_path, line):
    said = complaint(*line.format(URL).split())
    assert URL in said
    assert "local path" in said
    assert list(tmp_path.iterdir()) == memory.find("/urls") == []


@pytest.mark.filterwarnings("ignore:The dirpath has changed")
def test_a_run_saves_resumes_and_exports_at_a_url_and_leaves_no_probe(
    fit, command, memory, tmp_path
):
    remote = "--trainer.default_root_dir", URL, "--trainer.logger", "false"
    fit(*remote, "--trainer.max_epochs", 1)
    (checkpoint,) = (f"memory://{x}" for x in memory.find("/urls") if x.endswith(".ckpt"))
    command("export", checkpoint, "model.ckpt")
    fit(
        "--trainer.default_root_dir",
        f"{URL}2",
        *remote[2:],
        "--trainer.max_epochs",
        2,
        "--ckpt_path",
        checkpoint,
    )
    assert [file.name for file in tmp_path.iterdir()] == ["model.ckpt"]
    assert not [name for name in memory.find("/urls") if "/." in name]
