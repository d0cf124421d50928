"""The manual is complete as plain Markdown, and its tables are those that the scripts wrote."""

from __future__ import annotations

import re
from collections import Counter

import pytest

from lightning_sgd._run.preflight import NEWEST_TESTED
from lightning_sgd.catalogue import CATALOGUE, plugins
from lightning_sgd.cli.doctor import TESTED


@pytest.fixture(scope="module")
def pages(tables):
    return {page: page.read_text(encoding="utf-8") for page in tables.pages()}


def test_included_tables_are_up_to_date(pages, tables):
    stale = [str(page) for page, text in pages.items() if text != tables.refreshed(page)]
    assert not stale, "run `make tables`"


def test_an_outdated_table_is_replaced(tables, tmp_path):
    new = "new, by lightning-sgd 1.2.3"
    (tmp_path / "result.md").write_text(f"{new}\n")
    text = "a\n<!-- include: result.md -->\n\n{}\n\n<!-- /include -->\nb\n"
    (tmp_path / "page.md").write_text(2 * text.format("old"))
    assert tables.refreshed(tmp_path / "page.md") == 2 * text.format(new)


def test_a_result_keeps_its_version_until_it_changes(tables, tmp_path, monkeypatch):
    versions = tables.versions
    assert versions.RECORD.read_text("utf-8") == versions.refreshed_record(), "run `make tables`"
    monkeypatch.setattr(versions, "RESULTS", tmp_path)
    monkeypatch.setattr(versions, "RECORD", tmp_path / "versions.json")
    table = tmp_path / "study.md"
    table.write_text("| 1 |")
    versions.RECORD.write_text("{}")
    monkeypatch.setattr("lightning_sgd.__version__", "1.0.0")
    versions.RECORD.write_text(versions.refreshed_record())
    monkeypatch.setattr("lightning_sgd.__version__", "2.0.0")
    assert versions.stamped("| 1 |", "study") == "| 1 |\n\nMeasured with lightning-sgd 1.0.0."
    table.write_text("| 2 |")
    assert versions.version_of("study") == "2.0.0"


def test_no_result_is_shown_twice(pages):
    shown = re.findall(r"<!-- include: \S*results/(\S+) -->", "".join(pages.values()))
    assert shown
    assert [name for name, count in Counter(shown).items() if count > 1] == []


def test_only_versions_of_figures_and_stored_data_name_an_earlier_release(pages, root):
    changelog = (root / "CHANGELOG.md").read_text(encoding="utf-8")
    earlier = "|".join(map(re.escape, re.findall(r"^## (\S+) \(", changelog, re.M)))
    allowed = re.compile(
        r"^(Measured with )?lightning-sgd .*$|<br>[\d. and]+ \||(?s:^### Stored data$.*?^#)", re.M
    )
    for page, text in pages.items():
        assert not re.findall(rf".*(?<![\d.])(?:{earlier})\b.*", allowed.sub("", text)), page


def test_pages_use_no_markup_that_github_cannot_render(pages):
    directive_or_role = re.compile(r"^(?:```|:::)\{|(?:^|[ (])\{[a-z]+\}`\S", re.MULTILINE)
    assert not [str(page) for page, text in pages.items() if directive_or_role.search(text)]


def test_links_and_commands_name_existing_files(pages, root):
    for page, text in pages.items():
        for target in re.findall(r"\]\(([\w./-]+)[)#]", text):
            assert (page.parent / target).exists(), (page, target)
        for script in re.findall(r"python (?:-m )?((?:benchmarks|examples)[\w/.]*\w)", text):
            path = root / script.removesuffix(".py").replace(".", "/")
            assert path.with_suffix(".py").exists() or (path / "__main__.py").exists(), (page, path)


def test_every_result_is_shown_or_linked_beside_a_command(pages, root):
    with_commands = "".join(
        text for text in pages.values() if re.search(r"(python|lightning-sgd study) \S", text)
    )
    names = [x.relative_to(root / "docs").as_posix() for x in root.glob("docs/results/**/*.md")]
    assert not [name for name in names if name not in with_commands]


def rows_by_header(texts):
    found = {}
    for text in texts:
        for table in re.findall(r"(?:^\|.*\n){2,}", text.replace(" ", "") + "\n", re.MULTILINE):
            header, _, *rows = table.splitlines()
            found.setdefault(header, set()).update(rows)
    return found


def test_excerpts_of_results_are_faithful(pages, root):
    results = rows_by_header(x.read_text("utf-8") for x in root.glob("docs/results/**/*.md"))
    for header, rows in rows_by_header(pages.values()).items():
        assert rows <= results.get(header, rows), header


def test_the_changelog_has_this_version(root):
    text = (root / "CHANGELOG.md").read_text(encoding="utf-8")
    (version,) = re.findall(r'^version = "(.+)"', (root / "pyproject.toml").read_text(), re.M)
    assert re.findall(r"^## (.+)", text, re.M)[0] == version
    assert f"\nversion: {version}\n" in (root / "CITATION.cff").read_text(encoding="utf-8")


def test_the_readme_counts_the_papers(pages, tables, root):
    counts = re.findall(r"\d+", tables.papers.table(root / "docs/results").summary())
    sentence = re.search(r"Of \d+ papers.*", pages[root / "README.md"])[0]
    assert re.findall(r"\d+", sentence) == counts
    num_papers = len({method.paper.url for method in CATALOGUE})
    for page in "README.md", "docs/evidence.md":
        assert re.search(
            rf"The {num_papers} papers \w+ {len(CATALOGUE)} method", pages[root / page]
        )


def test_a_symptom_leads_to_every_method_and_monitor(pages, root):
    page = pages[root / "docs/how_to_choose.md"]
    table = page.partition("\n## ")[0]
    assert [x.key for x in CATALOGUE if f"(methods/{x.key}.md)" not in table] == []
    monitors = (x.name for x in plugins() if x.name.endswith("Monitor"))
    assert [name for name in monitors if f"[`{name}`]" not in table] == []


def test_the_index_leads_to_every_guide(pages, root):
    guides = {x.name: text for x, text in pages.items() if x.parent == root / "docs"}
    assert {"index.md", *re.findall(r"\]\((\w+\.md)\)", guides["index.md"])} == guides.keys()


def test_links_name_existing_headings_also_outside_the_manual(pages, root):
    others = (root / name / "README.md" for name in ("benchmarks", "examples", "tests"))
    texts = pages | {x: x.read_text("utf-8") for x in (*root.glob("*.md"), *others)}
    anchors = {
        page: {re.sub(r"[^\w -]", "", x.lower()).replace(" ", "-") for x in headings}
        for page, text in texts.items()
        if (headings := re.findall(r"^#+ (.+)", text, re.M))
    }
    for page, text in texts.items():
        for name, anchor in re.findall(r"\]\(([\w./]+\.md)?(?:#([\w-]+))?\)", text):
            target = (page.parent / name).resolve() if name else page
            assert anchor in anchors[target] if anchor else target.exists(), (page, name, anchor)


def test_the_tested_lightning_is_the_pinned_one(pages, root):
    (pinned,) = re.findall(r"^lightning==(.+)", (root / "constraints.txt").read_text(), re.M)
    assert tuple(map(int, pinned.split(".")[:2])) == NEWEST_TESTED
    assert all(pinned in pages[root / x] for x in ("README.md", "docs/compatibility.md"))


def test_the_doctor_knows_the_tested_stacks(pages, root):
    row = r"^\| (?:Oldest|Pinned|Newest) \| ([\d.]+) \| ([\d.]+) \|"
    pythons, torches = zip(
        *re.findall(row, pages[root / "docs/compatibility.md"], re.M), strict=True
    )
    assert tuple(dict.fromkeys(pythons)) == TESTED["Python"]
    assert torches == TESTED["torch"]
    assert f'"torch>={torches[0]}"' in (root / "pyproject.toml").read_text()
    assert f"\ntorch=={torches[1]}." in (root / "constraints.txt").read_text()
    assert f"NEWEST_PYTHON ?= {pythons[2]}\n" in (root / "Makefile").read_text()
