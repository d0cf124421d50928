"""Sphinx configuration; pages are plain Markdown, and what only Sphinx understands is added here."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, get_origin

if TYPE_CHECKING:
    from sphinx.application import Sphinx

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE / "_ext"))

import tables  # noqa: E402  found through the line above

import lightning_sgd  # noqa: E402

project = "lightning-sgd"
author = "The lightning-sgd developers"
copyright = f"2026, {author}"  # noqa: A001  the name that Sphinx reads
release = lightning_sgd.__version__

extensions = [
    "mathml",  # in _ext
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx.ext.napoleon",
    "sphinx.ext.viewcode",
]
exclude_patterns = ["_build"]
html_theme = "furo"
html_math_renderer = "mathml"
html_title = "lightning-sgd"

myst_enable_extensions = ["amsmath", "colon_fence", "deflist", "dollarmath"]
myst_heading_anchors = 3
myst_links_external_new_tab = True

# scikit-learn generates these methods, with references into its own manual.
HIDDEN = ["set_fit_request", "set_score_request"]
autodoc_default_options = {"exclude-members": ", ".join(HIDDEN)}
autodoc_member_order = "bysource"
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented_params"
napoleon_google_docstring = True
napoleon_numpy_docstring = False
napoleon_use_rtype = False
add_module_names = False


def aliases() -> set[str]:
    """Names of type aliases of the package, such as ``Literal`` types: they have no entry of their own."""
    modules = [module for name, module in sys.modules.items() if name.startswith("lightning_sgd")]
    return {name for module in modules for name, x in vars(module).items() if get_origin(x)}


# The documentation of others cannot be reached while this one is built.
nitpick_ignore_regex = [
    (r"py:.*", r"(torch|lightning|torchmetrics|numpy|collections|pathlib|typing)(\..*)?"),
    (
        r"py:.*",
        r"(Any|DataLoader|Dataset|Figure|LightningModule|Optimizer|ParamsT|T_co|Tensor|nn\.Module|Trainer|optional|timedelta)",
    ),
    (r"py:.*", "|".join(sorted(aliases()))),
    (r"py:.*", r"np\..*"),  # as NumPy's types are written where they are no import at run time
    # Types of attributes that no user makes.
    (r"py:.*", r"lightning_sgd\.strategies\._comm\.all_to_all\.AllToAll"),
    (r"py:.*", r"lightning_sgd\.strategies\._equal\.gradient_replica\.GradientReplica"),
    (r"py:.*", r"lightning_sgd\.functional\.noise\.spikes\.NormHistory"),
    (r"py:.*", r"lightning_sgd\.sampling\.draw\.Draw"),
    (r"py:.*", r"lightning_sgd\.functional\.tangent_kernel\.operator\.SymmetricOperator"),
    (r"py:.*", r"lightning_sgd\.functional\.step_size\.diminishing\.DiminishingSteps"),
    (r"py:.*", r"(BoostingLoss|Selection|SupportsErrorModel|True|_AX_TYPE|_PLOT_OUT_TYPE)"),
]


def add_directives(_app: Sphinx, page: str, source: list[str]) -> None:
    """Add navigation and autodoc directives, which GitHub would show as code."""
    # The HTML manual lacks the pages of other folders, so it names them instead.
    outside = r"\[([^]]+)\]\([./]+((?:\w+/README|CHANGELOG|CONTRIBUTING)\.md)[^)]*\)"
    source[0] = re.sub(outside, r"\1 (`\2`)", source[0])
    if page == "api":
        source[0] = tables.INCLUDE.sub(lambda _: tables.reference(), source[0], count=1)
    elif page == "index":
        source[0] += _toctree(*dict.fromkeys(re.findall(r"\]\((\w+)\.md\)", source[0])))
    elif page == "how_to_choose":
        source[0] += _toctree("methods/*")
    elif page == "evidence":
        source[0] += _toctree("experiments/*")
    elif page.startswith("results/"):  # bare tables that pages link to
        source[0] = f"---\norphan: true\nnosearch: true\n---\n# {page}\n\n{source[0]}"


def _toctree(*entries: str) -> str:
    return "\n".join(["", "```{toctree}", ":hidden:", ":glob:", "", *entries, "```", ""])


def setup(app: Sphinx) -> None:
    """Register the hook."""
    app.connect("source-read", add_directives)
