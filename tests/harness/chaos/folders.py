"""The folder of a chaos run, with the data and the logs of its nodes. Only a run that has passed removes it."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path


def in_folder(check, *, keep=False) -> bool:
    """Call ``check`` with a new folder, and return whether it has passed. Unless it has, say where the folder is."""
    folder, has_passed = Path(tempfile.mkdtemp(prefix="raftoral-chaos-")), False
    try:
        has_passed = check(folder)
        return has_passed
    finally:
        if has_passed and not keep:
            shutil.rmtree(folder, ignore_errors=True)
        else:
            print(f"the data folders and logs are kept in {folder}", flush=True)
