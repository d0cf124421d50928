"""Give the model the hyperparameters in a checkpoint, which is data: they must not choose code to run."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from itertools import accumulate
from typing import Any, NoReturn

from jsonargparse import ArgumentParser, Namespace, _typehints
from lightning.pytorch.cli import LightningCLI
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from lightning_sgd._inputs.validation import InputError
from lightning_sgd._lightning.cli import subcommand_parser
from lightning_sgd._lightning.patches import Patches, require
from lightning_sgd._run.checkpoint_checks import check_checkpoint, reject
from lightning_sgd.cli.class_names import resolve
from lightning_sgd.cli.failures import TRUST, reject_unreadable
from lightning_sgd.cli.messages import one_line
from lightning_sgd.cli.optimizer_message import about_overridden
from lightning_sgd.cli.settings import Setting
from lightning_sgd.strategies._checkpoints.export import read_entries

PARTS_OF_MODELS = nn.Module, Optimizer, LRScheduler


def with_hyperparameters(
    cli: LightningCLI, options: Sequence[str], *, is_trusted: bool
) -> Namespace:
    """Return the config with the hyperparameters in its ``ckpt_path``, or raise an ``InputError``.

    The ``options`` of the model on the command line override the checkpoint.
    """
    config: Namespace = cli.config
    command = config.subcommand
    path = config[command].ckpt_path
    saved = _read(path, is_trusted)
    if not saved:
        return config
    chosen = config.clone()[command].model
    with _naming_the_cause(path, command), Patches() as patches:
        if not is_trusted:
            names = re.findall(r"[\w.]+", " ".join([cli.parser.dump(config), *options]))
            _NameGuard(set(names)).attach(patches)
        config = cli.parser.parse_object({command: {"model": saved}}, config.clone())
        settings = config[command]
        settings.model = _reconcile_models(path, chosen.clone(), settings.model)
        if options:
            _apply_again(subcommand_parser(cli, command), options, settings, chosen)
    return config


def _apply_again(
    parser: ArgumentParser, options: Sequence[str], settings: Namespace, chosen: Namespace
) -> None:
    """Let the parser apply the model's options to the checkpoint's values, as it has to those of the config."""
    once = parser.parse_args(options, settings.clone())
    twice = parser.parse_args(options, once.clone())
    # What an option appends is in the checkpoint already if the same command has saved it.
    for key, value in list(once.model.items()):
        is_appended = isinstance(value, list) and len(twice.model[key]) > len(value)
        if is_appended and key in chosen:
            once.model[key] = chosen[key]

    # The class stays, since that of the checkpoint may be a subclass of the one in the options.
    for name in settings.model.as_dict().get("init_args", {}):
        if f"init_args.{name}" in once.model:
            settings.model.init_args[name] = once.model.init_args[name]
    if "dict_kwargs" in once.model:
        settings.model.dict_kwargs = settings.model.get("dict_kwargs", {}) | once.model.dict_kwargs


def about_replaced(chosen: Namespace, model: Namespace, settings: Sequence[Setting]) -> str:
    """Name the model's arguments that a config sets, and for which the checkpoint has other values."""
    given = {key for setting in settings if setting.path[0] == "model" for key in setting.path}
    names = []
    for key, value in chosen.items():
        name = key.replace("init_args.", "")
        is_given = set(name.split(".")) <= given and name != "class_path"
        if is_given and str(model.get(key)) != str(value):
            names.append(f"model.{name}")
    return about_overridden(names) if names else ""


@contextmanager
def _naming_the_cause(path: str, command: str) -> Iterator[None]:
    try:
        yield
    except InputError:
        raise
    except _RefusedName as error:
        remedy = f"If the model needs it, name it in your config, or with '--model'. {TRUST}"
        reject(path, f"whose hyperparameters name {error}", remedy)
    except Exception as error:  # the parser does not expect every kind of value
        cause = one_line(str(error), [], command)
        remedy = "Use the model that it was trained with."
        reject(path, f"whose hyperparameters do not match the model ({cause})", remedy)


def _read(path: str, is_trusted: bool) -> dict[str, Any]:
    """Return the hyperparameters as the ``model`` of a config."""
    check_checkpoint(path)
    try:
        entries = read_entries(path, "hyper_parameters", weights_only=not is_trusted)
        saved = dict(entries.get("hyper_parameters", {}))
    except InputError:
        raise
    except Exception as error:  # the type depends on the byte at which torch gives up
        reject_unreadable(path, " ".join(str(error).split()))
    saved.pop("_instantiator", None)
    if "_class_path" in saved:
        return {"class_path": saved.pop("_class_path"), "dict_kwargs": saved}
    return saved


class _RefusedName(BaseException):
    """Not an ``Exception``, after which the parser would keep the name as text, and resolve it later."""


class _NameGuard:
    """Checks each name at the moment when the parser resolves it.

    A search of the values would not do. Whether a string is an import path, nested YAML or the name of another config
    depends on the annotation of its argument.

    Args:
        chosen: The words in the user's own config, which name what the user has chosen to run.
    """

    def __init__(self, chosen: Collection[str]) -> None:
        self._chosen = chosen

    def attach(self, patches: Patches) -> None:
        patches.wrap(_typehints, "import_object", self._import_object)
        patches.wrap(_typehints, "adapt_classes_any", self._adapt_untyped)
        if hasattr(_typehints, "is_importable_module_path"):  # older versions take no modules
            patches.wrap(_typehints, "is_importable_module_path", self._check_module)

    def _import_object(self, original: Callable[..., Any], name: Any, **kwargs: Any) -> Any:
        _refuse_new_module(name)
        found = original(name, **kwargs)
        package = str(getattr(found, "__module__", "")).partition(".")[0]
        if package in sys.stdlib_module_names - {"__main__"} and name not in self._chosen:
            _refuse(name, "which is part of the standard library")
        return found

    def _check_module(self, original: Callable[..., Any], name: Any) -> Any:
        if str(name) not in self._chosen:  # a module is imported only when the model is built
            _refuse_new_module(name)
        return original(name)

    def _adapt_untyped(self, original: Callable[..., Any], value: Any, *args: Any) -> Any:
        """Without an annotation, the parser would call whatever ``class_path`` names, with any arguments."""
        name = value.get("class_path") if isinstance(value, (dict, Namespace)) else None
        if isinstance(name, str) and name not in self._chosen:
            with suppress(ImportError, AttributeError, ValueError):  # it stays plain data
                found = require(_typehints, "import_object")(name)
                if not (isinstance(found, type) and issubclass(found, PARTS_OF_MODELS)):
                    _refuse(name, "which is no module, optimizer or scheduler")
        return original(value, *args)


def _refuse_new_module(name: Any) -> None:
    if isinstance(name, str) and _would_import(name):
        _refuse(name, "whose module is not imported")


def _refuse(name: str, reason: str) -> NoReturn:
    raise _RefusedName(f"{name}, {reason}")


def _would_import(name: str) -> bool:
    """Return whether resolving a dotted name would import a module, without importing any.

    Example:
        >>> [_would_import(name) for name in ("torch.nn.ReLU", "this.Class", "resnet50.a1_in1k")]
        [False, True, False]
    """
    modules = accumulate(name.split("."), lambda parent, child: f"{parent}.{child}")
    first_missing = next((each for each in modules if each not in sys.modules), None)
    try:
        return first_missing is not None and find_spec(first_missing) is not None
    except (ImportError, ValueError):  # its parent is no package, or it is no name
        return False


def _reconcile_models(path: str, chosen: Namespace, saved: Namespace) -> Namespace:
    """Return the model to build, because the parser replaces the chosen class with the checkpoint's."""
    # Classes, not paths: one class may have several import paths.
    expected = resolve(chosen.class_path, ())
    found = resolve(saved.class_path, ())
    if not (isinstance(expected, type) and isinstance(found, type)) or issubclass(found, expected):
        return saved
    if not issubclass(expected, found):
        remedy = f"Pass '--model {saved.class_path}', or a checkpoint of {expected.__name__}."
        reject(path, f"which holds the model {saved.class_path}, not {chosen.class_path}", remedy)
    for key, value in saved.items():
        if key in chosen and key != "class_path":
            chosen[key] = value
    return chosen
