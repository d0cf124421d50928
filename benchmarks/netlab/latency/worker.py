"""Train every contender on one rank: ``worker FILE STRAGGLER LR SEED NUM_STEPS``, under `torchrun` on each host."""

import json
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks._shared import silence

from .training import CONTENDERS, NUM_HOSTS, STRAGGLERS, SimulatedComputation, train


def main(file: Path, straggler: str, lr: float, seed: int, num_steps: int) -> None:
    """Write each contender's step time on the slowest rank, and its test loss, to a file."""
    silence()
    results = {}
    for name, make in CONTENDERS.items():
        computation = SimulatedComputation(STRAGGLERS[straggler])
        model = train(lr, seed, num_steps, NUM_HOSTS, strategy=make(), callbacks=[computation])
        seconds = torch.tensor(computation.step_seconds)
        dist.all_reduce(seconds, dist.ReduceOp.MAX)
        if dist.get_rank() == 0:
            loss = model.loss_on("test")
            results[name] = {"step_seconds": round(float(seconds), 4), "loss": round(loss, 4)}
    if dist.get_rank() == 0:
        file.write_text(json.dumps(results), encoding="utf-8")


if __name__ == "__main__":
    file, straggler, lr, seed, num_steps = sys.argv[1:]
    main(Path(file), straggler, float(lr), int(seed), int(num_steps))
