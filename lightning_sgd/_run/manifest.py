"""The manifest that makes a folder a distributed checkpoint."""

from __future__ import annotations

import json
import os
import re
from dataclasses import asdict, dataclass, fields
from pathlib import Path

MANIFEST = "lightning_sgd.json"
VERSION = 1
PARTS = r"parts-[0-9a-f]{16}"
"""Name of the subfolder with the parts of the ranks; every save chooses a new one."""


def is_distributed(path: str | Path) -> bool:
    """Tell whether a path is a local folder with a manifest."""
    return os.path.isfile(Path(path).expanduser() / MANIFEST)  # noqa: PTH113  # Path.is_file may raise


@dataclass(frozen=True)
class Manifest:
    """What is known of a distributed checkpoint before any part is read.

    Attributes:
        num_parts: Number of ranks that saved; 1 after a failure.
        is_sharded: Whether FSDP2 sharded the model.
        has_optimizer_states: False if only weights were saved.
        parts: Name of the subfolder with the parts.
    """

    num_ranks: int
    num_parts: int
    ranks_per_replica: int
    is_sharded: bool
    has_optimizer_states: bool
    parts: str = ""
    version: int = VERSION

    def write(self, folder: Path) -> None:
        """Write the manifest into a folder."""
        (folder / MANIFEST).write_text(json.dumps(asdict(self), indent=2) + "\n", encoding="utf-8")

    @classmethod
    def read(cls, folder: Path) -> Manifest:
        """Read the manifest of a folder.

        Raises:
            ValueError: With words that continue the name of the file.
        """
        try:
            content = json.loads((folder / MANIFEST).read_bytes())
            version = content["version"]
            manifest = cls(**content) if version == VERSION else None
        except (ValueError, LookupError, TypeError, RecursionError):
            raise ValueError("is damaged") from None
        if manifest is None:
            raise ValueError(f"has version {version!r:.20} instead of {VERSION}")
        if not (
            all(type(getattr(manifest, each.name)).__name__ == each.type for each in fields(cls))
            and re.fullmatch(PARTS, manifest.parts)
            and 1 <= manifest.num_parts <= manifest.num_ranks
            and manifest.ranks_per_replica >= 1
        ):
            raise ValueError("is damaged")
        return manifest
