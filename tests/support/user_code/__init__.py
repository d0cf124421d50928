"""Seeded modules that do what users do between steps. They use torch and Lightning only."""

from __future__ import annotations

import copy
import random
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from lightning.pytorch import LightningModule
from torch import nn
from torch.utils.data import DataLoader

NUM_RANKS, NUM_EPOCHS, STEPS_PER_EPOCH = 2, 4, 5
TRAINING_HOOKS = "on_train_batch_start", "on_train_batch_end", "on_train_epoch_end"
VALIDATION_HOOKS = "on_validation_start", "on_validation_epoch_end", "on_validation_end"

TRANSIENT = "noise", "binarize"
HABITS = *TRANSIENT, "extragradient", "sync_target", "lookahead", "max_norm", "reset_code"
"""What moves weights throughout a run, and is no load."""

LIKE_DDP = {
    "Local SGD, period 1": ("LocalSGDStrategy", {"period": 1}),
    "Gossip-PGA": ("GossipPGAStrategy", {"period": 3}),  # two ranks mix to their mean
    "Elastic Local SGD": ("ElasticLocalSGDStrategy", {"period": 1, "num_replicas": 1}),
    "ShardedStepStrategy": ("ShardedStepStrategy", {}),
    "Byzantine, mean": ("ByzantineStrategy", {"aggregator": "mean"}),
}
ANCHOR = {"scale_velocity_with_lr": False, "lr_compensation": False}
LIKE_LOOP = {
    "Local SGD": ("LocalSGDStrategy", {}),
    "DiLoCo": ("LocalSGDStrategy", {"outer_optimizer": "nesterov"}),
    "Overlap, anchor": ("OverlapLocalSGDStrategy", ANCHOR),
    "Overlap, delayed average": ("OverlapLocalSGDStrategy", {"outer_optimizer": "delayed_average"}),
}


class Event(NamedTuple):
    """An action in a hook, once so many steps have been taken."""

    step: int
    hook: str
    action: str
    how: str = ""


@dataclass
class Program:
    """A module, its Trainer and its strategy.

    Attributes:
        optimizers: ``automatic``, or in manual optimization ``one``, ``two``, or two that hold a ``shared`` layer.
        unused: Which expert a batch uses: ``none`` is left out, or one ``by step`` or ``by rank``.
        clamp: A hook that clamps all weights in every step.
        second: After half of the epochs: a further ``fit``, or a resume with an edit in the ``file`` or a ``hook``.
        edited: The entry of the checkpoint that is edited.
        has_extras: Whether the network has an embedding, batch norm and a target layer.
        habit: One of ``HABITS``, and how it writes the weights.
        marks: Whether the module tells the strategy of its loads.
    """

    seed: int
    name: str
    strategy: str
    settings: dict
    optimizers: str
    momentum: float
    accumulate: int
    clip: float | None
    has_scheduler: bool
    is_tied: bool
    unused: str
    clamp: str
    second: str
    edited: str
    shares_updates: bool
    events: list[Event] = field(default_factory=list)
    has_extras: bool = False
    habit: tuple[str, str] = "", ""
    marks: bool = False


def generate(seed):
    rng = random.Random(seed)
    name = rng.choice([*LIKE_DDP, *LIKE_LOOP, *LIKE_LOOP])
    strategy, settings = (LIKE_DDP | LIKE_LOOP)[name]
    if name in LIKE_LOOP:
        settings = settings | {
            "period": rng.choice([2, 3, 4]),
            "fragments": rng.choice([1, 1, 2]),
            "compression": rng.choice([None, None, None, "bf16", "int8", "int4"]),
        }
    several = [] if "Elastic" in name else ["two", "shared"]
    optimizers = rng.choice(["automatic"] * 4 + ["one", *several])
    is_automatic, unused = optimizers == "automatic", rng.choice(["none", "by step", "by rank"])
    # Averaged weights equal DDP's only if the step is linear in the gradients of all ranks.
    must_be_linear = name in ("Local SGD, period 1", "Gossip-PGA")
    program = Program(
        seed=seed,
        name=name,
        strategy=strategy,
        settings=settings,
        optimizers=optimizers,
        momentum=0.0 if must_be_linear and unused == "by rank" else rng.choice([0.0, 0.5]),
        accumulate=rng.choice([1, 1, 2]) if is_automatic else 1,
        clip=rng.choice([None, None, 0.5]) if is_automatic and not must_be_linear else None,
        has_scheduler=rng.random() < 0.4,
        is_tied=rng.random() < 0.3,
        unused=unused,
        clamp=rng.choice(["", "", "", "", "on_train_batch_start", "on_train_batch_end"]),
        second=rng.choice(["", "", "fit", "file", "hook"]),
        edited=rng.choice(["", "state_dict", "optimizer_states", "lr_schedulers"]),
        shares_updates=is_automatic and unused == "none" and rng.random() < 0.1,
    )
    if "Elastic" in name and program.clamp:  # it validates the last round, without later edits
        program.clamp = "on_train_batch_start"
    program.events = sorted(_events(rng, program))
    _add_habit(random.Random(f"habit {seed}"), program)
    return program


def _add_habit(rng, program):
    program.marks = rng.random() < 0.25 or _hides_its_rollback(program)
    program.has_extras = rng.random() < 0.5
    if not program.has_extras or rng.random() < 0.25:
        return
    habit = rng.choice(HABITS)
    if habit == "binarize" and program.settings.get("compression"):
        habit = "noise"  # a rounding error may flip a sign
    program.habit = habit, rng.choice(["load_state_dict", "copy_", "data.copy_"])
    # Restoring weights by a load would give away those that were written by hand.
    program.marks |= program.habit[1] == "load_state_dict"
    if habit not in TRANSIENT:
        loads = "save", "spike", "roll_back", "load_other", "reset_head"
        loads += ("regroup",) * (habit == "extragradient")  # it would roll back the average
        program.events = [event for event in program.events if event.action not in loads]


def _hides_its_rollback(program):
    """Tell whether a clamp may lead a rollback to weights that no step or validation has seen."""
    saved, loaded = (
        {e.hook for e in program.events if e.action == x} for x in ("save", "roll_back")
    )
    is_unclamped = program.clamp not in saved and bool(loaded & {program.clamp, *VALIDATION_HOOKS})
    return program.clamp == TRAINING_HOOKS[0] and (is_unclamped or bool(saved - {*TRAINING_HOOKS}))


def _events(rng, program):
    """Yield at most one event that reads or writes the weights between two steps."""
    half, last = NUM_EPOCHS * STEPS_PER_EPOCH // 2, NUM_EPOCHS * STEPS_PER_EPOCH
    free = [step for step in range(1, last) if not (program.second and step == half)]

    def at(step, action, *ways):
        hooks = [*TRAINING_HOOKS[:2]]
        if step % STEPS_PER_EPOCH == 0:
            hooks += [TRAINING_HOOKS[2], *VALIDATION_HOOKS]
        return Event(step, rng.choice(hooks), action, rng.choice(ways or [""]))

    def steps(count):
        chosen = []
        for _ in range(count):
            weights = [1 if step % STEPS_PER_EPOCH else 5 for step in free]
            chosen += rng.choices(free, weights)
            free.remove(chosen[-1])
        return sorted(chosen)

    ways = "load_state_dict", "copy_", "data.copy_", "vector_to_parameters"
    if rng.random() < 0.6:
        saved, *loaded = steps(rng.choice([2, 2, 3]))
        yield at(saved, "save")
        if loaded[0] - saved > 1 and rng.random() < 0.6:
            yield Event(loaded[0] - 1, "training_step", "spike")
        yield from (at(step, "roll_back", *ways) for step in loaded)
    edits = {"load_other": ways, "reset_head": ways[:3], "clamp": (), "shrink": ()}
    yield from (at(*steps(1), *[x, *edits[x]]) for x in edits if rng.random() < 0.2)
    if rng.random() < 0.35:
        # DDP does not reduce the gradients of a layer that is frozen when `fit` starts.
        begin, end = sorted(rng.sample(rng.choice([range(1, half), range(half + 1, last)]), 2))
        yield at(begin, "freeze")
        yield from [at(end, "unfreeze")] * (rng.random() < 0.7)
    others = {"add_group": (), "broadcast": (), "replace": ("list", "setup_optimizers")}
    can_regroup = program.optimizers != "automatic" and "Elastic" not in program.name
    others |= {"regroup": ()} if can_regroup else {}
    for action, how in others.items():
        if rng.random() < 0.3:
            yield at(rng.randrange(1, last), action, *how)


def network(seed, program):
    with torch.random.fork_rng():
        torch.manual_seed(seed)
        widths = {"first": (4, 6), "middle": (6, 6), "again": (6, 6), "late": (6, 6)}
        widths |= {"expert0": (6, 6), "expert1": (6, 6), "head": (6, 2)}
        net = nn.ModuleDict({name: nn.Linear(*each) for name, each in widths.items()})
        if program.has_extras:
            net.update({"codes": nn.Embedding(99, 6), "norm": nn.BatchNorm1d(6, eps=0.1)})
            net.update({"target": nn.Linear(6, 6)})
    if program.is_tied:
        net.again.weight = net.middle.weight
    return net.double()


def batches(program, rank):
    generator = torch.Generator().manual_seed(program.seed)
    shape = NUM_RANKS, STEPS_PER_EPOCH * program.accumulate, 8, 4
    inputs = torch.randn(shape, generator=generator, dtype=torch.float64)[rank]
    return [(x, (x[:, :2] * x[:, 2:] + x[:, :2]).tanh()) for x in inputs]


class TakingTurns(torch.optim.SGD):
    """Each rank updates some parameters and sends them to the others, as distributed Muon does."""

    def step(self, closure=None):
        loss = super().step(closure)
        params = [param for group in self.param_groups for param in group["params"]]
        for index, param in enumerate(params):
            dist.broadcast(param.data, index % NUM_RANKS)
        return loss


class Module(LightningModule):
    """Follows a program. Of its trainer it needs only the optimizers, so that a plain loop can stand in."""

    def __init__(self, program, rank):
        super().__init__()
        self.program, self.rank, self.net = program, rank, network(program.seed, program)
        self.automatic_optimization = program.optimizers == "automatic"
        self.layout, self.lr, self.has_late = program.optimizers, 0.1, False
        self.num_steps, self.weight, self.saved, self.trace = 0, 1.0, None, []
        self.slow, self.clean = None, None
        self.pending, self.accumulate = list(program.events), program.accumulate
        if program.habit[0]:  # the mere presence of this hook matters
            self.on_before_optimizer_step = self.restore

    def loaders(self):
        return [DataLoader(x, batch_size=None) for x in (batches(self.program, self.rank), [0])]

    def flat(self):
        return torch.cat([param.detach().flatten() for param in self.parameters()])

    @property
    def spike(self):
        return 300 if Event(self.num_steps, "training_step", "spike") in self.program.events else 1

    def loss(self, batch):
        net, (x, y) = self.net, batch
        if self.program.habit[0] in TRANSIENT and self.clean is None:
            self.perturb()
        hidden = net.again(net.middle(net.first(x).tanh()).tanh()) + net.late(x.repeat(1, 2)[:, :6])
        if self.program.has_extras:
            codes = net.codes((4 * x[:, 0]).abs().long())
            hidden = net.norm(hidden + codes) + net.target(hidden).detach()
        used = {"none": [0, 1], "by step": [self.num_steps % 2], "by rank": [self.rank]}
        hidden = sum(net[f"expert{index}"](hidden.tanh()) for index in used[self.program.unused])
        return (net.head(hidden.tanh()) - y).square().mean() * self.weight * self.spike

    def make_optimizers(self):
        lower, upper = ["first", "middle", "again"], ["expert0", "expert1", "head"]
        upper += ["codes", "norm", "target"] * self.program.has_extras
        layers = {"two": [lower, upper], "shared": [lower, ["middle", *upper]]}
        kind = TakingTurns if self.program.shares_updates else torch.optim.SGD
        optimizers = [
            kind(
                nn.ModuleList(map(self.net.__getitem__, names)).parameters(),
                self.lr,
                self.program.momentum,
            )
            for names in layers.get(self.layout, [lower + upper])
        ]
        if self.has_late:
            optimizers[0].add_param_group({"params": self.net.late.parameters(), "lr": 0.05})
        return optimizers

    def configure_optimizers(self):
        optimizers = self.make_optimizers()
        if not self.program.has_scheduler:
            return optimizers, []
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.8)
        return optimizers, [scheduler]

    def training_step(self, batch, batch_idx):
        if self.automatic_optimization:
            return self.loss(batch)
        self.zero_grad()
        self.manual_backward(self.loss(batch))
        return self.step_optimizers()

    def step_optimizers(self):
        optimizers = self.optimizers()
        for optimizer in optimizers if isinstance(optimizers, list) else [optimizers]:
            optimizer.step()

    def validation_step(self, batch):
        pass

    # Hooks.

    def run_events(self, hook):
        if hook == self.program.clamp:
            self.clamp(bound=0.4)
        for event in [each for each in self.pending if each[:2] == (self.num_steps, hook)]:
            self.pending.remove(event)
            getattr(self, event.action)(*[event.how] * bool(event.how))

    def on_train_batch_start(self, batch, batch_idx):
        if batch_idx % self.program.accumulate == 0:
            self.run_events("on_train_batch_start")
            if self.program.habit[0] not in ("", *TRANSIENT):
                getattr(self, self.program.habit[0])()

    def restore(self, *_):
        """Put back the weights that the optimizer is to step from."""
        if self.clean is not None:
            self.write(self.clean)
        self.clean = None

    def on_train_batch_end(self, outputs, batch, batch_idx):
        if (batch_idx + 1) % self.program.accumulate == 0:
            self.num_steps += 1
            self.trace.append(self.flat())
            self.run_events("on_train_batch_end")

    def on_train_epoch_end(self):
        self.run_events("on_train_epoch_end")

    def on_validation_start(self):
        self.run_events("on_validation_start")

    def on_validation_epoch_end(self):
        self.run_events("on_validation_epoch_end")

    def on_validation_end(self):
        self.run_events("on_validation_end")

    def on_load_checkpoint(self, checkpoint):
        if self.program.second == "hook":
            self.edit(checkpoint)

    def edit(self, checkpoint):
        if self.program.edited == "state_dict":
            checkpoint["state_dict"]["net.head.bias"] = torch.full((2,), 0.3, dtype=torch.float64)
        elif self.program.edited == "optimizer_states":
            checkpoint["optimizer_states"][0]["param_groups"][0]["lr"] = 0.03
            checkpoint["optimizer_states"][-1]["state"] = {}
        elif self.program.edited == "lr_schedulers":
            for state in checkpoint["lr_schedulers"]:
                state["gamma"] = 0.5

    # Habits.

    def snapshot(self):
        return {name: x.detach().clone() for name, x in self.net.named_parameters()}

    @torch.no_grad()
    def write(self, values):
        params, how = dict(self.net.named_parameters()), self.program.habit[1]
        values = {name: x for name, x in values.items() if params[name].requires_grad}
        if how == "load_state_dict":
            self.net.load_state_dict(values, strict=False)
        for name, value in values.items() if how != "load_state_dict" else ():
            (params[name].data if how == "data.copy_" else params[name]).copy_(value)

    def perturb(self):
        self.clean = self.snapshot()
        generator = torch.Generator().manual_seed(NUM_RANKS * self.num_steps + self.rank)
        for x in (x.data for x in self.parameters() if x.requires_grad):
            noisy = x + 0.05 * torch.randn(x.shape, generator=generator)
            x.copy_(noisy if self.program.habit[0] == "noise" else 0.3 * (x + 1e-3).sign())

    def extragradient(self):
        self.slow, self.clean = self.snapshot(), self.slow if self.num_steps % 2 else None

    def sync_target(self):
        if self.num_steps % 3 == 0:
            self.write(dict(self.net.middle.named_parameters("target")))

    def lookahead(self):
        if self.num_steps % 6 == 0:
            now = self.snapshot()
            self.slow = {k: x.lerp(now[k], 0.5) for k, x in (self.slow or now).items()}
            self.write(self.slow)

    def max_norm(self):
        if self.num_steps % 7 == 6:
            self.write({k: x.renorm(2, 0, 0.5) for k, x in self.snapshot().items() if x.dim() > 1})

    def reset_code(self):
        if self.num_steps % 7 == 6:
            codes = self.snapshot()["codes.weight"]
            codes[45:55] = network(self.num_steps, self.program).codes.weight.data[45:55]
            self.write({"codes.weight": codes})

    # Actions.

    def save(self):
        self.saved = (copy.deepcopy(self.net),)  # not a submodule

    def roll_back(self, how):
        self.load(self.net, *self.saved, how)
        for optimizer in self.trainer.optimizers:
            optimizer.state.clear()

    def load_other(self, how):
        self.load(self.net, network(self.program.seed + 1, self.program), how)

    def reset_head(self, how):
        self.load(self.net.head, network(self.program.seed + 2, self.program).head, how)

    @torch.no_grad()
    def load(self, target, source, how):
        if how == "load_state_dict":
            target.load_state_dict(source.state_dict())
        elif how == "vector_to_parameters":
            vector = nn.utils.parameters_to_vector(source.parameters())
            nn.utils.vector_to_parameters(vector, target.parameters())
        else:
            for param, value in zip(target.parameters(), source.parameters(), strict=True):
                (param.data if how == "data.copy_" else param).copy_(value)
        if self.program.marks and hasattr(self.trainer.strategy, "mark_loaded"):
            self.trainer.strategy.mark_loaded(target.parameters())

    def clamp(self, bound=0.15):
        for param in self.parameters():
            param.data.clamp_(-bound, bound)

    @torch.no_grad()
    def shrink(self):
        for param in self.parameters():
            param.mul_(0.8)

    def freeze(self):
        self.net.first.requires_grad_(False)

    def unfreeze(self):
        self.net.first.requires_grad_(True)

    def add_group(self):
        self.has_late = True
        self.net.late.zero_grad()
        group = {"params": self.net.late.parameters(), "lr": 0.05}
        self.trainer.optimizers[0].add_param_group(group)

    def broadcast(self):
        weights = np.array([0.7, 1.0]) if self.rank == 0 else None
        self.weight = float(self.trainer.strategy.broadcast(weights)[0])

    def replace(self, how):
        self.lr = 0.06
        if how == "setup_optimizers":
            self.trainer.strategy.setup_optimizers(self.trainer)
        else:
            self.trainer.optimizers = self.make_optimizers()

    def regroup(self):
        self.layout = "two" if self.layout == "one" else "one"
        self.trainer.strategy.setup_optimizers(self.trainer)
