"""Check that the package is complete where it is imported from a checkout."""

from pathlib import Path


def check_links() -> None:
    """Raise ``ImportError`` if git has written text files in place of the links to the subpackages."""
    package = Path(__file__).parents[1]
    if (package / "callbacks").is_file():
        raise ImportError(
            f"lightning_sgd cannot be imported from {package.parent}: the checkout has text files in place of "
            "symbolic links. Install it with `pip install .` (without `--editable`) and run Python from another "
            "folder, or clone with `git clone -c core.symlinks=true` (on Windows, enable Developer Mode first)."
        )
