"""What differs between Lightning's packages and releases. `tests/standalone` trains in the other package."""

import runpy
import subprocess
import sys
from importlib.metadata import requires

import lightning.pytorch.cli
import pytest
import torch
from lightning.fabric.plugins import TorchCheckpointIO
from lightning.pytorch.plugins import AsyncCheckpointIO
from lightning.pytorch.utilities.exceptions import SIGTERMException
from packaging.requirements import Requirement

from lightning_sgd._lightning.checkpoints import read_checkpoint
from lightning_sgd._lightning.signals import sigterm_exception


def declared(package, name, **environment):
    """The requirements of a package on another that apply in an environment."""
    requirements = (x for x in map(Requirement, requires(package)) if x.name == name)
    return [x for x in requirements if not x.marker or x.marker.evaluate(environment)]


@pytest.mark.parametrize("takes_no_argument", [False, True])
def test_sigterm_has_our_exit_code(monkeypatch, takes_no_argument):
    if takes_no_argument:  # as on Lightning's master
        monkeypatch.setattr(SIGTERMException, "__init__", lambda self: SystemExit.__init__(self, 1))
    exception = sigterm_exception(None, 143)
    assert (type(exception), exception.code, exception.args) == (SIGTERMException, 143, (143,))


@pytest.mark.parametrize(
    ("platform", "machine", "has_jsonnet_wheel"),
    [
        ("linux", "x86_64", True),
        ("linux", "aarch64", False),
        ("darwin", "arm64", True),
        ("win32", "AMD64", True),
        ("win32", "ARM64", False),
    ],
)
def test_the_package_installs_the_extras_of_lightning_cli(platform, machine, has_jsonnet_wheel):
    ours = declared(
        "lightning-sgd", "jsonargparse", sys_platform=platform, platform_machine=machine
    )
    extras = {extra for each in ours for extra in each.extras}
    checked = Requirement(lightning.pytorch.cli._JSONARGPARSE_SIGNATURES_AVAILABLE.requirement)
    assert extras >= checked.extras
    assert ("jsonnet" in extras) == has_jsonnet_wheel  # Lightning's master checks for it too


def test_the_package_admits_no_jsonargparse_that_lightning_excludes():
    ours, *_ = declared("lightning-sgd", "jsonargparse")
    (theirs,) = declared("lightning", "jsonargparse", extra="pytorch-extra")
    versions = [f"{major}.{minor}" for major in (4, 5, 6) for minor in range(100)]
    assert set(ours.specifier.filter(versions)) <= set(theirs.specifier.filter(versions))


class Payload:
    pass


def test_weights_only_holds_where_checkpoint_io_has_no_such_argument(tmp_path, monkeypatch):
    def before_2_6(self, path, map_location=None):
        return torch.load(path, weights_only=False)

    monkeypatch.setattr(TorchCheckpointIO, "load_checkpoint", before_2_6)
    torch.save({"object": Payload()}, path := tmp_path / "last.ckpt")
    for io in (TorchCheckpointIO(), AsyncCheckpointIO(TorchCheckpointIO())):
        assert isinstance(read_checkpoint(io, path, False)["object"], Payload)
        with pytest.raises(Exception, match="Weights only load failed"):
            read_checkpoint(io, path, True)
    with pytest.raises(TypeError, match=r"Own\.load_checkpoint to take `weights_only`"):
        read_checkpoint(type("Own", (TorchCheckpointIO,), {})(), path, True)


@pytest.mark.ranks
@pytest.mark.parametrize("first", ["pytorch_lightning", "lightning_sgd"])
def test_the_standalone_package_keeps_its_logger_and_is_supported_in_any_order(first, tmp_path):
    """The last import sets the logger, which is why this package must not import ``pytorch_lightning`` itself."""
    code = f"""
import {first}, lightning_sgd
callback = lightning_sgd.TailAveraging()
import pytorch_lightning as pl
from lightning_utilities.core import rank_zero
from pytorch_lightning.demos.boring_classes import BoringModel
assert rank_zero.log.name.startswith("pytorch_lightning"), rank_zero.log
pl.Trainer(accelerator="cpu", strategy="local_sgd", callbacks=lightning_sgd.RankMonitor(), logger=False)
trainer = pl.Trainer(accelerator="cpu", max_steps=4, callbacks=[callback], logger=False)
trainer.fit(BoringModel())
"""
    command = [sys.executable, "-c", code]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, encoding="utf-8", check=True)
    assert "average of 2 iterates, kept in the module" in done.stderr


@pytest.mark.parametrize(
    "line",
    [
        "isinstance(x, Timer)",
        "issubclass(x, (int, Timer))",
        "isinstance(x, KINDS)",
        "type(x) is Timer",
        "isinstance(x, lightning.Trainer)",
        "try: pass\nexcept Timer: pass",
    ],
)
def test_lint_finds_a_test_for_a_class_of_lightning(root, line):
    violations = runpy.run_path(str(root / ".ci" / "check_namespaces.py"))["violations"]
    head = "import lightning\nfrom lightning.pytorch.callbacks import Timer\nKINDS = (Timer,)\n"
    assert list(violations({"a.py": head + line}))
    assert not list(violations({"a.py": head + "is_instance(x, Timer)"}))
