"""The package as it is imported, documented and built."""

from __future__ import annotations

import doctest
import importlib
import os
import pkgutil
import re
import runpy
import shutil
import subprocess
import sys
import tarfile
import zipfile
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.once import once, shared_folder

import lightning_sgd
from lightning_sgd.cli.methods import GUIDES

MODULES = sorted(
    module.name
    for module in pkgutil.walk_packages(lightning_sgd.__path__, "lightning_sgd.")
    if not module.name.endswith("__main__")
)
LINKS = {
    "callbacks": "../callbacks",
    "strategies": "../strategies",
    "cards": "../docs/methods",
    "reproductions": "../examples/reproductions",
}


def test_every_module_imports_and_has_a_docstring():
    assert [name for name in MODULES if not importlib.import_module(name).__doc__] == []


def has_examples(name):
    return b">>>" in Path(find_spec(name).origin).read_bytes()


@pytest.mark.parametrize("name", list(filter(has_examples, ["lightning_sgd", *MODULES])))
def test_examples_in_docstrings_run(name):
    module = importlib.import_module(name)
    assert doctest.testmod(module, optionflags=doctest.NORMALIZE_WHITESPACE).failed == 0


@pytest.mark.parametrize("name", LINKS)
def test_links_are_links(root, name):
    # A checkout without symbolic links (Windows) holds text files instead.
    link = root / "lightning_sgd" / name
    assert link.is_symlink(), f"lightning_sgd/{name} must be a link: git config core.symlinks true"
    assert str(link.readlink()) == LINKS[name]


SCRIPT = """
import gc, pickle, sys
import lightning.pytorch.cli

before = set(sys.modules)
# As in a stored pickle, the first import is that of a module whose parent no longer exists.
moved = pickle.loads(b"clightning_sgd.strategies._base.rounds\\nRound\\n.")
import lightning_sgd

heavy = {"scipy", "sklearn", "matplotlib", "pandas", "networkx", "cvxpy", "rich", "pytorch_lightning"}
print(sorted(heavy & {name.split(".")[0] for name in set(sys.modules) - before}))
print(lightning_sgd.MaSS.__name__, "local_sgd" in lightning.pytorch.strategies.StrategyRegistry)
print(gc.isenabled(), gc.get_freeze_count())
print(moved.__module__)
"""


@pytest.mark.ranks
def test_importing_is_complete_and_light_in_a_script_that_is_named_like_the_command(tmp_path):
    script = tmp_path / "lightning-sgd.py"
    script.write_text(SCRIPT)
    result = subprocess.run([sys.executable, script, "list"], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    heavy, names, collector, moved = result.stdout.splitlines()
    assert heavy == "[]", "optional and slow libraries are imported where they are used"
    assert names == "MaSS True"
    assert collector == "True 0", "only the command freezes objects"
    assert moved == "lightning_sgd.strategies._averaging.round"


def test_the_command_prints_its_version(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["lightning_sgd", "--version"])
    monkeypatch.delitem(sys.modules, "lightning_sgd.__main__", raising=False)
    with suppress(SystemExit):
        runpy.run_module("lightning_sgd", run_name="__main__")
    assert lightning_sgd.__version__ in capsys.readouterr().out


def after_command(words, question, before="pass"):
    """Run the command in a new process, and print the value of an expression at its end."""
    code = (
        f"import gc, sys; sys.argv = ['bin/lightning-sgd', *{words}]\n{before}\n"
        "from _lightning_sgd_command import main\n"
        "try: main()\n"
        f"finally: print({question})"
    )
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert "Traceback" not in result.stderr
    return result.stdout.splitlines()[-1]


@pytest.mark.ranks
@pytest.mark.parametrize(
    "words", ["", "list", "explain mass", "explain GrowNetClassifier", "--help", "fti"]
)
def test_text_is_printed_without_torch_and_a_parser(words):
    assert after_command(words.split(), "{'torch', 'jsonargparse'} & {*sys.modules}") == "set()"


@pytest.mark.ranks
def test_the_page_of_a_run_is_made_without_torch(tmp_path):
    (tmp_path / "metrics.csv").write_text("step,train/loss\n0,2\n1,1\n")
    (tmp_path / "config.yaml").write_text("optimizer: {class_path: torch.optim.Adam}")
    (tmp_path / "findings.json").write_text('{"plugins": {"RankMonitor": {"end": "low ranks"}}}')
    assert after_command(["report", str(tmp_path)], "'torch' in sys.modules") == "False"
    assert lightning_sgd.RankMonitor.__doc__[:30] in (tmp_path / "report.html").read_text()


@pytest.mark.ranks
def test_garbage_is_collected_after_the_imports_of_the_command_and_they_are_freed_at_exit():
    # A cycle like those of an extension's types, which reports it as a leak unless it is freed.
    cycle = (
        "import os\n"
        "cycle = type('Cycle', (), {'__del__': lambda _, write=os.write: write(1, b'freed')})()\n"
        "cycle.itself = cycle"
    )
    state = "gc.isenabled(), gc.get_freeze_count() > 0, end=' ', flush=True"
    assert after_command(["inspect", "--help"], state, before=cycle) == "True True freed"


@pytest.fixture(scope="module")
def distributions(tmp_path_factory, root):
    """An sdist built from the tracked files, and the wheel built from that sdist."""
    out = shared_folder(tmp_path_factory) / "dist"
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", str(out), str(root)]
    # Two builds at once would stage their files in the same folder of the checkout.
    once(tmp_path_factory, "distributions", lambda: subprocess.check_output(command, text=True))
    return next(out.glob("*.tar.gz")), next(out.glob("*.whl"))


@pytest.fixture
def without_links(tmp_path, root):
    """The sources as git checks them out with ``core.symlinks=false``."""
    checkout, ignore = tmp_path / "checkout", shutil.ignore_patterns("__pycache__")
    linked = [target.removeprefix("../") for target in LINKS.values()]
    for name in ("lightning_sgd", "command", *linked):
        shutil.copytree(root / name, checkout / name, symlinks=True, ignore=ignore)
    for name in ("pyproject.toml", "MANIFEST.in", "README.md", "LICENSE"):
        shutil.copy(root / name, checkout)
    for page in root.glob("docs/*.md"):
        shutil.copy(page, checkout / "docs")
    for link in filter(Path.is_symlink, list(checkout.rglob("*"))):
        target = link.readlink()
        link.unlink()
        link.write_text(str(target))
    return checkout


@pytest.mark.ranks
def test_the_wheel_holds_real_files_and_nothing_generic(distributions):
    with zipfile.ZipFile(distributions[1]) as wheel:
        names = wheel.namelist()
    top_level = {name.split("/")[0].split("-")[0] for name in names}
    assert top_level == {"lightning_sgd", "_lightning_sgd_command"}
    for expected in (
        "lightning_sgd/py.typed",
        "lightning_sgd/report/classes.json",
        "lightning_sgd/callbacks/__init__.py",
        "lightning_sgd/strategies/__init__.py",
        "lightning_sgd/cards/mass.md",
        "lightning_sgd/optimizers/mass.py",
        "lightning_sgd/reproductions/_shared.py",
        "lightning_sgd/reproductions/mass_rates.py",
    ):
        assert expected in names


@pytest.mark.ranks
def test_a_checkout_without_links_builds_the_same_wheel(
    distributions, without_links, root, tmp_path
):
    build = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    subprocess.run(
        [sys.executable, "-c", build], cwd=without_links, check=True, capture_output=True
    )
    with (
        zipfile.ZipFile(next(without_links.glob("dist/*.whl"))) as wheel,
        zipfile.ZipFile(distributions[1]) as usual,
    ):
        names = set(wheel.namelist())
        assert names == set(usual.namelist())
        wheel.extractall(tmp_path / "site")
    guides = {f"lightning_sgd/{page.partition('#')[0]}.md" for page in GUIDES.values()}
    assert {name for name in names if name.startswith("lightning_sgd/")} == guides | {
        Path(folder, file).relative_to(root).as_posix()
        for folder, _, files in os.walk(root / "lightning_sgd", followlinks=True)
        for file in files
        if "__pycache__" not in folder
    }
    code = (
        "import sys; sys.argv = ['lightning-sgd', 'explain', 'mass']; "
        "import _lightning_sgd_command as command; command.main(); "
        "from lightning_sgd import cli; cli.main(['explain', 'HardSampleMonitor']); print(cli.__file__)"
    )
    shown = subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path / "site", text=True)
    assert "MaSS" in shown
    assert "Finding wrong labels" in shown
    assert str(tmp_path / "site") in shown


@pytest.mark.ranks
@pytest.mark.parametrize("code", ["import lightning_sgd", "import command; command.main()"])
def test_importing_a_checkout_without_links_names_the_remedy(code, without_links):
    command = [sys.executable, "-c", code]
    result = subprocess.run(command, cwd=without_links, capture_output=True, text=True)
    assert re.search(r"ImportError: .*`pip install \.`.*core\.symlinks=true", result.stderr)


@pytest.mark.ranks
def test_the_sdist_can_be_worked_with(distributions):
    with tarfile.open(distributions[0]) as sdist:
        names = {name.partition("/")[2] for name in sdist.getnames()}
    assert {"Makefile", "constraints.txt", "examples/mass.yaml", "docs/conf.py"} <= names
    assert {"tests/conftest.py", "lightning_sgd/callbacks/__init__.py", "LICENSE"} <= names
    assert "command/__init__.py" in names
