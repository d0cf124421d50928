"""Contracts of the private names of torch behind losses and features. Run them first after upgrading torch."""

from __future__ import annotations

import re

import pytest
import torch
from packaging.version import Version
from torch.autograd.graph import save_on_cpu
from torch.overrides import BaseTorchFunctionMode
from torch.utils.checkpoint import checkpoint
from torch.utils.flop_counter import FlopCounterMode

from lightning_sgd._capture import torch_internals as internals


def leaf():
    return torch.ones(2, 3, requires_grad=True)


def test_the_names_exist_in_any_grad_mode():
    with torch.inference_mode():
        assert internals.missing(*internals.REQUIRED, "Node._absent") == ["Node._absent"]
    assert internals.capture_obstacle() is None


def test_no_other_module_of_the_capture_names_them(root):
    names = [x.rpartition(".")[2] for x in (*internals.REQUIRED, internals.UNPACK_HOOK)]
    pattern = re.compile(rf"\.({'|'.join(names)})\b|torch\._C\b|_raw_saved")
    folders = (
        "lightning_sgd/_capture",
        "callbacks/priority_sampling",
        "callbacks/hard_sample_monitor",
        "callbacks/rank_monitor",
    )
    files = [file for folder in folders for file in (root / folder).glob("*.py")]
    assert [x.name for x in files if pattern.search(x.read_text("utf-8"))] == ["torch_internals.py"]


def test_a_transform_is_noticed():
    seen = []
    torch.vmap(lambda x: seen.append(internals.is_transformed()) or x)(torch.ones(2))
    assert [*seen, internals.is_transformed()] == [True, False]


def test_a_backward_pass_is_noticed():
    seen, x = [], leaf()
    x.register_hook(lambda _: seen.append(internals.is_in_backward()))
    x.sum().backward()
    assert [*seen, internals.is_in_backward()] == [True, False]


def test_suspended_modes_see_no_operator():
    class Calls(BaseTorchFunctionMode):
        def __torch_function__(self, function, *args, **kwargs):
            seen.append(function)
            return super().__torch_function__(function, *args, **kwargs)

    seen, x = [], leaf()
    with FlopCounterMode(display=False) as counter, Calls():
        with internals.without_modes():
            torch.inner(x, x)
        assert (seen, counter.get_total_flops()) == ([], 0)
        torch.inner(x, x)
    assert (seen, counter.get_total_flops()) == ([torch.inner], 24)


def test_checkpointing_is_told_from_other_hooks():
    def look(x):
        seen.append((internals.is_recomputed(), internals.is_packed_by_user()))
        return x

    seen = []
    checkpoint(look, look(leaf()), use_reentrant=False)
    with save_on_cpu():
        look(None)
    assert seen == [(False, False), (True, False), (False, True)]


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's compiler
@pytest.mark.parametrize("fullgraph", [False, True])
def test_compiled_code_knows_whether_its_graph_may_break(fullgraph):
    torch.compiler.reset()
    allows = torch.compiler.assume_constant_result(internals.allows_graph_break)
    function = torch.compile(lambda x: x + allows(), backend="eager", fullgraph=fullgraph)
    assert function(torch.zeros(())) == (not fullgraph)


def test_the_innermost_mode_can_be_suspended():
    with BaseTorchFunctionMode() as outer, BaseTorchFunctionMode() as inner:
        with internals.without_current_mode():
            assert internals.current_mode() is outer
        assert internals.current_mode() is inner


def test_a_view_has_its_base():
    x = leaf()
    assert internals.base_of(x.T[0]) is x
    assert internals.base_of(x) is None


def test_a_node_describes_each_output():
    first, _ = leaf().double().split([1, 2], dim=1)
    found = [
        (list(x.shape), x.dtype, x.is_nested_tensor)
        for x in internals.output_metadata(first.grad_fn)
    ]
    assert found == [([2, 1], torch.float64, False), ([2, 2], torch.float64, False)]


def test_hooks_on_saved_tensors_are_visible_or_their_name_is_missing():
    with save_on_cpu():
        packed, listed = leaf().exp(), leaf()[torch.tensor([0])]
    if internals.missing(internals.UNPACK_HOOK):
        assert Version(torch.__version__).release < (2, 13)
        with pytest.raises(AttributeError):  # and no default
            internals.has_unpack_hook(packed.grad_fn)
    else:
        found = [internals.has_unpack_hook(x.grad_fn) for x in (packed, listed, leaf().exp())]
        assert found == [True, True, False]


def test_a_checkpointed_node_is_not_called_and_still_works():
    def block(x):
        calls.append(None)
        return x.exp()

    calls, x, ones = [], leaf(), torch.ones(2, 3)
    result = checkpoint(block, x, use_reentrant=False)
    assert internals.call_unless_checkpointed(result.grad_fn, ones) == ()
    assert len(calls) == 1
    result.backward(ones)
    assert internals.call_unless_checkpointed(x.exp().grad_fn, ones).equal(x.grad)
    with pytest.raises(RuntimeError, match="must match"):
        internals.call_unless_checkpointed(x.exp().grad_fn, torch.ones(5))
