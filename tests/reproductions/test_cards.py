"""The numbers on the cards are those of the files that the reproductions and benchmarks wrote."""

from __future__ import annotations

import json
import re

import pytest

from lightning_sgd._claims import CLAIMS
from lightning_sgd.catalogue import CATALOGUE

NO_TABLE = {
    "adversarial_training": (0.47,),  # distance between images
    "batch_size_doubling": (0.65,),  # eigenvalue
    "biased_sgd": (0.35, 0.218, 0.106, 0.016, 0.0056),  # constants, the budget, rounded errors
    "critical_batch_size": (7.5, 12.2, 11.6, 12.8),  # in the JSON file alone
    "gossip_pga": (1.04,),  # with another split
    "hogwild": (0.27, 6.46, 1.7),  # constants, a ratio
    # Bounds, γ, more seeds, the authors.
    "mass": (0.9926, 0.993, 5.4, 0.905, 6.8, 1.6, 2.9, 4.3, 1.0, 92.8),
    "noise_titration": (3.5,),  # threshold
    "novograd": (77.0, 76.38, 76.36),  # the authors
    "overlap_local_sgd": (2.5,),  # bound
    "priority_sampling": (1.6,),  # the authors
    "tail_averaging": (0.65, 7.5),  # eigenvalue, critical batch size
    "tangent_kernel": (0.91, 0.92, 0.8, 0.89),  # the example
    "teacher_student": (0.25,),  # first angle
    "tra": (0.29, 93.7, 95.5),  # a factor, the authors
}
"""Numbers in the prose about reproductions that no table holds."""


OUTSIDE = {
    "adversarial_training": (0.0314, 1.25),  # settings
    # Examples of its tests; then two times that benchmarks/monitors.py has printed.
    "biased_sgd": (0.0017, 0.47, 3.125, 4.54, 10.7, 0.14, 0.23),
    "byzantine": (0.25, 2.6),  # a setting of a test, a rounded ratio of its table
    "critical_batch_size": (2.2, 7.5),  # size of the network, a closed form
    "local_sgd": (2.13,),  # a version
    "novograd": (1.35, 2.13, 1.4, 1.9, 2.0, 2.4),  # a goal, a version, ratios from its table
    "overlap_local_sgd": (0.14, 1.6, 5.31, 5.76),  # from a JSON file: the last test
    "priority_sampling": (1.34,),  # a ratio from its table
    # A closed form; then the table that benchmarks/monitors.py has printed.
    "rank_collapse": (2.4, 0.68, 0.93, 1.54, 2.6, 4.7),
    "tail_index": (1.21, 1.49, 1.5, 1.56, 1.87, 2.8, 2.84, 4.3),  # closed forms, and its tests
    "tangent_kernel": (26.4,),  # in a sample message
    "tra": (0.29,),  # a factor
    "weight_rescaling": (0.58, 0.821, 0.837, 0.841),  # 1/√3, ratios from its table
}
"""Numbers in the other sections that no table holds: no measurements, unless the comment says so."""

ELSEWHERE = {
    "fragments/netlab.md": "all columns of the network lab",
    "mass_rates.md": "two of its tables are a figure",
    "novograd_cpu.md": "all networks",
    "optimizers_cpu.md": "all optimizers",
    "rank_cpu.md": "all networks",
    "tail_averaging_digits_loss.md": "losses, of which the card has the lowest",
}
"""Tables of which the pages show a part, and what they hold."""


def tables(text):
    """Collect the rows of all Markdown tables by their headers, without spaces."""
    found, header = {}, None
    for line in text.splitlines():
        row = "".join(line.split())
        if not row.startswith("|"):
            header = None
        elif header is None:
            header = row
            found.setdefault(header, set())
        elif not re.match(r"\|:?--", row):
            found[header].add(row)
    return found


def decimals(text, num_digits=1):
    """Find the numbers with a decimal point and at least so many significant digits."""
    numbers = re.findall(r"(?<![\d.])\d+\.\d+(?!\.?\d)", text)
    return {float(x) for x in numbers if len(x.replace(".", "").lstrip("0")) >= num_digits}


def prose(section):
    """Leave out tables, code, formulas and addresses."""
    lines = [line for line in section.splitlines() if not line.startswith("|")]
    return re.sub(r"```.*?```|`[^`]*`|\$[^$]*\$|\]\([^)]*\)", "", "\n".join(lines), flags=re.S)


def by_header(texts):
    """Join the tables of several texts that have the same header."""
    found = {}
    for text in texts:
        for header, rows in tables(text).items():
            found.setdefault(header, set()).update(rows)
    return found


@pytest.fixture(scope="module")
def results(root):
    """The texts that scripts have written, by the names of their files."""
    folder = root / "docs/results"
    return {path.relative_to(folder).as_posix(): path.read_text() for path in folder.rglob("*.md")}


@pytest.fixture(scope="module")
def pages(root):
    """The cards, and the pages beside them."""
    docs = root / "docs"
    return [path.read_text() for path in (*docs.glob("*.md"), *docs.glob("methods/*.md"))]


def test_tables_on_pages_are_copies_of_results(pages, results):
    made = by_header(results.values())
    for header, rows in by_header(pages).items():
        assert rows <= made.get(header, rows), f"not in docs/results: {rows - made[header]}"


def test_every_result_is_on_a_page(pages, results):
    for name, text in results.items():
        if name in ELSEWHERE or any(f"results/{name}\n" in page for page in pages):
            continue
        for header, rows in tables(text).items():
            assert any(rows <= tables(page).get(header, set()) for page in pages), name


@pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
def test_numbers_in_the_prose_are_in_a_table(method, root):
    card = (root / method.card).read_text()
    section = re.search(r"^## Reproduction\n.*?(?=^## |\Z)", card, flags=re.M | re.S)[0]
    results = root / "docs/results"
    scripts = re.findall(r"examples/reproductions/(\w+)\.py", section)
    files = [path for script in scripts for path in results.glob(f"{script}*.md")]
    files += [results / name for name in re.findall(r"results/(\w+\.md)", section)]
    sources = [line for line in section.splitlines() if line.startswith("|")]
    sources += [path.read_text() for path in files]
    sources += [x.judge_results(results).found for x in CLAIMS if x.method == method.key]
    unknown = decimals(prose(section), 2) - decimals("\n".join(sources))
    assert unknown == set(NO_TABLE.get(method.key, ())), (
        "correct the card, or list what is a setting or a result of others in NO_TABLE"
    )


def sections(card):
    return re.split(r"^(?=## )", card, flags=re.M)


def shown(text, results):
    """Name the results that a text includes, names, or has rows of."""
    own = tables(text)
    return [
        name
        for name, result in results.items()
        if f"results/{name}" in text
        or any(rows & own.get(header, set()) for header, rows in tables(result).items())
    ]


def commands(text):
    """Find the scripts that a text gives a command for, as paths without a suffix."""
    found = re.findall(r"python (?:-m )?((?:benchmarks|examples)[\w/.]*)", text)
    return {name.removesuffix(".py").replace(".", "/") for name in found}


@pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
def test_numbers_in_the_other_sections_are_in_a_result(method, root, results):
    card = (root / method.card).read_text()
    skipped = ("## Reproduction", "## Reference", "## Settings")
    text = "".join(section for section in sections(card) if not section.startswith(skipped))
    known = decimals("\n".join(results[name] for name in shown(card, results)))
    # Without its bars a table counts as prose, so that one that was written by hand is found.
    unknown = decimals(prose(text.replace("|", " ")), 2) - known
    assert unknown == set(OUTSIDE.get(method.key, ())), (
        "correct the card, or list what is no measurement in OUTSIDE"
    )


@pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
def test_no_table_of_a_reproduction_is_written_by_hand(method, root, results):
    made = by_header(results.values())
    for section in sections((root / method.card).read_text()):
        if section.startswith("## Reproduction"):
            for header, rows in tables(section).items():
                assert header in made or not decimals(" ".join(rows)), header


@pytest.mark.parametrize("method", CATALOGUE, ids=lambda method: method.key)
def test_tables_and_pictures_stand_beside_the_command_that_made_them(method, root, results):
    for section in sections((root / method.card).read_text()):
        included = re.findall(r"\{include\} \.\./results/(\S+)", section)
        scripts = commands("\n".join([section, *(results[name] for name in included)]))
        for script in scripts:
            assert (root / f"{script}.py").exists() or (root / script / "__main__.py").exists()
        for name in shown(section, results) + re.findall(r"results/(\w+\.svg)", section):
            # A result names its command, or begins with the same word as its script.
            word = re.split(r"[_.]", name.rpartition("/")[2])[0]
            makers = commands(results.get(name, "")) or {x for x in scripts if f"/{word}" in x}
            assert makers & scripts, f"no command beside {name}"


def test_the_table_of_fragments_is_that_of_the_lab(root):
    card = (root / "docs/methods/overlap_local_sgd.md").read_text()
    rows = json.loads((root / "docs/results/fragments/netlab.json").read_text())["rows"]
    names = ("LocalSGD", "LocalSGD,4fragments", "Overlap", "Overlap,4fragments")
    made = {
        f"|{name}|{row['counted_blocked_ms']:.2f}|{row['counted_peak_mb']:.2f}|"
        for name, row in zip(names, rows, strict=True)
    }
    assert made in tables(card).values()
