"""Reads the allow comments of the application's modules while their files still are what was imported.

``git pull`` or ``pip install`` replaces the files of a running node. A comment that is read only at the first slip
would then be at another line, and a correct run would park.
"""

from __future__ import annotations

import sys
from types import ModuleType

from raftoral.advice import slips
from raftoral.replay.errors.frames import is_library


def read_allow_comments(package: str) -> None:
    """Read those of each loaded module that is no library, or that belongs to ``package``."""
    for name, module in sys.modules.copy().items():
        if type(module) is not ModuleType or (top := name.partition(".")[0]) == "raftoral":
            continue
        file = vars(module).get("__file__")
        if isinstance(file, str) and (top == package or not is_library(name, file)):
            slips.read_comments(file, vars(module).get("__spec__"))
