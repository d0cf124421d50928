"""What plug-ins say at the end of a training agrees with what was logged, on runs of any length."""

from __future__ import annotations

import json
import re
from dataclasses import asdict
from functools import partial

import pytest
import torch
from lightning.pytorch.loggers import CSVLogger
from support.sentences import CLAIMS, Log, check_sentence, half_a_unit, trainings
from support.terminal import PATH, Transcript, check_layout
from support.training import Regression, batches, trainer

from lightning_sgd.catalogue import plugins

pytestmark = [
    pytest.mark.filterwarnings("ignore:PrioritySampling has no effect"),
]


class Wide(Regression):
    """Has a weight matrix that is large enough for the rank to be of interest, in front of a normalisation."""

    def __init__(self, optimizer):
        super().__init__(optimizer)
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.net.insert(1, torch.nn.Linear(8, 8))
            self.net.insert(2, torch.nn.LayerNorm(8))


def numbers(text):
    return set(re.findall(r"\d+(?:\.\d+)?", text))


def runs():
    """Short and long runs; the monitors need the longest to reach their default intervals."""
    for names, settings in trainings().items():
        marks = [pytest.mark.ranks] if "devices" in settings else []
        longest = [] if "RankMonitor" in names else [pytest.mark.full_matrix]
        for num_steps, more in {1: [], 10: [], 120: [], 1000: longest}.items():
            yield pytest.param(names, num_steps, id=f"{names[0]}-{num_steps}", marks=marks + more)


@pytest.mark.parametrize(("names", "num_steps"), list(runs()))
@pytest.mark.filterwarnings("ignore:The gradient of micro-batch 3 was biased")  # which attacks
def test_end_messages_agree_with_the_log(tmp_path, names, num_steps):
    settings = trainings()[names]
    optimizer = settings.pop("optimizer", partial(torch.optim.SGD, lr=0.01))
    transcript = Transcript(tmp_path / "terminal.txt")
    settings["callbacks"] = [*settings.get("callbacks", ()), transcript]
    run = trainer(
        tmp_path,
        max_steps=num_steps,
        max_epochs=-1,
        logger=CSVLogger(tmp_path, name="", version=""),
        log_every_n_steps=1,
        **settings,
    )
    run.fit(Wide(optimizer), batches())
    stored = json.loads((tmp_path / "findings.json").read_text())
    said = stored["plugins"]
    by_name = {type(each).__name__: each for each in (*run.callbacks, run.strategy)}
    log = Log(tmp_path / "metrics.csv", num_steps)
    for name in names:
        check_sentence(name, said[name]["end"], log)
        # An idle monitor warns instead of starting; notices of a slow measurement may follow the start.
        *earlier, end = transcript.of(name)
        assert earlier or end.endswith("see the warning."), end
        start = earlier[0] if earlier else name
        findings = by_name[name].findings  # also where the ranks were forked
        assert list(map(asdict, findings)) == stored["findings"][name] != []
        check_layout(start, end, len(findings))
        assert numbers(PATH.sub("", end)) <= numbers(said[name]["end"]), end


def test_every_plugin_that_speaks_has_its_claims():
    speaking = {plugin.name for plugin in plugins() if plugin.kind in ("callback", "strategy")}
    assert CLAIMS.keys() == speaking == {name for names in trainings() for name in names}


def test_a_number_that_is_not_in_the_log_is_found(tmp_path):
    file = tmp_path / "metrics.csv"
    file.write_text("step,rank/effective_rank\n0,26.04\n9,14.0\n")
    log = Log(file, 10)
    check_sentence("RankMonitor", "effective rank of 2 matrices went from 26.0 to 14.0", log)
    with pytest.raises(AssertionError, match=r"from 13\.1"):
        check_sentence("RankMonitor", "effective rank of 2 matrices went from 13.1 to 14.0", log)
    with pytest.raises(AssertionError, match="nan"):
        check_sentence("RankMonitor", "effective rank of 2 matrices was nan", log)
    assert half_a_unit("1.2e+03") == pytest.approx(50, rel=0.01)
