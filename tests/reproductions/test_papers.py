"""The verdicts in ``docs/evidence.md``: one row per paper, each from a public class by a named command."""

from __future__ import annotations

import json

import pytest

import lightning_sgd
from lightning_sgd.catalogue import CATALOGUE, find
from lightning_sgd.study.design import built_in, read_study


@pytest.fixture(scope="module")
def papers(tables):
    return tables.papers


def test_every_paper_has_one_row(papers):
    urls = [find(row.method).paper.url for row in papers.HEADLINES]
    urls.append(find("skip_bad_steps").paper.url)  # whose claims are about another subject
    assert sorted(urls) == sorted({method.paper.url for method in CATALOGUE})


def test_every_row_runs_its_public_class(papers, root):
    for row in papers.HEADLINES:
        assert isinstance(getattr(lightning_sgd, row.plugin), type)
        script = row.claim.script
        if script.startswith("study_"):
            study = read_study(built_in()[script.removeprefix("study_")])
            untuned = {name: {} for name in study.methods}
            configs = json.dumps([study.config_of(name, untuned) for name in study.methods])
            assert f'{row.plugin}"' in configs, row.plugin
        else:
            code = (root / f"examples/reproductions/{script}.py").read_text(encoding="utf-8")
            assert f"{row.plugin}(" in code or f"partial({row.plugin}," in code, row.plugin


def test_exactly_the_misses_have_a_cause(papers, root):
    for row in papers.HEADLINES:
        verdict = row.claim.judge_results(root / "docs/results").verdict
        assert (verdict == "no verdict") == (row.method == "priority_sampling")
        assert bool(row.cause) == (verdict != "reproduced"), row.plugin


def test_authors_are_cited_by_their_last_names(papers):
    lists = ("A. B. Cole", "Ann Cole, Bo Day", "Ann Cole, Bo Day, Cy East", "Ann Cole et al")
    expected = ["Cole", "Cole and Day", "Cole et al.", "Cole et al."]
    assert list(map(papers.cited, lists)) == expected


def test_a_row_by_hand(papers, root):
    runs = json.loads((root / "docs/results/study_text_tuning.json").read_text("utf-8"))["runs"]
    ours, control = (
        sum(run["test"] for run in runs if run["method"] == name) / 3
        for name in ("NovoGrad", "AdamW")
    )
    rows = papers.table(root / "docs/results").rows
    (row,) = (row for row in rows if row.cells[0].startswith("[Ginsburg et al., 2020]"))
    assert row.cells[2] == f"Test loss {ours:.3f}.<br>AdamW: {control:.3f}."
    assert "<br>`study_text_tuning`<br>" in row.cells[1]
    assert len(papers.HEADER) == len(row.cells) + 1  # the verdict
