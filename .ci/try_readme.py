"""Run the README's quick start, from an empty folder: by its commands, in a plain LightningCLI, and in Python."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import torch

ROOT = Path(__file__).parents[1]
QUICK_START = (ROOT / "README.md").read_text(encoding="utf-8").partition("## Quick start")[2]
CONFIG = "examples/demo.yaml"
FINDINGS = (
    "(Gaussian: 2, Cauchy: 1)",
    "warning: some labels may be wrong",
    "MB received (12.3 MB with DDP)",
    "Saving dominates",
)
"""A part of each finding in the README that depends neither on rounding nor on the time budget."""

# Only the config imports lightning_sgd.
PLAIN_CLI = """
from lightning.pytorch.cli import LightningCLI

if __name__ == "__main__":
    LightningCLI()
"""


def find_block(language: str) -> str:
    """Return the first code of the quick start in a language."""
    block = re.search(rf"^```{language}\n(.*?)^```", QUICK_START, flags=re.MULTILINE | re.DOTALL)
    if block is None:
        sys.exit(f"FAILED: the README has no {language} block")
    return block[1]


def run(*command: str) -> None:
    """Run a command, and exit unless it succeeds and prints the README's findings."""
    done = subprocess.run(  # noqa: S603 - the code is that of our own README
        command, capture_output=True, encoding="utf-8", check=False
    )
    output = done.stdout + done.stderr
    # Where a line wraps depends on the digits of the measured times.
    unwrapped = " ".join(output.split())
    missing = [each for each in FINDINGS if each not in unwrapped or each not in find_block("text")]
    if done.returncode or missing:
        sys.exit(f"FAILED: {shlex.join(command)}\n{output}\nMissing findings: {missing}")
    sys.stdout.write(f"ok: {shlex.join(command)}\n")


def load_weights(folder: str) -> dict[str, torch.Tensor]:
    """Return the weights of the only checkpoint below a folder."""
    (file,) = Path(folder).rglob("*.ckpt")
    return torch.load(file, weights_only=True)["state_dict"]


if __name__ == "__main__":
    Path("examples").mkdir(exist_ok=True)
    shutil.copy(ROOT / CONFIG, CONFIG)
    for line in find_block("console").splitlines():
        run(*shlex.split(line.removeprefix("$ ")))

    Path("cli.py").write_text(PLAIN_CLI, encoding="utf-8")
    run(sys.executable, "cli.py", "fit", f"--config={CONFIG}", "--trainer.logger.name=plain")

    Path("train.py").write_text(find_block("python"), encoding="utf-8")
    run(sys.executable, "train.py")

    for other in "runs/plain", "lightning_logs":
        torch.testing.assert_close(load_weights(other), load_weights("runs/demo"), rtol=0, atol=0)
