"""The lab's scenario of high latency: its clock, its stragglers and its table."""

import importlib
from types import SimpleNamespace

import pytest

MODULE = "benchmarks.netlab.latency"


@pytest.fixture(autouse=True)
def _path(monkeypatch, root):
    monkeypatch.syspath_prepend(str(root))


def simulate(monkeypatch, straggler, rank, num_steps):
    """Return the step time on a clock that only the sleep advances, and in which the warm-up is far slower."""
    training = importlib.import_module(f"{MODULE}.training")
    passed = []
    clock = SimpleNamespace(sleep=passed.append, perf_counter=lambda: sum(passed))
    monkeypatch.setattr(training, "time", clock)
    computation = training.SimulatedComputation(training.STRAGGLERS[straggler])
    trainer = SimpleNamespace(global_rank=rank)
    computation.on_train_start(trainer, None)
    for step in range(num_steps):
        if step < 12:
            passed.append(100.0)
        computation.on_before_backward(trainer)
        computation.on_train_batch_end()
    return computation.step_seconds


@pytest.mark.parametrize(
    ("straggler", "rank", "expected"),
    [("No straggler", 7, 0.05), ("One slow host", 6, 0.05), ("One slow host", 7, 0.2)],
)
def test_the_warm_up_is_not_timed(monkeypatch, straggler, rank, expected):
    assert simulate(monkeypatch, straggler, rank, 24) == pytest.approx(expected)


def test_a_quarter_of_the_steps_are_slow_and_the_same_with_every_strategy(monkeypatch):
    first, again, other = (simulate(monkeypatch, "Random stragglers", r, 1212) for r in (0, 0, 1))
    assert first == again != other
    assert first == pytest.approx(0.75 * 0.05 + 0.25 * 0.2, abs=0.008)  # four standard errors


def test_the_table_by_hand():
    def column(*pairs):
        results = ({"step_seconds": seconds, "loss": loss} for seconds, loss in pairs)
        return dict(zip(("DDP", "Ours"), results, strict=True))

    columns = {"Calm": column((0.6, 1.0), (0.2, 1.2)), "Slow": column((0.8, 3.0), (0.4, 2.6))}
    assert importlib.import_module(f"{MODULE}.__main__").table(columns).splitlines()[2:] == [
        "| DDP | 600 ms (1.00×) | 800 ms (1.00×) | 2.000 (+0.0%) |",
        "| Ours | 200 ms (3.00×) | 400 ms (2.00×) | 1.900 (−5.0%) |",
    ]
