"""On real ranks, the defaults leave rare events and padding rows as DDP does."""

from __future__ import annotations

import socket
from functools import partial
from unittest.mock import patch

import numpy as np
import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.strategies import DDPStrategy
from support.byzantine_training import exchange
from support.markers import in_full_matrix
from support.processes import run_ranks
from support.rank_processes import run_as_torchrun
from support.sharding import whole
from support.training import trainer
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, pad
from torch.utils.data import DataLoader, TensorDataset

from lightning_sgd import (
    ByzantineStrategy,
    DPSign,
    LocalSGDStrategy,
    OverlapLocalSGDStrategy,
    StochasticSignStrategy,
)
from lightning_sgd.functional.distributed.traffic import all_reduce_traffic
from lightning_sgd.strategies.stochastic_sign.common_zeros import common_zeros

pytestmark = [pytest.mark.ranks, pytest.mark.filterwarnings("ignore::UserWarning")]


def weights_after(folder, make_strategy, make_module, data, num_ranks, **settings):
    """Return the state of the module, which is the same on all ranks."""

    def work(rank):
        torch.manual_seed(0)
        module = make_module()
        running = trainer(
            folder, strategy=make_strategy(), devices=num_ranks, max_epochs=1, **settings
        )
        running.fit(module, DataLoader(data, 16))
        return {name: whole(x) for name, x in module.state_dict().items()}

    outcomes = run_as_torchrun(work, num_ranks, folder)
    assert [each.error for each in outcomes] == [""] * num_ranks
    torch.testing.assert_close(outcomes[0].result, outcomes[-1].result, rtol=0, atol=0)
    return outcomes[0].result


class Logistic(LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Linear(4, 1)
        nn.init.zeros_(self.net.weight)
        nn.init.constant_(self.net.bias, -4.5)

    def training_step(self, batch):
        return binary_cross_entropy_with_logits(self.net(batch[0])[:, 0], batch[1])

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 0.02)


@pytest.mark.oracle
def test_the_default_robust_rule_learns_rare_events_as_ddp_does(tmp_path):
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(4 * 16 * 80, 4, generator=generator)
    data = TensorDataset(x, torch.bernoulli((x[:, 0] - 5).sigmoid(), generator=generator))
    ours, expected = (
        weights_after(tmp_path, make, Logistic, data, 4)
        for make in (ByzantineStrategy, DDPStrategy)
    )
    torch.testing.assert_close(ours, expected)


class Flipped(Logistic):
    """Rank 2 ascends while it runs on the host ``old``."""

    def training_step(self, batch):
        is_faulty = self.global_rank == 2 and socket.gethostname() == "old"
        return (-1 if is_faulty else 1) * super().training_step(batch)


@pytest.mark.full_matrix
def test_a_bias_resumes_exactly_but_not_on_a_new_host(tmp_path):
    x = torch.randn(4 * 16 * 20, 4, generator=torch.Generator().manual_seed(0))
    loader = DataLoader(TensorDataset(x, torch.ones(len(x))), 16)

    def fit(host, epochs, resume=None):
        def work(rank):
            strategy = ByzantineStrategy()
            running = trainer(tmp_path, strategy=strategy, devices=4, max_epochs=epochs)
            with patch("socket.gethostname", return_value=host):
                running.fit(module := Flipped(), loader, ckpt_path=resume)
            running.save_checkpoint(tmp_path / f"{host}-{epochs}.ckpt")
            return module.net.bias.item(), strategy.faults.suspects()

        return run_as_torchrun(work, 4, tmp_path)[0].result

    assert list(fit("old", 1)[1]) == [2]
    assert fit("old", 2, tmp_path / "old-1.ckpt") == fit("old", 2)
    assert fit("new", 2, tmp_path / "old-1.ckpt")[1] == {}


class Text(LightningModule):
    """Its padding row shares blocks with rows that train, and a tied head gives it a gradient."""

    def __init__(self, *, is_tied=False, is_sharded=False):
        super().__init__()
        self.head = nn.Linear(23, 40)
        self.embed = nn.Embedding(40, 23, padding_idx=22)
        self.is_sharded = is_sharded
        if is_tied:
            self.head.weight = self.embed.weight

    def configure_model(self):
        if self.is_sharded:
            from torch.distributed.fsdp import fully_shard

            for layer in self.head, self.embed:
                fully_shard(layer, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch):
        return cross_entropy(self.head(self.embed(batch[0]).mean(1)), batch[1])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.05)


def texts():
    """Tokens from 0 to 21 and from 23 to 34, and padding. A third of the labels are 22."""
    tokens = torch.randint(34, (16 * 4 * 12, 4), generator=torch.Generator().manual_seed(0))
    tokens += tokens >= 22
    return TensorDataset(pad(tokens, (0, 2), value=22), tokens[:, 0].clamp(max=22))


def moved_rows(tmp_path, make, num_ranks=2, module=Text, **settings):
    torch.manual_seed(0)
    before = module().embed.weight
    after = weights_after(tmp_path, make, module, texts(), num_ranks, **settings)["embed.weight"]
    return (after != before).any(dim=1)


@pytest.mark.parametrize(
    ("arguments", "settings"),
    [
        ({}, {}),
        in_full_matrix({"compressor": "sign", "ties": "previous"}, {}),
        in_full_matrix({"error_feedback": True}, {}),
        in_full_matrix({"error_feedback": True, "feedback_rule": "vote"}, {}),
        in_full_matrix({"vote_weights": "coordinate"}, {}),
        in_full_matrix({"workers": "both"}, {"accumulate_grad_batches": 2}),
    ],
)
def test_signs_move_only_the_rows_that_some_rank_has_used(arguments, settings, tmp_path):
    moved = moved_rows(tmp_path, partial(StochasticSignStrategy, **arguments), 3, **settings)
    assert (~moved).nonzero().flatten().tolist() == [22, *range(35, 40)]


@pytest.mark.full_matrix
def test_private_signs_do_not_reveal_unused_rows(tmp_path):
    make = partial(StochasticSignStrategy, DPSign(1.0, 1e-5, 1.0))
    assert moved_rows(tmp_path, make).all()


@pytest.mark.parametrize("has_zeros", [False, True])
def test_the_common_zeros_are_those_of_numpy_and_whole_words_take_two_bits(has_zeros, tmp_path):
    zeros = np.random.default_rng(0).random((3, 64 * 3000)) < (0.6 if has_zeros else 0.001)
    zeros[:, 640:6400] = True

    def work(rank):
        words = torch.from_numpy(np.packbits(zeros[rank], bitorder="little").view(np.int64))
        ours = exchange()
        return common_zeros(words, ours, 0), ours.traffic.num_bytes

    ring, _ = all_reduce_traffic(zeros.shape[1] // 8, 3)
    for common, num_bytes in run_ranks(work, 3, tmp_path):
        assert (common.numpy() == zeros.all(axis=0)).all()
        assert num_bytes < (1.05 if has_zeros else 0.05) * ring


LOCAL = partial(LocalSGDStrategy, period=4, compression="int2")


@pytest.mark.parametrize(
    ("make", "num_ranks", "module"),
    [
        (LOCAL, 2, Text),
        in_full_matrix(partial(LOCAL, compression="int1"), 3, Text),
        in_full_matrix(partial(LOCAL, fragments=2, outer_optimizer="nesterov"), 2, Text),
        in_full_matrix(partial(LOCAL, ranks_per_replica=2), 4, Text),
        in_full_matrix(partial(LOCAL, ranks_per_replica=2), 4, partial(Text, is_sharded=True)),
        in_full_matrix(partial(OverlapLocalSGDStrategy, period=4, compression="int2"), 2, Text),
        in_full_matrix(
            partial(
                OverlapLocalSGDStrategy, period=4, compression="int2", outer_optimizer="average"
            ),
            2,
            Text,
        ),
    ],
)
def test_few_bits_keep_the_padding_row(make, num_ranks, module, tmp_path):
    moved = moved_rows(tmp_path, make, num_ranks, module)
    assert (~moved[:35]).nonzero().flatten().tolist() == [22]


@pytest.mark.full_matrix
def test_few_bits_train_a_padding_row_that_a_tied_head_uses(tmp_path):
    train = partial(
        weights_after, tmp_path, make_module=partial(Text, is_tied=True), data=texts(), num_ranks=2
    )
    ours, exact = (train(partial(LOCAL, compression=x))["embed.weight"][22] for x in ("int2", None))
    assert torch.cosine_similarity(ours, exact, dim=0) > 0.5  # two bits add noise
