"""How the command line, the examples and the benchmarks start processes."""

import sys
from typing import Literal

START_METHOD: Literal["fork", "spawn"] = "fork" if sys.platform == "linux" else "spawn"
"""Forking saves the imports. Windows cannot fork, and on macOS system libraries may crash in the child."""
