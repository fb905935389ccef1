"""Reads the stack of a thread that runs application code.

The `watchdog` aborts slow code by raising an exception in its thread. At the wrong instruction, that does lasting harm:
between taking a lock and entering the block that releases it, the lock stays taken, and in an import, a module may stay
broken. So the watchdog asks this module where the thread is:

    protected_calls, may_keep_lock   Is it safe to raise here?
    is_converting                    Is the time spent on converting a large value, and so not the code's fault?
    application_line                 Which line should the error name?

Reading the stack from outside adds no work to a step that is fast. All lists of frames are innermost first.
"""

from __future__ import annotations

import dis
import os
from functools import lru_cache
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftoral.system.frames import stack_of

if TYPE_CHECKING:
    from types import CodeType, FrameType

_PACKAGE: Final = f"{Path(__file__).parents[3]}{os.sep}"
"""The folder of the package `raftoral`."""
_STANDARD_LIBRARY: Final = f"{Path(os.__file__).parent}{os.sep}"
_CONVERTERS: Final = tuple(
    _PACKAGE + each.replace("/", os.sep)
    for each in ("convert/", "codec.py", "values/tagged.py", "owner/snapshot.py")
)
"""The library's code whose time depends on the size of a value."""
_LOCK_METHODS: Final = frozenset(
    {"__enter__", "__exit__", "acquire", "release", "_acquireLock", "_releaseLock"}
)
"""The names of methods that may take or release a lock."""

IMPORT: Final = "_find_and_load"
LOG_HANDLERS: Final = "Logger.handle"
"""The functions that are on the stack during an import, and while a log record is handled."""
BOUNDARIES: Final = frozenset(
    {"Watchdog.__enter__", "Watchdog.__exit__", "Watchdog.after_conversion"}
)
"""The watchdog's own methods that a watched thread calls. An exception in these would hit the node's own code. Or it
would leave the watched block open, so that a later abort would hit that code."""


def frames_of(thread: int) -> list[FrameType]:
    """Return a thread's frames, innermost first, up to its event loop if it has one."""
    # `_run_once` is the method in which asyncio's loop calls its callbacks.
    return list(takewhile(lambda frame: frame.f_code.co_name != "_run_once", stack_of(thread)))


def protected_calls(frames: list[FrameType]) -> set[str]:
    """Return which of `IMPORT`, `LOG_HANDLERS` and `BOUNDARIES` are in a stack. The watchdog avoids aborts there."""
    return {frame.f_code.co_qualname for frame in frames} & {IMPORT, LOG_HANDLERS, *BOUNDARIES}


def may_keep_lock(frames: list[FrameType], *, in_methods: bool) -> bool:
    """Return whether an exception could fall outside the block that releases a lock.

    That is so on a line that takes a lock. With ``in_methods``, it is also assumed inside any of `_LOCK_METHODS`. The
    jump of a loop counts as safe, so that every loop can be aborted.
    """
    code = frames[0].f_code
    # `f_lasti` is the offset of the instruction that the thread is at.
    if "JUMP" in dis.opname[code.co_code[frames[0].f_lasti]]:
        return False
    # Look at two frames. In a generator under `contextmanager`, the innermost frame is the generator's, and the
    # `__enter__` or `__exit__` that runs it is the second.
    if in_methods and any(frame.f_code.co_name in _LOCK_METHODS for frame in frames[:2]):
        return True
    return frames[0].f_lineno in _locking_lines(code)


@lru_cache(256)
def _locking_lines(code: CodeType) -> set[int | None]:
    """Return the lines of a function that have a `with` statement (`LOAD_SPECIAL`), or mention `acquire`."""
    return {
        each.positions.lineno
        for each in dis.get_instructions(code)
        if each.positions and (each.opname == "LOAD_SPECIAL" or "acquire" in each.argrepr)
    }


def is_converting(frames: list[FrameType]) -> bool:
    """Return whether the library is converting or comparing a value, and has called no application code for it."""
    for frame in frames:
        if frame.f_code.co_filename.startswith(_CONVERTERS):
            return True
        if _is_application(frame):
            return False
    return False


def _is_application(frame: FrameType) -> bool:
    """Return whether a frame may be the application's, which may be installed like any package."""
    package = str(frame.f_globals.get("__name__")).partition(".")[0]
    # Conversions call these libraries, so their time belongs to the conversion.
    return _distance(frame) < 2 and package not in ("pydantic", "pydantic_core", "msgspec")


def application_line(frames: list[FrameType]) -> str:
    """Return ``file:line`` of the innermost frame of the application, or else of a library."""
    frame = min(frames, key=_distance, default=None)
    return "an unknown line" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def _distance(frame: FrameType) -> int:
    """Rank a frame: 0 for the application, 1 for an installed package (which may be the application), else 2.

    2 is for Raftoral, the standard library, and generated code, whose file name starts with "<".
    """
    file = frame.f_code.co_filename
    if file.startswith((_PACKAGE, "<")):
        return 2
    if "site-packages" in file or "dist-packages" in file:
        return 1
    return 2 if file.startswith(_STANDARD_LIBRARY) else 0
