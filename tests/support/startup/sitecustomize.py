"""Shortens the imports of the interpreters that tests start, which find this folder in ``PYTHONPATH``."""

import gc
from contextlib import suppress

gc.set_threshold(100_000)  # collections would take a quarter of the time of the imports

with suppress(ImportError):  # another Python
    from lightning_utilities.core.imports import RequirementCache

    # torchmetrics imports these if they are installed. They stay importable for whatever needs them.
    def _is_met(self, is_installed=RequirementCache.__bool__):
        is_hidden = (self.requirement or "").startswith(("transformers", "matplotlib"))
        return not is_hidden and is_installed(self)

    RequirementCache.__bool__ = _is_met
