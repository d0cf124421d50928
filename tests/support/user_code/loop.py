"""The rounds of all ranks in one plain loop, which is told what each action does and uses nothing of the package."""

from __future__ import annotations

import copy
from types import SimpleNamespace

import numpy as np
import torch

from support.user_code import NUM_EPOCHS, NUM_RANKS, Module, batches

RESOLUTION = {None: 0.0, "bf16": 2**-8, "int8": 1 / 127, "int4": 1 / 7}
"""Spacing of the levels, relative to the largest value."""

RELOADS = "roll_back", "load_other", "reset_head"


class StandIn:
    """What the module asks of a Trainer."""

    def __init__(self, module):
        self.module = module
        self.strategy = SimpleNamespace(
            broadcast=lambda _: np.array([0.7, 1.0]), setup_optimizers=lambda _: self.set_up()
        )
        self.set_up()

    def set_up(self):
        self.optimizers, self.schedulers = self.module.configure_optimizers()


class Loop:
    """Trains without compression.

    Attributes:
        errors: For each step, how far the rounding errors of a compressed run may have added up.
    """

    def __init__(self, program):
        self.program, self.settings = program, program.settings
        self.modules = [Module(program, rank) for rank in range(NUM_RANKS)]
        for module in self.modules:
            module.trainer = StandIn(module)
        self.params = [dict(module.named_parameters()) for module in self.modules]
        self.error, self.saved_error, self.errors = 0.0, 0.0, []
        self.num_steps = 0
        self.begin()

    def begin(self):
        self.origin, self.velocity, self.travelling = {}, {}, {}  # by name and fragment
        self.trained, self.reloaded, self.num_since = None, set(), 0
        self.num_optimizers = len(self.modules[0].trainer.optimizers)

    def weights(self, name):
        return [params[name].detach() for params in self.params]

    def average(self, names):
        for name in names:
            mean = sum(self.weights(name)) / NUM_RANKS
            for weight in self.weights(name):
                weight.copy_(mean)

    def parts(self, name, fragment):
        return [x.tensor_split(self.settings["fragments"])[fragment] for x in self.weights(name)]

    @torch.no_grad()
    def run(self):
        data = [batches(self.program, rank) for rank in range(NUM_RANKS)]
        for epoch in range(NUM_EPOCHS):
            if epoch == NUM_EPOCHS // 2 and self.program.second:
                self.interrupt()
            for index in range(0, len(data[0]), self.program.accumulate):
                self.hook("on_train_batch_start", None, index)
                self.step([each[index : index + self.program.accumulate] for each in data])
                if index + self.program.accumulate == len(data[0]):
                    self.step_schedulers()
                self.errors.append(self.error)
                self.hook("on_train_batch_end", None, None, index + self.program.accumulate - 1)
            self.validate()
            self.hook("on_train_epoch_end")
        self.average(self.params[0])
        self.errors.append(self.error)
        return [torch.stack([*module.trace, module.flat()]) for module in self.modules]

    def step_schedulers(self):
        for module in self.modules:
            for scheduler in module.trainer.schedulers if module.automatic_optimization else ():
                scheduler.step()

    def hook(self, name, *args, own=None):
        """Call a hook on all ranks, and return the parameters that it has loaded over the ranks' ``own``."""
        first, loaded = self.modules[0], set()
        pending, before = list(first.pending), first.flat()
        differed = not torch.equal(*(each["net.head.weight"] for each in own or self.params))
        for module in self.modules:
            getattr(module, name)(*args)
        for event in (each for each in pending if each not in first.pending):
            if event.action == "save":
                self.saved_error = self.error
            is_evident = event.action == "roll_back" or (
                event.how == "load_state_dict" and differed
            )
            is_evident &= not first.flat().equal(before)
            if event.action in RELOADS and (is_evident or self.program.marks):
                is_head = event.action == "reset_head"
                loaded = {name for name in self.params[0] if "head" in name or not is_head}
                self.error = self.saved_error if event.action == "roll_back" else self.error
        self.reloaded |= loaded
        return loaded

    def validate(self):
        own = copy.deepcopy(self.params)
        self.average(self.params[0])
        mean, loaded = copy.deepcopy(self.params[0]), set()
        for hook in "on_validation_start", "on_validation_epoch_end", "on_validation_end":
            loaded |= self.hook(hook, own=own)
        for params, before in zip(self.params, own, strict=True):
            for name in params.keys() - loaded:
                params[name].copy_(before[name] + (params[name] - mean[name]))

    def interrupt(self):
        if self.program.second == "fit":
            self.average(self.params[0])
            for module in self.modules:
                module.trainer.set_up()
            self.num_steps = 0
            self.begin()
            return
        for module in self.modules:
            trainer = module.trainer
            checkpoint = {
                "state_dict": module.state_dict(),
                "optimizer_states": [each.state_dict() for each in trainer.optimizers],
                "lr_schedulers": [each.state_dict() for each in trainer.schedulers],
            }
            module.edit(checkpoint)
            trainer.set_up()
            module.load_state_dict(checkpoint["state_dict"])
            states = checkpoint["optimizer_states"] + checkpoint["lr_schedulers"]
            for owner, state in zip(trainer.optimizers + trainer.schedulers, states, strict=True):
                owner.load_state_dict(state)
        if self.program.edited == "state_dict":
            self.reloaded.add("net.head.bias")

    def step(self, windows):
        if len(self.modules[0].trainer.optimizers) != self.num_optimizers:
            self.average(self.params[0])
            self.begin()
        for module, window in zip(self.modules, windows, strict=True):
            module.zero_grad()
            with torch.enable_grad():
                (sum(map(module.loss, window)) / len(window)).backward()
            module.restore()
        self.error *= self.modules[0].spike  # which a rollback follows
        self.follow()
        for module in self.modules:
            for optimizer in module.trainer.optimizers:
                params = [param for group in optimizer.param_groups for param in group["params"]]
                if self.program.clip:
                    torch.nn.utils.clip_grad_norm_(params, self.program.clip)
                torch.optim.SGD.step(optimizer)
        self.num_steps, self.num_since = self.num_steps + 1, self.num_since + 1
        period, count = self.settings["period"], self.settings["fragments"]
        is_counted_anew = count == 1 and "Overlap" not in self.program.name
        for fragment in range(count):
            offset = period * (fragment + 1) // count
            if (
                self.num_since == period
                if is_counted_anew
                else (self.num_steps - offset) % period == 0
            ):
                self.num_since = 0
                self.synchronize(fragment)

    def follow(self):
        """Average what has been frozen, and begin anew for what has been unfrozen, added or reloaded."""
        groups = [g for each in self.modules[0].trainer.optimizers for g in each.param_groups]
        held = {param for group in groups for param in group["params"]}
        trained = {name for name, x in self.params[0].items() if x.requires_grad and x in held}
        self.average((self.trained or set()) - trained)
        kept = (self.trained or set()) & trained - self.reloaded
        for state in self.origin, self.velocity, self.travelling:
            for key in [key for key in state if key[0] not in kept]:
                del state[key]
        for name in trained - kept:
            for fragment in range(self.settings["fragments"]):
                self.origin[name, fragment] = sum(self.parts(name, fragment)) / NUM_RANKS
                self.velocity[name, fragment] = 0.0
        self.trained, self.reloaded = trained, set()

    def synchronize(self, fragment):
        name = self.program.name
        if name == "Overlap, delayed average":
            for key, begun in self.travelling.items():
                self.origin[key] = sum(begun) / NUM_RANKS
                for part, then in zip(self.parts(*key), begun, strict=True):
                    part.add_(self.origin[key] - then)
            self.travelling = {}
        keys = [key for key in self.origin if key[1] == fragment]
        moved = max(float((x - self.origin[k]).abs().max()) for k in keys for x in self.parts(*k))
        self.error += RESOLUTION[self.settings["compression"]] * moved
        rule = {"Overlap, anchor": self.pull_back, "Overlap, delayed average": self.send}
        for key in keys:
            rule.get(name, self.outer_step)(key, self.parts(*key))

    def outer_step(self, key, parts):
        gradient = self.origin[key] - sum(parts) / NUM_RANKS
        if self.program.name == "DiLoCo":
            self.velocity[key] = 0.9 * self.velocity[key] + gradient
            gradient = 0.7 * (gradient + 0.9 * self.velocity[key])
        self.origin[key] = self.origin[key] - gradient
        for part in parts:
            part.copy_(self.origin[key])

    def send(self, key, parts):
        self.travelling[key] = [part.clone() for part in parts]

    def pull_back(self, key, parts):
        if key in self.travelling:
            mean = sum(self.travelling[key]) / NUM_RANKS
            self.velocity[key] = 0.7 * self.velocity[key] + mean - self.origin[key]
            self.origin[key] = self.origin[key] + self.velocity[key]
        for part in parts:
            part.lerp_(self.origin[key], 0.6)
        self.send(key, parts)
