"""Reads the stack of a thread that runs application code."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from types import FrameType

_PACKAGE: Final = f"{Path(__file__).parents[3]}{os.sep}"
_STANDARD_LIBRARY: Final = f"{Path(os.__file__).parent}{os.sep}"


def frames_of(thread: int) -> list[FrameType]:
    """Return a thread's frames, innermost first, up to its event loop if it has one."""
    frames, frame = [], sys._current_frames().get(thread)  # noqa: SLF001
    while frame is not None and frame.f_code.co_name != "_run_once":
        frames.append(frame)
        frame = frame.f_back
    return frames


def is_importing(frames: list[FrameType]) -> bool:
    """Return whether a stack is importing a module."""
    return any(frame.f_code.co_name == "_find_and_load" for frame in frames)


def application_line(frames: list[FrameType]) -> str:
    """Return ``file:line`` of the innermost frame of the application, or else of a library."""
    frame = min(frames, key=_distance, default=None)
    return "an unknown line" if frame is None else f"{frame.f_code.co_filename}:{frame.f_lineno}"


def _distance(frame: FrameType) -> int:
    """Rank a frame: the application, an installed package (which may be the application), or neither."""
    file = frame.f_code.co_filename
    if file.startswith((_PACKAGE, "<")):
        return 2
    if "site-packages" in file or "dist-packages" in file:
        return 1
    return 2 if file.startswith(_STANDARD_LIBRARY) else 0
