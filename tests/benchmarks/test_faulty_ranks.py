"""The table of planted faults under ByzantineStrategy: what the card says of it, and a few short rows on real ranks."""

from __future__ import annotations

import importlib
import json
import re

import pytest


@pytest.fixture
def lab(monkeypatch, root):
    monkeypatch.syspath_prepend(str(root))
    return importlib.import_module("benchmarks.faulty_ranks")


def test_the_card_summarizes_the_published_runs(lab, root):
    runs = json.loads((root / "docs/results/faulty_ranks.json").read_text("utf-8"))
    results = dict(zip(lab.settings(), runs, strict=True))
    for name, text in lab.tables(results).items():
        published = (root / f"docs/results/{name}.md").read_text("utf-8")
        assert re.fullmatch(re.escape(text) + r"\n(\nlightning-sgd .+ ran on .+\n)?", published)
    limit = 1.1 * results[lab.Setting("ddp")]["loss"]
    ddp = {s: x["loss"] for s, x in results.items() if s.strategy == "ddp" and s.fault}
    harmful = [s for s, loss in ddp.items() if loss is None or loss > limit]
    for name in ("default", "filter"):
        named = [list(results[lab.Setting(name, s.fault, s.rate)]["named"]) for s in harmful]
        assert named == [["2"]] * len(harmful)
    controls = [x for s, x in results.items() if s.strategy != "ddp" and not s.fault]
    assert [x["named"] for x in controls] == [{}] * 20
    assert all(set(x["named"]) <= {"2"} for x in runs)
    readme = (root / "README.md").read_text("utf-8")
    assert f"for {len(harmful)} of {len(harmful)} simulated faults" in readme


@pytest.mark.ranks
@pytest.mark.drill  # the ranks redirect their warnings and logs
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        (("default", "highest exponent bit", 0.1), ["2"]),
        (("filter", "NaN", 0.1), ["2"]),
        (("default", "wrong labels", 1.0), ["2"]),
        (("default", "", 0.0, ("float16", "hard batches", "skewed shards")), []),
    ],
)
def test_short_rows_name_the_faulty_rank_alone(lab, arguments, named):
    result = lab.run(lab.Setting(*arguments, num_steps=100))
    assert list(result["named"]) == named
    assert result["loss"] < 1  # 2.3 at the start
