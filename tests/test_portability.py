"""What Windows and macOS need, as far as Linux can check it."""

from __future__ import annotations

import ast
import io
import os
import subprocess
import sys
import zipapp

import pytest

from lightning_sgd._system.terminal import speak_to_any_terminal
from lightning_sgd.cli import jobs

FOLDERS = ("lightning_sgd", "callbacks", "strategies", "command", "examples", "benchmarks", "docs")
POSIX_MODULES = {"fcntl", "grp", "pty", "pwd", "resource", "termios", "tty"}
OPEN_BINARY = {"os", "gzip", "Image", "self"}  # `self` is a ZipFile


def uses_locale(call):
    """Whether a call reads or writes text in the encoding of the locale."""
    keywords = {keyword.arg for keyword in call.keywords}
    is_method = isinstance(call.func, ast.Attribute)
    name = call.func.attr if is_method else getattr(call.func, "id", "")
    owner = getattr(call.func.value, "id", "") if is_method else ""
    if name in ("open", "fdopen"):
        values = [*call.args, *(keyword.value for keyword in call.keywords)]
        constants = {value.value for value in values if isinstance(value, ast.Constant)}
        is_binary = name == "open" and owner in OPEN_BINARY
        is_text = not (is_binary or constants & {"rb", "wb", "ab", "xb", "r+b", "x+b"})
    elif owner == "subprocess":
        is_text = bool(keywords & {"text", "universal_newlines", "errors"})
    else:
        is_text = is_method and name in ("read_text", "write_text", "TextIOWrapper")
    return is_text and "encoding" not in keywords


def forks(call):
    """Whether a call is given the start method ``fork``, directly or in a dictionary."""
    values = call.values if isinstance(call, ast.Dict) else [*call.args, *call.keywords]
    values = [value.value if isinstance(value, ast.keyword) else value for value in values]
    return any(isinstance(x, ast.Constant) and x.value in ("fork", "ddp_fork") for x in values)


def problems(source):
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and uses_locale(node):
            yield node.lineno, "encoding"
        if isinstance(node, ast.Call | ast.Dict) and forks(node):
            yield node.lineno, "fork"
    for node in tree.body:
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = {getattr(node, "module", None), *(alias.name for alias in node.names)}
            if names & POSIX_MODULES:
                yield node.lineno, "import"
    # The reproductions call it in `arguments`, and the benchmarks in `argument_parser`.
    calls = "speak_to_any_terminal()", " arguments(", " argument_parser("
    is_prepared = any(call in source for call in calls)
    if (
        '__name__ == "__main__"' in source
        and ("print(" in source or "publish(" in source)
        and not source.isascii()
        and not is_prepared
    ):
        yield 0, "output"


def test_sources_are_portable(root):
    found = {
        (path.relative_to(root).as_posix(), line, kind)
        for folder in FOLDERS
        for path in (root / folder).rglob("*.py")
        for line, kind in problems(path.read_text(encoding="utf-8"))
    }
    # It registers the names with which users ask for `fork`.
    assert not {each for each in found if each[::2] != ("strategies/__init__.py", "fork")}


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ("(folder / 'a').write_text(text)", "encoding"),
        ("path.open('a')", "encoding"),
        ("open(path)", "encoding"),
        ("subprocess.run(words, text=True)", "encoding"),
        ("Trainer(strategy='ddp_fork')", "fork"),
        ("settings = {'start_method': 'fork'}", "fork"),
        ("import fcntl", "import"),
        ('if __name__ == "__main__": print("μ")', "output"),
    ],
)
def test_the_check_finds_what_it_is_for(source, kind):
    assert [found for _, found in problems(source)] == [kind]


def test_example_configs_can_be_read_in_any_locale(root):
    assert [x.name for x in root.glob("examples/**/*.yaml") if not x.read_bytes().isascii()] == []


def test_a_pipe_as_on_windows_takes_any_text(monkeypatch):
    pipe = io.TextIOWrapper(io.BytesIO(), "cp1252", "surrogateescape", write_through=True)
    monkeypatch.setattr(sys, "stdout", pipe)
    speak_to_any_terminal()
    pipe.write("ε ≤ 2 × 3")
    assert pipe.buffer.getvalue().decode("cp1252") == r"\u03b5 \u2264 2 × 3"


def test_a_file_that_was_redirected_to_a_pipe_takes_any_text(tmp_path, monkeypatch):
    """A batch job writes to a file, and ``tee`` or a tracker then takes over the descriptor."""
    reading_end, writing_end = os.pipe()
    log = tmp_path / "log"
    with os.fdopen(reading_end, "rb") as pipe, log.open("w", encoding="ascii") as stream:
        os.dup2(writing_end, stream.fileno())
        os.close(writing_end)
        monkeypatch.setattr(sys, "stdout", stream)
        speak_to_any_terminal()
        stream.write("ε")
        stream.close()
        assert pipe.read() == rb"\u03b5"


@pytest.mark.drill
@pytest.mark.ranks
def test_a_job_can_be_spawned(tmp_path, monkeypatch):
    monkeypatch.setattr(jobs, "START_METHOD", "spawn")
    script = tmp_path / "script.py"
    script.write_text("import sys; print('pytest' in sys.modules, '\\u03bc'); sys.exit(3)")
    job = jobs.Job("spawned", [str(script)], tmp_path / "log")
    (outcome,) = [each for ended in jobs.run_jobs([job], 1) for each in ended]
    assert outcome.problem.endswith("False μ\nexit status 3")


@pytest.mark.drill
@pytest.mark.ranks
def test_ranks_can_restart_a_launcher_that_is_a_zip_archive(tmp_path):
    # As pip builds it on Windows. Training is left out, and with it the import of torch.
    (tmp_path / "app").mkdir()
    (tmp_path / "app/__main__.py").write_text(
        "import sys, types\n"
        "sys.argv = [sys.argv[0].removesuffix('.exe')]\n"
        "from lightning_sgd.cli import main\n"
        "sys.argv.append('fit')\n"
        "sys.modules['lightning_sgd.cli.training'] = types.SimpleNamespace(CommandLine=dict)\n"
        "main()\n"
        "print(sys.modules['__main__'].__spec__, *sys.argv)\n"
    )
    launcher = tmp_path / "lightning-sgd.exe"
    zipapp.create_archive(tmp_path / "app", launcher)
    # Lightning runs `python sys.argv[0]` if there is no spec.
    assert (
        subprocess.check_output([sys.executable, launcher], text=True) == f"None {launcher} fit\n"
    )
