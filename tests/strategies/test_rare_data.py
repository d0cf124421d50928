"""On real ranks, the defaults leave rare events and padding rows as DDP does."""

from __future__ import annotations

from functools import partial

import pytest
import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.strategies import DDPStrategy
from support.markers import in_full_matrix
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
