"""The quick reproductions stay within their bands, and no plug-in diverges on Fashion-MNIST at its defaults."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
import yaml

from lightning_sgd._claims import CLAIMS
from lightning_sgd.study.design import built_in

pytestmark = [
    pytest.mark.measurement,
    pytest.mark.ranks,
    pytest.mark.usefixtures("warm_subprocesses"),
]

STUDY = built_in()["defaults"]
DEFAULTS = yaml.safe_load(STUDY.read_bytes())


def exit_code(*words):
    return subprocess.run([sys.executable, "-m", "lightning_sgd", *map(str, words)]).returncode


@pytest.mark.parametrize("method", sorted({claim.method for claim in CLAIMS}))
def test_a_quick_reproduction_is_within_its_bands(method, tmp_path):
    assert exit_code("reproduce", method, "--quick", "--output", tmp_path) == 0


@pytest.mark.full_matrix  # `make test METHOD=…` does not fetch the data
@pytest.mark.skipif("FASHION_MNIST" not in os.environ, reason="needs the folder $FASHION_MNIST")
@pytest.mark.parametrize("name", DEFAULTS["methods"])
def test_a_default_does_not_diverge(name, tmp_path):
    needed = name, (DEFAULTS["methods"][name] or {}).get("like")
    methods = {key: row for key, row in DEFAULTS["methods"].items() if key in needed}
    study = DEFAULTS | {"config": str(STUDY.parent / DEFAULTS["config"]), "methods": methods}
    file = tmp_path / "defaults.yaml"
    file.write_text(yaml.safe_dump(study, sort_keys=False), encoding="utf-8")
    data = os.environ["FASHION_MNIST"]
    assert exit_code("study", file, "--data", data, "--output", tmp_path / "runs") == 0
