"""Turns Python's garbage collector off for short commands, which end before their garbage matters.

If the process has loaded an application's code, the collector is left alone, since that code may rely on it.
"""

from __future__ import annotations

import gc
import sys
from typing import Final

_LOADERS: Final = ("raftoral.registry.apps", "raftoral_repl", "django.conf")
"""The modules through which a command runs an application's code."""


def disable() -> None:
    """Disable the collector, which would take a tenth of the time of a command for `.rwf` files."""
    # The last module is imported by any code that defines a Python workflow.
    if sys.modules.keys().isdisjoint((*_LOADERS, "raftoral.replay.effects.definitions")):
        gc.disable()


def skip_final_collection() -> None:
    """Skip the collection at the interpreter's exit, which would add a tenth to the time of a short command."""
    # Frozen objects that are part of a reference cycle are never finalized, so an application's open files could lose
    # their buffers.
    if sys.modules.keys().isdisjoint(_LOADERS):
        gc.freeze()
