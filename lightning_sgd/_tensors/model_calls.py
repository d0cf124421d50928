"""Call a model on the inputs of a batch, and read its output."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

from lightning_sgd._inputs.errors import deliberate, foreign_code, is_out_of_memory
from lightning_sgd._tensors.batches import LABELS, MAIN_INPUTS, Place, children, value_at
from lightning_sgd._tensors.samples import take_rows

EXPECTED_MODEL = "Expected a model that maps inputs to logits"


def loss_of(output: Any) -> Any:
    """Return the loss in what a ``training_step`` returned."""
    return output.get("loss") if isinstance(output, Mapping) else output


def logits_of(output: Any) -> Any:
    """Return the ``logits`` field of a model output, or the output itself if it has none."""
    return children(output).get("logits", output)


@dataclasses.dataclass(frozen=True, slots=True)
class ModelCall:
    """A model as a function from the main input of a batch to logits.

    Attributes:
        forward: Calls the model, given the module, the inputs and the context as keywords.
        context: Other fields of the batch that the model takes, such as ``attention_mask``.
        argument: Name of the callback argument that overrides how the model is called.
    """

    module: nn.Module
    forward: Callable[..., Any]
    context: dict[str, Any]
    argument: str

    @classmethod
    def of(
        cls,
        module: nn.Module,
        batch: Any,
        inputs: Place,
        targets: Place = (),
        forward_fn: Callable[[Any, Any], Any] | None = None,
        argument: str = "forward_fn",
    ) -> ModelCall:
        """Match the fields of a batch to the signature of ``forward``, unless ``forward_fn`` is given."""
        if forward_fn is not None:
            return cls(module, forward_fn, {}, argument)
        fields = children(value_at(batch, inputs[:-1]))
        name = inputs[-1] if inputs else ""
        model = _model_in(module, name, argument)
        signature = inspect.signature(model.forward)
        params = signature.parameters
        kinds = {param.kind for param in params.values()}
        takes_any = inspect.Parameter.VAR_KEYWORD in kinds
        # `forward(*args, **kwargs)` hides its names, so it gets keywords only for conventional ones.
        is_wrapper = inspect.Parameter.VAR_POSITIONAL in kinds and name in MAIN_INPUTS
        by_name = name in params or (
            takes_any and name.isidentifier() and (len(params) == 1 or is_wrapper)
        )

        needs_labels = is_encoder_decoder(model) and "decoder_input_ids" not in fields

        def is_passed(key: str) -> bool:
            if key == "labels" and needs_labels:  # the decoder's inputs are built from them
                return takes_any or key in params
            if key in LABELS or (*inputs[:-1], key) == targets:  # the model would compute a loss
                return key in params and params[key].default is inspect.Parameter.empty
            return key != name and (takes_any or key in params)

        context = {key: value for key, value in fields.items() if by_name and is_passed(key)}

        def apply(function: Callable[..., Any], value: Any, rest: dict[str, Any]) -> Any:
            return function(**{name: value}, **rest) if by_name else function(value)

        try:
            apply(signature.bind, None, context)
        except TypeError as error:
            raise _call_error(argument, f"`forward` does not match the batch ({error})") from None

        def forward(_: nn.Module, value: Any, /, **rest: Any) -> Any:
            with _naming_remedy(argument):
                return apply(model, value, rest)

        return cls(module, forward, context, argument)

    def for_rows(self, rows: Tensor, num_rows: int) -> ModelCall:
        """Return the call for some of the batch's ``num_rows`` samples."""
        return dataclasses.replace(self, context=take_rows(self.context, rows, num_rows))

    def __call__(self, inputs: Tensor) -> Tensor:
        """Return the logits for inputs that replace those of the batch."""
        with foreign_code:
            outputs = self.forward(self.module, inputs, **self.context)
        logits = logits_of(outputs)
        if not isinstance(logits, Tensor):
            reason = f"the model returns a {type(logits).__name__} without `logits`"
            raise _call_error(self.argument, reason)
        return logits


def is_encoder_decoder(module: nn.Module) -> bool:
    """Return whether a module is or contains a Hugging Face encoder-decoder model."""
    configs = (getattr(part, "config", None) for part in module.modules())
    return any(getattr(config, "is_encoder_decoder", False) for config in configs)


@contextmanager
def _naming_remedy(argument: str) -> Iterator[None]:
    """Add the argument to set to the error of a model whose call was inferred."""
    try:
        yield
    except (TypeError, ValueError, LookupError, AttributeError, AssertionError) as error:
        raise _call_error(argument, f"calling it raised {error!r}") from error
    except RuntimeError as error:
        # Callers handle these by type. Subclasses, and running out of memory, have other remedies.
        if type(error) is RuntimeError and not is_out_of_memory(error):
            (message,) = _call_error(argument, f"calling it raised {error!r}").args
            raise deliberate(RuntimeError(message)) from error
        raise


def _model_in(module: nn.Module, input_name: str, argument: str) -> nn.Module:
    """Return the module, or if it defines no ``forward``, the Hugging Face model that holds all its parameters."""
    if getattr(module.forward, "__qualname__", "") != "LightningModule.forward":
        return module
    parts = [part for part in module.children() if next(part.parameters(), None) is not None]
    if len(parts) == 1 and getattr(parts[0], "main_input_name", None) == input_name:
        return parts[0]
    raise _call_error(argument, f"{type(module).__name__} defines no `forward`")


def _call_error(argument: str, reason: str) -> ValueError:
    return deliberate(
        ValueError(
            f"{EXPECTED_MODEL}, but {reason}. Set `{argument}` to a function of the module and "
            "the inputs that returns the logits."
        )
    )
