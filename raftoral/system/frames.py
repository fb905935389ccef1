"""Reads the stack of a thread that may be running."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from types import FrameType


def stack_of(thread: int) -> list[FrameType]:
    """Return a thread's frames, innermost first; none if it has ended."""
    frames, frame = [], sys._current_frames().get(thread)  # noqa: SLF001 - documented
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames
