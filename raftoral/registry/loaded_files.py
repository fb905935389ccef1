"""Reads the application's ``# raftoral: allow`` comments early, while its files still are what was imported.

Such a comment exempts a line from a check for *slips*: code that is valid, but probably a mistake. Some of those checks
happen only when a run reaches the line, perhaps days after the import. By then ``git pull`` or ``pip install`` may have
replaced the files of the running node. The comment would be at another line, and a correct run would be blocked. So the
registry has the comments read, and cached, when a workflow or an activity is registered.
"""

from __future__ import annotations

import sys
from types import ModuleType

from raftoral.advice import slips
from raftoral.replay.errors.frames import is_library


def read_allow_comments(package: str) -> None:
    """Read the comments of each loaded module that is no library, or that belongs to ``package``."""
    for name, module in sys.modules.copy().items():
        if type(module) is not ModuleType or (top := name.partition(".")[0]) == "raftoral":
            continue
        file = vars(module).get("__file__")
        # A library is installed, or in the standard library. The application's own `package` may be installed too.
        if isinstance(file, str) and (top == package or not is_library(name, file)):
            # `__spec__` is another object after a new import, and the file is then read again.
            slips.read_comments(file, vars(module).get("__spec__"))
