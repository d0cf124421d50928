"""Claims of the papers: each method has one, each is computed from published results, and its bands bind."""

from __future__ import annotations

import math
from statistics import fmean

import pytest

from lightning_sgd import _claims as claims
from lightning_sgd._claims import record
from lightning_sgd._claims.quick import EXPECTED
from lightning_sgd.catalogue import CATALOGUE
from lightning_sgd.cli.reproduce import experiments_of
from lightning_sgd.study.design import built_in

CLAIMS = pytest.mark.parametrize("claim", claims.CLAIMS, ids=lambda claim: claim.text[:50])
RUNS = [
    {"setting": {"method": "A", "lr": 0.1}, "loss": 1.0, "losses": [3, 1], "steps": 5},
    {"setting": {"method": "A", "lr": 0.1}, "loss": 3.0, "losses": [], "steps": None},
    {"setting": {"method": "A", "lr": 0.3}, "loss": 1.5, "losses": [2, 2], "steps": 7},
    {"setting": {"method": "B", "lr": 0.1}, "loss": 4.0, "losses": [9, 8], "steps": 9},
]


def test_every_method_has_a_claim_or_a_reason():
    tested = {claim.method for claim in claims.CLAIMS}
    assert tested | set(claims.WITHOUT_CLAIM) == {method.key for method in CATALOGUE}
    assert not tested & set(claims.WITHOUT_CLAIM)


def test_every_reproduction_tests_a_claim(root):
    scripts = {path.stem for path in root.glob("examples/reproductions/[!_]*.py")}
    tested = {claim.script for claim in claims.CLAIMS}
    assert {name for name in tested if not name.startswith("study_")} == scripts
    assert tested - scripts <= {f"study_{name}" for name in built_in()}


@CLAIMS
def test_it_is_computed_from_the_published_results(claim, root):
    values = claim.values(root / "docs/results")
    assert not any(map(math.isnan, values))
    judgement = claim.judge(values)
    assert (judgement.verdict == "reproduced") == (not judgement.reason)


def inside(quantity):
    """A number in the middle of the band, or near its only end."""
    ends = [end for end in (quantity.low, quantity.high) if math.isfinite(end)]
    if len(ends) == 1:
        return ends[0] + (1 if quantity.low == ends[0] else -1)
    return fmean(ends) if ends else 0.0


def outside(quantity):
    """Numbers just beyond the ends of the band, and none at all."""
    below = math.nextafter(quantity.low, -math.inf)
    return [x for x in (below, math.nextafter(quantity.high, math.inf)) if math.isfinite(x)] + [
        math.nan
    ]


@CLAIMS
def test_wrong_numbers_change_the_verdict(claim):
    right = [inside(quantity) for quantity in claim.quantities]
    assert claim.judge(right) == record.Judgement("reproduced", claim.judge(right).found)
    banded = [i for i, quantity in enumerate(claim.quantities) if quantity.has_band]
    assert banded, "a claim without a band cannot fail"
    for i in banded:
        for wrong in outside(claim.quantities[i]):
            judgement = claim.judge([*right[:i], wrong, *right[i + 1 :]])
            refutes = i == banded[0] or claim.quantities[i].is_control
            assert judgement.verdict == ("not reproduced" if refutes else "partly")
            assert judgement.reason == claim.quantities[i].otherwise != ""


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (record.over(fmean, "loss", method="A"), 5.5 / 3),
        (record.over(max, "losses", method=("A", "B"), lr=0.3), 2),
        (record.over(max, "losses", -1, method="A"), math.inf),  # one of them failed
        (record.over(max, "steps", method="A"), math.inf),  # one of them never arrived
        (record.tuned(min, fmean, "loss", method="A"), 1.5),
        (
            record.tuned(min, fmean, "loss", method="A") / record.over(max, "loss", method="B"),
            0.375,
        ),
        (100 * (record.at(0, "loss") - record.at(2, "loss")), -50),
    ],
)
def test_numbers_by_hand(query, expected):
    assert query(RUNS) == pytest.approx(expected)


def test_a_claim_that_its_control_matches_is_not_reproduced():
    (claim,) = (claim for claim in claims.CLAIMS if "heavy-tailed:" in claim.text)
    assert claim.judge([1.0, 2.0]).verdict == "reproduced"
    assert claim.judge([1.0, 1.0]).verdict == "not reproduced"


def test_a_missing_run_is_no_number():
    with pytest.raises(LookupError, match="no record with"):
        record.over(fmean, "loss", method="C")(RUNS)


def test_there_is_no_verdict_without_results(tmp_path):
    assert claims.CLAIMS[0].judge_results(tmp_path).verdict == "no verdict"


def test_an_untestable_claim_keeps_its_figures_and_gets_no_verdict(root):
    headline, claim = (claim for claim in claims.CLAIMS if claim.untestable)
    assert headline.untestable == claim.untestable
    judgement = claim.judge_results(root / "docs/results")
    assert (judgement.verdict, judgement.reason) == ("no verdict", claim.untestable)
    assert "times fewer steps" in judgement.found


def test_every_quick_run_has_bands_with_two_ends():
    assert EXPECTED.keys() == set(experiments_of(claims.CLAIMS, quick=True))
    for script, numbers in EXPECTED.items():
        assert numbers, script
        for one in numbers:
            assert -math.inf < one.low <= one.high < math.inf
            assert one.holds(inside(one))
            assert not any(map(one.holds, outside(one)))


def test_the_fit_finds_the_critical_batch_size_of_exact_steps():
    runs = [
        {"method": f"Batch size {size}", "steps_to_target": 50 * (1 + 30 / size)}
        for size in (8, 32, 128, 512)
    ]
    assert claims.monitors.fitted_critical_size({"runs": runs}) == pytest.approx(30, rel=0.02)
