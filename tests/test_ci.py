"""The scripts in ``.ci``. Here ``.ci/run`` runs on a Makefile whose targets only print."""

from __future__ import annotations

import re
import runpy
import shutil
import subprocess

import pytest
from support.waiting import HANG_SECONDS

pytestmark = [
    pytest.mark.full_matrix,
    pytest.mark.skipif(not (shutil.which("bash") and shutil.which("make")), reason="needs make"),
]

STEPS = (
    *(".venv/.dev", "build"),
    *("lint", "try-wheel", "docs", "test", "test-sample"),
)


def run(root, folder, failures):
    """Return the exit status, the status of each step, and the summary."""
    (folder / ".ci").mkdir()
    shutil.copy(root / ".ci" / "run", folder / ".ci")
    failing = {name: f"printf '{text}\\n'; exit 1" for name, text in failures.items()}
    rules = (f"{name}:\n\t@echo 'chatter of {name}'; {failing.get(name, '')}\n" for name in STEPS)
    (folder / "Makefile").write_text("".join(rules))
    done = subprocess.run(["bash", folder / ".ci/run"], capture_output=True, text=True, check=False)
    summary = done.stdout.partition("\nSummary\n")[2]
    assert "chatter of docs" not in done.stdout
    return done.returncode, dict(re.findall(r"(\S+) +(\w+) +\d+\.\d min", summary)), summary


def test_a_run_that_passes_lists_every_step(root, tmp_path):
    assert run(root, tmp_path, {})[:2] == (0, dict.fromkeys(STEPS, "passed"))


def test_the_summary_adds_up_the_cpu_time_of_each_file_and_names_ten(root, tmp_path):
    lines = "".join(f"{6 * index} {index % 11}.py\\n" for index in range(12))
    log = "$${PYTEST_ADDOPTS##*--cpu-log=}"
    summary = run(root, tmp_path, {"test": f"{lines}' >>{log}; printf '"})[2]
    found = re.findall(r"(\S+) CPU min  (\d+)\.py", summary)
    assert found == [("1.1", "0"), *((f"{x / 10}", f"{x}") for x in range(10, 1, -1))]
    assert re.search(r"In all 0\.\d CPU min", summary)


def test_the_summary_says_how_to_repeat_the_sample(root, tmp_path):
    line = "The seed is 7. To repeat this sample: make test-sample SEED=7"
    assert f"\n{line}\n" in run(root, tmp_path, {"test-sample": f"{line}\\n'; printf '"})[2]


def test_a_step_shows_its_progress_before_it_ends(root, tmp_path, monkeypatch):
    monkeypatch.setenv("PROGRESS_SECONDS", "0.1")
    shutil.copytree(root / ".ci", tmp_path / ".ci")
    waiting = "echo '... [ 42%]'; until grep -q 42% output; do sleep 0.1; done"
    (tmp_path / "Makefile").write_text(f"test-sample:\n\t@{waiting}\n.DEFAULT:\n\t@true\n")
    output = tmp_path / "output"
    with output.open("w") as file:
        subprocess.run(
            ["bash", tmp_path / ".ci/run"], stdout=file, timeout=HANG_SECONDS, check=True
        )
    assert re.search(r"After \d+ min:\n(.+ passed .+\n)+\.\.\. \[ 42%\]", output.read_text())


def test_a_failed_build_ends_the_run(root, tmp_path):
    status, steps, summary = run(root, tmp_path, {"build": "error: no such package"})
    assert (status, steps) == (1, {".venv/.dev": "passed", "build": "FAILED"})
    assert "build:\nerror: no such package" in summary


@pytest.mark.parametrize(
    ("name", "output"),
    [
        ("test", "FAILED tests/a.py::test_a[b c] - assert 0\\nERROR tests/b.py::test_b"),
        ("lint", "a.py:1:8: F401 unused"),
        ("docs", "a.md:3: WARNING: unknown document"),
        ("try-wheel", "FAILED: lightning-sgd doctor\\nKeyError: 3"),
    ],
)
def test_a_failure_is_named_and_the_other_steps_run(root, tmp_path, name, output):
    status, steps, summary = run(root, tmp_path, {name: output})
    assert (status, steps) == (1, dict.fromkeys(STEPS, "passed") | {name: "FAILED"})
    assert f"{name}:\n{output}".replace("\\n", "\n") in summary


def test_lint_finds_private_imports_and_attributes(root):
    crossings = runpy.run_path(str(root / ".ci" / "check_private_names.py"))["crossings"]
    sources = {
        "_a.py": "class A:\n def _read(self): self._written = self._inherited = 1",
        "b.py": "from lightning_sgd import _a, _imported\na._written = a._read(self._inherited)",
    }
    assert [name for _, name in crossings(sources)] == ["_imported", "_read", "_written"]


def test_lint_finds_private_files_outside_their_folder(root):
    private_files = runpy.run_path(str(root / ".ci" / "check_private_names.py"))["private_files"]
    imports = "from lightning_sgd.a._own import x", "from lightning_sgd.a import _own"
    sources = {
        "lightning_sgd/a/_own.py": "",
        "lightning_sgd/a/inner/near.py": imports[0],
        "lightning_sgd/b/far.py": imports[0],
        "callbacks/farther.py": imports[1],
    }
    found = [name for name, _ in private_files(sources)]
    assert found == ["lightning_sgd/b/far.py", "callbacks/farther.py"]
