"""The round that the averaging strategies share: layers in two optimizers, 16 bits, and infinite weights."""

from functools import partial
from itertools import product

import pytest
import torch
from lightning.pytorch.callbacks import LambdaCallback
from support.replica_training import EXACT, Whole, batches, fit, flat, on_ranks, train_each
from support.training import loss_of
from torch.nn.utils import parameters_to_vector

from lightning_sgd import GossipPGAStrategy, LocalSGDStrategy, OverlapLocalSGDStrategy

pytestmark = [pytest.mark.ranks, pytest.mark.filterwarnings("ignore::UserWarning")]

LOCAL, OVERLAP = partial(LocalSGDStrategy, period=2), partial(OverlapLocalSGDStrategy, period=2)
RULES = {
    "average": LOCAL,
    "nesterov": partial(LOCAL, outer_optimizer="nesterov"),
    "anchor": partial(OVERLAP, outer_optimizer="average", lr_compensation=False),
    "delayed": partial(OVERLAP, outer_optimizer="delayed_average"),
}
COMPRESSED = {
    "int4": partial(LOCAL, compression="int4"),
    "fragments": partial(RULES["nesterov"], compression="int8", fragments=2),
    "anchor-int8": partial(RULES["anchor"], compression="int8", fragments=2, eval_model="anchor"),
    "delayed-int4": partial(RULES["delayed"], compression="int4"),
}


class TwoLosses(Whole):
    """The middle layer is in both optimizers; ``order(step)`` lists those that step in a batch."""

    def __init__(self, order=lambda _: (0, 1)):
        super().__init__()
        self.automatic_optimization, self.order = False, order

    def configure_optimizers(self):
        return [torch.optim.SGD(x.parameters(), lr=0.05) for x in (self.net[:3], self.net[2:])]

    def training_step(self, batch, batch_idx):
        for index in self.order(7 * self.current_epoch + batch_idx):
            self.zero_grad()
            self.manual_backward(loss_of(self.net, batch))
            self.optimizers()[index].step()


def apply(rule, x, state):
    """Return the weights of all ranks after a boundary; ``state`` holds z, v and the pending exchange."""
    z, v, pending = state
    if rule == "nesterov":
        v = 0.9 * v + (x.mean(0) - z)
        z = z + 0.7 * (x.mean(0) - z + 0.9 * v)
    elif rule == "average":
        z = x.mean(0)
    elif rule == "anchor":
        v = v if pending is None else 0.7 * v + pending.mean(0) - z
        z = z + v
        pending = 0.4 * x + 0.6 * z
    else:
        pending = x if pending is None else x - pending + pending.mean(0)
    state[:] = z, v, pending
    return z.expand_as(x) if pending is None else pending


def by_hand(rule, order, period=2):
    """Return the weights of two ranks after each batch; each layer has one round, after the steps of the batch."""
    modules = [TwoLosses() for _ in range(2)]
    optimizers, counts, trace = [x.configure_optimizers() for x in modules], [0, 0], []
    states = {
        i: [parameters_to_vector(modules[0].net[i].parameters()).detach(), 0, None]
        for i in (0, 2, 4)
    }

    @torch.no_grad()
    def synchronize(layer):
        x = torch.stack([parameters_to_vector(each.net[layer].parameters()) for each in modules])
        for module, weights in zip(modules, apply(rule, x, states[layer]), strict=True):
            torch.nn.utils.vector_to_parameters(weights.clone(), module.net[layer].parameters())

    for step in range(14):
        is_due = False
        for index in order(step):
            for rank, module in enumerate(modules):
                module.zero_grad()
                loss_of(module.net, batches(rank, 2)[step % 7]).backward()
                optimizers[rank][index].step()
            counts[index] += 1
            if counts[index] % period == 0:
                synchronize(4 * index)
                is_due = True
        if is_due:
            synchronize(2)
        trace.append(torch.stack(list(map(flat, modules))))
    return torch.stack(trace, dim=1)


ORDERS = {
    "in order": lambda _: (0, 1),
    "reversed": lambda _: (1, 0),
    "phases": lambda step: (step // 4 % 2,),
    "critic": lambda step: (1, 0) if step % 3 == 2 else (1,),
}


@pytest.mark.parametrize("order", ORDERS)
def test_a_layer_of_two_optimizers_has_one_round(tmp_path, order):
    module = partial(TwoLosses, ORDERS[order])
    found = train_each(tmp_path, 2, [(x, module) for x in RULES.values()], limit_val_batches=0)
    for rule, ranks in zip(RULES, found, strict=True):
        trace = torch.stack([each["trace"] for each in ranks])
        torch.testing.assert_close(trace, by_hand(rule, ORDERS[order]), **EXACT)
        assert torch.equal(ranks[0]["final"], ranks[1]["final"])


def gossip_by_hand(order, period):
    """Return the weights of a ring of four after each batch; a layer has at most one change on its way."""
    modules = [TwoLosses() for _ in range(4)]
    optimizers, counts, pending, trace = [x.configure_optimizers() for x in modules], [0, 0], {}, []
    for step in range(14):
        for index in order(step):
            for rank, module in enumerate(modules):
                module.zero_grad()
                loss_of(module.net, batches(rank, 4)[step % 7]).backward()
                optimizers[rank][index].step()
            counts[index] = (counts[index] + 1) % period
            for layer in 2, 4 * index:
                x = torch.stack([flat(each.net[layer]) for each in modules]) + pending.pop(layer, 0)
                if counts[index] == 0:
                    x = x.mean(0).repeat(4, 1)
                elif counts[index] < period - 1:
                    pending[layer] = (x.roll(1, 0) + x.roll(-1, 0) - 2 * x) / 3
                for module, weights in zip(modules, x, strict=True):
                    torch.nn.utils.vector_to_parameters(weights, module.net[layer].parameters())
        trace.append(torch.stack(list(map(flat, modules))))
    return torch.stack(trace, dim=1)


def test_overlapped_gossip_closes_a_gap_to_the_neighbors_once(tmp_path):
    strategy = partial(GossipPGAStrategy, topology="ring", period=5, order="overlap")

    def work(rank):
        for name, order in ORDERS.items():
            run = partial(fit, tmp_path, rank, 4, strategy, partial(TwoLosses, order))
            trace = run(callbacks=[saver(path := tmp_path / f"{name}.ckpt")])["trace"]
            torch.testing.assert_close(trace, gossip_by_hand(order, 5)[rank], **EXACT)
            assert torch.equal(run(resume=path)["trace"], trace[7:]), name

    on_ranks(tmp_path, 4, work)


def test_it_is_sent_once_and_the_ranks_agree_after_each_round(tmp_path):
    runs = [(LOCAL, TwoLosses), (LOCAL, Whole), (COMPRESSED["int4"], TwoLosses)]
    two, one, packed = train_each(tmp_path, 2, runs, limit_val_batches=0, log_every_n_steps=7)
    assert two[0]["num_bytes"] == pytest.approx(one[0]["num_bytes"], rel=0.02)  # and headers
    assert two[0]["metrics"]["comm/peak_bytes"] > 8 * 41 * 15
    for first, second in (two, packed):
        assert torch.equal(first["trace"][1::2], second["trace"][1::2])


def test_with_a_period_of_one_each_optimizer_steps_as_under_ddp(tmp_path):
    ((found, _),) = train_each(tmp_path, 2, [(partial(LOCAL, period=1), TwoLosses)])
    module = TwoLosses()
    optimizers = module.configure_optimizers()
    for batch in 2 * batches(0, 1):
        for optimizer in optimizers:
            module.zero_grad()
            loss_of(module.net, batch).backward()
            optimizer.step()
    torch.testing.assert_close(found["final"], flat(module), **EXACT)


class SharedLater(TwoLosses):
    """The second optimizer gets the middle layer in the fourth batch, and the layer is frozen in the eleventh."""

    def configure_optimizers(self):
        first, second = (
            torch.optim.SGD(x.parameters(), lr=0.05) for x in (self.net[:3], self.net[4])
        )
        if self.trainer.ckpt_path:
            second.add_param_group({"params": self.net[2].parameters()})
        return [first, second]

    def on_train_batch_start(self, batch, batch_idx):
        if batch_idx == 3 and self.current_epoch == 0:
            self.trainer.optimizers[1].add_param_group({"params": self.net[2].parameters()})
        if batch_idx == 3 and self.current_epoch == 1:
            self.net[2].requires_grad_(False)


def saver(path):
    """Saves after seven batches, in mid-round."""
    return LambdaCallback(
        on_train_epoch_end=lambda run, _: run.current_epoch or run.save_checkpoint(path)
    )


@pytest.mark.matrix
@pytest.mark.parametrize("module", [TwoLosses, SharedLater])
@pytest.mark.parametrize("name", RULES | COMPRESSED)
def test_the_joint_round_resumes_exactly(tmp_path, name, module):
    def work(rank):
        run = partial(fit, tmp_path, rank, 2, (RULES | COMPRESSED)[name], module)
        whole, resumed = run(callbacks=[saver(path := tmp_path / "a.ckpt")]), run(resume=path)
        assert torch.equal(whole["trace"][7:], resumed["trace"])
        assert whole["losses"][-1] < whole["losses"][0]
        return whole["trace"][1::2]

    assert torch.equal(*on_ranks(tmp_path, 2, work)) or name not in ("nesterov", "int4")


@pytest.mark.core
@pytest.mark.parametrize("name", ["fragments", "anchor-int8", "delayed-int4"])
def test_a_checkpoint_with_the_layer_in_two_rounds_opens(tmp_path, root, name):
    kept = root / "tests" / "checkpoints" / "75334aee" / "two_optimizers" / f"{name}.ckpt"
    expected = torch.load(kept, weights_only=True)["lightning_sgd"]

    def work(rank):
        again = LambdaCallback(
            on_train_start=lambda run, _: run.save_checkpoint(tmp_path / "again.ckpt")
        )
        return fit(tmp_path, rank, 2, COMPRESSED[name], TwoLosses, resume=kept, callbacks=[again])

    first, second = on_ranks(tmp_path, 2, work)
    found = torch.load(tmp_path / "again.ckpt", weights_only=True)["lightning_sgd"]
    assert not found["shared"].pop("choices")["lr_compensation"]
    assert numbers(found["shared"]) == numbers(expected.get("shared", {}))
    for ours, theirs in zip(found["ranks"], expected["ranks"], strict=True):
        assert set(ours["lightning_sgd"]["own"].pop("alignments", [1])) == {1}  # as it was stored
        assert numbers(ours["lightning_sgd"]["own"]) == numbers(theirs["lightning_sgd"]["own"])
    assert torch.equal(first["final"], second["final"])
    if (
        name == "fragments"
    ):  # the first half of the layer's weights, whose round ends with odd steps
        half = slice(205, 205 + 8 * 41)
        assert torch.equal(first["trace"][1::2, half], second["trace"][1::2, half])


def numbers(state):
    return torch.utils._pytree.tree_map_only(torch.Tensor, torch.Tensor.tolist, state)


class Drifting(Whole):
    """Has weights in bfloat16 that only rank 0 moves, by their last bit in each round."""

    def __init__(self):
        super().__init__()
        self.narrow = torch.nn.Parameter(torch.ones(3, dtype=torch.bfloat16))
        self.wide = torch.nn.Parameter(torch.ones(3))

    def on_train_batch_start(self, batch, batch_idx):
        if self.global_rank == 0 and self.global_step % 2:
            for param in (self.narrow, self.wide):
                param.data += 2**-7


def test_the_origin_keeps_what_16_bits_cannot_hold(tmp_path):
    runs = [(partial(RULES[name], compression="bf16"), Drifting) for name in ("average", "delayed")]
    for ranks in train_each(tmp_path, 4, runs, limit_val_batches=0):
        # A quarter of a bit per round, which an average of 16 bits would round away.
        assert ranks[0]["final"][3:6].tolist() == pytest.approx([1 + 7 * 2**-9] * 3, abs=1e-5)
        assert ranks[0]["final"][:3].tolist() == pytest.approx([1 + 7 * 2**-9] * 3, abs=2**-8)


class Masked(Whole):
    """Has a weight that all ranks set to a value in some step."""

    def __init__(self, value, step):
        super().__init__()
        self.scores, self.change = (
            torch.nn.Parameter(torch.zeros(3, dtype=torch.float64)),
            (value, step),
        )

    def on_train_batch_start(self, *_):
        if self.global_step == self.change[1]:
            self.scores.data[0] = self.change[0]


@pytest.mark.matrix
@pytest.mark.parametrize("num_ranks", [1, 2])
@pytest.mark.parametrize(
    "case", [*product(COMPRESSED, [0]), *product(["nesterov", "delayed"], [0, 3, 5])], ids=str
)
def test_an_infinity_that_all_ranks_share_changes_no_other_weight(tmp_path, case, num_ranks):
    def work(rank):
        name, step = case
        run = partial(fit, tmp_path, rank, num_ranks, (RULES | COMPRESSED)[name])
        masked, path = partial(Masked, -torch.inf, step), tmp_path / "saved.ckpt"
        ours, plain = run(masked, callbacks=[saver(path)]), run(partial(Masked, 0.0, step))
        assert ours["final"][0] == -torch.inf
        assert torch.equal(ours["final"][1:], plain["final"][1:])
        assert torch.equal(run(masked, resume=path)["final"], ours["final"])

    on_ranks(tmp_path, num_ranks, work)
