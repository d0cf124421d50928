"""The start and closing messages of TailAveraging."""

from __future__ import annotations

from collections.abc import Sequence

from lightning_sgd._run.finding import Finding, diverged, result
from lightning_sgd._run.message import MessageLike, detail
from lightning_sgd.callbacks.tail_averaging.averaged_weights import AveragedWeights


def describe_average(
    weights: AveragedWeights, every_n_steps: int, since: str, use_for: Sequence[str]
) -> MessageLike:
    """Say which weights are averaged, and what the average is used for."""
    every = "every step" if every_n_steps == 1 else f"every {every_n_steps} steps"
    kinds: dict[str, MessageLike] = {
        "tail": f"averages the weights {since}",
        "anytime": "averages the weights over the latest half"
        + detail(" to three quarters", " or more")
        + " of the run",
        "ema": f"EMA of the weights {since}, decay {weights.decay:g}",
    }
    used = f"used for {', '.join(use_for)}" if use_for else "not used for evaluation"
    return kinds[weights.kind] + detail(f", updated {every}; {used}")


def judge_average(
    weights: AveragedWeights, first_step: int, last_step: int, *, is_kept: bool
) -> Finding:
    """Say what is in the average and how to get it, or why it is useless."""
    if not weights.num_updates:
        return result(
            f"no average: the run ended at step {last_step}, before averaging began at step {first_step}.",
            action="Set `start` or `every_n_steps` to a smaller number.",
        )
    what = f"average of {count_iterates(weights.num_updates)}"
    if not weights.is_finite():
        return diverged(f"training diverged: the {what} is not finite.")
    if weights.kind == "ema" and (weight := weights.decay ** (weights.num_updates - 1)) > 0.5:
        what += f", {weight:.0%} of it the first one (lower `decay` for a run this short)"
    if is_kept:
        return result(f"{what}, kept in the module and its checkpoints.")
    details = "`average_of(path)` reads the average from any full checkpoint."
    action = "Set `keep_average=True` to leave the average in the module."
    return result(f"{what}; the module holds the last weights.", action=action, details=details)


def count_iterates(num_iterates: int) -> str:
    """Return the number with its noun."""
    return "1 iterate" if num_iterates == 1 else f"{num_iterates} iterates"
