"""Read batches of any structure, and call a model on them.

:func:`children` and :func:`_rebuilt` define what a container is: every pytree node, plus the mappings, dataclasses and
objects that Lightning moves to a device without their being registered. Everything else builds on these two.
"""

from __future__ import annotations

import copy
import dataclasses
import inspect
from collections import Counter, UserDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from numbers import Integral, Number
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import PackedSequence, pack_sequence, unpack_sequence
from torch.utils import _pytree as pytree
from torch.utils.data import BatchSampler, DataLoader

from lightning_sgd._inputs._errors import deliberate, foreign_code, is_out_of_memory
from lightning_sgd._inputs.validation import expect
from lightning_sgd._tensors.devices import upload

Place: TypeAlias = tuple[str, ...]
"""Keys, indices and attribute names that lead from a batch to one of its leaves."""

IGNORE_INDEX = -100
"""Label of the positions that the loss ignores."""
EXPECTED_MODEL = "Expected a model that maps inputs to logits"

_MAX_DEPTH = 8  # objects may refer to each other
_MAX_FIELDS = 3  # n entries with n rows each count as fields up to this n, and as samples beyond
_SCALARS = (str, bytes, Number, np.generic)
_MAIN_INPUTS = ("pixel_values", "input_values", "input_features", "inputs_embeds", "input_ids")
_TOKENS = ("0", "inputs", "tokens", "x")
_LABELS = ("labels", "label", "targets", "target", "y")


# Structure.


def children(value: Any) -> dict[str, Any]:
    """Return the items of a container by key, index or attribute name; nothing for a leaf."""
    if isinstance(value, (tuple, list)):
        names = getattr(value, "_fields", None) or map(str, range(len(value)))
        return dict(zip(names, value, strict=True))
    if isinstance(value, Mapping):
        return {str(key): item for key, item in value.items()}
    if isinstance(value, (Tensor, np.ndarray, type, nn.Module, *_SCALARS)):
        return {}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if not pytree.tree_is_leaf(value) and not hasattr(value, "to"):
        return children(_flatten_once(value)[0])
    if callable(value) and not hasattr(value, "to"):
        return {}
    slots = [name for name in getattr(type(value), "__slots__", ()) if hasattr(value, name)]
    return {**getattr(value, "__dict__", {}), **{name: getattr(value, name) for name in slots}}


def _rebuilt(container: Any, items: dict[str, Any]) -> Any:
    """Return a container of the same type with other :func:`children`, leaving the original intact."""
    kind: Any = type(container)
    if isinstance(container, (tuple, list)):
        return kind(*items.values()) if hasattr(container, "_fields") else kind(items.values())
    if isinstance(container, Mapping):
        content = dict(zip(container, items.values(), strict=True))
        is_own_namespace = getattr(container, "__dict__", None) is container
        if is_own_namespace or not isinstance(container, (dict, UserDict)):
            return kind(content)  # a shallow copy would share its storage with the original
        mapping = copy.copy(container)  # keeps attributes, such as a tokenizer's offsets
        for key, item in content.items():
            mapping[key] = item
        return mapping
    has_attributes = dataclasses.is_dataclass(container) or hasattr(container, "to")
    if not has_attributes and not pytree.tree_is_leaf(container):
        return pytree.tree_unflatten(items.values(), _flatten_once(container)[1])
    copied = copy.copy(container)
    for name, item in items.items():
        object.__setattr__(copied, name, item)  # works on frozen dataclasses too
    return copied


def _flatten_once(node: Any) -> tuple[list[Any], pytree.TreeSpec]:
    return pytree.tree_flatten(node, is_leaf=lambda each: each is not node)


def is_column(value: Any) -> bool:
    """Return whether a value is a list of numbers or strings, or a tuple of strings as ``default_collate`` makes it."""
    if not isinstance(value, (list, tuple)) or hasattr(value, "_fields"):
        return False
    kinds = _SCALARS if isinstance(value, list) else str
    return all(isinstance(each, kinds) for each in value)


def _is_leaf(value: Any) -> bool:
    return isinstance(value, PackedSequence) or is_column(value)


def leaves(
    batch: Any, is_leaf: Callable[[Any], bool] = _is_leaf, place: Place = ()
) -> Iterator[tuple[Place, Any]]:
    """Yield every leaf with its place; by default, columns and ``PackedSequence`` objects are leaves."""
    items = {} if len(place) == _MAX_DEPTH or is_leaf(batch) else children(batch)
    if not items:
        yield place, batch
    for name, item in items.items():
        yield from leaves(item, is_leaf, (*place, name))


def tensors_in(batch: Any) -> dict[Place, Tensor]:
    """Return every tensor of a batch or a model output, by place."""
    return {place: leaf for place, leaf in leaves(batch, is_column) if isinstance(leaf, Tensor)}


def varying_lengths(samples: Sequence[Any]) -> dict[str, Tensor]:
    """Return the product of the dimensions in which samples differ, for each tensor, array or list of numbers.

    Example:
        >>> varying_lengths([{"x": torch.ones(n, 6), "y": [0, 1]} for n in (2, 5)])
        {'x': tensor([2, 5])}
    """

    def is_leaf(value: Any) -> bool:
        is_vector = isinstance(value, list) and (not value or isinstance(value[0], (int, float)))
        return is_vector or _is_leaf(value)

    shapes: dict[Place, list[tuple[int, ...]]] = {}
    for sample in samples:
        for place, leaf in islice(leaves(sample, is_leaf), 64):
            if isinstance(leaf, (list, np.ndarray, Tensor)) and not getattr(leaf, "is_nested", 0):
                shape = (len(leaf),) if isinstance(leaf, list) else tuple(leaf.shape)
                shapes.setdefault(place, []).append(shape)
    found = {}
    for place, each in shapes.items():
        if len(each) == len(samples) and len(set(map(len, each))) == 1 < len(set(each)):
            sizes = torch.tensor(each, device="cpu")
            found[".".join(place)] = sizes[:, (sizes != sizes[0]).any(0)].prod(1)
    return found


def has_rows_of(rows: Tensor, batch: Any) -> bool:
    """Return whether a matrix equals a tensor of a batch, up to ignored labels and a shift by one position.

    Example:
        >>> has_rows_of(torch.tensor([[2, -100], [4, -100]]), [torch.tensor([[1, 2], [3, 4]])])
        True
    """
    for tensor in tensors_in(batch).values():
        is_dense = tensor.layout == torch.strided and not tensor.is_nested
        if is_dense and tensor.ndim > 1 and len(tensor) == len(rows):
            for shifted in (tensor.flatten(1), tensor.flatten(1)[:, 1:]):
                num = min(shifted.shape[1], rows.shape[1])
                own, other = rows[:, :num], shifted[:, :num].to(rows.device)
                if (
                    num >= max(1, rows.shape[1] - 1)
                    and ((own == other) | (own == IGNORE_INDEX)).all()
                ):
                    return True
    return False


def map_leaves(
    function: Callable[[Any], Any],
    batch: Any,
    depth: int = 0,
    is_leaf: Callable[[Any], bool] = _is_leaf,
) -> Any:
    """Apply a function to every leaf; containers in which nothing changes are shared with the original."""
    items = {} if depth == _MAX_DEPTH or is_leaf(batch) else children(batch)
    if not items:
        return function(batch)
    mapped = {name: map_leaves(function, item, depth + 1, is_leaf) for name, item in items.items()}
    return batch if all(mapped[name] is items[name] for name in items) else _rebuilt(batch, mapped)


def value_at(batch: Any, place: Place) -> Any:
    """Return the leaf or container at a place."""
    for name in place:
        batch = children(batch)[name]
    return batch


def with_value_at(batch: Any, place: Place, value: Any) -> Any:
    """Return a batch with another value at a place, leaving the original intact.

    Example:
        >>> batch = {"x": [0, 1], "y": 2}
        >>> with_value_at(batch, ("x", "1"), 5), batch
        ({'x': [0, 5], 'y': 2}, {'x': [0, 1], 'y': 2})
    """
    if not place:
        return value
    items = children(batch)
    return _rebuilt(batch, {**items, place[0]: with_value_at(items[place[0]], place[1:], value)})


def clone_batch(batch: Any) -> Any:
    """Copy the tensors, arrays and columns of a batch, so that a training step may modify them in place."""

    def clone(leaf: Any) -> Any:
        if isinstance(leaf, PackedSequence):
            return leaf._replace(data=leaf.data.clone())
        if hasattr(type(leaf), "clone"):  # also graph batches, whose parts refer to each other
            return leaf.clone()
        return leaf.copy() if isinstance(leaf, (list, dict, np.ndarray)) else leaf

    return map_leaves(clone, batch, is_leaf=lambda x: _is_leaf(x) or hasattr(type(x), "clone"))


# Samples.


def _num_rows(leaf: Any) -> int | None:
    if isinstance(leaf, PackedSequence):
        return int(leaf.batch_sizes[0])
    if isinstance(leaf, Tensor):
        return leaf.size(0) if leaf.ndim else None
    return len(leaf) if is_column(leaf) or (isinstance(leaf, np.ndarray) and leaf.ndim) else None


def packed_lengths(batch: Any) -> Tensor | None:
    """Return the lengths of the sequences that a padding-free batch packs into one row; ``None`` for other batches.

    Example:
        >>> import torch
        >>> packed_lengths({"position_ids": torch.tensor([[0, 1, 2, 0, 1]])})
        tensor([3, 2])
    """
    fields = {place[-1]: tensor for place, tensor in tensors_in(batch).items() if place}
    if "cu_seq_lens_q" in fields:
        return fields["cu_seq_lens_q"].diff().long()
    positions, mask = fields.get("position_ids"), fields.get("attention_mask")
    if positions is None or positions.shape[:-1] != (1,) or (mask is not None and not mask.all()):
        return None
    if any(len(fields[name]) != 1 for name in _MAIN_INPUTS if name in fields):
        return None  # one row of positions that all samples share
    starts = positions[0] == positions[0, 0]
    return starts.cumsum(0).bincount()[1:]


def num_samples(batch: Any) -> int | None:
    """Count the samples of a batch: the most common first dimension, or ``None`` if there is none or a tie.

    Example:
        >>> import torch
        >>> num_samples({"x": torch.ones(4, 8), "y": torch.ones(4), "class_weights": torch.ones(10)})
        4
    """
    if (lengths := packed_lengths(batch)) is not None:
        return len(lengths)
    found = [leaf for _, leaf in leaves(batch) if _num_rows(leaf)]
    # From the most to the least reliable evidence.
    for kind in (PackedSequence, Tensor, object):
        votes = Counter(_num_rows(leaf) for leaf in found if isinstance(leaf, kind)).most_common(2)
        if votes:
            return None if len(votes) == 2 and votes[0][1] == votes[1][1] else votes[0][0]
    return None


def batch_size_of(batch: Any, loader: object = None, declared: int | None = None) -> int | None:
    """Count samples by reconciling a batch with its loader's size, or ``declared``; ``None`` if they conflict.

    Example:
        >>> import torch
        >>> graphs = {"nodes": torch.ones(90, 8), "owner": torch.ones(90), "y": torch.ones(4)}
        >>> batch_size_of(graphs, DataLoader(range(8), batch_size=4)), batch_size_of(graphs)
        (4, None)
    """
    if (lengths := packed_lengths(batch)) is not None:
        return len(lengths)
    for name in ("batch_size", "num_graphs"):  # as graph libraries state it
        if isinstance(stated := getattr(batch, name, None), int):
            return stated
    declared = declared or loader_batch_size(loader)
    rows = {num for _, leaf in leaves(batch) if (num := _num_rows(leaf))}
    is_collated = has_plain_batches(loader)  # from at most `declared` samples
    if not rows or (declared in rows and (declared != 1 or is_collated)):
        return declared
    if declared is None or declared == 1:  # 1 is also the default that a subclass inherits
        rows = rows - {1} or rows  # one row may be broadcast
        return rows.pop() if len(rows) == 1 else None
    if is_collated and {x.shape[1:2] for x in tensors_in(batch).values()} == {(declared,)}:
        return declared  # time first
    if max(rows) < declared:
        return num_samples(batch)
    # Longer dimensions count nodes or tokens. An edge index has two rows.
    incomplete = [num for num in rows if 2 < num < declared]
    if len(incomplete) == 1:
        return incomplete[0]
    return declared if is_collated else None


def loader_batch_size(loader: object) -> int | None:
    """Return the size of full batches that a data loader or its samplers declare; see :func:`batch_size_of`."""
    owners = getattr(loader, "batch_sampler", None), loader, getattr(loader, "sampler", None)
    sizes = (getattr(owner, "batch_size", None) for owner in owners)
    return next((int(size) for size in sizes if isinstance(size, Integral) and size), None)


def has_plain_batches(loader: object) -> bool:
    """Return whether batches are groups of what the sampler yields, collated, and nothing else."""
    if not isinstance(loader, DataLoader) or type(loader.batch_sampler) is not BatchSampler:
        return False
    methods = type(loader).__iter__, type(loader)._get_iterator
    return all(each.__module__.startswith(("torch.", "lightning_sgd.")) for each in methods)


def worker_settings(loader: Any) -> dict[str, Any]:
    """Return the ``DataLoader`` arguments for another pass over a data set that may be readable only in workers."""
    names = "num_workers", "worker_init_fn", "multiprocessing_context"
    return {name: getattr(loader, name) for name in names if hasattr(loader, name)}


def take_rows(batch: Any, rows: Tensor, num_rows: int, ragged: bool = False) -> Any:
    """Select rows of every leaf that has ``num_rows`` of them.

    With ``ragged``, lists and tuples may hold one entry of any kind per sample, which ``default_collate`` never makes.

    Example:
        >>> import torch
        >>> take_rows({"x": torch.arange(3), "name": ["a", "b", "c"], "t": 5}, torch.tensor([2, 0]), 3)
        {'x': tensor([2, 0]), 'name': ['c', 'a'], 't': 5}
    """

    def is_sample_list(value: Any) -> bool:
        return ragged and _is_sample_list(value, num_rows, is_root=value is batch)

    def take(leaf: Any) -> Any:
        if _num_rows(leaf) != num_rows and not is_sample_list(leaf):
            return leaf
        if isinstance(leaf, Tensor):
            return leaf[upload(rows, leaf.device)]
        if isinstance(leaf, np.ndarray):
            return leaf[rows.tolist()]
        if isinstance(leaf, PackedSequence):
            sequences = unpack_sequence(leaf)
            return pack_sequence([sequences[row] for row in rows.tolist()], enforce_sorted=False)
        return type(leaf)(leaf[row] for row in rows.tolist())

    return map_leaves(take, batch, is_leaf=lambda value: _is_leaf(value) or is_sample_list(value))


def _is_sample_list(value: Any, num_rows: int, is_root: bool) -> bool:
    """Tell a list of samples from one of fields, such as ``(x, y)`` in a batch of two."""
    if type(value) not in (list, tuple) or len(value) != num_rows:
        return False
    are_fields = (
        _num_rows(each) == num_rows or (type(each) in (list, tuple) and len(each) == num_rows)
        for each in value
    )
    if is_root:
        return not any(are_fields) and (
            num_rows > _MAX_FIELDS or any(num_samples(each) != num_rows for each in value)
        )
    return num_rows > _MAX_FIELDS or not all(are_fields)


# Inputs and targets.


@dataclasses.dataclass(frozen=True, slots=True)
class BatchPlaces:
    """Where a batch holds the model's main input and the targets of the loss."""

    inputs: Place
    targets: Place


def find_places(
    batch: Any, input_key: str | int | None = None, target_key: str | int | None = None
) -> BatchPlaces:
    """Locate inputs and targets: by the user's keys, by conventional names, or by elimination.

    Raises:
        ValueError: If a key is not in the batch, or is needed because the batch is ambiguous.

    Example:
        >>> import torch
        >>> find_places({"label": torch.tensor([1]), "image": torch.ones(1, 8)})
        BatchPlaces(inputs=('image',), targets=('label',))
    """
    tensors = {place: each for place, each in tensors_in(batch).items() if place and each.ndim}
    names = {".".join(place): place for place in tensors}
    expected = f"one of {', '.join(names) or 'the tensors of the batch'}"

    def choose(argument: str, key: str | int | None, *guesses: list[Place]) -> Place:
        if key is not None:
            remedy = "Separate nested keys with dots, as in `0.image`."
            expect(str(key) in names, argument, expected, key, remedy)
            return names[str(key)]
        unique = [places[0] for places in guesses if len(places) == 1]
        expect(bool(unique), argument, expected, None, "Set it: the batch is ambiguous.")
        return unique[0]

    labels = [place for place in tensors if place[-1] in _LABELS]
    if target_key is not None:
        labels = [choose("target_key", target_key)]
    others = [place for place in tensors if place not in labels]
    others = [place for place in others if tensors[place].ndim > 1] or others
    floating = [place for place in others if tensors[place].is_floating_point()]
    inputs = choose(
        "input_key",
        input_key,
        *([place for place in others if place[-1] == name] for name in _MAIN_INPUTS),
        floating[:1] if len(tensors) == 2 else floating,
        [] if floating else [place for place in others if place[-1] in _TOKENS],
        others,
    )
    rest = [place for place in tensors if place != inputs and place[-1] != "attention_mask"]
    labels = [place for place in labels if place != inputs]
    return BatchPlaces(inputs, choose("target_key", target_key, labels, rest))


def find_continuous_inputs(batch: Any) -> Place | None:
    """Locate the floating-point inputs of a batch that need not have targets; ``None`` if it has none."""
    tensors = tensors_in(batch)
    main = [place for place in tensors if place and place[-1] in _MAIN_INPUTS]
    places = main or [place for place in tensors if not place or place[-1] not in _LABELS]
    return next((p for p in places if tensors[p].is_floating_point() and tensors[p].ndim > 1), None)


# Models and their outputs.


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
        is_wrapper = inspect.Parameter.VAR_POSITIONAL in kinds and name in _MAIN_INPUTS
        by_name = name in params or (
            takes_any and name.isidentifier() and (len(params) == 1 or is_wrapper)
        )

        needs_labels = is_encoder_decoder(model) and "decoder_input_ids" not in fields

        def is_passed(key: str) -> bool:
            if key == "labels" and needs_labels:  # the decoder's inputs are built from them
                return takes_any or key in params
            if key in _LABELS or (*inputs[:-1], key) == targets:  # the model would compute a loss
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
