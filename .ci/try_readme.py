"""Run the README's script, and train from its YAML with a plain LightningCLI, in the working directory."""

import re
import subprocess
import sys
from pathlib import Path

README = (Path(__file__).parents[1] / "README.md").read_text(encoding="utf-8")

# Only the config imports lightning_sgd.
PLAIN_CLI = """
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.demos.boring_classes import BoringModel

if __name__ == "__main__":
    LightningCLI(BoringModel)
"""


def find_blocks(language: str) -> list[str]:
    """Return the README's code in a language."""
    blocks = re.findall(rf"^```{language}\n(.*?)^```", README, flags=re.MULTILINE | re.DOTALL)
    if not blocks:
        sys.exit(f"FAILED: the README has no {language} block")
    return blocks


def run(block: str, *arguments: str) -> None:
    """Run Python, and exit unless it succeeds and every plug-in of the block has reported."""
    command = [sys.executable, *arguments]
    done = subprocess.run(  # noqa: S603 - the code is that of our own README
        command, capture_output=True, encoding="utf-8", check=False
    )
    output = done.stdout + done.stderr
    names = re.findall(r"lightning_sgd\.(\w+(?:Monitor|Strategy))", block)
    if done.returncode or not all(f"{name}: " in output for name in names):
        sys.exit(f"FAILED: {' '.join(arguments)}\n{output}\nThe README has:\n{block}")
    sys.stdout.write(f"ok: the README's {', '.join(names)}\n")


if __name__ == "__main__":
    for script in find_blocks("python"):
        Path("train.py").write_text(script, encoding="utf-8")
        run(script, "train.py")
    Path("cli.py").write_text(PLAIN_CLI, encoding="utf-8")
    for config in find_blocks("yaml"):
        Path("config.yaml").write_text(config, encoding="utf-8")
        options = "--trainer.accelerator=cpu", "--trainer.max_epochs=2"
        run(config, "cli.py", "fit", "--config=config.yaml", *options)
