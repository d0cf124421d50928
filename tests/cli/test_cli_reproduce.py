"""``lightning-sgd reproduce``: verdicts, failures, Ctrl-C, and how it goes on. `make matrix` makes the quick runs."""

from __future__ import annotations

import multiprocessing
import os
import select
import shutil
import signal
import sys
from pathlib import Path

import pytest
from support.waiting import HANG_SECONDS

from lightning_sgd.cli import reproduce
from lightning_sgd.lr_schedulers import diminishing

pytestmark = [
    pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork"),
    # The threads are those of pytest.
    pytest.mark.filterwarnings("ignore:.*is multi-threaded, use of fork:DeprecationWarning"),
]

FOLDER = Path("runs/reproductions")
FIRST, SECOND = "weight_rescaling_digits", "input_span_digits"


@pytest.fixture
def script(tmp_path, monkeypatch, root):
    """Put a script in the place of a reproduction: it copies the published numbers, and runs some more code."""
    monkeypatch.setattr(reproduce, "SCRIPTS", tmp_path)

    def write(name, then=""):
        published = str(root / f"docs/results/{name}.json")
        copy = f"import os, shutil, sys, time\nshutil.copy({published!r}, sys.argv[2])\n"
        (tmp_path / f"{name}.py").write_text(copy + then)

    return write


@pytest.fixture
def status(command):
    """The exit status of the command."""

    def run(*words):
        try:
            command("reproduce", *words)
        except SystemExit as stop:
            return stop.code
        return 0

    return run


def finished():
    return {path.stem for path in FOLDER.glob("*.json")}


@pytest.mark.ranks
def test_the_table_of_published_results(status, script, root, capsys, monkeypatch):
    script("mass_rates")
    claims = [claim for claim in reproduce.CLAIMS if claim.script == "mass_rates"]
    monkeypatch.setattr(reproduce, "CLAIMS", claims[:1])
    assert status("MaSS") == 0
    found = "squared error × 1.377 per step for Nesterov SGD with γ = 0.9; × 0.9881 for MaSS"
    for file in ("claims.md", "claims.html"):
        assert found in (FOLDER / file).read_text()
    assert "1 claim: 1 reproduced." in capsys.readouterr().out


def test_a_claim_that_is_not_reproduced_is_no_failure(status, root, capsys):
    FOLDER.mkdir(parents=True)
    shutil.copy(root / "docs/results/study_small_batches.json", FOLDER)
    assert status("TRSGD") == 0
    assert "**not reproduced**" in (FOLDER / "claims.md").read_text()


def test_experiments_without_their_data_are_skipped_aloud(status, monkeypatch, capsys):
    monkeypatch.setattr(reproduce, "DEBIAN_FOLDER", "nowhere")
    assert status("TRSGD") == 0
    printed = capsys.readouterr()
    assert "skipping study_small_batches. The Fashion-MNIST folder 'nowhere'" in printed.err
    assert "2 no verdict" in printed.out
    assert status("TRSGD", "--data", "elsewhere") == 2


def test_an_experiment_without_its_control_is_skipped_aloud(status, root, monkeypatch, capsys):
    monkeypatch.setitem(reproduce._PEERS, "grownet_ranking", "no_such_library")
    FOLDER.mkdir(parents=True)
    shutil.copy(root / "docs/results/grownet_ablation.json", FOLDER)
    assert status("grownet") == 0
    printed = capsys.readouterr()
    assert "skipping grownet_ranking, which needs `pip install no_such_library`" in printed.err
    assert "1 no verdict" in printed.out


@pytest.mark.ranks
@pytest.mark.parametrize("jobs", [1, 2])
def test_it_goes_on_after_a_failure_and_later_with_what_is_missing(status, script, capsys, jobs):
    script(FIRST, "sys.exit('[/broken]')")
    script(SECOND)
    assert status("weight_rescaling", "--jobs", jobs) == 1
    assert "[/broken]" in capsys.readouterr().out
    assert finished() == {SECOND}
    script(FIRST)
    script(SECOND, "sys.exit('must not run again')")
    assert status("weight_rescaling") == 0
    assert "Reusing 1 of 2 results" in capsys.readouterr().out
    assert finished() == {FIRST, SECOND}


@pytest.mark.ranks
@pytest.mark.parametrize("words", [(), ("--quick",)])
@pytest.mark.parametrize("content", ["[]", "[1]", '[{"meth'])
def test_a_result_without_its_numbers_fails(status, script, content, words):
    script(
        "teacher_student", f"open(sys.argv[2] + '/teacher_student.json', 'w').write({content!r})"
    )
    assert status("teacher_student", *words) == 1


@pytest.mark.ranks
def test_a_broken_method_fails_and_is_run_again(status, monkeypatch, capsys):
    claims = [claim for claim in reproduce.CLAIMS if claim.script == "hogwild_steps"]
    monkeypatch.setattr(reproduce, "CLAIMS", claims)
    with monkeypatch.context() as broken:
        right = diminishing.diminishing_steps
        broken.setattr(
            diminishing,
            "diminishing_steps",
            lambda mu, *rest, **named: right(mu / 2, *rest, **named),
        )
        assert status("--quick") == 1
    assert "expected 0.81 to 0.87, got " in capsys.readouterr().out
    assert "**outside**" in (FOLDER / "quick/claims.md").read_text()
    assert status("--quick") == 0
    assert "3 numbers: 3 as expected." in capsys.readouterr().out


@pytest.mark.drill
@pytest.mark.ranks
def test_a_quick_run_that_hangs_is_stopped(status, script, monkeypatch, capsys):
    monkeypatch.setattr(reproduce, "QUICK_SECONDS", 0)
    script("teacher_student", "time.sleep(1000)")
    assert status("teacher_student", "--quick") == 1
    assert "it took too long" in capsys.readouterr().out


@pytest.mark.drill
@pytest.mark.ranks
@pytest.mark.parametrize(("name", "expected"), [("SIGINT", 130), ("SIGKILL", -9)])
def test_a_signal_leaves_no_process_and_no_half_result(command, status, script, name, expected):
    def in_a_terminal():
        signal.signal(signal.SIGINT, signal.default_int_handler)
        command("reproduce", "weight_rescaling")

    # The pipe ends when the last process that has inherited it has ended.
    reader, writer = os.pipe()
    script(FIRST)
    script(SECOND, f"if not os.fork(): os.write({writer}, b'a rank runs')\ntime.sleep(1000)")
    process = multiprocessing.get_context("fork").Process(target=in_a_terminal)
    process.start()
    os.close(writer)
    assert os.read(reader, 100) == b"a rank runs"
    os.kill(process.pid, getattr(signal, name))
    assert select.select([reader], [], [], HANG_SECONDS)[0], "a process is left"
    os.close(reader)
    process.join()
    assert process.exitcode == expected
    assert finished() == {FIRST}
    script(SECOND)
    assert status("weight_rescaling") == 0


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["mass", "local_sdg"], "unknown method 'local_sdg': did you mean 'local_sgd'?"),
        (["--quik"], "unknown option '--quik': did you mean '--quick'?"),
        (["sharded_step"], "'sharded_step' has no experiment to reproduce: "),
        (["--jobs", "0"], "expected `--jobs` to be at least 1, got 0"),
        (["--output", __file__], "cannot write to "),
    ],
)
def test_mistakes_are_told_in_one_line(complaint, words, expected):
    assert complaint("reproduce", *words).startswith(expected)
    assert not FOLDER.exists()


@pytest.mark.parametrize(("module", "name"), [("sklearn", "scikit-learn"), ("matplotlib",) * 2])
def test_a_missing_library_is_named_before_anything_runs(complaint, monkeypatch, module, name):
    monkeypatch.setitem(sys.modules, module, None)
    remedy = "pip install 'lightning-sgd[examples,report]'"
    assert complaint("reproduce") == f"the experiments need {name}: {remedy}"
