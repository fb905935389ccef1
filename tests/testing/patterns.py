"""The helpers of `test_patterns.py` that other tests use too."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING

from raftoral import Registry, Workflow
from raftoral.lang.compile import compile_source
from raftoral.lang.source import Source
from raftoral.registry.apps import load_file
from raftoral.system.assets import asset

if TYPE_CHECKING:
    from raftoral.lang.compile import Compiled

FOLDER = asset("workflows") / "patterns"


@cache
def compiled(name: str) -> Compiled:
    """Return a pattern in `.rwf`."""
    return compile_source(Source(f"{name}.rwf", (FOLDER / f"{name}.rwf").read_text()))


@cache
def in_python(name: str) -> Registry:
    """Return the same pattern in Python."""
    found = vars(load_file(FOLDER / f"{name}.py")).values()
    return Registry(workflows=[one for one in found if isinstance(one, Workflow)])
