"""Run a program with a callback, and compare what the callback did with brute force."""

from __future__ import annotations

import contextlib
import logging
import math
import re
import tempfile
import traceback
import warnings
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path

import torch
from lightning.pytorch import Callback, Trainer
from torch.utils.data import DataLoader, Dataset, Subset

import lightning_sgd
from support.programs.generator import QUIET
from support.programs.oracle import TOLERANCE, Oracle, Step

RIGHT, DECLINED, WRONG = "right", "declined", "silently wrong"
UNDECIDABLE = "undecidable"
"""All batches have one size, and the scores are exact if a multiple of it, or its inverse, is a constant."""
CALLBACKS = ("HardSampleMonitor", "PrioritySampling")
PACKAGE = str(Path(lightning_sgd.__file__).parent)
# Remarks on what the scores show, which every run of two short epochs may get.
REMARKS = re.compile("too short|stands out")
# PrioritySampling replaces the order of the samples, and documents a `Subset` for these samplers.
NEEDS_SUBSET = {"sampler=weighted", "sampler=subset"}


@dataclass(frozen=True)
class Verdict:
    outcome: str
    reason: str = ""
    details: str = ""
    is_crash: bool = False


def arguments_of(program, name):
    arguments = {"save_figure": False}
    if name == "PrioritySampling":
        score = {3: "loss_per_token", 4: "loss"}.get(program.seed % 5, "grad_norm_bound")
        arguments |= {"score": score, "warmup_epochs": 1}
    return arguments


def script_of(program, name):
    """Return a script that trains the program with the callback and prints the scores."""
    lines = ["import lightning_sgd", "", "loader = make_loader(make_dataset())"]
    scores = "callback.scores"
    if name == "PrioritySampling":
        scores = "callback.run.sampler.table.scores"
        if program.traits & NEEDS_SUBSET:
            lines += [
                "subset = data.Subset(loader.dataset, list(loader.sampler))",
                "options = {'collate_fn': loader.collate_fn, 'drop_last': loader.drop_last}",
                "loader = data.DataLoader(subset, BATCH_SIZE, **options)",
            ]
    lines += [
        f"callback = lightning_sgd.{name}(**{arguments_of(program, name)})",
        f"quiet = {QUIET}",
        "model = Model()",
        "torch.manual_seed(0)",
        "L.Trainer(callbacks=[callback], **quiet, **TRAINER).fit(model, loader)",
        f"print({scores})",
    ]
    main = "\n".join(f"    {line}".rstrip() for line in lines)
    return f'{program.source}\n\nif __name__ == "__main__":\n{main}\n'


class Recorder(Callback):
    def __init__(self, sampling=None):
        self.steps, self.sampling = [], sampling

    def on_train_batch_start(self, trainer, module, batch, batch_idx):
        weights = {name: value.clone() for name, value in module.state_dict().items()}
        step = Step(weights, torch.get_rng_state(), trainer.global_step, trainer.current_epoch)
        self.steps.append(step)
        if self.sampling:
            run = self.sampling.run
            step.indices = torch.as_tensor(run._draw.indices).tolist()
            ones = torch.ones(len(step.indices))
            step.sample_weights = (ones if run._weights is None else run._weights).double().clone()

    def gradient(self, module):
        trainable = [p for p in module.parameters() if p.requires_grad]
        return [torch.zeros_like(p) if p.grad is None else p.grad.clone() for p in trainable]

    def on_before_backward(self, trainer, module, loss):
        self.before = self.gradient(module)

    def on_after_backward(self, trainer, module):
        pairs = zip(self.gradient(module), self.before, strict=True)
        self.steps[-1].gradient = [(a - b) * trainer.accumulate_grad_batches for a, b in pairs]

    def on_train_batch_end(self, trainer, module, outputs, batch, batch_idx):
        if self.sampling:
            scores = torch.as_tensor(self.sampling.run.sampler.table.scores)
            self.steps[-1].scores = scores[self.steps[-1].indices].double()


class Watched(Dataset):
    """Note the indices of each batch."""

    def __init__(self, dataset):
        self.dataset, self.batches = dataset, []

    def __len__(self):
        return len(self.dataset)

    def __getitems__(self, indices):
        self.batches.append(list(indices))
        return [self.dataset[index] for index in indices]


@contextlib.contextmanager
def our_warnings():
    """Collect the warnings that the package issues, whichever line they point to, and silence all else."""
    messages = []

    def note(message, *args, **kwargs):
        files = [frame.f_code.co_filename for frame, _ in traceback.walk_stack(None)]
        relays = ("warnings.py", "rank_zero.py", __file__)
        origin = next(file for file in files if not file.endswith(relays))
        if origin.startswith(PACKAGE) and not REMARKS.search(str(message)):
            messages.append(str(message))

    level = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            warnings.showwarning = note
            yield messages
    finally:
        logging.disable(level)


def fit(setup, callbacks):
    with tempfile.TemporaryDirectory() as root:
        torch.manual_seed(0)
        trainer = Trainer(callbacks=callbacks, default_root_dir=root, **setup.trainer_arguments)
        trainer.fit(setup.module, setup.loader)


def failure_of(setup, callbacks):
    """Train, and return a verdict if that raises."""
    try:
        fit(setup, callbacks)
    except Exception as error:
        last = traceback.extract_tb(error.__traceback__)[-1]
        is_ours = last.filename.startswith(PACKAGE) and last.line.startswith("raise ")
        if is_ours and isinstance(error, ValueError | RuntimeError) and str(error):
            return Verdict(DECLINED, str(error))
        reason = f"crash: {type(error).__name__}: {error}"
        return Verdict(WRONG, reason, traceback.format_exc(limit=-6), is_crash=True)
    return None


def judge(program, name, callback=None):
    """Judge the callback of this name, or the given stand-in for it."""
    callback = callback or getattr(lightning_sgd, name)(**arguments_of(program, name))
    check = judge_monitor if name == "HardSampleMonitor" else judge_sampling
    with torch.random.fork_rng(devices=[]), our_warnings() as messages:
        return check(program, callback, messages)


def are_close(found, expected, magnitudes, tolerance):
    # The floor allows for cancellation inside a small loss, such as 1 - cos.
    limit = tolerance * (magnitudes + 0.1 * magnitudes.mean()) + 1e-6
    return bool(((found - expected).abs() <= limit).all())


def compare(found, expected):
    return "\n".join(
        f"{name}: {', '.join(f'{value:.5g}' for value in values.tolist())}"
        for name, values in (("found   ", found), ("expected", expected))
    )


def are_identical(first, second):
    pairs = zip(first, second, strict=True)
    return all(torch.equal(a.nan_to_num(), b.nan_to_num()) for a, b in pairs)


def run_plainly(program):
    """Train without the package, and return the setup, its steps and their oracle."""
    setup, recorder = program.build(), Recorder()
    dataset = setup.loader.dataset
    watched = Watched(dataset)
    fit(setup._replace(loader=program.load()["make_loader"](watched)), [recorder])
    for step, indices in zip(recorder.steps, watched.batches, strict=True):
        step.indices, step.sample_weights = indices, torch.ones(len(indices)).double()
    return setup, recorder.steps, Oracle(program, dataset, setup.loader.collate_fn)


def judge_monitor(program, monitor, messages):
    plain, steps, oracle = run_plainly(program)
    setup, recorder = program.build(), Recorder()
    if failure := failure_of(setup, [monitor, recorder]):
        return failure
    states = [each.module.state_dict().values() for each in (plain, setup)]
    if not are_identical(*states) or not all(
        are_identical([a.random_state, *a.gradient], [b.random_state, *b.gradient])
        for a, b in zip(steps, recorder.steps, strict=True)
    ):
        return Verdict(WRONG, "training differs from the plain run")
    with torch.no_grad():
        batches = [oracle.replay(step) for step in steps]
    verdict = compare_monitor(program, monitor, messages, steps, batches, ())
    if verdict.outcome == WRONG and len({len(step.indices) for step in steps}) == 1:
        for hidden in hiding_terms(program):
            if compare_monitor(program, monitor, messages, steps, batches, hidden).outcome != WRONG:
                return Verdict(UNDECIDABLE)
    return verdict


def hiding_terms(program):
    return subsets([k for k, x in enumerate(program.terms) if x.hides_size.startswith("True")])[1:]


def compare_monitor(program, monitor, messages, steps, batches, hidden):
    visits = [[] for _ in range(len(batches[0].oracle.dataset))]
    for step, batch in zip(steps, batches, strict=True):
        for row, index in enumerate(step.indices):
            values = batch.losses_if_constant(hidden)[:, row].tolist()
            terms = dict(zip(map(program.terms.index, batch.terms), values, strict=True))
            visits[index].append(terms if batch.has_loss[row] else None)
    scores = monitor.scores.double()
    if len(scores) != len(visits):
        reason = messages[0] if messages else "no score per sample, and no warning"
        return Verdict(WRONG if len(scores) else DECLINED, reason)
    if any(score.isfinite() and not each for score, each in zip(scores, visits, strict=True)):
        return Verdict(WRONG, "a sample that was not trained on has a score")
    # A sample without a target has no loss alone, so that any score will do.
    defined = [i for i, each in enumerate(visits) if each and None not in each]
    rows = [i for i in defined if not scores[i].isnan()]
    # After a warning, a score may lack visits, and the terms that a warning has named.
    counts = monitor._table.counts.tolist() if messages else list(map(len, visits))
    # Terms below 1% are mentioned without a warning.
    said = [*messages, *(finding.details for finding in monitor.findings)]
    lacks_terms = any("% of the loss" in each for each in said)
    readings = [
        nearest_means(scores[rows], [(visits[i], counts[i]) for i in rows], dropped, program)
        for dropped in subsets(range(len(program.terms) * lacks_terms))
    ]
    tolerance = TOLERANCE[program.precision]
    if rows and not any(are_close(scores[rows], *each, tolerance) for each in readings):
        reason = "scores are not the losses alone" + (", beside a warning" if messages else "")
        return Verdict(WRONG, reason, "\n".join([*messages, compare(scores[rows], readings[0][0])]))
    if messages or rows != defined:
        return Verdict(DECLINED, messages[0] if messages else "NaN scores, and no warning")
    return Verdict(DECLINED, "a negligible term is left out") if lacks_terms else Verdict(RIGHT)


def subsets(items):
    return [each for size in range(len(items) + 1) for each in combinations(items, size)]


def nearest_means(scores, samples, dropped, program):
    """Return the mean loss and magnitude of those of each sample's visits that come nearest to its score."""
    found = []
    for score, (visits, count) in zip(scores.tolist(), samples, strict=True):
        # A term that changes its form may be dropped from some visit on.
        is_late = any(program.terms[k].changes_form for k in dropped)
        options = []
        for start in range(len(visits) + 1 if is_late else 1):
            losses = [
                sum(x for k, x in each.items() if k not in dropped or number < start)
                for number, each in enumerate(visits)
            ]
            options += [sum(each) / count for each in combinations(losses, count)]
        magnitude = sum(abs(x) for each in visits for x in each.values()) / len(visits)
        found.append([min(options, key=lambda x: abs(x - score), default=math.nan), magnitude])
    return torch.tensor(found, dtype=torch.float64).view(-1, 2).T


def judge_sampling(program, sampling, messages):
    setup, recorder = program.build(), Recorder(sampling)
    loader = setup.loader
    if program.traits & NEEDS_SUBSET:
        subset = Subset(loader.dataset, list(loader.sampler))
        options = {"collate_fn": loader.collate_fn, "drop_last": loader.drop_last}
        loader = DataLoader(subset, loader.batch_size, **options)
    if failure := failure_of(setup._replace(loader=loader), [sampling, recorder]):
        return failure
    if messages:
        return Verdict(DECLINED, messages[0])
    oracle = Oracle(program, loader.dataset, loader.collate_fn)
    score = arguments_of(program, "PrioritySampling")["score"]
    outcome, tolerance, sizes = RIGHT, TOLERANCE[program.precision], set()
    for number, step in enumerate(recorder.steps):
        batch = oracle.replay(step)
        where = f"batch {number}, indices {step.indices}"
        if details := wrong_gradient(batch, step, program.precision):
            return Verdict(WRONG, "the gradient is not the weighted sum", f"{where}\n{details}")
        sizes |= {len(step.indices)} if batch.hiding else set()
        if details := wrong_scores(batch, step, score, tolerance):
            # A factor of the whole loss is corrected in the table after the first smaller batch.
            readings = hiding_terms(program) if len(sizes) == 1 else []
            if all(wrong_scores(batch, step, score, tolerance, each) for each in readings):
                return Verdict(WRONG, f"wrong scores for {score}", f"{where}\n{details}")
        outcome = UNDECIDABLE if details else RIGHT
    return Verdict(outcome)


def wrong_gradient(batch, step, precision):
    errors = []
    for expected in batch.gradients(step.sample_weights):
        norms = torch.stack([part.norm() for part in expected])
        pairs = zip(step.gradient, expected, strict=True)
        distances = torch.stack([(a - b).norm() for a, b in pairs])
        # Each parameter by itself, or a small term with its own head would go unnoticed.
        floor = 1 if precision == "bf16-mixed" else 0.01
        errors.append(float((distances / (norms + floor * norms.norm() + 1e-6)).max()))
        if errors[-1] <= TOLERANCE[precision]:
            return None
    return f"relative error {min(errors):.3g} with weights {step.sample_weights.tolist()}"


def wrong_scores(batch, step, score, tolerance, hidden=()):
    rows = batch.has_loss.clone()
    if batch.oracle.is_random:  # a sample that was drawn twice has two scores
        rows &= torch.tensor([step.indices.count(index) == 1 for index in step.indices])
    if not rows.any():
        return None
    found, is_norm, readings = step.scores[rows], score == "grad_norm_bound", []
    losses = batch.loss_scores(score == "loss_per_token", hidden)
    for reading in batch.output_gradient_norms() if is_norm else losses:
        expected = reading[rows]
        if is_norm and found.sum() > 0 and expected.sum() > 0:
            expected = expected * found.sum() / expected.sum()
        magnitudes = expected.abs() if is_norm else expected.abs().maximum(batch.magnitudes[rows])
        # A priority cannot be negative.
        if are_close(found.clamp(min=0), expected.clamp(min=0), magnitudes, tolerance):
            return None
        readings.append(expected)
    return compare(found, readings[0])
