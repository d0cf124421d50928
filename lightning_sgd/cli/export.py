"""``lightning-sgd export``: write the mean model of a distributed checkpoint as an ordinary file."""

from __future__ import annotations

import sys
from pathlib import Path
from pickle import UnpicklingError  # noqa: TID251  # what torch's restricted reader raises

from lightning_sgd._run.checkpoint_checks import is_legacy_format
from lightning_sgd._system.terminal import printable
from lightning_sgd.cli.errors import UsageError
from lightning_sgd.strategies import export_checkpoint


def export(checkpoint: str, file: str, optimizer_states: bool, weights_only: bool = True) -> None:
    """Call :func:`~lightning_sgd.export_checkpoint`, and report its errors in one line."""
    try:
        export_checkpoint(
            checkpoint, file, optimizer_states=optimizer_states, weights_only=weights_only
        )
    except ValueError as error:
        message = str(error).replace("`weights_only=False`", "--no-weights-only")
        raise UsageError(message.replace("`ckpt_path`", "CHECKPOINT")) from error
    except UnpicklingError as error:
        cause = "would run code when loaded"
        if is_legacy_format(Path(checkpoint)):
            cause = "has the format from before torch 1.6, and cannot be read safely"
        remedy = "if you trust it, add --no-weights-only"
        raise UsageError(f"'{checkpoint}' {cause}: nothing was run; {remedy}") from error
    # torch reports a full disk as a RuntimeError.
    except (OSError, RuntimeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UsageError(f"cannot write '{file}': {reason}") from error
    sys.stdout.write(f"Wrote {printable(file)}\n")
