"""Precomputed class metadata, so that a report does not have to import torch and Lightning.

``pytest --write-surface`` writes ``classes.json`` from the classes, and a test fails while the two differ.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from importlib.resources import files


@dataclass(frozen=True, slots=True)
class ClassFacts:
    """Metadata of a class.

    Attributes:
        purpose: The first sentence of its documentation.
        metric_keys: The keys that it logs; ``*`` stands for a layer, a rank or the like.
        defaults: Argument defaults as strings, except those that disable a feature.
    """

    purpose: str = ""
    metric_keys: Sequence[str] = ()
    defaults: Mapping[str, str] = field(default_factory=dict)


def facts_of(class_path: str) -> ClassFacts:
    """Look up a class of this package, or an optimizer or scheduler of torch; nothing is known of others.

    Example:
        >>> facts_of("lightning_sgd.MaSS").defaults["alpha"], facts_of("my.Net").defaults
        ('0.05', {})
    """
    return _read().get(class_path, ClassFacts())


@cache
def _read() -> dict[str, ClassFacts]:
    text = (files("lightning_sgd.report") / "classes.json").read_text(encoding="utf-8")
    return {class_path: ClassFacts(**facts) for class_path, facts in json.loads(text).items()}
