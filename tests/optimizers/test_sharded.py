"""Every optimizer of the catalogue on sharded parameters, against the same training with whole ones in one process.

All trainings of a number of ranks are made in one start of processes; each test reads its part of the results.
"""

from __future__ import annotations

import warnings
from functools import partial
from importlib import import_module
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import Callback
from lightning.pytorch.strategies import ModelParallelStrategy
from support.once import once
from support.processes import run_ranks
from support.settings import SETTINGS
from support.sharding import (
    EXACT,
    NUM_STEPS,
    ShardedRegression,
    backward,
    fsdp1,
    fsdp2,
    groups,
    largest_difference,
    mean_gradients,
    network,
    torchrun,
    train,
    unsharded,
    weights,
    weights_of_fsdp1,
    whole,
)
from support.training import Regression, batches, by_hand, trainer
from torch.utils.data import DistributedSampler

import lightning_sgd
from lightning_sgd import ResumableDataLoader
from lightning_sgd.catalogue import plugins

pytestmark = pytest.mark.ranks


OPTIMIZERS = {plugin.name: plugin for plugin in plugins("optimizer")}
IMPLEMENTATIONS = {
    "for-loop": {"foreach": False, "fused": False},
    "foreach": {"foreach": True},
    "default": {},  # the fused kernel
    "further states": {},
}
FURTHER = {
    "MaSS": {"decoupled_weight_decay": True},
    "NovoGrad": {"amsgrad": True, "grad_averaging": True},
    "TRSGD": {"reset_momentum": True},
    "TRAdam": {"amsgrad": True},
    "MLBFGS": {"curvature_scale": "auto", "direction_norm": "graft", "blocks": "layer"},
    "SignProx": {"momentum": 0.0, "regularizer": "elastic_net", "l2_strength": 0.1},
}
"""Settings with further states, or with other ways through the code."""
LAYERWISE = ["NovoGrad", "MLBFGS"]
"""Those that need sums over a layer, or over several."""
COUPLED = ["MLBFGS"]
"""Those in which parameters of a group depend on each other: it matters which of them a process has."""
ELEMENTWISE = [name for name in OPTIMIZERS if name not in LAYERWISE]
FSDP2 = "sharded parameters: FSDP2"
FLAT = "sharded parameters: FSDP1, flat"
ORIG = "sharded parameters: FSDP1, `use_orig_params`"
ZERO = "sharded parameters: `ZeroRedundancyOptimizer`"
INTERRUPTED_AT = 4
"""In the middle of a stage of three steps."""
CLIP = 0.05


def maker(name, implementation="default"):
    """What builds the optimizer with its conformance settings."""
    further = FURTHER.get(name, {}) if implementation == "further states" else {}
    settings = SETTINGS[name] | IMPLEMENTATIONS[implementation] | further
    return partial(getattr(lightning_sgd, name), **settings)


# What the ranks do. Each function returns tensors, numbers and text, equal on all ranks unless said otherwise.


def by_fsdp2(make, mesh):
    net = fsdp2(network(), mesh)
    return weights(train(net, make(groups(net)), rank=dist.get_rank(), num_ranks=mesh.size()))


def beside_whole_layers(make, mesh):
    """One layer is sharded, the others are not: both kinds are in the same groups."""
    net = fsdp2(network(), mesh, parts=(2,))
    mean = partial(mean_gradients, [*net[0].parameters(), *net[3].parameters()])
    rank = dist.get_rank()
    return weights(train(net, make(groups(net)), range(NUM_STEPS), rank, mesh.size(), mean))


def by_placements(make, mesh, placements):
    """Gradients are given, so that any placement can be tried; those of copies are sums that are not added up."""
    from torch.distributed.tensor import DTensor, Partial, Replicate, distribute_tensor

    whole_net, net = network(), network()
    for layer in (net[0], net[2], net[3]):
        for name, param in list(layer.named_parameters()):
            # A bias has no second dimension to be cut along.
            fits = [
                p if p.is_replicate() or p.dim < param.ndim else Replicate() for p in placements
            ]
            sharded = distribute_tensor(param.detach(), mesh, fits)
            setattr(layer, name, torch.nn.Parameter(sharded))
    optimizer = make(groups(net))
    for step in range(NUM_STEPS):
        # The gradients of the oracle, at the weights where this training is.
        whole_net.load_state_dict(weights(net))
        whole_net.zero_grad()
        backward(whole_net, step)
        for param, other in zip(net.parameters(), whole_net.parameters(), strict=True):
            open_sums = [Partial() if p.is_replicate() else p for p in param.placements]
            parts = 1
            for dim, placement in enumerate(open_sums):
                parts *= mesh.size(dim) if placement.is_partial() else 1
            cut = distribute_tensor(other.grad / parts, mesh, param.placements).to_local()
            param.grad = DTensor.from_local(
                cut, mesh, open_sums, shape=param.shape, stride=param.stride()
            )
        optimizer.step()
    return weights(net)


def by_fsdp1(make, use_orig_params):
    rank, num_ranks = dist.get_rank(), dist.get_world_size()
    net = fsdp1(network(), use_orig_params)
    # Of a flat parameter no part is a bias: there is one group.
    params = groups(net) if use_orig_params else net.parameters()
    try:
        optimizer = make(params)
    except ValueError as error:
        return str(error)
    return weights_of_fsdp1(train(net, optimizer, rank=rank, num_ranks=num_ranks))


def one_and_the_others(net):
    """A group of one tensor, of which all ranks but one have nothing, and one of the others."""
    first, *others = net.parameters()
    return [
        {"params": [first], "weight_decay": 0.02},
        {"params": others, "weight_decay": 0.0},
    ]


def by_zero(make):
    """``ZeroRedundancyOptimizer`` gives every rank some of the parameters; one group has fewer of them than ranks."""
    from torch.distributed.optim import ZeroRedundancyOptimizer

    rank, num_ranks = dist.get_rank(), dist.get_world_size()
    net = network()
    optimizer = ZeroRedundancyOptimizer(
        one_and_the_others(net), optimizer_class=make.func, **make.keywords
    )
    mean = partial(mean_gradients, list(net.parameters()))
    train(net, optimizer, range(INTERRUPTED_AT), rank, num_ranks, mean)
    optimizer.consolidate_state_dict(to=0)
    saved = [optimizer.state_dict() if rank == 0 else None]
    dist.broadcast_object_list(saved)
    positions = [group.get("position", -1) for group in optimizer.param_groups]
    # Continued by other objects, as after an interruption.
    net = network_like(net)
    resumed = ZeroRedundancyOptimizer(
        one_and_the_others(net), optimizer_class=make.func, **make.keywords
    )
    resumed.load_state_dict(saved[0])
    mean = partial(mean_gradients, list(net.parameters()))
    train(net, resumed, range(INTERRUPTED_AT, NUM_STEPS), rank, num_ranks, mean)
    return weights(net) | {"positions": torch.tensor(positions)}


def by_checkpoint(make, shard, full):
    """Interrupted, saved by the functions of torch, loaded into another model, and continued."""
    from torch.distributed.checkpoint.state_dict import (
        StateDictOptions,
        get_state_dict,
        set_state_dict,
    )

    rank, num_ranks = dist.get_rank(), dist.get_world_size()
    first, rest = range(INTERRUPTED_AT), range(INTERRUPTED_AT, NUM_STEPS)
    net = shard(network())
    optimizer = make(net.parameters())
    train(net, optimizer, first, rank, num_ranks)
    model_state, state = get_state_dict(
        net, optimizer, options=StateDictOptions(full_state_dict=full)
    )
    # At once: what torch returns of local parts is not copied.
    states = tensors_of(state)
    other = network()
    with torch.no_grad():
        for param in other.parameters():
            param.zero_()
    other = shard(other)
    loaded = make(other.parameters())
    set_state_dict(
        other,
        loaded,
        model_state_dict=model_state,
        optim_state_dict=state,
        options=StateDictOptions(full_state_dict=full),
    )
    train(net, optimizer, rest, rank, num_ranks)
    train(other, loaded, rest, rank, num_ranks)
    ours, theirs = map(dict, (net.named_parameters(), other.named_parameters()))
    is_equal = all(torch.equal(whole(ours[name]), whole(theirs[name])) for name in ours)
    return {"is equal": is_equal, "states": states}


def tensors_of(state):
    """The tensors of an optimizer's state, whole; those of FSDP1 in parts are left out."""
    return {
        f"{name}/{key}": whole(value)
        for name, values in state["state"].items()
        for key, value in values.items()
        if type(value) is torch.Tensor or hasattr(value, "full_tensor")
    }


def from_whole(make, mesh):
    """Continued from the state of a training with whole parameters."""
    net = network()
    optimizer = make(groups(net))
    train(net, optimizer, range(INTERRUPTED_AT))
    fsdp2(sharded := network_like(net), mesh)
    loaded = make(groups(sharded))
    loaded.load_state_dict(optimizer.state_dict())
    rank = dist.get_rank()
    return weights(train(sharded, loaded, range(INTERRUPTED_AT, NUM_STEPS), rank, mesh.size()))


def network_like(net):
    """A copy with the same weights."""
    copy = network()
    copy.load_state_dict(net.state_dict())
    return copy


def with_shard_norms(make, mesh):
    """Broken on purpose: nothing is added up over the ranks."""
    with mock.patch("lightning_sgd.optimizers._shards.dist.all_reduce"):
        return by_fsdp2(make, mesh)


def num_collectives(make, mesh):
    """Collectives of one step, of which the parameters are in two groups."""
    net = fsdp2(network(), mesh)
    optimizer = make(groups(net))
    train(net, optimizer, range(1), dist.get_rank(), mesh.size())
    backward(net, 1)
    with mock.patch.object(dist, "all_reduce", wraps=dist.all_reduce) as calls:
        optimizer.step()
    return calls.call_count


def refusals(mesh):
    """What MaSS says to sharded parameters that it cannot take."""
    net = fsdp2(network(), mesh)
    said = {}
    for name, refused in (
        ("differentiable", lambda: maker("MaSS", "default")(groups(net), differentiable=True)),
        ("swap_to_w", lambda: maker("MaSS")(groups(net)).swap_to_w().__enter__()),
    ):
        try:
            refused()
        except ValueError as error:
            said[name] = str(error)
    return said


class SavesAt(Callback):
    """Saves one checkpoint, and keeps the weights of the end."""

    def __init__(self, step, path):
        self.step, self.path = step, path

    def on_train_batch_end(self, trainer, pl_module, *args):
        if trainer.global_step == self.step and self.path is not None:
            trainer.save_checkpoint(self.path)

    def on_train_end(self, trainer, pl_module):
        self.weights = weights(pl_module)


def under_the_trainer(make, folder, save_distributed_checkpoint):
    """One epoch; the same, resumed from a checkpoint in the middle of it."""
    results, num_ranks = [], dist.get_world_size()
    path = folder / f"{make.func.__name__}-{save_distributed_checkpoint}.ckpt"
    for save_to, resume_from in ((path, None), (None, path)):
        keeper = SavesAt(2, save_to)
        strategy = ModelParallelStrategy(
            data_parallel_size=num_ranks,
            tensor_parallel_size=1,
            save_distributed_checkpoint=save_distributed_checkpoint,
        )
        callbacks = [keeper]
        trainer(
            folder,
            devices=num_ranks,
            strategy=strategy,
            callbacks=callbacks,
            gradient_clip_val=CLIP,
            max_epochs=1,
            use_distributed_sampler=False,
        ).fit(ShardedRegression(make), loader(8 // num_ranks), ckpt_path=resume_from)
        results.append(keeper.weights)
    return dict(zip(("through", "resumed"), results, strict=True))


def loader(batch_size):
    """The same batches on all ranks together, whatever their number."""
    # Not left to Lightning, whose sampler shuffles.
    sampler = DistributedSampler(batches().dataset, shuffle=False)
    return ResumableDataLoader(sampler.dataset, batch_size, sampler=sampler)


def trainer_by_hand(make):
    """What :func:`under_the_trainer` should do, in plain PyTorch."""
    clip = partial(torch.nn.utils.clip_grad_norm_, max_norm=CLIP)
    params = by_hand(make, epochs=1, clip=clip)
    names = [name for name, _ in Regression(make).named_parameters()]
    return {name: param.detach() for name, param in zip(names, params, strict=True)}


def everything(folder, rank):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, Shard

    num_ranks = dist.get_world_size()
    mesh = init_device_mesh("cpu", (num_ranks,))
    found = {}
    with warnings.catch_warnings():
        # FSDP1 is deprecated, and Lightning and torch use what they have deprecated.
        warnings.simplefilter("ignore")
        warnings.filterwarnings("error", module="lightning_sgd")
        for name in OPTIMIZERS:
            for implementation in IMPLEMENTATIONS:
                make = maker(name, implementation)
                found[name, "fsdp2", implementation] = by_fsdp2(make, mesh)
            make = maker(name)
            found[name, "mixed"] = beside_whole_layers(make, mesh)
            found[name, "columns"] = by_placements(make, mesh, [Shard(1)])
            found[name, "copies"] = by_placements(make, mesh, [Replicate()])
            found[name, "fsdp1", "flat"] = by_fsdp1(make, use_orig_params=False)
            found[name, "fsdp1", "orig"] = by_fsdp1(make, use_orig_params=True)
            if name not in COUPLED:
                found[name, "zero"] = by_zero(make)
            for full in (False, True):
                shards = {"fsdp2": partial(fsdp2, mesh=mesh)}
                if name not in LAYERWISE and full:
                    shards["flat"] = partial(fsdp1, use_orig_params=False)
                    shards["orig"] = partial(fsdp1, use_orig_params=True)
                for way, shard in shards.items():
                    found[name, "checkpoint", way, full] = by_checkpoint(make, shard, full)
            found[name, "from whole"] = from_whole(make, mesh)
            if name in LAYERWISE:
                found[name, "broken"] = with_shard_norms(make, mesh)
            found[name, "collectives"] = num_collectives(make, mesh)
            with torchrun(rank, num_ranks):
                for distributed in (False, True):
                    found[name, "trainer", distributed] = under_the_trainer(
                        make, folder, distributed
                    )
        found["refusals"] = refusals(mesh)
    return found


def on_four_ranks(rank):
    """Train on the meshes that two ranks cannot form."""
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import Replicate, Shard

    line, plane = init_device_mesh("cpu", (4,)), init_device_mesh("cpu", (2, 2))
    found = {}
    warnings.simplefilter("ignore")
    warnings.filterwarnings("error", module="lightning_sgd")
    for name in OPTIMIZERS:
        found[name, "fsdp2"] = by_fsdp2(maker(name), line)
        found[name, "hybrid"] = by_placements(maker(name), plane, [Replicate(), Shard(0)])
        found[name, "plane"] = by_placements(maker(name), plane, [Shard(0), Shard(1)])
    return found


def start(work, num_ranks, folder):
    """Make all trainings; what was found, by rank."""
    with warnings.catch_warnings():
        # Slow, so once before the fork and not in each process. torch uses what it has deprecated.
        warnings.simplefilter("ignore")
        for module in ("checkpoint.state_dict", "fsdp", "optim", "tensor"):
            import_module(f"torch.distributed.{module}")
    return run_ranks(work, num_ranks, folder)


def found_by(num_ranks, tmp_path_factory):
    """What so many ranks found; the trainings of all tests of this file are made once."""
    folder = tmp_path_factory.mktemp(f"{num_ranks}_ranks")
    name = f"sharded_optimizers_{num_ranks}"
    work = partial(everything, folder)
    return once(tmp_path_factory, name, lambda: start(work, num_ranks, folder))


@pytest.fixture(scope="module")
def two_ranks(tmp_path_factory):
    """What two ranks found."""
    return found_by(2, tmp_path_factory)


@pytest.fixture(
    scope="module",
    params=[2, pytest.param(4, marks=pytest.mark.full_matrix)],
    ids="{} ranks".format,
)
def found(request, tmp_path_factory):
    """What two and four ranks found."""
    if request.param == 2:
        return request.getfixturevalue("two_ranks")
    return found_by(4, tmp_path_factory)


def assert_equal(found, key, expected):
    """The same weights on every rank, and those of the oracle."""
    for of_rank in found:
        for name, value in expected.items():
            torch.testing.assert_close(of_rank[key][name], value, **EXACT, msg=f"{key} {name}")


@pytest.mark.compatible(FSDP2)
@pytest.mark.parametrize("way", IMPLEMENTATIONS)
def test_fsdp2_makes_the_steps_of_whole_parameters(found, plugin, way):
    assert_equal(found, (plugin.name, "fsdp2", way), unsharded(maker(plugin.name, way)))


@pytest.mark.compatible(FSDP2)
def test_sharded_and_whole_parameters_may_be_in_one_group(found, plugin):
    assert_equal(found, (plugin.name, "mixed"), unsharded(maker(plugin.name)))


@pytest.mark.compatible(FSDP2)
def test_any_placement_makes_the_steps_of_whole_parameters(found, plugin):
    for kind in ("columns", "copies"):
        assert_equal(found, (plugin.name, kind), unsharded(maker(plugin.name)))


@pytest.mark.compatible(FSDP2)
def test_meshes_of_four_ranks_make_the_steps_of_whole_parameters(
    plugin, tmp_path, tmp_path_factory
):
    found = once(tmp_path_factory, "meshes", lambda: start(on_four_ranks, 4, tmp_path))
    for kind in ("fsdp2", "hybrid", "plane"):
        assert_equal(found, (plugin.name, kind), unsharded(maker(plugin.name)))


@pytest.mark.compatible(FSDP2)
@pytest.mark.parametrize("full", [False, True], ids=["sharded state", "full state"])
def test_states_are_saved_and_loaded_by_torch_bit_by_bit(found, plugin, full):
    assert all(of_rank[plugin.name, "checkpoint", "fsdp2", full]["is equal"] for of_rank in found)
    net = network()
    optimizer = maker(plugin.name)(net.parameters())
    train(net, optimizer, range(INTERRUPTED_AT))
    saved = found[0][plugin.name, "checkpoint", "fsdp2", full]["states"]
    names = {param: name for name, param in net.named_parameters()}
    for param, state in optimizer.state.items():
        for key, value in state.items():
            if isinstance(value, torch.Tensor):
                torch.testing.assert_close(saved[f"{names[param]}/{key}"], value, **EXACT)


@pytest.mark.compatible(FSDP2)
def test_the_state_of_whole_parameters_is_continued_by_sharded_ones(found, plugin):
    assert_equal(found, (plugin.name, "from whole"), unsharded(maker(plugin.name)))


@pytest.mark.compatible(FSDP2)
@pytest.mark.parametrize("distributed", [False, True], ids=["one file", "a file of each rank"])
def test_the_trainer_shards_clips_saves_and_resumes_bit_by_bit(found, plugin, distributed):
    expected = trainer_by_hand(maker(plugin.name))
    for of_rank in found:
        result = of_rank[plugin.name, "trainer", distributed]
        for name, value in expected.items():
            assert torch.equal(result["resumed"][name], result["through"][name]), name
            torch.testing.assert_close(result["through"][name], value, rtol=1e-4, atol=1e-6)


@pytest.mark.parametrize("name", LAYERWISE)
def test_norms_of_the_parts_alone_would_be_seen(found, name):
    assert largest_difference(found[0][name, "broken"], unsharded(maker(name))) > 0.1


def test_a_step_takes_one_collective_if_norms_are_needed_and_none_else(found, plugin):
    assert found[0][plugin.name, "collectives"] == int(plugin.name in LAYERWISE)


def test_mass_refuses_what_would_not_reach_sharded_parameters(found):
    for of_rank in found:
        said = of_rank["refusals"]
        assert said["differentiable"].endswith("autograd does not run through local shards.")
        assert said["swap_to_w"].startswith(
            "Expected `params` of `swap_to_w` to be unsharded tensors"
        )
        assert said["swap_to_w"].endswith("Evaluate the current parameters (u) instead.")


@pytest.mark.parametrize("plugin", [OPTIMIZERS[name] for name in ELEMENTWISE], ids=ELEMENTWISE)
@pytest.mark.parametrize(
    "form",
    [
        pytest.param("flat", marks=pytest.mark.compatible(FLAT)),
        pytest.param("orig", marks=pytest.mark.compatible(ORIG)),
    ],
)
def test_fsdp1_makes_the_steps_of_whole_parameters(found, plugin, form):
    make = maker(plugin.name)
    # Of a flat parameter no part is a bias: there is one group.
    expected = unsharded(make) if form == "orig" else unsharded(make, torch.nn.Module.parameters)
    assert_equal(found, (plugin.name, "fsdp1", form), expected)
    saved = [of_rank[plugin.name, "checkpoint", form, True] for of_rank in found]
    assert all(of_rank["is equal"] for of_rank in saved)


@pytest.mark.parametrize("plugin", [OPTIMIZERS[name] for name in LAYERWISE], ids=LAYERWISE)
@pytest.mark.parametrize(
    "form",
    [
        pytest.param("flat", marks=pytest.mark.compatible(FLAT, "refused")),
        pytest.param("orig", marks=pytest.mark.compatible(ORIG, "refused")),
    ],
)
def test_fsdp1_is_refused_where_norms_of_layers_are_needed(found, plugin, form):
    for of_rank in found:
        message = of_rank[plugin.name, "fsdp1", form]
        assert message.startswith(
            f"Expected `params` of {plugin.name} to be per-layer tensors, got shards"
        )
        assert "Use FSDP2, `ModelParallelStrategy` with `fully_shard`" in message


@pytest.mark.compatible(ZERO)
@pytest.mark.parametrize(
    "plugin",
    [plugin for name, plugin in OPTIMIZERS.items() if name not in COUPLED],
    ids=lambda plugin: plugin.name,
)
def test_zero_redundancy_makes_the_steps_of_whole_parameters(found, plugin):
    assert_equal(found, (plugin.name, "zero"), unsharded(maker(plugin.name), one_and_the_others))
    # Also on ranks that own nothing of a group, or a checkpoint would depend on who writes it.
    positions = [of_rank[plugin.name, "zero"]["positions"] for of_rank in found]
    assert all(torch.equal(of_rank, positions[0]) for of_rank in positions)


@pytest.mark.parametrize(
    ("plain", "name", "settings"),
    [
        (
            partial(torch.optim.SGD, lr=0.02, momentum=0.9, nesterov=True),
            "MaSS",
            {"lr": 0.02, "gamma": 0.9, "eta2": 0.0},
        ),
        (
            partial(torch.optim.SGD, lr=0.02, momentum=0.9),
            "TRSGD",
            {"lr": 0.02, "inner_steps": 1, "lambda_w": 0.0},
        ),
        (
            partial(torch.optim.Adam, lr=0.02, eps=0.0),
            "TRAdam",
            {"lr": 0.02, "inner_steps": 1, "lambda_w": 0.0, "eps": 0.0},
        ),
    ],
    ids=["MaSS", "TRSGD", "TRAdam"],
)
def test_plain_settings_are_the_optimizers_of_torch(plain, name, settings):
    # So that the oracle of the other tests is not our code alone.
    ours = unsharded(partial(getattr(lightning_sgd, name), **settings))
    for key, value in unsharded(plain).items():
        torch.testing.assert_close(ours[key], value, rtol=1e-9, atol=1e-11)
