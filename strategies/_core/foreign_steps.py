"""Tell the inner loops of meta-learning from training with an optimizer which the Trainer does not know.

Until an optimizer of the Trainer has stepped, another one that moves its weights may be the one that trains the model.
So strategies that average weights count its steps, after comparing checksums. The first step of the Trainer's optimizer
takes these counts back, unless they have led to an exchange, in which case it warns. From then on, other optimizers are
ignored, also after a resume. A warning follows if they step for 32 batches longer than in any earlier inner loop, or
for longer than that loop when training ends. If another optimizer steps parameters that are in none of the Trainer's
optimizers, their checksums are compared in up to four batches, and a change causes a warning.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_sgd.strategies._comm.fingerprints import checksums
from lightning_sgd.strategies._core.method import Family
from lightning_sgd.strategies._weights.parameters import OptimizerParameters, SteppedBy

PATIENCE = 32
"""Batches by which an inner loop may be longer than all before it, without a warning."""

MAX_CHECKS = 4
"""Batches in which a parameter outside of the Trainer's optimizers is compared; a warm-up may start from zero."""


class ForeignSteps:
    """Counts the steps of other optimizers only until the Trainer's own has stepped, and only if they move the weights.

    Before that, the first inner loop looks like training. Its steps are taken back unless they have led to an exchange.
    """

    def __init__(self, method: Family, module: nn.Module, warn: Callable[[str], None]) -> None:
        self._method = method
        self._module = module
        self._warn = warn
        self._name = type(method).__name__
        self._stepped = ""  # the class of the last such optimizer, for messages
        self._before: dict[Tensor, int] = {}  # checksums from before the steps of this batch
        self._lasting: set[Tensor] = set()  # those of the Trainer's optimizers that keep such steps
        # By name, since an inner loop may assign a new copy of a submodule in each batch.
        self._num_checks: Counter[str] = Counter()
        # Batches with steps that were not counted: since the last one that was, and the most between any two.
        self._lengths: Counter[OptimizerParameters] = Counter()
        self._longest: Counter[OptimizerParameters] = Counter()

    def before_step(self, optimizer: Optimizer) -> None:
        """Note the weights that a foreign optimizer is about to update, where it matters whether they stay so."""
        params = _parameters(optimizer)
        watched = set(self._unlisted(params).values())
        for replica in filter(self._may_count, self._method.replicas):
            watched |= params.intersection(replica.listed)
        if new := list(watched.difference(self._before, self._lasting)):
            self._before.update(zip(new, checksums(new), strict=True))

    def trained(
        self, optimizers: Collection[Optimizer], begun: Collection[OptimizerParameters]
    ) -> list[OptimizerParameters]:
        """Return the replicas for which these optimizers' steps count; not those that have ``begun`` a step."""
        taken = {param for replica in begun for param in replica.listed}
        params: dict[Tensor, str] = {}
        for optimizer in optimizers:
            if own := _parameters(optimizer) - taken:
                self._check_unlisted(optimizer, own)
                params |= dict.fromkeys(own, type(optimizer).__name__)
        found = []
        for replica in self._method.replicas:
            if not (stepped := params.keys() & set(replica.listed)):
                continue
            self._stepped = min(params[x] for x in stepped)
            if not self._may_count(replica):
                self._lengths[replica] += 1
            elif self._have_moved(stepped):
                self._lasting |= stepped
                found.append(replica)
        self._before = {}
        self.warn_of_open_loops(PATIENCE)
        return found

    @contextmanager
    def counting(self, replica: OptimizerParameters) -> Iterator[None]:
        """Note whether a foreign step that ends in the block leads to an exchange."""
        before = self._num_bytes()
        yield
        if replica.stepped_by is SteppedBy.OWN:
            return
        replica.stepped_by = max(replica.stepped_by, SteppedBy.FOREIGN)
        # On one rank, a round changes the weights only if it has state, as for an outer step.
        rounds_act = self._method.num_ranks > 1 or self._method.reloads is not None
        if self._num_bytes() != before or (rounds_act and replica.num_since < replica.num_steps):
            replica.stepped_by = SteppedBy.FOREIGN_EXCHANGED
            if self._method.compensates():
                self._warn(without_compensation(self._stepped))

    def end_inner_loop(self, replica: OptimizerParameters) -> None:
        """Note a step of the Trainer's own optimizer; all ranks call this together."""
        if replica.stepped_by is SteppedBy.FOREIGN:
            replica.num_steps = 0
            replica.num_since = 0
            if self._method.reloads is not None:
                self._method.restart(replica.tensors)
        elif replica.stepped_by is SteppedBy.FOREIGN_EXCHANGED:
            self._warn(
                f"{self._name} has averaged the steps that another optimizer took before the first step of the "
                "Trainer's, and counts no more of them. If they were an inner loop, keep that first one local too: "
                "begin the first batch with `self.optimizers().step()`, before there are gradients."
            )
        replica.stepped_by = SteppedBy.OWN
        self._longest[replica] = max(self._longest[replica], self._lengths.pop(replica, 0))

    def warn_of_open_loops(self, patience: int = 0) -> None:
        """Warn if steps have not been counted for longer than any inner loop has lasted."""
        if any(count > self._longest[x] + patience for x, count in self._lengths.items()):
            self._warn(
                f"{self._name} neither counts nor synchronizes the steps of {self._stepped}, which it takes for an "
                "inner loop, but no step of the Trainer's optimizer has followed. If they are meant to train the "
                "model, return it from `configure_optimizers`, and call `step` of what `self.optimizers()` returns."
            )

    def _may_count(self, replica: OptimizerParameters) -> bool:
        return replica.stepped_by is not SteppedBy.OWN and not self._method.needs_gradients

    def _have_moved(self, params: set[Tensor]) -> bool:
        before = [self._before.get(x) for x in params]  # unknown for a compiled step
        return None in before or before != checksums(list(params))

    def _unlisted(self, params: set[Tensor]) -> dict[str, Tensor]:
        """Return those of the module that no optimizer of the Trainer has, while they are still compared."""
        others = params.difference(*(replica.listed for replica in self._method.replicas))
        if not others or self._method.num_ranks == 1:
            return {}
        named = self._module.named_parameters()
        return {name: x for name, x in named if x in others and self._num_checks[name] < MAX_CHECKS}

    def _check_unlisted(self, optimizer: Optimizer, params: set[Tensor]) -> None:
        unlisted = self._unlisted(params)
        self._num_checks.update(unlisted.keys())
        listed = (replica.listed for replica in self._method.replicas)
        if not unlisted or not all(map(params.isdisjoint, listed)):
            return
        if self._have_moved(set(unlisted.values())):
            self._num_checks.update(dict.fromkeys(unlisted, MAX_CHECKS))  # no further checks
            self._warn(
                f"{self._name} neither counts nor synchronizes the steps of {type(optimizer).__name__}, because no "
                "optimizer of the Trainer has its parameters. Unless these are a copy for an inner loop, return it "
                "from `configure_optimizers`."
            )

    def _num_bytes(self) -> float:
        traffic = self._method.traffic
        return 0 if traffic is None else traffic.num_bytes


def without_compensation(stepped: str) -> str:
    """Return the warning for a step that was seen only after its update."""
    return (
        f"`lr_compensation` has no effect on direct steps of {stepped}, which is compiled or not one of the Trainer's. "
        "Call `step` of what `self.optimizers()` returns."
    )


def _parameters(optimizer: Optimizer) -> set[Tensor]:
    return {param for group in optimizer.param_groups for param in group["params"]}
