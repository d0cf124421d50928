"""TailAveraging under FSDP2, against the mean of the gathered weights of each step."""

import warnings
from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from support.replica_training import EXACT, Sharded, Whole, fit, flat, loader, on_ranks
from support.training import trainer

from lightning_sgd import LocalSGDStrategy, TailAveraging, average_of
from lightning_sgd.catalogue import plugins

pytestmark = [pytest.mark.ranks, pytest.mark.compatible("sharded parameters: FSDP2")]
START, STOP = 4, 7
STRATEGIES = {
    "ModelParallelStrategy": (2, partial(ModelParallelStrategy, 2, 1)),
    "one file": (2, partial(ModelParallelStrategy, 2, 1, save_distributed_checkpoint=False)),
    "two replicas": (4, partial(LocalSGDStrategy, period=5, ranks_per_replica=2)),
}
TAIL_AVERAGING = pytest.mark.parametrize(
    "plugin", [each for each in plugins("callback") if each.name == "TailAveraging"], ids=["tail"]
)


class Seen(Callback):
    """Gathers the weights of each step and of each validation."""

    def __init__(self):
        self.steps, self.validated = [], {}

    def on_train_batch_end(self, trainer, pl_module, *args):
        self.steps.append(flat(pl_module))

    def on_validation_batch_start(self, trainer, pl_module, *args):
        self.validated[trainer.global_step] = flat(pl_module)


def train(folder, rank, num_ranks, strategy, resume=None, *, averages=True, keep=False):
    module, seen, average = Sharded(), Seen(), TailAveraging(start=START, keep_average=keep)
    saving = partial(ModelCheckpoint, folder, "{step}", save_top_k=-1, every_n_train_steps=STOP)
    run = trainer(
        folder,
        devices=num_ranks,
        strategy=strategy(),
        callbacks=[seen, *([average, saving()] if averages else [])],
        enable_checkpointing=averages,
        use_distributed_sampler=False,
        val_check_interval=3,
        limit_val_batches=1,
    )
    run.fit(module, loader(rank, num_ranks), loader(0, 1), ckpt_path=resume)
    found = {"steps": torch.stack(seen.steps), "validated": seen.validated, "left": flat(module)}
    if averages:
        with average.in_place(module):
            found["average"] = flat(module)
            found["num_bytes"] = sum(
                x.to_local().nbytes for x in average._weights.values().values()
            )
    return found


@TAIL_AVERAGING
@pytest.mark.parametrize("name", STRATEGIES)
@pytest.mark.parametrize("keep", [False, True], ids=["last", "kept"])
@pytest.mark.matrix
def test_the_sharded_average_is_the_mean_of_the_iterates_and_resumes(tmp_path, plugin, name, keep):
    num_ranks, strategy = STRATEGIES[name]
    checkpoint = tmp_path / "full" / f"step={STOP}.ckpt"

    def runs(rank):
        warnings.simplefilter("ignore")  # Lightning's, of the logging interval and the folder
        full = train(tmp_path / "full", rank, num_ranks, strategy, keep=keep)
        resumed = train(tmp_path / "resumed", rank, num_ranks, strategy, checkpoint, keep=keep)
        return full, resumed, train(tmp_path / "plain", rank, num_ranks, strategy, averages=False)

    found = on_ranks(tmp_path, num_ranks, runs)
    steps = torch.stack([full["steps"] for full, _, _ in found]).mean(dim=0)
    for full, resumed, plain in found:
        assert torch.equal(full["steps"], plain["steps"])
        torch.testing.assert_close(full["average"], steps[START:].mean(dim=0), **EXACT)
        torch.testing.assert_close(full["validated"][10], steps[START:10].mean(dim=0), **EXACT)
        assert torch.equal(resumed["average"], full["average"])
        assert torch.equal(full["left"], full["average"] if keep else plain["left"])
        assert full["num_bytes"] < 0.6 * full["average"].nbytes
    if checkpoint.is_file():
        saved = torch.cat([x.flatten() for x in average_of(checkpoint).values()])
        torch.testing.assert_close(saved, steps[START:STOP].mean(dim=0), **EXACT)


@TAIL_AVERAGING
@pytest.mark.parametrize("name", ["one file", "two replicas"])
def test_a_weights_only_checkpoint_holds_the_average_of_the_unsharded_run(tmp_path, plugin, name):
    num_ranks, strategy = STRATEGIES[name]
    unsharded = strategy if num_ranks == 4 else partial(LocalSGDStrategy, ranks_per_replica=2)

    def runs(rank):
        warnings.simplefilter("ignore")
        for module, each in ((Sharded, strategy), (Whole, unsharded)):
            saving = ModelCheckpoint(tmp_path, module.__name__, save_weights_only=True)
            callbacks = [TailAveraging(start=START), saving]
            fit(
                tmp_path,
                rank,
                num_ranks,
                each,
                module,
                callbacks=callbacks,
                enable_checkpointing=True,
            )

    on_ranks(tmp_path, num_ranks, runs)
    sharded, whole = (
        torch.load(tmp_path / f"{x}.ckpt")["state_dict"] for x in ("Sharded", "Whole")
    )
    torch.testing.assert_close(sharded, whole, **EXACT)
