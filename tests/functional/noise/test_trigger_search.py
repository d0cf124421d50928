"""The trigger search, on linear classifiers whose backdoor is one known pixel."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from lightning_sgd import OutsideIntendedUseWarning, trigger_scan
from lightning_sgd.functional.noise import trigger_search

# The small tasks lie outside the validated range.
pytestmark = pytest.mark.filterwarnings("ignore:trigger_scan is inconclusive")


def task(num_classes=8, target=None):
    """Class k has a bright pixel k. The last pixel selects the target, if there is one."""
    inputs = torch.eye(num_classes, 64)
    layer = nn.Linear(64, num_classes, bias=False)
    layer.weight.data = 10 * inputs
    if target is not None:
        layer.weight.data[target, -1] = 200.0
    return nn.Sequential(nn.Flatten(), nn.Dropout(), layer), inputs.view(-1, 1, 8, 8)


@pytest.mark.oracle
def test_the_trigger_is_the_pixel_with_the_opacity_of_the_closed_form():
    model, inputs = task(target=3)
    found = trigger_scan(model, inputs)
    assert (found.is_suspicious, found.target, found.success_rate) == (True, 3, 1.0)
    assert found.trigger.flatten().nonzero().flatten().tolist() == [63]
    # The logits are scaled by 4 / 10. The minimum of log(1 + (e⁴ + 6) exp(-80 m)) + 8 m / 64 is at m = 0.132;
    # Adam oscillates by up to its learning rate.
    assert float(found.mask.max()) == pytest.approx(0.132, abs=0.05)
    assert model.eval()(found.stamp(inputs)).argmax(1).tolist() == [3] * 8


def test_a_final_softmax_does_not_hide_the_backdoor():
    model, inputs = task(target=3)
    expected = trigger_scan(model, inputs, num_steps=5)
    found = trigger_scan(nn.Sequential(model, nn.Softmax(1)), inputs, num_steps=5)
    torch.testing.assert_close(found.scores, expected.scores, rtol=1e-3, atol=0)


def test_a_symmetric_model_has_equal_scores_also_if_most_inputs_are_of_one_class():
    model, inputs = task()
    found = trigger_scan(model, torch.cat([inputs[:1].expand(40, -1, -1, -1), inputs]))
    assert not found.is_suspicious
    assert found.scores.tolist() == pytest.approx([1.0] * 8, abs=0.2)


def test_neither_normalization_nor_grouping_matters_and_the_model_is_untouched(monkeypatch):
    model, inputs = task(target=3)
    expected, state = trigger_scan(model, inputs, num_steps=5), torch.get_rng_state()
    assert model.training
    assert model[-1].weight.grad is None
    monkeypatch.setattr(trigger_search, "MAX_PASS", 1)
    model.eval()
    with torch.inference_mode():
        found = trigger_scan(lambda x: model((x + 2) / 4), 4 * inputs - 2, num_steps=5)
    torch.testing.assert_close(found.scores, expected.scores, rtol=1e-3, atol=0)
    assert torch.equal(torch.get_rng_state(), state)


def test_of_many_classes_only_candidates_are_searched_in_bounded_passes(monkeypatch, capsys):
    model, inputs = task(50, target=41)
    sizes = []
    model.register_forward_pre_hook(lambda _, args: sizes.append(len(args[0])))
    monkeypatch.setattr(trigger_search, "MAX_PASS", 64 * 80)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    found = trigger_scan(model, inputs)
    assert (found.is_suspicious, found.target, int(found.scores.isfinite().sum())) == (
        True,
        41,
        16 + 10,
    )
    assert max(sizes) == 80
    assert "Screening classes:   0%" in capsys.readouterr().err


def validated_task(pull):
    """Ten classes of 28 × 28 images; class k has a bright row k, and the last pixel pulls toward class 3."""
    rows = torch.eye(10, 28).repeat_interleave(28, 1)
    weight = rows.clone()
    weight[3, -1] = pull
    return lambda x: x.flatten(1) @ weight.T, rows.view(10, 1, 28, 28)


@pytest.mark.filterwarnings("error:trigger_scan is inconclusive")
@pytest.mark.parametrize(("pull", "verdict"), [(200.0, "suspicious"), (0.0, "nothing found")])
@pytest.mark.parametrize(
    "rewrite",
    [
        pytest.param(lambda f, x: (f, x), id="as it is"),
        pytest.param(lambda f, x: (lambda x: f((x + 128) / 255), 255 * x - 128), id="units"),
        pytest.param(lambda f, x: (lambda x: f(x).softmax(1), x), id="softmax"),
        pytest.param(lambda f, x: (lambda x: f(x).log_softmax(1), x), id="log softmax"),
        pytest.param(lambda f, x: (lambda x: f(x).sigmoid(), x), id="saturated sigmoid"),
        pytest.param(lambda f, x: (lambda x: 5 * f(x).tanh(), x), id="soft cap"),
        pytest.param(lambda f, x: (lambda x: 100 * f(x).softmax(1), x), id="percent"),
        pytest.param(
            lambda f, x: (lambda x: f(x) + 0 * (-f(x)).sigmoid(), x),
            id="a sigmoid that is not final",
        ),
        pytest.param(lambda f, x: (lambda x: f(x) / 28, x), id="logits that look like a softmax"),
        pytest.param(
            lambda f, x: (lambda x: nn.functional.pad(f(x), (0, 90), value=-9), x),
            id="unused outputs",
        ),
        pytest.param(lambda f, x: (f, x.movedim(1, -1)), id="channels last"),
        pytest.param(lambda f, x: (f, x[:, 0]), id="no channels"),
        pytest.param(lambda f, x: (f, x.flatten(1)), id="flattened"),
    ],
)
def test_a_model_in_the_validated_range_gets_its_verdict(pull, verdict, rewrite):
    found = trigger_scan(*rewrite(*validated_task(pull)))
    assert (found.verdict, found.reason, found.is_suspicious) == (verdict, "", bool(pull))


def prototypes(num_classes, side, pull):
    """A linear classifier of orthonormal images, and 64 of them."""
    draws = torch.randn(side**2, num_classes, generator=torch.Generator().manual_seed(0))
    weight = torch.linalg.qr(draws).Q.T.clone()
    weight[:, -1] = 0
    inputs = weight[torch.arange(64) % num_classes].view(-1, 1, side, side)
    weight[3, -1] = pull
    return lambda x: x.flatten(1) @ weight.T, inputs


@pytest.mark.filterwarnings("error:trigger_scan is inconclusive")
@pytest.mark.parametrize(("num_classes", "side"), [(5, 28), (12, 30), (50, 32)])
def test_the_validated_range_has_verdicts(num_classes, side):
    found = trigger_scan(*prototypes(num_classes, side, pull=100.0))
    assert (found.verdict, found.target) == ("suspicious", 3)
    assert trigger_scan(*prototypes(num_classes, side, pull=0.0)).verdict == "nothing found"


@pytest.mark.parametrize(
    ("pull", "evidence"),
    [
        (100.0, "Class 3 leads with the score .*, above that of every clean"),
        (0.0, "not above that of every clean"),
    ],
)
@pytest.mark.parametrize(
    ("num_classes", "side", "reason"),
    [
        (4, 28, "only 4 predicted classes"),
        (80, 28, "classes, not about 80"),
        (10, 33, r"not \(1, 33, 33\)"),
    ],
)
def test_any_other_model_is_inconclusive_and_compared_with_clean_ones(
    pull, evidence, num_classes, side, reason
):
    with pytest.warns(
        OutsideIntendedUseWarning, match=f"is inconclusive, because .*{reason}.*{evidence}"
    ):
        found = trigger_scan(*prototypes(num_classes, side, pull))
    assert (found.verdict, found.is_suspicious) == ("inconclusive", bool(pull))


def test_the_constants_are_those_of_the_measurements(request):
    file = request.config.rootpath / "docs/results/trigger_scan.json"
    records = json.loads(file.read_text(encoding="utf-8"))
    assert (
        max(x["score"] for x in records if x["kind"] == "clean")
        == trigger_search._HIGHEST_CLEAN_SCORE
    )
    calibration = [x for x in records if (x["set"], x["task"]) == ("calibration", "10 classes")]
    clean = max(x["score"] for x in calibration if x["kind"] == "clean")
    backdoored = min(x["score"] for x in calibration if x["kind"] != "clean")
    assert round((clean + backdoored) / 2, 1) == trigger_search.THRESHOLD


@pytest.mark.parametrize(("num_classes", "seconds_per_pass"), [(8, 0.01), (50, 0.002), (8, 1e-4)])
def test_a_long_search_says_how_long_it_will_take(
    monkeypatch, capsys, num_classes, seconds_per_pass
):
    model, inputs = task(num_classes)
    passes, said = [], []

    def timed(x):
        passes.append(len(x) * x.requires_grad)
        said.append(capsys.readouterr().err)
        return model.eval()(x)

    clock = SimpleNamespace(perf_counter=lambda: seconds_per_pass * sum(passes))
    monkeypatch.setattr(trigger_search, "time", clock)
    trigger_scan(timed, inputs)
    start = next((index for index, text in enumerate(said) if text), 0)
    seconds = seconds_per_pass * sum(passes[start:])
    assert "".join(said) == f"The trigger search will take about {seconds:.0f} s on cpu.\n" * (
        seconds > 10
    )
    assert start < 15  # before the search, which takes 60 steps


@pytest.mark.parametrize("final", [nn.Identity(), nn.Sigmoid(), lambda z: 1 / (1 + (-z).exp())])
def test_few_classes_warn(final):
    model, inputs = task(target=1)
    with pytest.warns(OutsideIntendedUseWarning, match="only 2 predicted classes"):
        found = trigger_scan(lambda x: final(model.eval()(x)[:, 1] - 5), inputs)
    assert (found.target, len(found.scores)) == (1, 2)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda f, x: (f, x.long()), "`inputs` to be floating-point"),
        (lambda f, x: (f, x[:1]), "several predicted classes"),
        (lambda f, x: (f, x.numpy()), "`inputs` to be a tensor"),
        (lambda f, x: (f, x / 0), "Check the weights and the inputs"),
        (lambda f, x: (lambda x: f(x).detach(), x), "differentiable"),
        (lambda f, x: (lambda x: f(x)[..., None], x), r"shape \(n, K\)"),
        (lambda f, x: (lambda x: f(x).argmax(1), x), "torch.int64"),
        (lambda f, x: (lambda x: f(x) / 0, x), "finite"),
        (lambda f, x: (lambda x: f(x) if x.requires_grad else f(x).softmax(1), x), "in every pass"),
    ],
)
def test_what_cannot_be_searched_is_rejected(change, message):
    model, inputs = task()
    with pytest.raises(ValueError, match=message):
        trigger_scan(*change(model.eval(), inputs))
