"""Validation of GrowNet's settings."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal, TypeAlias

from lightning_sgd._inputs.validation import (
    expect,
    expect_one_of,
    expect_switch,
    expect_whole,
    is_finite_at_least,
    is_whole,
)
from lightning_sgd.models.grownet.ensemble import BoostRate
from lightning_sgd.models.grownet.learner import Norm, Penultimate

Order: TypeAlias = Literal[1, 2]

COUNTS = {
    "in_features": 1,
    "out_features": 1,
    "num_learners": 1,
    "num_hidden_layers": 1,
    "num_learner_epochs": 1,
    "num_corrective_epochs": 0,
    "correct_every_n_learners": 0,
    "corrective_start": 0,
    "decay_every_n_learners": 1,
}
"""The smallest value of each."""

POSITIVE = ("lr", "corrective_lr_scale", "lr_decay")
NON_NEGATIVE = ("weight_decay", "hessian_floor")


def check_settings(settings: Mapping[str, Any]) -> None:
    """Validate the settings."""
    for name, least in COUNTS.items():
        expect_whole(settings[name], least, name, "Omit it to use the default, if there is one.")
    for name in (*POSITIVE, *NON_NEGATIVE):
        value, is_positive = settings[name], name in POSITIVE
        fits = is_finite_at_least(value, 0) and (value > 0 or not is_positive)
        expected = "a finite number above 0" if is_positive else "a finite number of at least 0"
        expect(fits, name, expected, value, "Omit it to use the default.")
    for name, kind in (("norm", Norm), ("penultimate", Penultimate)):
        expect_one_of(settings[name], kind, name)
    expect_one_of(settings["order"], Order, "order", "The default is 2.")
    expect_switch(settings["stack"], "stack")
    expect_switch(settings["cache_features"], "cache_features")
    size, patience, rate = settings["hidden_size"], settings["patience"], settings["boost_rate"]
    remedy = "The default, `auto`, derives it from `in_features`."
    expect(size == "auto" or is_whole(size, 1), "hidden_size", "at least 1 or auto", size, remedy)
    remedy = "None trains all stages."
    expect(patience is None or is_whole(patience, 1), "patience", "at least 1", patience, remedy)
    if isinstance(rate, str):
        expect_one_of(rate, BoostRate, "boost_rate", "A constant such as 0.1 also works.")
        rate, name = settings["boost_rate_init"], "boost_rate_init"
    else:
        name = "boost_rate"
    fits = is_finite_at_least(rate, 0) and rate > 0
    expect(fits, name, "a finite number above 0", rate, "The paper starts at 1.")
