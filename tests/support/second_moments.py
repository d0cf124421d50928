"""The matching of Adam's second moments, for the optimizers of all ranks in one process."""

import numpy as np
import torch


def sums_of(moment):
    """Return the sums along each dimension that is longer than one; of a single number, that number."""
    dims = [dim for dim, length in enumerate(moment.shape) if length > 1] or [0]
    return {
        dim: np.moveaxis(moment, dim, 0).reshape(moment.shape[dim], -1).sum(axis=1) for dim in dims
    }


def fit_(moment, targets):
    """Scale one row after the other to its target, and then the columns."""
    for dim, wanted in targets.items():
        for index, target in enumerate(wanted):
            row = np.moveaxis(moment, dim, 0)[index : index + 1]
            row += 0.01 * max(target - row.sum(), 0) / row.size
            if row.sum():
                row *= target / row.sum()


def bfloat16(values):
    return torch.tensor(values).bfloat16().double().numpy()


class Matching:
    """Exchanges the sums after the first round that ends 16 steps after the last exchange, and uses them later."""

    def __init__(self, optimizers, delay=0, is_rounded=False):
        self.optimizers, self.delay = optimizers, delay
        self.send = bfloat16 if is_rounded else np.asarray
        self.started, self.changes = 0, None

    def moments(self):
        """By parameter, the moments of all ranks."""
        by_rank = [
            [x["exp_avg_sq"].numpy() for x in each.state.values()] for each in self.optimizers
        ]
        return list(zip(*by_rank, strict=True))

    def after_round(self, step):
        if step >= self.started + 16:
            self.started = step
            self.changes = [self.exchange(moments) for moments in self.moments()]
        if self.changes and step >= self.started + self.delay:
            left = 0.999 ** (step - self.started)
            for moments, changes in zip(self.moments(), self.changes, strict=True):
                for moment, change in zip(moments, changes, strict=True):
                    fit_(
                        moment, {dim: x + left * change[dim] for dim, x in sums_of(moment).items()}
                    )
            self.changes = None

    def exchange(self, moments):
        sent = [{dim: self.send(x) for dim, x in sums_of(each).items()} for each in moments]
        means = {dim: self.send(np.mean([own[dim] for own in sent], axis=0)) for dim in sent[0]}
        return [{dim: means[dim] - own[dim] for dim in own} for own in sent]
