"""The `.rwf` language: compiles source to checked IR, and runs the IR as a generator of effects.

The stages are `source`, `grammar`, `parse` (with `recovery`), `imports`, `definitions`, `check`, `ir` (validated
by `verify` when it is loaded) and `evaluate`. `compile` ties them together. No other package imports lark.

IR is the intermediate representation: the checked program as nested lists, which the cluster stores and runs.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftoral.lang import compile as compile
else:

    def __getattr__(name: str) -> object:
        """Import ``lang.compile`` on first use, so that a node with only Python workflows never loads it."""
        if name != "compile":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return import_module("raftoral.lang.compile")
