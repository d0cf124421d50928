"""Every rule of the tracer against brute force: change one sample, and see which elements of the result change."""

from __future__ import annotations

import numpy as np
import pytest
import torch
from torch.overrides import TorchFunctionMode

from lightning_sgd._capture.owners import SEVERAL
from lightning_sgd._capture.rules import RULES, name_of, operands_of
from lightning_sgd._capture.tracer import OwnerTracer

N, NUM_TRIALS = 4, 30
OWNERS = torch.tensor([2, 0, 3, 1])
ORDER, MASK = torch.tensor([3, 1, 1]), torch.tensor([True, False, True, True])
PLACES = torch.randint(N, (N, N, N), generator=torch.Generator().manual_seed(0))
SHAPE = (N, N, N)


def each_dim(*calls):
    return [f"{call}".replace("DIM", str(dim)) for call in calls for dim in (0, 1, -1)]


def table(names, *calls):
    return {name: [call.replace("NAME", name) for call in calls] for name in names.split()}


def assigned(target, *pairs):
    for index, value in zip(pairs[::2], pairs[1::2], strict=True):
        target[index] = value
    return target


S, F, rnn = np.s_, torch.nn.functional, torch.nn.utils.rnn  # for the calls below
# `x` and `y` are of shape (N, N, N) and have the same owners; those of `z` are in another order.
CALLS = {
    **table(
        "float double half bfloat16 int long short byte bool cpu contiguous clone detach",
        "x.NAME()",
    ),
    **table(
        "zeros_like ones_like empty_like rand_like randn_like",
        "torch.NAME(x).mul(0).nan_to_num().add(x)",
    ),
    **table("full_like randint_like", "torch.NAME(x, 1) + x"),
    **table("to type_as expand_as", "x.NAME(z)"),
    **table("view_as reshape_as", "x.NAME(z.view(2, -1))"),
    **table("absolute negative t ravel flipud fliplr", "x[..., 0].NAME()"),
    **table("T mT data", "x[..., 0].NAME"),
    **table("and or xor iand ior", "(x > 0).__NAME__(y > 0)", "(x > 0).__NAME__(z > 0)"),
    **table(
        "rsub rdiv rpow floordiv rfloordiv",
        "(x + 4).__NAME__(y + 4)",
        "(x + 4).__NAME__(z + 4)",
    ),
    **table(
        "multiply divide subtract true_divide floor_divide isclose",
        "x.NAME(y + 4)",
        "x.NAME(z + 0.0)",
    ),
    **table("softplus", "F.softplus(x)"),
    **table(
        "sum mean nansum nanmean prod amax amin logsumexp var std",
        *each_dim("x.NAME(DIM)", "x.NAME(dim=DIM, keepdim=True)"),
    ),
    **table("argmax argmin median count_nonzero", *each_dim("x.NAME(DIM)"), "x.NAME()"),
    **table("max min", *each_dim("x.NAME(DIM)"), "x.NAME()", "x.NAME(y)", "x.NAME(z)"),
    **table("softmax log_softmax argsort", *each_dim("x.NAME(DIM)")),
    **table("cumsum cumprod", *each_dim("x.NAME(DIM).select(DIM, -1)")),
    **table("linalg_norm", *each_dim("torch.linalg.norm(x, 2, DIM)")),
    **table("linalg_vector_norm", *each_dim("torch.linalg.vector_norm(x, dim=DIM)")),
    **table("transpose swapaxes swapdims movedim moveaxis", "x.NAME(0, 2)", "x.NAME(1, 2)"),
    **table("split chunk tensor_split", *each_dim("x.NAME(2, DIM)")),
    **table("view reshape", "x.NAME(-1)", "x.NAME(N, -1)", "x.NAME(-1, N)", "x.NAME(2, 8, 2, 2)"),
    **table(
        "repeat tile",
        "x.NAME(2, 1, 1)",
        "x.NAME(1, 2, 3)",
        "x.NAME(2, 1, 1, 1)",
        "x[0, 0].NAME(2, 2)",
    ),
    **table("gather", *each_dim("x.gather(DIM, PLACES)"), "PLACES.gather(2, (y > 0).long())"),
    **table(
        "cat concat concatenate stack",
        *each_dim(
            "torch.NAME([x, y], DIM)",
            "torch.NAME((x, z), dim=DIM)",
            "torch.NAME([x, PLACES], DIM)",
            "torch.NAME([x[1], x[0]], DIM)",
        ),
    ),
    **table("vstack hstack", "torch.NAME([x, z])", "torch.NAME([x[1, 1], x[0, 2]])"),
    "type": ["x.type(torch.float32)"],
    "requires_grad": ["x.clone().requires_grad_()"],
    "share_memory": ["x.clone().share_memory_()"],
    "dropout": ["F.dropout(x, 0.0)"],
    "bernoulli": ["(x > 0).double().bernoulli()"],
    "fill": ["x.clone().fill_(1) * x"],
    "zero": ["x.clone().zero_() + x"],
    "expand": ["x[:, :, :1].expand(2, *SHAPE)"],
    "broadcast_to": ["x[:1].broadcast_to(SHAPE)"],
    "isin": ["torch.isin(x, ORDER)"],
    "invert": ["~(x > 0)"],
    "masked_fill": ["x.masked_fill(y > 0, 9)", "x.masked_fill(z > 0, 9)"],
    "where": ["torch.where(x > 0, y, 9)", "torch.where(x > 0, y, z)"],
    "log_sigmoid": ["F.logsigmoid(x)"],
    "isfinite": ["(1 / x).isfinite()"],
    "copy": ["x.clone().copy_(z)"],
    "any": each_dim("(x > 1).any(DIM)"),
    "all": each_dim("(x < 2).all(DIM)"),
    "norm": each_dim("x.norm(2, DIM)"),
    "normalize": ["F.normalize(x)", *each_dim("F.normalize(x, dim=DIM)")],
    "cosine_similarity": ["F.cosine_similarity(x, y)", "F.cosine_similarity(x, z, -1)"],
    "topk": each_dim("x.topk(2, DIM)"),
    "sort": ["x.sort()", "x.clone().requires_grad_().sort(0)", "x.sort(0)[1]"],
    "permute": ["x.permute(1, 2, 0)"],
    "narrow": each_dim("x.narrow(DIM, 1, 2)"),
    "select": each_dim("x.select(DIM, 1)"),
    "unbind": each_dim("x.unbind(DIM)"),
    "unfold": each_dim("x.unfold(DIM, 2, 1)"),
    "diagonal": ["x.diagonal()", "x.diagonal(1, 1, 2)"],
    "split_with_sizes": each_dim("x.split_with_sizes([1, 3], DIM)"),
    "flip": [*each_dim("x.flip(DIM)"), "x.flip(2, 0)", "torch.flip(x, dims=[1, 2])"],
    "roll": [*each_dim("x.roll(1, DIM)"), "x.roll(3)", "x.roll((1, 2), dims=(2, 0))"],
    "rot90": ["x.rot90()", "x.rot90(3, (1, 2))"],
    "repeat_interleave": [
        *each_dim("x.repeat_interleave(2, DIM)", "x.repeat_interleave(OWNERS, dim=DIM)"),
        "x.repeat_interleave(2)",
    ],
    "index_select": each_dim("x.index_select(DIM, ORDER)"),
    "take": ["x.take(PLACES * 17)"],
    "take_along_dim": each_dim("x.take_along_dim(PLACES, dim=DIM)"),
    "flatten": ["x.flatten()", "x.flatten(1)", "x.flatten(0, 1)"],
    "unflatten": each_dim("x.unflatten(DIM, (2, 2))"),
    "squeeze": ["x[None].squeeze(0)", "x[:, :1].squeeze()"],
    "unsqueeze": each_dim("x.unsqueeze(DIM)"),
    "one_hot": ["F.one_hot((x > 0).long(), 2)"],
    "pad": ["F.pad(x, (1, 2))", "F.pad(x, (0, 0, -1, 2, 1, 0))", "F.pad(x, (1, 1), 'reflect')"],
    "interpolate": ["F.interpolate(x, 7, mode='linear')"],
    "pad_sequence": [
        "rnn.pad_sequence([x[1, 1], x[2, 2, :2]])",
        "rnn.pad_sequence([x[1, 1], x[2, 2, :2]], True)",
    ],
    "pack_padded_sequence": [
        f"rnn.pack_padded_sequence(x, [4, 2, 2, 1], {first}).data" for first in (False, True)
    ],
    "masked_select": ["x.masked_select(PLACES > 1)"],
    "scatter": ["torch.zeros(SHAPE).double().scatter(2, PLACES[..., :1], x)"],
    "getitem": [
        f"x[{index}]"
        for index in (
            *(
                "1",
                "1:3",
                "ORDER",
                "MASK",
                "[2, 0]",
                "ORDER.numpy()",
                "None",
                "...",
                "PLACES > 1",
                "PLACES[0]",
            ),
            *(
                ":, 1",
                ":, ORDER",
                ":, MASK",
                "..., ORDER",
                "..., None, ::2",
                "ORDER, :, ORDER",
                "MASK, 0",
                "True",
            ),
            *(
                "1, ORDER",
                ":, PLACES[0] > 1",
                "ORDER[:, None], ORDER",
                "(PLACES[0] > 1).numpy()",
                "ORDER[0]",
            ),
        )
    ]
    + ["PLACES[(x > 0).long()]"],
    "setitem": [
        *(
            f"assigned({target}, S[{index}], z[{index}])"
            for target in ("x.clone()", "torch.zeros(SHAPE).double()")
            for index in (
                "1",
                "1:3",
                "MASK",
                "[2, 0]",
                "...",
                ":, 1",
                "..., 1:3",
                "1, :2",
                "PLACES > 1",
                "MASK, 1:",
            )
        ),
        "assigned(torch.zeros(2, 9).double(), S[0, :4], x[1, 1], S[0, 4:8], x[2, 2], S[1, :2], x[0, 0, :2])",
        "assigned(torch.zeros(9).double(), S[:4], x[1, 1], S[4:8], x[2, 2])",
        "assigned(x.clone(), S[0], 7)",
    ],
}
POINTWISE = table("relu tanh sigmoid exp clamp_min abs", "x.NAME()") | {
    "clamp_min": ["x.clamp_min(y)"],
    "add": ["x + y", "x + z", "1 + x", "x.clone().__iadd__(z)"],
    "lerp": ["x.lerp(z, 0.3)"],
    "remainder": ["x % (z + 0.5)"],
    "div": ["x / (z + 0.5)"],
}
ON_DEVICES = {"cuda", "pin_memory"}
"""Copies that need a GPU; they share the rule of `cpu`."""


class Tracing(TorchFunctionMode):
    def __init__(self):
        super().__init__()
        self.tracer, self.names = OwnerTracer(None, N, {}), set()

    def __torch_function__(self, func, types, args=(), kwargs=None):
        result, name = func(*args, **(kwargs or {})), name_of(func)
        if parents := self.tracer.table.among(operands_of(args, kwargs or {})):
            self.names.add(name)
            self.tracer.note(name, func, args, kwargs or {}, parents, result)
        return result


def results(code, x, y, z):
    found = eval(code, globals(), {"x": x, "y": y, "z": z})
    return [found] if isinstance(found, torch.Tensor) else list(found)


def influences(code, owners):
    """Whether each sample has changed each element of each result in any trial."""
    generator, changed = torch.Generator().manual_seed(0), None
    for trial in range(NUM_TRIALS):
        old, new = torch.randint(-2, 3, (2, 3, *SHAPE), generator=generator).double()
        new = new * 5 ** (trial % 2)  # beyond the others' extremes
        before = results(code, *old)
        changed = changed or [torch.zeros(N, *each.shape, dtype=torch.bool) for each in before]
        for sample in range(N):
            after = results(code, *torch.where(owners == sample, new, old))
            for seen, a, b in zip(changed, before, after, strict=True):
                seen[sample] |= ~torch.isclose(a.double(), b.double(), equal_nan=True)
    return changed


@pytest.mark.parametrize("name", sorted(RULES.keys() - ON_DEVICES) + sorted(POINTWISE))
def test_a_rule_finds_the_samples_that_change_each_element(name):
    for call in (CALLS | POINTWISE)[name]:
        code = compile(call, call, "eval")
        for shape in ((N, 1, 1), (1, N, 1)):
            owners = torch.stack([OWNERS, OWNERS, OWNERS.roll(1)]).view(3, *shape)
            operands, mode = torch.rand(3, *SHAPE).double().unbind(), Tracing()
            for operand, ids in zip(operands, owners, strict=True):
                mode.tracer.assign(operand, ids)
            with mode:
                traced = results(code, *operands)
            assert name in mode.names, call
            for result, changed in zip(traced, influences(code, owners), strict=True):
                ids, num = mode.tracer.ids(result), changed.sum(0)
                assert ids is not None, (call, shape)
                expected = changed.long().argmax(0).where(num == 1, SEVERAL)
                assert num.any(), call
                assert torch.equal(ids.expand(result.shape)[num > 0], expected[num > 0]), (
                    call,
                    shape,
                )


def traced(call, x):
    mode = Tracing()
    mode.tracer.assign(x, OWNERS.view(N, *[1] * (x.ndim - 1)))
    with mode:
        (result,) = results(call, x, None, None)
    return result, mode.tracer.ids(result)


def test_sorted_numbers_keep_their_samples():
    x = torch.tensor([0.3, 0.1, 0.4, 0.2])
    assert traced("x.sort()[0]", x)[1].tolist() == OWNERS[[1, 3, 0, 2]].tolist()


def test_scattering_the_samples_ends_the_trace():
    assert traced("torch.zeros(N).scatter(0, OWNERS, x)", torch.rand(N))[1] is None


@pytest.mark.parametrize(
    "call",
    [
        "x.flip(0).flip(-1).roll(1, 2).rot90(1, (2, 3))",
        "x.repeat(2, 1, 2, 2)",
        "x[..., torch.arange(100)]",
        "x[OWNERS[:, None, None], :, torch.arange(9)[:, None], torch.arange(9)]",
        "assigned(x.clone(), S[MASK], x[MASK].flip(-1))",
        "assigned(x.clone(), S[..., :9, :9], x.roll(1, 0)[..., :9, :9])",
        "assigned(torch.zeros(N, 3, 300, 300), S[1, :, :200, :200], x[1])",
    ],
)
def test_the_owners_of_images_stay_one_integer_per_image(call):
    result, ids = traced(call, torch.zeros(N, 3, 200, 200))
    assert ids.untyped_storage().nbytes() <= 8 * 4 * len(result)
