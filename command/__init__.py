"""The entry point of the console script ``lightning-sgd``, which is installed as ``_lightning_sgd_command``.

It lies outside ``lightning_sgd``, because importing any module there first imports torch and Lightning. That takes
seconds, which ``list``, ``explain``, ``report`` and ``--help`` do not wait for.
"""

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec, module_from_spec


def main() -> None:
    """Run ``lightning-sgd`` with the arguments of this process."""
    if "lightning_sgd" not in sys.modules:
        _import_package(sys.argv[1:])

    from lightning_sgd import cli

    cli.main()


def _import_package(words: list[str]) -> None:
    """Make the submodules importable, and run the package's ``__init__.py`` only if the command needs torch."""
    spec = find_spec("lightning_sgd")
    assert spec is not None
    assert spec.loader is not None
    package = module_from_spec(spec)
    sys.modules[spec.name] = package

    from lightning_sgd._system.checkout import check_links
    from lightning_sgd._system.commands import COMMANDS, TEXT_COMMANDS

    check_links()
    # Any word may be the command, since LightningCLI allows `--config FILE` before it.
    needs_torch = any(word in COMMANDS and word not in TEXT_COMMANDS for word in words)
    if needs_torch:
        with _without_garbage_collection():
            spec.loader.exec_module(package)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Pause the collector during imports: modules live until exit, so scanning their objects only slows startup."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        # Python would never free frozen objects, which extensions such as Triton report as leaks.
        atexit.register(gc.unfreeze)
