"""No sample is seen twice, and a resumed run sees the ones that are left."""

from __future__ import annotations

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.callbacks import ModelCheckpoint
from support.training import trainer

from lightning_sgd import TeacherStudentData


class Sees(LightningModule):
    """Writes down the first input of every batch."""

    def __init__(self, file, ask_early=False):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)
        self.file, self.ask_early, self.seen = file, ask_early, []

    def training_step(self, batch, batch_idx):
        x, y = batch
        self.seen.append(x[0, 0].item())
        return (self.net(x)[:, 0] - y).square().mean()

    def on_train_end(self):
        torch.save(self.seen, f"{self.file}.{self.global_rank}")

    def configure_optimizers(self):
        if self.ask_early:
            assert self.trainer.estimated_stepping_batches > 0
        return torch.optim.SGD(self.parameters(), lr=0.01)


def data(**settings):
    return TeacherStudentData(**{"dim": 4, "batch_size": 8, "num_batches": 5, **settings})


@pytest.mark.ranks
def test_no_batch_comes_twice_on_any_rank(tmp_path, two_ranks):
    trainer(tmp_path, max_epochs=3, **two_ranks()).fit(Sees(tmp_path / "seen"), datamodule=data())
    first, second = (torch.load(tmp_path / f"seen.{rank}") for rank in range(2))
    assert len(first) == len(second) == 15
    assert len({*first, *second}) == 30


# The resumed run keeps its files in the same folder.
@pytest.mark.filterwarnings("ignore:Checkpoint directory .* is not empty:UserWarning")
@pytest.mark.parametrize("ask_early", [False, True])
def test_a_resumed_run_continues_with_the_next_batch(tmp_path, ask_early):
    def fit(name, steps, checkpoint=None):
        # Saved at a step: after the end Lightning counts the epoch as done.
        save = ModelCheckpoint(tmp_path, name, every_n_train_steps=7)
        settings = {"enable_checkpointing": True, "callbacks": [save]}
        run = trainer(tmp_path, max_steps=steps, max_epochs=-1, **settings)
        model = Sees(tmp_path / name, ask_early)
        run.fit(model, datamodule=data(), ckpt_path=checkpoint, weights_only=True)
        return model.seen

    whole = fit("whole", 12)
    assert fit("begin", 7) + fit("rest", 12, tmp_path / "begin.ckpt") == whole


def test_outputs_are_those_of_the_teacher_with_noise():
    exact, noisy = (data(noise_std=std, batch_size=20_000) for std in (0.0, 0.3))
    (x, y), (same, other) = (next(iter(each.train_dataloader())) for each in (exact, noisy))
    assert torch.equal(x, same)
    torch.testing.assert_close(y, (x @ exact.teacher.T).abs().sum(dim=1))
    assert (other - y).std().item() == pytest.approx(0.3, rel=0.03)
    assert x.T.cov().sub(torch.eye(4)).abs().max() < 0.05


def test_another_seed_has_other_inputs():
    first, other = (next(iter(data(seed=seed).train_dataloader()))[0] for seed in (0, 1))
    assert not torch.equal(first, other)
