"""Brute force: run each sample alone through the program's own ``training_step``.

Nothing here uses the package. Dropout, noise and batch normalization in training mode have no meaning for a sample
alone, so each gives the sample the row that it had in the whole batch, with its graph.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from dataclasses import dataclass

import torch
from lightning_utilities.core.apply_func import apply_to_collection
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

# Relative. bfloat16 has 8 bits, and a batch rounds differently than its samples. Under double precision, scores may
# still be stored in single precision.
TOLERANCE = {"32-true": 3e-4, "64-true": 2e-5, "bf16-mixed": 5e-2}


class OracleError(Exception):
    """The generator's description of a program is false."""


@dataclass
class Step:
    """What a training step started from, and what it gave."""

    weights: dict
    random_state: torch.Tensor
    global_step: int
    epoch: int
    indices: list | None = None
    sample_weights: torch.Tensor | None = None
    gradient: list | None = None
    scores: torch.Tensor | None = None


def evaluate(expression, variables):
    return eval(expression, variables)


def gradient(value, tensors):
    if not value.requires_grad:
        return [torch.zeros_like(tensor) for tensor in tensors]
    found = torch.autograd.grad(value, tensors, retain_graph=True, allow_unused=True)
    return [torch.zeros_like(t) if g is None else g for g, t in zip(found, tensors, strict=True)]


def weighted_norm(layer, x, weights):
    """Batch normalization by its definition, with weighted samples."""
    values = x.double().movedim(1, -1)
    weights = weights.view(-1, *[1] * (x.ndim - 1)).expand_as(values)
    dims = list(range(x.ndim - 1))
    centered = values - (weights * values).sum(dims) / weights.sum(dims)
    variance = (weights * centered**2).sum(dims) / weights.sum(dims)
    outputs = centered / (variance + layer.eps).sqrt() * layer.weight + layer.bias
    return outputs.movedim(-1, 1).to(x.dtype)


class Oracle:
    def __init__(self, program, dataset, collate):
        self.program, self.dataset, self.collate = program, dataset, collate
        source = re.sub(r'return (loss|\{"loss": loss\})\n', "return locals()\n", program.source)
        self.script = program.load(source)
        self.script["checkpoint"] = lambda function, *inputs, use_reentrant: function(*inputs)

        class Detached(self.script["Model"]):
            global_step = current_epoch = 0

            def log(self, *args, **kwargs):
                pass

        self.dtype = torch.float64 if program.precision == "64-true" else torch.float32
        self.module = Detached().to(self.dtype)
        self.parameters = [p for p in self.module.parameters() if p.requires_grad]
        self.row, self.batch_outputs = None, {}
        self.weights = None  # of the samples, where they are not all 1
        kinds = (nn.Dropout, nn.BatchNorm1d, nn.BatchNorm2d, self.script.get("Noise", nn.Dropout))
        self.is_random = False
        for layer in self.module.modules():
            if isinstance(layer, kinds) and layer.training and getattr(layer, "p", 1):
                layer.forward = self.replaying(layer)
                self.is_random = True

    def replaying(self, layer):
        forward = layer.forward

        def replay(x):
            if self.row is None:
                is_weighted = isinstance(layer, _BatchNorm) and self.weights is not None
                self.batch_outputs[forward] = (
                    weighted_norm(layer, x, self.weights) if is_weighted else forward(x)
                )
                return self.batch_outputs[forward]
            # A sample alone has less padding.
            return self.batch_outputs[forward][self.row : self.row + 1, : x.shape[1]]

        return replay

    @contextlib.contextmanager
    def precision(self):
        before = torch.get_default_dtype()
        torch.set_default_dtype(self.dtype)
        try:
            with torch.autocast("cpu", enabled=self.program.precision == "bf16-mixed"):
                yield
        finally:
            torch.set_default_dtype(before)

    def run(self, indices, row=None):
        """Return the variables of the step."""
        self.row = row
        batch = self.collate([self.dataset[index] for index in indices])
        batch = apply_to_collection(
            batch, torch.Tensor, lambda x: x.to(self.dtype) if x.is_floating_point() else x
        )
        with self.precision():
            return self.script | self.module.training_step(batch, 0)

    def replay(self, step):
        self.module.load_state_dict(step.weights)
        self.module.global_step, self.module.current_epoch = step.global_step, step.epoch
        torch.set_rng_state(step.random_state)
        is_weighted = step.sample_weights is not None and (step.sample_weights != 1).any()
        self.weights = step.sample_weights if is_weighted else None
        whole = self.run(step.indices)
        alone = [self.run([index], row) for row, index in enumerate(step.indices)]
        return Batch(self, whole, alone)


class Batch:
    """The terms of each sample alone. Tables have a row for each term and a column for each sample."""

    def __init__(self, oracle, whole, alone):
        self.oracle, self.alone = oracle, alone
        active = [term for term in oracle.program.terms if evaluate(term.condition, whole)]
        self.terms = [term for term in active if not term.is_penalty]
        self.penalty = sum(
            (evaluate(term.value, whole) for term in active if term.is_penalty), torch.zeros(())
        )
        self.hiding = [k for k, term in enumerate(self.terms) if evaluate(term.hides_size, whole)]
        self.counts = self.table(lambda term: term.count or "1")
        self.positions = self.table(lambda term: term.positions or "1")
        # The mean over no targets is NaN; such a sample has no part in the term.
        self.values = [
            [
                evaluate(term.value, sample).double() if count else torch.zeros(()).double()
                for sample, count in zip(alone, counts, strict=True)
            ]
            for term, counts in zip(self.terms, self.counts, strict=True)
        ]
        for k, term in enumerate(self.terms):
            with oracle.precision():
                pairs = evaluate(term.pairs, whole)
            if pairs is not None:
                self.values[k] = [
                    evaluate(term.value, whole | {"batch_loss": pair}).double() for pair in pairs
                ]
        self.losses = torch.stack([torch.stack(row) for row in self.values])
        is_mean = torch.tensor([[term.count is not None] for term in self.terms])
        totals = self.counts.sum(1, keepdim=True).clamp(min=1e-30)
        for row, term in enumerate(self.terms):
            totals[row] = evaluate(term.total, whole) if term.total else totals[row]
        self.fractions = torch.where(is_mean, self.counts / totals, 1.0)
        self.has_loss = (self.counts > 0).any(0)
        self.magnitudes = self.losses.detach().abs().sum(0)
        if oracle.program.is_separable:
            self.check(whole["loss"].detach())

    def table(self, expression):
        rows = [[float(evaluate(expression(t), each)) for each in self.alone] for t in self.terms]
        return torch.tensor(rows, dtype=torch.float64)

    def check(self, loss):
        parts, penalty = (self.fractions * self.losses).detach(), self.penalty.detach()
        limit = TOLERANCE[self.oracle.program.precision] * (
            parts.abs().sum() + penalty.abs() + 0.01
        )
        if abs(parts.sum() + penalty - loss) > limit:
            raise OracleError(f"The parts add up to {parts.sum() + penalty}, the loss is {loss}.")

    def gradients(self, weights):
        """Yield the weighted gradient for each choice of normalizers.

        A normalizer that depends on the data may be unweighted, weighted, or weighted by weights of mean one.
        """
        parameters = self.oracle.parameters
        options = [[gradient(self.penalty, parameters)]]
        for term, losses, fractions in zip(self.terms, self.losses, self.fractions, strict=True):
            plain = gradient((weights * fractions * losses).sum(), parameters)
            options.append([plain])
            # The batch size is never weighted: that would bias every step.
            if ".sum()" in (term.count or "") and fractions.any():
                normalizer = float((weights * fractions).sum())
                for divisor in (normalizer, normalizer / float(weights.mean())):
                    options[-1].append([part / divisor for part in plain])
        for choice in itertools.product(*options):
            yield [sum(parts) for parts in zip(*choice, strict=True)]

    def losses_if_constant(self, hidden):
        """Return the losses if the batch size in the terms ``hidden`` of the program is taken for a constant."""
        losses = self.losses.detach().clone()
        for k in self.hiding:
            if self.oracle.program.terms.index(self.terms[k]) in hidden:
                losses[k] *= losses.shape[1] ** self.terms[k].size_power
        return losses

    def loss_scores(self, per_token, hidden=()):
        """Yield the readings of a score that is a loss."""
        losses = self.losses_if_constant(hidden)
        yield losses.sum(0)
        options = []
        for term, row, counts, positions in zip(
            self.terms, losses, self.counts, self.positions, strict=True
        ):
            options.append([row])
            if term.positions and not per_token:
                options[-1] += [row * positions, row * counts]
                yield losses.sum(0) * positions
        for choice in itertools.product(*options):
            yield sum(choice)

    def output_gradient_norms(self):
        """Yield the norms for each reading of "the model's outputs"."""
        found = {}

        def at(t, name):
            if (t, name) not in found:
                found[t, name] = [self.output_gradient(t, name, i) for i in range(len(self.alone))]
            return found[t, name]

        # Hidden features are no outputs, or get the gradient of their own term, or that of all terms.
        options = [
            [[(t, name)] for name in dict.fromkeys(term.outputs)]
            for t, term in enumerate(self.terms)
        ]
        for choices, term in zip(options, self.terms, strict=True):
            if term.is_on_hidden_features:
                choices += [[], [(t, term.outputs[0]) for t in range(len(self.terms))]]
        for choice in itertools.product(*options):
            sums = {}
            for t, name in itertools.chain(*choice):
                before = sums.get(name, [0] * len(self.alone))
                sums[name] = [a + b for a, b in zip(before, at(t, name), strict=True)]
            if sums:
                yield torch.stack(
                    [torch.cat(row).norm() for row in zip(*sums.values(), strict=True)]
                )

    def output_gradient(self, t, name, i):
        tensors = evaluate(name, self.alone[i])
        tensors = tensors if isinstance(tensors, list) else [tensors]
        if not all(tensor.requires_grad for tensor in tensors):  # features of a frozen model
            return torch.zeros(1).double()
        parts = gradient(self.values[t][i], tensors)
        return self.fractions[t, i] * torch.cat([part.flatten() for part in parts]).double()
