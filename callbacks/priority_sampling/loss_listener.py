"""Run training steps under a recorder of their losses, intercepting as few torch calls as possible."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from lightning.pytorch import LightningModule
from lightning.pytorch.utilities import rank_zero_warn
from torch import Tensor, nn

from lightning_sgd.functional.layers import is_linear
from lightning_sgd.sampling.loss_recorder import LossInterceptor, LossRecorder, recording


class LossListener:
    """Runs training steps with a recorder of their losses. No hook outlives a step.

    The first step intercepts every torch call, which takes some microseconds each. If the inputs of its losses are
    outputs of submodules, later steps intercept only the calls after one of those has returned.
    """

    def __init__(self, module: LightningModule) -> None:
        self.module = module
        self._is_settled = False
        self._sources: list[nn.Module] | None = None  # ``None`` to intercept the whole step
        self.logged: frozenset[int] | None = frozenset()
        """Losses of the last step that are only logged; ``None`` if that changes from step to step."""

    def run(
        self, step: Callable[[Any], Any], batch: Any, recorder: LossRecorder, is_trial: bool = False
    ) -> Any:
        """Run a step while its losses are recorded, and return its output.

        Args:
            step: What to run.
            batch: Its argument.
            recorder: Records the losses.
            is_trial: An extra pass, from which nothing is inferred about later steps.
        """
        is_first = not self._is_settled and not is_trial
        parts = list(_visible_parts(self.module)) if is_first else []
        with recording(recorder), self._intercepting(recorder), _outputs_of(parts) as outputs:
            output = step(batch)
        recorder.drop_unreached(output)
        if is_trial:
            return output
        if is_first and recorder.num_losses:
            self._is_settled, self._sources = True, _sources_of(recorder.inputs, outputs)
        elif (
            self._sources
            and output is not None
            and not (recorder.num_losses or recorder.was_missed)
        ):
            self._sources, recorder.was_missed = None, True
            rank_zero_warn(
                "PrioritySampling did not find the loss of a batch, because `training_step` took another code path "
                "than in the first batch; that batch had no weights. It now intercepts every torch call, which is slower."
            )
        self._compare_logged(recorder)
        return output

    @contextmanager
    def _intercepting(self, recorder: LossRecorder) -> Iterator[None]:
        interceptor, is_on = LossInterceptor(recorder), False

        def begin(part: nn.Module, inputs: Any, output: Any) -> None:
            nonlocal is_on
            if recorder.score == "last_layer" and is_linear(part):
                recorder.note_linear(inputs[0], output, part.bias is not None)
            if not is_on:
                is_on = True
                stack.enter_context(interceptor)

        with ExitStack() as stack:
            if self._sources is None:
                stack.enter_context(interceptor)
            for part in self._sources or ():
                stack.enter_context(part.register_forward_hook(begin))
            yield

    def _compare_logged(self, recorder: LossRecorder) -> None:
        if self.logged is None or not recorder.unreached ^ self.logged:
            return
        if recorder.logged <= recorder.unreached:
            self.logged = frozenset(recorder.unreached)
            return
        self.logged = None
        rank_zero_warn(
            "PrioritySampling did not weight a loss in this batch: `training_step` returned it, but only logged "
            "it in the previous batch. From now on, logged losses are weighted too."
        )


@contextmanager
def _outputs_of(parts: list[nn.Module]) -> Iterator[list[tuple[nn.Module, Tensor]]]:
    """Collect the tensors that submodules return, innermost first."""
    outputs: list[tuple[nn.Module, Tensor]] = []
    num_modes = torch._C._len_torch_function_stack()

    def note(part: nn.Module, _: Any, output: Any) -> None:
        # Modes form a stack, so ours cannot begin inside one that the step has entered.
        if isinstance(output, Tensor) and torch._C._len_torch_function_stack() == num_modes:
            outputs.append((part, output))

    with ExitStack() as stack:
        for part in parts:
            stack.enter_context(part.register_forward_hook(note))
        yield outputs


def _sources_of(
    tensors: list[Tensor], outputs: list[tuple[nn.Module, Tensor]]
) -> list[nn.Module] | None:
    """Return the submodules that returned the tensors or their bases; ``None`` if one has no such source."""
    sources = []
    for tensor in tensors:
        parts = [part for part, output in outputs if output is tensor or output is tensor._base]
        if not parts:
            return None
        sources.append(parts[0])
    return list(dict.fromkeys(sources))


def _visible_parts(module: nn.Module) -> Iterator[nn.Module]:
    """Iterate over the module and its parts, without those that are compiled as a whole."""
    yield module
    for child in module.children():
        is_script = isinstance(child, torch.jit.ScriptModule)
        if not is_script and type(child).__name__ != "OptimizedModule":
            yield from _visible_parts(child)
