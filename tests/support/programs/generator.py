"""Write the source of a small training program from a seed."""

from __future__ import annotations

import linecache
import random
from dataclasses import dataclass
from textwrap import indent
from typing import Any, NamedTuple

import torch

from support.programs import divisors, losses, unowned
from support.programs.draft import Draft, Term
from support.programs.models import FAMILIES

COUPLED_FRACTION = 0.12
UNOWNED_FRACTION = 0.12

SCRIPT = '''\
"""Generated program {seed}: {traits}."""

import lightning.pytorch as L
import torch
import torch.nn.functional as F
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence, pad_packed_sequence, pad_sequence
from torch.utils import data
from torch.utils.checkpoint import checkpoint

{constants}
TRAINER = {trainer}


def noisy(labels):
    return torch.where(torch.rand(labels.shape) < 0.15, torch.randint(CLASSES, labels.shape), labels)


def make_dataset(num_samples=NUM_SAMPLES):
    torch.manual_seed({seed})
{shared}
    for index in range(num_samples):
        kind = torch.randint(CLASSES, ())
{sample}
    return {dataset}


{collate}def make_loader(dataset, batch_size=BATCH_SIZE):
    generator = torch.Generator().manual_seed({seed})
{loader}


{classes}class Model(L.LightningModule):
    def __init__(self, learning_rate=0.01):
        super().__init__()
        torch.manual_seed({seed} + 1)
        self.learning_rate = learning_rate
{init}

    def training_step(self, batch, batch_idx):
{step}
        return {result}

    def configure_optimizers(self):
        trainable = [p for p in self.parameters() if p.requires_grad]
        return torch.optim.{optimizer}(trainable, lr=self.learning_rate)
'''

QUIET = {
    "accelerator": "cpu",
    "devices": 1,
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}


class Setup(NamedTuple):
    module: Any
    loader: Any
    trainer_arguments: dict


@dataclass(frozen=True)
class Program:
    seed: int
    source: str  # defines Model, make_dataset, make_loader and TRAINER
    traits: frozenset[str]
    terms: tuple[Term, ...]
    is_separable: bool  # the loss is a sum over samples, up to normalizers and penalties
    precision: str

    def load(self, source=None):
        """Execute the source, and return its globals."""
        source = source or self.source
        name = f"<program {self.seed}>"
        # Tracebacks and `inspect` then show the lines.
        linecache.cache[name] = (len(source), None, source.splitlines(keepends=True), name)
        namespace = {"__name__": "generated_program"}
        exec(compile(source, name, "exec", dont_inherit=True), namespace)
        return namespace

    def build(self, learning_rate=0.01, num_samples=None, max_steps=None, batch_size=None):
        """Make a fresh module, loader and Trainer arguments; by default, for two short epochs."""
        script = self.load()
        with torch.random.fork_rng(devices=[]):
            dataset = script["make_dataset"](num_samples or script["NUM_SAMPLES"])
            module = script["Model"](learning_rate)
        loader = script["make_loader"](dataset, batch_size or script["BATCH_SIZE"])
        length = {} if max_steps is None else {"max_epochs": -1, "max_steps": max_steps}
        return Setup(module, loader, QUIET | script["TRAINER"] | length)


def generate(seed, has_divisors=False, family=None):
    """With ``has_divisors``, some terms are rewritten as ``divisors.py`` says, and some programs are of ``unowned.py``.

    ``family`` names one of the latter, whatever the seed.
    """
    d = Draft(seed, has_divisors)
    d.is_coupled = d.chance(COUPLED_FRACTION)
    precision = d.pick("precision", none=84, bf16=10, double=6)
    d.precision = {"none": "32-true", "bf16": "bf16-mixed", "double": "64-true"}[precision]
    choose_sizes(d)
    # With random numbers of their own, so that the other seeds keep their programs.
    chooser = random.Random(f"kind {seed}")
    if family is None and has_divisors and chooser.random() < UNOWNED_FRACTION:
        (family,) = chooser.choices(list(unowned.FAMILIES), [3, 1])
    if family is None:
        FAMILIES[d.pick("data", vectors=30, images=22, sequences=38, graphs=10)](d)
    else:
        d.traits.add(f"data={family}")
        unowned.FAMILIES[family](d)
    if d.chance(0.1, "logged_loss"):
        losses.log_only(d)
    losses.weigh_terms(d)
    divisors.reweigh(d)
    divisors.round_padding(d)
    add_terms(d)
    if d.needs_two_sizes:
        d.constants["NUM_SAMPLES"] += 2 * (
            d.constants["NUM_SAMPLES"] % d.constants["BATCH_SIZE"] == 0
        )
    parts = data_parts(d)
    trainer = {"max_epochs": 2, "precision": d.precision}
    if d.chance(0.15, "accumulation"):
        trainer["accumulate_grad_batches"] = 2
    if d.chance(0.1, "clipping"):
        trainer["gradient_clip_val"] = 1.0
    # Plain SGD would diverge on a large loss.
    is_large = any(term.count is None or "10" in term.value for term in d.terms)
    is_large |= any(
        "sum" in trait or "per_sample" in trait or "divisor" in trait for trait in d.traits
    )
    parts |= {
        "loader": block(loader_lines(d, bool(parts["collate"])), 1),
        "optimizer": d.pick("optimizer", Adam=4, AdamW=3, SGD=0 if is_large else 4),
        "result": '{"loss": loss}' if d.chance(0.1, "returns_dict") else "loss",
        "classes": "".join(f"{source}\n\n" for source in d.classes),
        "init": block(d.init, 2),
        "step": block(d.step, 2),
    }
    text = "".join(parts.values()) + "BATCH_SIZE NUM_SAMPLES CLASSES"
    constants = "\n".join(f"{key} = {value}" for key, value in d.constants.items() if key in text)
    traits = ", ".join(sorted(d.traits))
    source = SCRIPT.format(seed=seed, traits=traits, constants=constants, trainer=trainer, **parts)
    is_separable = not (d.is_coupled or d.counts_padding)
    return Program(seed, source, frozenset(d.traits), tuple(d.terms), is_separable, d.precision)


def block(lines, depth):
    return indent("\n".join(lines), "    " * depth)


def choose_sizes(d):
    size = d.one_of(4, 5, 6, 8)
    options = {
        "CLASSES": (3, 4, 5, 7),
        "FEATURES": (5, 7, 9),
        "WIDTH": (6, 10, 12),
        "LENGTH": (5, 7, 9),
        "SIDE": (3, 4, 5),
        "MEMBERS": (2, 3),
    }
    coincide = d.chance(0.25, "sizes_equal_batch_size")
    # Batch normalization rejects a last batch of one.
    rest = d.random.randrange(2, size) if d.chance(0.5, "partial_batch") else 0
    d.constants = {"BATCH_SIZE": size, "NUM_SAMPLES": 3 * size + rest}
    for name, values in options.items():
        other = d.one_of(*(value for value in values if value != size))
        d.constants[name] = size if coincide and d.chance(0.6) else other


def add_terms(d):
    always = [term.value for term in d.terms if term.condition == "True"]
    in_place = len(d.terms) > 1 and d.chance(0.25, "summed_in_place")
    if in_place:
        d.write("loss = 0.0", *(f"loss += {value}" for value in always))
    else:
        d.write(f"loss = {' + '.join(always)}")
    for term in d.terms:
        if term.condition != "True":
            d.write(f"if {term.condition}:", f"    loss = loss + {term.value}")
    if d.chance(0.6):
        d.write(f'self.log("train_loss", loss, batch_size={d.size})')


def data_parts(d):
    """Write the data set and ``collate``, and unpack the batch in the step."""
    own, names = list(d.fields), [*d.fields, *d.derived]
    needs_collate = any(d.fields.values()) or bool(d.derived)
    kind = d.pick("batch", tuple=4, dict=3, tensor_dataset=0 if needs_collate else 3)

    def pack(values):
        if kind == "dict":
            return "{" + ", ".join(f'"{name}": {value}' for name, value in values.items()) + "}"
        return f"({', '.join(values.values())}{',' * (len(values) == 1)})"

    targets = ", ".join(names) + "," * (len(names) == 1)
    values = ", ".join(f'batch["{name}"]' for name in names) + "," * (len(names) == 1)
    d.step.insert(0, f"{targets} = {values if kind == 'dict' else 'batch'}")
    collate = ""
    if needs_collate or (kind != "tensor_dataset" and d.chance(0.1, "custom_collate")):
        lines = []
        if d.sort_key:
            key = f'"{d.sort_key}"' if kind == "dict" else own.index(d.sort_key)
            lines.append(f"samples = sorted(samples, key=lambda s: len(s[{key}]), reverse=True)")
        for i, name in enumerate(own):
            key = f'"{name}"' if kind == "dict" else i
            lines.append(f"{name} = [sample[{key}] for sample in samples]")
        fields = {name: (how or "torch.stack({})").format(name) for name, how in d.fields.items()}
        lines.append(f"return {pack(fields | d.derived)}")
        collate = f"def collate(samples):\n{block(lines, 1)}\n\n\n"
    tensors = "data.TensorDataset(*map(torch.stack, zip(*samples)))"
    return {
        "shared": block([*d.shared, "samples = []"], 1),
        "sample": block([*d.sample, f"samples.append({pack({name: name for name in own})})"], 2),
        "dataset": tensors if kind == "tensor_dataset" else "samples",
        "collate": collate,
    }


def loader_lines(d, has_collate):
    kind = d.pick("sampler", shuffle=70, sequential=10, weighted=8, subset=5, batch_sampler=7)
    lines = {
        "weighted": [
            "weights = 1.0 + torch.arange(len(dataset)) % 3",
            "sampler = data.WeightedRandomSampler(weights, len(dataset), generator=generator)",
        ],
        "subset": [
            "sampler = data.SubsetRandomSampler(range(batch_size, len(dataset)), generator)"
        ],
        "batch_sampler": [
            "order = data.RandomSampler(dataset, generator=generator)",
            "batches = data.BatchSampler(order, batch_size, drop_last=False)",
        ],
    }.get(kind, [])
    options = {
        "shuffle": "batch_size, shuffle=True, generator=generator",
        "sequential": "batch_size",
        "batch_sampler": "batch_sampler=batches",
    }.get(kind, "batch_size, sampler=sampler")
    if kind != "batch_sampler" and not d.needs_two_sizes and d.chance(0.15, "drop_last"):
        options += ", drop_last=True"
    if has_collate:
        options += ", collate_fn=collate"
    return [*lines, f"return data.DataLoader(dataset, {options})"]
