"""Contracts of the private names that keep a module hook out of compiled code. Run them after upgrading torch."""

from __future__ import annotations

from collections import OrderedDict

import pytest
import torch
from torch import nn

from lightning_sgd._tensors import compiler

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of torch's compiler


@pytest.fixture(autouse=True)
def _nothing_compiled():
    torch.compiler.reset()


def test_rank_monitor_names_none_of_them_itself(root):
    files = (root / "callbacks" / "rank_monitor").glob("*.py")
    assert not [file.name for file in files if "_dynamo" in file.read_text("utf-8")]


def test_a_function_is_told_whether_the_compiler_is_on_and_is_not_compiled():
    def note(is_compiler_on, x):
        seen.append((is_compiler_on, torch.compiler.is_dynamo_compiling()))
        x.cos()

    def step(x):
        call(x)
        return x.sin()

    seen, graphs = [], []
    call = compiler.never_compiled(note)
    step(torch.ones(2))
    torch.compile(step, backend=lambda graph, _: graphs.append(graph) or graph)(torch.ones(2))
    assert seen == [(False, False), (True, False)]
    assert not any("cos" in graph.code for graph in graphs)


def test_functions_are_called_around_the_compilations_of_a_block_alone():
    events = []
    step = torch.compile(lambda x: x + 1, backend=lambda graph, _: events.append("graph") or graph)
    callbacks = compiler.CompilationCallbacks(
        lambda: events.append("before"), lambda: events.append("after")
    )
    callbacks.register()
    step(torch.ones(2))
    step(torch.ones(2))
    callbacks.remove()
    step(torch.ones(2, 2))
    assert events == ["before", "graph", "after", "graph"]


def test_code_can_tell_that_the_compiler_calls_it():
    def backend(graph, _):
        answers.append(compiler.is_compiler_running())
        return graph

    answers = [compiler.is_compiler_running()]
    torch.compile(lambda x: x + 2, backend=backend)(torch.ones(2))
    assert answers == [False, True]


def test_the_block_may_reset_the_compiler():
    callbacks = compiler.CompilationCallbacks(print, print)
    callbacks.register()
    torch.compiler.reset()
    callbacks.remove()
    assert not torch._dynamo.callback.callback_handler.start_callbacks


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # torch's own, in tracing
@pytest.mark.parametrize("has_hook", [False, True])
@pytest.mark.parametrize("skips_guards", [False, True])
def test_a_recompilation_is_foreseen(has_hook, skips_guards):
    layer, graphs = nn.Linear(2, 2), []
    if has_hook:
        layer.register_forward_pre_hook(lambda *_: None)
    step = torch.compile(lambda x: layer(x) + 1, backend=lambda g, _: graphs.append(g) or g)
    with torch._dynamo.config.patch(skip_nnmodule_hook_guards=skips_guards):
        assert not compiler.may_recompile_with_hook(layer)
        step(torch.ones(2))
        is_foreseen = compiler.may_recompile_with_hook(layer)
        layer.register_forward_pre_hook(lambda *_: None)
        step(torch.ones(2))
    assert is_foreseen == (len(graphs) == 2) == (has_hook or not skips_guards)


def test_a_module_keeps_its_hooks_in_dictionaries_that_can_be_patched():
    layer = nn.Linear(2, 2)
    assert type(layer._forward_pre_hooks) is OrderedDict
    assert type(layer._forward_pre_hooks_with_kwargs) is OrderedDict
