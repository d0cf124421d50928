"""The parts of a program while it is being written."""

from __future__ import annotations

import random
from dataclasses import dataclass


@dataclass
class Term:
    """One summand of the loss. Its strings are expressions in the locals of ``training_step``."""

    value: str
    # The term of a batch is the average of the samples' terms, weighted by `count`; None for their sum.
    count: str | None = "1"
    # The number of tokens, pixels or nodes that count, if the term is over such positions.
    positions: str | None = None
    # What may be called the model's outputs: a tensor or a list of tensors each.
    outputs: tuple[str, ...] = ()
    is_on_hidden_features: bool = False
    is_penalty: bool = False  # independent of the samples
    condition: str = "True"
    total: str | None = None  # what divides the term of a batch, if not the sum of `count`
    changes_form: bool = False
    # When a run with one batch size cannot tell the size in its divisor from a constant.
    hides_size: str = "False"
    # With in-batch negatives: the loss of each pair, in the locals of the whole batch, or None.
    pairs: str = "None"
    size_power: int = -1  # of the batch size, by which the term then seems larger


class Draft:
    def __init__(self, seed, has_divisors=False):
        self.seed, self.random = seed, random.Random(seed)
        self.extra = random.Random(f"divisors {seed}") if has_divisors else None
        self.spelling = random.Random(f"weights {seed} 16") if has_divisors else None
        self.needs_two_sizes = self.is_padded = self.counts_padding = False
        self.num_targets = None  # how `collate` can count the targets of the first term
        self.traits = set()
        self.constants = {}
        self.classes = []  # helper classes
        self.shared = []  # lines of `make_dataset` before the loop over samples
        self.sample = []  # lines inside that loop
        self.fields = {}  # name: expression that collates the list `{}`; None to stack
        self.derived = {}  # fields that only `collate` makes
        self.sort_key = None
        self.init = []
        self.step = []
        self.terms = []
        self.is_coupled = False
        self.size = "len(x)"  # the batch size, inside the step
        self.precision = "32-true"

    def pick(self, topic, **weights):
        """Choose an option, and record it as a trait."""
        choice = self.random.choices(list(weights), list(weights.values()))[0]
        if topic and choice != "none":
            self.traits.add(f"{topic}={choice}")
        return choice

    def chance(self, probability, trait=None):
        happens = self.random.random() < probability
        if happens and trait:
            self.traits.add(trait)
        return happens

    def one_of(self, *options):
        return self.random.choice(options)

    def layer(self, name, constructor):
        self.init.append(f"self.{name} = {constructor}")
        return f"self.{name}"

    def field(self, name, value, collate=None):
        if name not in self.fields:
            self.sample.append(f"{name} = {value}")
            self.fields[name] = collate

    def write(self, *lines):
        self.step.extend(lines)

    def term(self, name, expression, **details):
        self.write(f"{name} = {expression}")
        self.terms.append(Term(name, **details))

    @property
    def keeps_order(self):
        return not {"sorted=in_step", "sorted=in_collate"} & self.traits
