"""The experiment with 31 workers partitions and attacks as its page says."""

from __future__ import annotations

import json

import pytest
import torch
from support.reproductions import load
from torch.nn.functional import cross_entropy
from torch.nn.utils import parameters_to_vector

workers = load("stochastic_sign_workers")


def test_a_majority_of_attackers_reverses_the_mean_gradient(monkeypatch):
    seen = []
    monkeypatch.setattr(workers.Federation, "on_fit_start", lambda self: seen.append(self))
    setting = workers.Setting("plain signs", "IID", 4, 1.0, 3, 5, num_steps=0)
    workers.train(None, setting)
    workers.train(None, workers.replace(setting, num_steps=1))
    before, after = seen
    loss = cross_entropy(before.net(before.x.flatten(0, 1)), before.y.flatten())
    gradient = parameters_to_vector(torch.autograd.grad(loss, list(before.parameters())))
    moved = parameters_to_vector(after.parameters()) - parameters_to_vector(before.parameters())
    is_clear = gradient.abs() > 1e-6
    assert is_clear.sum() > 1000
    assert torch.equal(moved.round()[is_clear], gradient.sign()[is_clear])


@pytest.mark.parametrize("num_attackers", [0, 1])
def test_every_worker_and_attacker_votes_in_every_step(monkeypatch, num_attackers):
    is_attack = []

    def prepare(self, replica, rows, widths):
        is_attack.append((rows.abs().amax(dim=1) > workers.ATTACK_SIZE / 2).tolist())

    monkeypatch.setattr("lightning_sgd.Sign.prepare", prepare)
    workers.train(None, workers.Setting("plain signs", "IID", num_attackers, 0.01, 3, 5, 3))
    assert is_attack == [[False] * 3 + [True] * num_attackers] * 3


@pytest.mark.ranks
def test_every_private_rank_clips_each_of_its_images_in_every_step(monkeypatch):
    def step(self, batch, batch_idx):
        assert torch.equal(batch[0], self.x[self.global_rank, batch_idx][None])
        return cross_entropy(self.net(batch[0]), batch[1])

    def prepare(self, replica, rows, widths):
        assert len(rows) == 4

    monkeypatch.setattr(workers.Federation, "training_step", step)
    monkeypatch.setattr("lightning_sgd.DPSign.prepare", prepare)
    small = {"num_workers": 2, "num_images": 4, "num_steps": 3}
    setting = workers.replace(workers.WITHOUT_PRIVACY, protected="sample", epsilon=1.0, **small)
    assert 1 < workers.train(None, setting).total_epsilon < 3


@pytest.mark.parametrize("split", workers.PARTITIONS)
def test_every_worker_has_images_of_its_own(split):
    setting = workers.Setting("plain signs", split, num_images=7)
    images, labels = workers.partition((torch.arange(400), torch.arange(400) % 10), setting)
    assert (labels.tolist() == [[m % 10] * 7 for m in range(31)]) == (split == "one label")
    assert len(images.unique()) == 31 * 7


def test_the_published_runs_are_those_of_the_script(root):
    runs = json.loads((root / "docs/results/stochastic_sign_workers.json").read_text())
    found = [workers.Setting(**run["setting"]) for run in runs]
    assert found == [workers.replace(x, seed=seed) for seed in range(3) for x in workers.settings()]


def test_a_missing_folder_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr("sys.argv", ["script", "--data", str(tmp_path / "absent")])
    with pytest.raises(SystemExit, match=r"absent' does not exist.*dataset-fashion-mnist"):
        workers.main()
