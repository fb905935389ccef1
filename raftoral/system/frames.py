"""Reads the stack of a thread that may be running."""

from __future__ import annotations

import gc
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import FrameType


def stack_of(thread: int) -> list[FrameType]:
    """Return a thread's frames, innermost first; none if it has ended.

    On Python 3.11, creating a frame object can start a garbage collection. If a finalizer then releases the GIL, the
    thread runs on and frees the frame that is being read, which can crash the process. So collections wait.
    """
    pauses_collector = sys.version_info < (3, 12) and gc.isenabled()
    if pauses_collector:
        gc.disable()
    try:
        frames, frame = [], sys._current_frames().get(thread)  # noqa: SLF001 - documented
        while frame is not None:
            frames.append(frame)
            frame = frame.f_back
        return frames
    finally:
        if pauses_collector:
            gc.enable()
