"""What the README and the pages under ``docs`` show is run: configs, Python, and the tutorials of the start page."""

from __future__ import annotations

import ast
import csv
import json
import re
import runpy
import shlex
import sys
from functools import partial
from pathlib import Path

import pytest
import torch
import yaml
from support.rank_processes import reserved_port
from support.warm_python import finish, start

import lightning_sgd
from lightning_sgd._planning.plans import Training, choose_plan
from lightning_sgd._planning.round_costs import loss_range
from lightning_sgd._run import preflight
from lightning_sgd.catalogue import CATALOGUE
from lightning_sgd.cli import main

ROOT = Path(__file__).resolve().parent.parent
EXAMPLES = {method.card: method.example for method in CATALOGUE}
PAGES = {
    str(path.relative_to(ROOT)): path.read_text()
    for path in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
    if "_build" not in path.parts
}


def blocks(page, language):
    """Find the code of one language, as it stands on the page."""
    return re.findall(rf"^```{language}\n(.*?)^```", PAGES[page], flags=re.MULTILINE | re.DOTALL)


def files(page):
    """Find the blocks that begin with the name of a file, which the reader is to save."""
    code = [block for language in ("python", "yaml") for block in blocks(page, language)]
    named = {re.match(r"# (\S+\.(?:py|yaml))\n", block): block for block in code}
    return {name[1]: block for name, block in named.items() if name}


def configs(page):
    """Find the lines to paste into a config."""
    code = blocks(page, "yaml")
    return [x for x in code if x not in files(page).values()]


def pages_with(find):
    return pytest.mark.parametrize("page", [page for page in PAGES if find(page)])


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """An empty working directory, from which modules are imported."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "argv", ["lightning-sgd"])
    return tmp_path


@pages_with(configs)
def test_the_configs_on_a_page_are_accepted(page, folder, capsys):
    example = ROOT / EXAMPLES.get(page.replace("/experiments/", "/methods/"), "examples/mass.yaml")
    for name, code in files(page).items():
        (folder / name).write_text(code)
    for lines in configs(page):
        (folder / "snippet.yaml").write_text(lines)
        with pytest.raises(SystemExit) as stop:
            main(["fit", "--config", str(example), "--config", "snippet.yaml", "--print_config"])
        printed = capsys.readouterr()
        assert stop.value.code == 0, (lines, printed.err)
        assert set(yaml.safe_load(lines)) <= set(yaml.safe_load(printed.out))
        # A plain LightningCLI passes a string on as a name, and knows ours only after an import.
        assert not re.search(r"^  strategy: (?!ddp\b)\w", lines, re.MULTILINE)


def test_the_readme_shows_the_config_that_make_demo_runs():
    # `.ci/try_readme.py` runs it, and the README's script, on two ranks.
    assert blocks("README.md", "yaml") == [(ROOT / "examples/demo.yaml").read_text()]
    recipe = re.search(r"^demo:.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text(), re.MULTILINE)[1]
    assert recipe.replace("\t$(BIN)/", "$ ") in blocks("README.md", "console")


@pages_with(partial(blocks, language="python"))
def test_python_on_a_page_names_only_what_exists(page):
    for code in blocks(page, "python"):
        for node in ast.walk(ast.parse(code)):
            if isinstance(node, ast.ImportFrom) and node.module == "lightning_sgd":
                assert {name.name for name in node.names} <= set(lightning_sgd.__all__)
            if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "lightning_sgd":
                assert node.attr in lightning_sgd.__all__


def lines_of_ours():
    """Find the code in the last column of the tables "There, Here"."""
    rows = re.findall(r"^\| .+ \| (`.+`) \|$", PAGES["docs/coming_from.md"], flags=re.MULTILINE)
    return [line for row in rows for line in re.findall(r"`([^`]+)`", row)]


@pytest.mark.parametrize("line", lines_of_ours())
def test_what_takes_the_place_of_another_library_runs(line):
    model = torch.nn.Sequential(torch.nn.Flatten(), torch.nn.Linear(12, 3))
    theirs = {"params": model.parameters(), "data": range(64), "weight": torch.eye(3)}
    batch = {"images": torch.rand(4, 3, 2, 2), "labels": torch.arange(4) % 3}
    names = {"torch": torch, "partial": partial, "model": model, **theirs, **batch}
    assert eval(line, {**vars(lightning_sgd), **names}) is not None


def test_the_table_of_metric_keys_holds_what_docstrings_say(tables):
    rows = tables.metric_keys().splitlines()
    assert "| `robust/eps` | radius in training | `AdversarialTraining` |" in rows
    both = "| `tangent_kernel/learnable_low`, `tangent_kernel/learnable_high` | bounds"
    assert sum(row.startswith(both) for row in rows) == 1, "a shortened key is spelt out"


def test_a_metric_key_without_an_explanation_is_refused(tables, monkeypatch):
    monkeypatch.setattr(lightning_sgd.RankMonitor, "metric_keys", ("rank/stable_rank", "ranks"))
    with pytest.raises(ValueError, match="the docstring of RankMonitor has no row for 'ranks'"):
        tables.metric_keys()


@pytest.mark.filterwarnings("ignore:The number of training batches")
@pytest.mark.core
def test_the_first_example_prints_what_its_page_shows(folder, caplog, monkeypatch):
    page = "docs/start.md"
    for name, code in files(page).items():
        (folder / name).write_text(code)
    monkeypatch.delitem(sys.modules, "digits", raising=False)
    with caplog.at_level("INFO", "lightning.pytorch.utilities.rank_zero"):
        runpy.run_path("train.py", run_name="__main__")
    sys.modules.pop("digits", None)
    printed = "".join(f"{x}\n" for x in caplog.messages if x.startswith("HardSampleMonitor"))
    assert re.sub(r"(?<=scores: ).*[/\\]", ".../", printed) == blocks(page, "text")[0]


@pytest.mark.ranks
@pytest.mark.filterwarnings("ignore:`Digits.configure_optimizers` will be overridden:UserWarning")
def test_the_tutorials_run_as_they_are_written(folder, monkeypatch):
    page = "docs/start.md"
    for name, code in files(page).items():
        (folder / name).write_text(re.sub(r"(max_epochs\W+)\d+", r"\g<1>1", code))
    # Drawing takes longer than these few steps.
    monkeypatch.setattr("lightning_sgd.callbacks._monitoring.figures._rendered", lambda *_: b"")
    commands = [shlex.split(line) for line in re.findall(r"^\$ (.+)$", PAGES[page], re.MULTILINE)]
    warned = folder / "warned.txt"
    for program, *words in commands:
        if program == "python":
            # Ranks are forked, because `popen` would run pytest again.
            fork = ["--trainer.strategy.start_method=fork"] if "ranks.yaml" in words else []
            monkeypatch.setattr(sys, "argv", [*words, *fork])
            if fork:
                monkeypatch.setattr(
                    preflight, "rank_zero_info", lambda x, **_: warned.write_text(x)
                )
            runpy.run_path(words[0], run_name="__main__")
        elif program == "lightning-sgd":
            assert words[0] == "report"
            assert all((folder / run / "metrics.csv").is_file() for run in words[1:])
    sys.modules.pop("digits")
    assert sum(program == "python" for program, *_ in commands) == 3
    assert not warned.exists(), warned.read_text()
    rows = csv.DictReader((folder / "runs/ranks/metrics.csv").read_text().splitlines())
    assert max(float(row.get("comm/lr_factor") or 1) for row in rows) > 1


@pytest.mark.ranks
def test_the_guide_to_a_slow_network_runs_on_two_nodes_as_it_is_written(folder, capsys):
    page, printed = "docs/slow_network.md", []
    for name, code in (files("docs/start.md") | files(page)).items():
        (folder / name).write_text(code)
    steps = PAGES[page].partition("## Planning")[0]  # test_cli_plan.py runs the rest
    for command in re.findall(r"^\$ (.+)$", steps, re.MULTILINE):
        if command.startswith("lightning-sgd"):
            main(command.split()[1:])
            printed.append(capsys.readouterr().out)
            continue
        with reserved_port() as port:
            line = command.replace("$HEAD", f"127.0.0.1:{port}")
            program, *words = shlex.split(line)
            assert program == "torchrun"
            run = partial(start, "-m", "torch.distributed.run")
            nodes = [run(*(word.replace("$NODE", x) for word in words)) for x in "01"]
            printed.append(finish(*nodes))
    measured, planned, trained = printed
    assert measured.count("CommunicationMonitor: ") == 2
    assert "\n  strategy: " in planned
    assert re.search(r"LocalSGDStrategy: 240 steps at \S+ ms per step, \d+% of it waiting", trained)


def test_the_guide_is_found_and_shows_what_the_lab_printed(capsys):
    main(["explain", "ethernet"])
    assert "My network is slow" in capsys.readouterr().out
    record = (ROOT / "docs/results/netlab_advice.json").read_text()
    lab = json.loads(record.replace(", lr_compensation: true", ""))["300 Mbit/s"]  # the default
    printed = [run["printed"][0] + "\n" for run in (lab["measured"], lab["others"][0])]
    # The lab's record has the numbers without the verdict and the caveat.
    printed[0] = printed[0].replace("Monitor: ", "Monitor: communication slows DDP down: ")
    printed[0] = printed[0].replace(" For about", "\n  For about")
    printed[0] = printed[0].replace(" ms (", " ms, plus validation and checkpoints (")
    # The loss is quoted from the studies, and is no measurement of the lab.
    printed[0] = re.sub(r"\(.*\)", f"(loss {loss_range('int2')} in our runs)", printed[0])
    # Nor is the comment that names the setting, which the planner adds to the line that the lab ran.
    training = Training(**lab["measured"]["inputs"])
    line = choose_plan(training, training.samples_per_step)[0].strategy_yaml()
    assert line.startswith(lab["line"])
    printed[0] = printed[0].replace(lab["line"], line)
    assert blocks("docs/slow_network.md", "text") == printed
