"""Decide from the variation between samples whether a model gives the same output for every input."""

from __future__ import annotations

from typing import Any, NamedTuple

from lightning_sgd.callbacks.rank_monitor.structure import Structure
from lightning_sgd.callbacks.rank_monitor.summaries import MARGIN, ROUNDING
from lightning_sgd.callbacks.rank_monitor.variation import Observation
from lightning_sgd.callbacks.rank_monitor.verdict import (
    PATIENCE,
    Check,
    Mode,
    Outcome,
    Streak,
    Verdict,
)

GROWTH = 10
"""The factor by which a variation has grown since the first batch if a layer is leaving its initialization."""


class _Collapse(NamedTuple):
    """What has collapsed in one batch.

    Attributes:
        ends: For each head, the first of its input and outputs that is constant.
        names: These and the constant inputs that lead up to them, in the order of the forward pass.
        is_total: Whether all last layers are constant.
        is_inner: Whether it is confined to networks that feed another one.
    """

    ends: list[str]
    names: list[str]
    is_total: bool = False
    is_inner: bool = False


class CollapseJudge:
    """Turn the observations of one rank into a :class:`Verdict`.

    Attributes:
        structure: That of the latest training step.
        known_outputs: The layer that each output of the model follows, in any training step so far.
        collapsed_layers: The layers and outputs of each streak, in the order of the forward pass.
    """

    def __init__(self) -> None:
        self.verdict = Verdict()
        self.structure = Structure()
        self.known_outputs: dict[str, str] = {}
        self.collapsed_layers: dict[Mode, list[str]] = {}
        self._firsts: dict[Mode, dict[str, float]] = {mode: {} for mode in Mode}
        self._peaks: dict[Mode, dict[str, float]] = {mode: {} for mode in Mode}
        self._always_shared: dict[str, bool] = {}  # by tensor of the training batches

    def note_baseline(self, mode: Mode, variations: dict[str, float]) -> None:
        """Keep the first and the largest variation of each input and output."""
        peaks = self._peaks[mode]
        for name, variation in variations.items():
            self._firsts[mode].setdefault(name, variation)
            peaks[name] = max(peaks.get(name, 0.0), variation)

    def add(
        self, mode: Mode, step: int, observation: Observation, *, settled_at: float | None = None
    ) -> Outcome:
        """Judge a batch. If it was normalized with running statistics, they may be far off before ``settled_at``."""
        self._learn(mode, observation)
        check, collapse = self._check(mode, step, observation)
        if check.outcome is Outcome.COLLAPSED and step < (settled_at or 0):
            check.outcome = Outcome.EARLY_STATISTICS
        if self._is_informative(mode, check):
            self.verdict.checks[mode] = check
            if check.outcome is Outcome.COLLAPSED:
                self._extend_streak(mode, step, observation, collapse)
                self.verdict.streaks[mode].uses_running_statistics = settled_at is not None
            else:
                self._end_streak(mode)
        if check.outcome is not Outcome.EQUAL_INPUTS:
            self._note_ranks(mode, observation)
        if check.outcome is Outcome.VARYING:
            # Without noise and running statistics, both modes compute the same function.
            for other, streak in list(self.verdict.streaks.items()):
                if not streak.uses_running_statistics:
                    self._end_streak(other)
        self._confirm()
        return check.outcome

    def has_mixed_samples(self, observation: Observation) -> bool:
        """Return whether the samples share nothing, such as a class, but what those of all training batches do."""
        shared = (place for place, value in observation.shared.items() if value is not None)
        return all(self._always_shared.get(place, False) for place in shared)

    def state_dict(self) -> dict[str, Any]:
        """Return the verdict, and what later batches are compared with."""
        return {
            "verdict": self.verdict.state_dict(),
            "collapsed_layers": {mode.value: list(x) for mode, x in self.collapsed_layers.items()},
            "firsts": {mode.value: dict(x) for mode, x in self._firsts.items()},
            "peaks": {mode.value: dict(x) for mode, x in self._peaks.items()},
            "known_outputs": dict(self.known_outputs),
            "always_shared": dict(self._always_shared),
            **self.structure.state_dict(),
        }

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore :meth:`state_dict`."""
        self.verdict = Verdict.from_state_dict(state_dict["verdict"])
        self.structure = Structure.from_state_dict(state_dict)
        self.known_outputs = dict(state_dict.get("known_outputs", {}))
        self.collapsed_layers = {
            Mode(mode): list(names) for mode, names in state_dict["collapsed_layers"].items()
        }
        self._firsts = {Mode(mode): dict(x) for mode, x in state_dict["firsts"].items()}
        self._peaks = {Mode(mode): dict(x) for mode, x in state_dict["peaks"].items()}
        self._always_shared = dict(state_dict.get("always_shared", {}))

    # One batch.

    def _learn(self, mode: Mode, observation: Observation) -> None:
        """Keep what later batches are compared with."""
        if observation.structure is not None:
            self.structure = observation.structure
            for layer, head in self.structure.heads.items():
                self.known_outputs |= dict.fromkeys(head.outputs, layer)
            for place, value in observation.shared.items():
                was_shared = self._always_shared.get(place, True)
                self._always_shared[place] = was_shared and value is not None
        if not self._has_equal_inputs(observation):
            outputs = {k: x for k, x in observation.outputs.items() if k in self.known_outputs}
            readings = observation.readings | outputs
            self.note_baseline(mode, {name: x.variation for name, x in readings.items()})

    def _check(self, mode: Mode, step: int, observation: Observation) -> tuple[Check, _Collapse]:
        """Return the outcome of a batch, and what has collapsed in it."""
        readings = observation.readings
        last = [name for name in self.structure.last_layers if name in readings]
        if not any(self._ends(layer, observation) for layer in last):
            return Check(Outcome.NO_FEATURES, step), _Collapse([], [])
        if self._has_equal_inputs(observation):
            return Check(Outcome.EQUAL_INPUTS, step), _Collapse([], [])

        collapse = self._find_collapse(mode, observation, last, observation.limit)
        streak = self.verdict.streaks.get(mode)
        if streak is not None and streak.is_confirmed and not collapse.names:
            # It ends only well above the limit, so that the verdict does not flicker.
            collapse = self._find_collapse(mode, observation, last, MARGIN * observation.limit)
        if collapse.names:
            outcome = Outcome.COLLAPSED
            layer = collapse.names[0]
        else:
            outcome, layer = self._find_doubt(mode, observation, last)
        learned = [x for name, x in readings.items() if name not in self.structure.data_layers]
        num_varying = sum(not x.is_below(observation.limit) for x in learned)
        ends = [observation.reading(name) for name in collapse.ends or last]
        check = Check(
            outcome=outcome,
            step=step,
            layer=layer,
            variation=max(x.variation for x in ends),
            num_layers=len(collapse.names) or num_varying,
            is_zero=layer in readings and readings[layer].is_zero,
            knows_samples=all(x.knows_samples for x in ends),
            is_output=layer in observation.outputs,
        )
        return check, collapse

    def _has_equal_inputs(self, observation: Observation) -> bool:
        """Return whether the samples were equal in the batch, or the step made them so before the first layer."""
        if observation.has_equal_samples:
            return True
        readings = observation.readings
        is_constant = all(x.is_below(observation.limit) for x in readings.values())
        return is_constant and next(iter(readings), None) in self.structure.data_layers

    def _ends(self, layer: str, observation: Observation) -> list[str]:
        """Return the outputs of a head that a batch has shown, after its input if it is a last layer's learned one."""
        structure = self.structure
        names = [name for name in structure.heads[layer].outputs if name in observation.outputs]
        is_learned = layer in observation.readings and layer not in structure.data_layers
        return [layer, *names] if is_learned and layer in structure.last_layers else names

    def _find_collapse(
        self, mode: Mode, observation: Observation, last: list[str], limit: float
    ) -> _Collapse:
        """Return the heads that are constant although their data differs, and what leads up to them."""
        constant = self._constant_heads(observation, limit)
        heads = {
            layer: end for layer, end in constant.items() if self._is_fed(layer, observation, limit)
        }
        is_total = constant.keys() >= set(last)
        if not is_total:
            heads = self._collapsed_parts(mode, observation, heads, constant)
        elif not heads:
            heads = self._collapsed_from_the_start(observation, constant, limit)

        inputs = {name for layer in heads for name in self._lead_up(layer, observation, limit)}
        names = [name for name in observation.readings if name in inputs]
        names += [end for layer, end in heads.items() if layer not in inputs]
        return _Collapse(list(heads.values()), names, is_total, heads.keys().isdisjoint(last))

    def _constant_heads(self, observation: Observation, limit: float) -> dict[str, str]:
        """Return the first constant end of each head that has one."""
        heads: dict[str, str] = {}
        for layer in self.structure.heads:
            for name in self._ends(layer, observation):
                if observation.reading(name).is_below(limit):
                    heads.setdefault(layer, name)
        return heads

    def _is_fed(self, layer: str, observation: Observation, limit: float) -> bool:
        """Return whether the samples differ before a head; a learned query or a dropped condition does not."""
        names = layer, *self.structure.heads[layer].entries
        inputs = (observation.readings[name] for name in names if name in observation.readings)
        return any(x.knows_samples and not x.is_below(limit) for x in inputs)

    def _collapsed_parts(
        self, mode: Mode, observation: Observation, heads: dict[str, str], constant: dict[str, str]
    ) -> dict[str, str]:
        """Return those of the constant heads that have collapsed, in a model whose other heads vary."""
        parts = {}
        exact = self._constant_heads(observation, ROUNDING)
        for layer, end in heads.items():
            siblings = set(self.structure.heads[layer].siblings) & observation.readings.keys()
            if constant.keys() >= siblings:
                parts[layer] = end
            elif layer in exact and self._is_saturated(mode, layer, exact[layer], observation):
                parts[layer] = exact[layer]
        return parts

    def _is_saturated(self, mode: Mode, layer: str, end: str, observation: Observation) -> bool:
        """Return whether an end that is exactly constant has become so otherwise than by learning equal targets."""
        if not self._has_fallen(mode, end, observation):
            return False
        readings = [observation.reading(name) for name in self._ends(layer, observation)]
        # Learning is never that exact, but rounding to 16 bits can make it look so.
        is_rounded = any(x.is_half for x in readings)
        return not is_rounded or self._puts_out_variation(layer, observation)

    def _collapsed_from_the_start(
        self, observation: Observation, constant: dict[str, str], limit: float
    ) -> dict[str, str]:
        """Return the heads that count if all are constant, and no first layer shows that the samples differ."""
        if all(x.is_below(limit) for x in observation.readings.values()):
            return constant
        return {layer: end for layer, end in constant.items() if self._has_varied(end)}

    def _lead_up(self, layer: str, observation: Observation, limit: float) -> list[str]:
        """Return a layer and those before it, as far back as their learned inputs are constant."""
        readings = observation.readings
        if layer not in readings or not readings[layer].is_below(limit):
            return []
        order = list(readings)
        names = []
        for name in reversed(order[: order.index(layer) + 1]):
            if readings[name].is_below(limit):
                names.append(name)
            elif readings[name].knows_samples:
                break
        learned = [name for name in names if name not in self.structure.data_layers]
        if self._has_varied(layer):  # so that what never has is constant by design, as queries are
            return list(filter(self._has_varied, learned))
        return learned

    def _find_doubt(
        self, mode: Mode, observation: Observation, last: list[str]
    ) -> tuple[Outcome, str]:
        """Return why a batch without a collapse does not rule one out, and in which layer, or that it does."""
        readings = observation.readings
        heads = (
            layer
            for layer in self.structure.heads
            if layer in last or self._is_fed(layer, observation, observation.limit)
        )
        ends = [name for layer in heads for name in self._ends(layer, observation)]
        learned = [name for name in readings if name not in self.structure.data_layers]
        for name in (*learned, *ends):
            variation = observation.reading(name).variation
            is_weak_end = name in ends and variation < MARGIN * observation.limit
            if is_weak_end or self._has_fallen(mode, name, observation):
                return Outcome.PARTLY_CONSTANT, name
        if self.structure.unseen_last_layer is not None:
            return Outcome.UNSEEN_END, self.structure.unseen_last_layer
        for name in last:
            if not readings[name].knows_samples:
                return Outcome.AMBIGUOUS, name
            if readings[name].is_noisy:
                return Outcome.NOISY, name
        return Outcome.VARYING, max(last, key=lambda name: readings[name].variation)

    # Comparisons with earlier batches.

    def _has_varied(self, name: str) -> bool:
        return any(peaks.get(name, 0.0) > ROUNDING for peaks in self._peaks.values())

    def _has_fallen(self, mode: Mode, name: str, observation: Observation) -> bool:
        reading = observation.reading(name)
        peak = self._peaks[mode][name]
        is_flat = reading.is_below(observation.limit)
        return is_flat and peak >= max(observation.limit, MARGIN * reading.variation)

    def _is_stuck(self, mode: Mode, name: str, observation: Observation) -> bool:
        first = max(self._firsts[mode][name], ROUNDING)
        variation = observation.reading(name).variation
        return variation < min(observation.limit / MARGIN, first * GROWTH)

    def _arises_between_layers(self, name: str, observation: Observation) -> bool:
        """Return whether an input is constant but not zero, although the output of the layer before it varies."""
        order = list(observation.readings)
        if name not in order[1:] or observation.readings[name].is_zero:
            return False
        previous = order[order.index(name) - 1]
        return self._puts_out_variation(previous, observation)

    def _puts_out_variation(self, layer: str, observation: Observation) -> bool:
        own = observation.outputs.get(observation.own_outputs.get(layer, ""))
        return own is not None and own.variation >= MARGIN * observation.limit

    def _is_informative(self, mode: Mode, check: Check) -> bool:
        """Return whether a batch replaces the latest one, which a dropped input or a short batch does not."""
        latest = self.verdict.checks.get(mode)
        if latest is None or latest.variation is None:
            return True
        if check.outcome is Outcome.AMBIGUOUS:
            return not latest.knows_samples
        return check.variation is not None

    # The verdict.

    def _note_ranks(self, mode: Mode, observation: Observation) -> None:
        heads = self.structure.heads
        ranks = [
            rank._replace(use=heads[layer].use)
            for layer, rank in observation.ranks.items()
            if layer in heads
        ]
        # The samples of one class rightly span few dimensions.
        if ranks and (mode is Mode.TRAINING or self.has_mixed_samples(observation)):
            self.verdict.ranks[mode] = ranks

    def _extend_streak(
        self, mode: Mode, step: int, observation: Observation, collapse: _Collapse
    ) -> None:
        streak = self.verdict.streaks.setdefault(mode, Streak(step, has_mixed_samples=False))
        streak.num_batches += 1
        streak.has_fallen = any(self._has_fallen(mode, name, observation) for name in collapse.ends)
        streak.is_stuck = all(self._is_stuck(mode, name, observation) for name in collapse.ends)
        # For their first dozens of steps, a healthy quantizer may use one code, and an actor one action.
        may_pass = collapse.is_inner or self._arises_between_layers(collapse.names[0], observation)
        is_young = step < PATIENCE and not streak.is_confirmed
        if streak.has_fallen and may_pass and is_young:
            streak.has_fallen = False
            streak.is_stuck = True
        streak.is_total = collapse.is_total
        streak.has_mixed_samples |= self.has_mixed_samples(observation)
        self.collapsed_layers[mode] = collapse.names

    def _confirm(self) -> None:
        """Mark the streaks that have become certain, which a batch of the other mode can cause."""
        for mode, streak in self.verdict.streaks.items():
            streak.is_confirmed = self.verdict.is_certain(mode, end=None)
            if streak.is_confirmed and self.verdict.first_collapse is None:
                self.verdict.first_collapse = streak.since

    def _end_streak(self, mode: Mode) -> None:
        self.verdict.streaks.pop(mode, None)
        self.collapsed_layers.pop(mode, None)
