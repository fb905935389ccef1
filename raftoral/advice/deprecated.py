"""Deprecated Python names and arguments. They still work, but issue a warning.

Deprecated commands are in `raftoral.cli.deprecated`, and deprecated syntax is in `raftoral.lang.deprecated`.
"""

from __future__ import annotations

import sys
import warnings
from dataclasses import KW_ONLY, InitVar, dataclass
from opcode import opname
from typing import TYPE_CHECKING, Any, Final, TypeVar

if TYPE_CHECKING:
    from types import FrameType

T = TypeVar("T")

RENAMED: Final = {
    "Call": "CallWorkflow",
    "Receive": "ReceiveSignal",
    "Restart": "ContinueAsNew",
    "Start": "StartWorkflow",
}
"""Deprecated names of the package, and the current name of each."""


def warn(subject: str, advice: str) -> None:
    """Issue a `DeprecationWarning` at the first caller outside the library."""
    frame, level = sys._getframe(), 1  # noqa: SLF001
    while frame.f_back is not None and _is_library_frame(frame):
        frame, level = frame.f_back, level + 1
    warnings.warn(f"{subject} is deprecated; {advice}", DeprecationWarning, stacklevel=level)


def _is_library_frame(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] == "raftoral"


def is_star_import(caller: FrameType) -> bool:
    """Return whether the frame that requests a name of the package does so with ``import *``."""
    return opname[caller.f_code.co_code[caller.f_lasti]] in ("IMPORT_STAR", "CALL_INTRINSIC_1")


def resolve_renamed(name: str) -> str:
    """Warn about a deprecated name and return its replacement. Called by the package's ``__getattr__``.

    ``from raftoral import *`` fetches every name, used or not, so it triggers no warning.
    """
    caller = sys._getframe(2)  # noqa: SLF001
    is_probe = caller.f_code.co_filename.startswith("<frozen importlib")
    if not (is_probe or is_star_import(caller)):
        warn(f"raftoral.{name}", f"use raftoral.{RENAMED[name]}")
    return RENAMED[name]


def start_arguments(
    workflow: T | None, args: tuple[Any, ...], keywords: dict[str, Any]
) -> tuple[T, tuple[Any, ...]]:
    """Return the workflow and arguments of a `World.start` call that may use ``name=`` and ``given=``."""
    if workflow is None and "name" in keywords:
        warn("World.start(name=...)", "pass the workflow as the first argument")
        workflow = keywords.pop("name")
    if not args and "given" in keywords:
        warn("World.start(given=...)", "pass the input as the second argument")
        args = (keywords.pop("given"),)
    if keywords:
        raise TypeError(f"World.start() got an unexpected keyword argument {min(keywords)!r}")
    if workflow is None:
        raise TypeError("World.start() missing 1 required argument: 'workflow'")
    return workflow, args


@dataclass(frozen=True, slots=True)
class IgnoredOptions:
    """Arguments of `NodeConfig` that are accepted and have no effect."""

    _: KW_ONLY
    join_timeout_s: InitVar[float | None] = None
    retained_runs: InitVar[int | None] = None

    def __post_init__(self, join_timeout_s: float | None, retained_runs: int | None) -> None:
        if join_timeout_s is not None:
            warn(
                "NodeConfig(join_timeout_s=...)",
                "it has no effect: a node waits for its cluster. Put `asyncio.timeout` around `start()` to limit that",
            )
        if retained_runs is not None:
            warn(
                "NodeConfig(retained_runs=...)",
                "it has no effect: ended runs are kept for `retention`, however many there are",
            )
