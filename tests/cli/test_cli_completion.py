"""The script of ``lightning-sgd complete``, asked as bash asks it."""

from __future__ import annotations

import shutil
import subprocess

import pytest

pytestmark = pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash")


@pytest.fixture(scope="module")
def cache():
    return {}


@pytest.fixture
def complete(command, capsys, cache):
    """What bash offers for the last of these words."""
    if not cache:
        command("complete")
        cache["script"] = capsys.readouterr().out

    def run(*words):
        given = " ".join(f"'{word}'" for word in ("lightning-sgd", *words))
        ask = f'COMP_WORDS=({given}); COMP_CWORD={len(words)}; _lightning_sgd; echo "${{COMPREPLY[@]}}"'
        bash = ["bash", "--norc", "-c", f"{cache['script']}\n{ask}"]
        return subprocess.run(bash, capture_output=True, text=True, check=True).stdout.split()

    return run


@pytest.mark.ranks
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["f"], ["fit"]),
        (["fit", "--trainer.max_st"], ["--trainer.max_steps"]),
        (["fit", "--param"], ["--param_groups", "--param_groups+"]),
        # Not all that begin with TR: other packages have some, which another test may have imported.
        (["fit", "--optimizer", "TRS"], ["TRSGD"]),
        (["fit", "--optimizer", "=", "Nov"], ["NovoGrad"]),
        (["fit", "--trainer.callbacks+", "=", "Rank"], ["RankMonitor"]),
        (["fit", "--trainer.strategy", "local_sgd_n"], ["local_sgd_notebook"]),
        (["list", "--j"], ["--json"]),
        (["explain", "novo"], ["novograd"]),
        (["reproduce", "mass", "novo"], ["novograd"]),
        (["reproduce", "--q"], ["--quick"]),
        (["fit", "--config", "exam"], []),  # then bash completes files
    ],
)
def test_bash_completes(complete, words, expected):
    assert complete(*words) == expected
