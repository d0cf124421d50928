"""The report is passed on, so it shows no secret of the settings."""

from __future__ import annotations

import io

import pytest
import yaml
from rich.console import Console

from lightning_sgd._system.masking import mask_settings
from lightning_sgd.report import compare, report

SECRETS = [
    *({name: "hunter2"} for name in ("password", "db_pass", "PGPASSWORD", "client_secret", "auth")),
    *(
        {name: "hunter2"}
        for name in ("token", "hf_token", "accessToken", "key", "api-key", "APIKEY")
    ),
    {"aws_access_key_id": "hunter2"},
    {"passwd": 4711},
    {"api_keys": ["hunter2"]},
    {"credentials": {"user": "hunter2", "pin": 4711}},
    {"headers": {"Authorization": "Bearer hunter2"}},
    {"headers": ["Authorization: Bearer hunter2"]},
    {"url": "postgresql://me:hunter2@db/rows"},
    {"url": "postgresql://me:p@ss:hunter2@db:5432/rows"},
    {"url": "s3://me:a/hunter2+b@bucket/rows"},
    {"url": "https://hunter2@git.invalid/repo.git"},
    {"url": "https://store.invalid/rows?sv=2024&sig=hunter2&se=1"},
    {"url": "https://store.invalid/rows?X-Amz-Signature=hunter2"},
    {"https://me:hunter2@mirror.invalid": 1},
    {"dsn": "host=db password='my hunter2' user=me"},
    {"dsn": "Server=db;AccountKey=hunter2==;"},
    {"options": '{"api_key": "hunter2"}'},
]
PLAIN = {
    "max_tokens": 512,
    "max_new_tokens": "512",  # as MLflow stores it
    "pad_token_id": 50256,
    "eos_token": "</s>",
    "tokenizer": "gpt2",
    "use_auth_token": True,
    "hf_token": None,
    "num_key_value_heads": 8,
    "image_key": "image",
    "author": "me",
    "num_passes": 2,
    "urls": ["hf://datasets/me/rows@main", "http://host:8080/a@b?page=2"],
}


@pytest.mark.parametrize("settings", SECRETS, ids=str)
def test_a_secret_is_masked(settings):
    text = str(mask_settings({"data": {"init_args": settings}}))
    assert "hunter2" not in text
    assert "4711" not in text
    assert "***" in text


def test_other_settings_stay():
    assert mask_settings(PLAIN) == PLAIN
    url = "mysql://me:hunter2@db:3306/rows?token=hunter2&page=2"
    assert mask_settings(url) == "mysql://***@db:3306/rows?token=***&page=2"


def test_neither_the_page_nor_the_terminal_shows_a_secret(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "metrics.csv").write_text("step,loss\n0,1\n1,0.5\n")
        data = {
            "class_path": "my.Data",
            "init_args": {"hf_token": f"hunter2{name}", "max_tokens": 77},
        }
        text = yaml.safe_dump({"data": data, "trainer": {"callbacks": [data]}})
        (tmp_path / name / "config.yaml").write_text(f"{text}# password: hunter2\n")
    console = Console(width=200, file=io.StringIO())
    report(tmp_path / "a", console)
    compare([tmp_path / "a", tmp_path / "b"], console)
    for shown in (console.file.getvalue(), (tmp_path / "a" / "report.html").read_text()):
        assert "hunter2" not in shown
        assert "hf_token=***, max_tokens=77" in shown
