"""Checkpoints that cannot be loaded, and folders that cannot be written."""

from __future__ import annotations

import errno
import os
import zipfile
from pathlib import Path

import torch

CAUSES = {
    "empty.ckpt": "which is empty",
    "text.ckpt": "which was not written by `torch.save`",
    "other.zip": "which was not written by `torch.save`",
    "plain.ckpt": "which is a plain state dict",
    "legacy.pth": "which is a plain state dict",
    "cut.ckpt": "which is truncated",
    "folder": "which is a folder",
    "absent.ckpt": "which does not exist",
    "absent": "which does not exist",
    "memory://absent.ckpt": "which does not exist",
}


def write_bad_checkpoints():
    """Create the files of `CAUSES` in the working directory."""
    Path("empty.ckpt").touch()
    Path("text.ckpt").write_text("hello")
    Path("folder").mkdir()
    with zipfile.ZipFile("other.zip", "w") as archive:
        archive.writestr("notes.txt", "hello")
    torch.save({"w": torch.ones(())}, "plain.ckpt")
    torch.save({"w": torch.ones(())}, "legacy.pth", _use_new_zipfile_serialization=False)
    Path("cut.ckpt").write_bytes(Path("plain.ckpt").read_bytes()[:-100])


def make_read_only(folder, monkeypatch):
    """Create a read-only folder. Permissions do not apply to root, for whom the refusal is simulated."""
    folder.mkdir(mode=0o555)
    if not os.access(folder, os.W_OK):
        return
    original = os.open

    def refusing(path, flags, *args, **kwargs):
        if flags & (os.O_WRONLY | os.O_RDWR) and Path(path).resolve().is_relative_to(folder):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return original(path, flags, *args, **kwargs)

    monkeypatch.setattr(os, "open", refusing)
