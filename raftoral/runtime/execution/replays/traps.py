"""Makes another thread raise an exception at a place that it chooses itself, through `sys.monitoring`.

The `watchdog` must abort an endless loop in another thread, but only where that leaves no lock taken. With
`PyThreadState_SetAsyncExc`, it could check the thread's stack first. But the thread may run on before it receives the
exception, and take a lock meanwhile.

So the watchdog sets a *trap* instead: a callback at the backward jumps and entries of the functions that the thread is
in. The callback runs in that thread, so nothing can move between its check of the stack and its `raise`. The functions
run at full speed again once the trap is removed.
"""

from __future__ import annotations

import sys
import threading
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING

from raftoral.runtime.execution.replays import stacks

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import CodeType, FrameType

    IsSafe = Callable[[list[FrameType]], bool]

_traps: dict[int, tuple[type[BaseException], IsSafe]] = {}
"""By thread: the exception to raise, and the check of its stack."""
_functions: dict[int, list[CodeType]] = {}
"""By thread: the functions in which events are turned on."""


def set_trap(thread: int, error: type[BaseException], is_safe: IsSafe) -> bool:
    """Have a thread raise ``error`` once, at its next loop or call entry where ``is_safe`` accepts its stack.

    Only the functions that the thread is running now are trapped. Returns False if no tool id of `sys.monitoring` is
    free.
    """
    if not _tool():
        return False
    _traps[thread] = error, is_safe
    for frame in stacks.frames_of(thread):
        _functions.setdefault(thread, []).append(frame.f_code)
        # The events are bit flags.
        sys.monitoring.set_local_events(_tool(), frame.f_code, sum(_events()))
    return True


def remove_trap(thread: int) -> None:
    """Remove a thread's trap.

    Events are set for a function and not for a thread. So this also disarms another thread's trap in the same
    functions, and the watchdog must set that one again.
    """
    _traps.pop(thread, None)
    for code in _functions.pop(thread, ()):
        sys.monitoring.set_local_events(_tool(), code, 0)


def _events() -> tuple[int, ...]:
    return (
        sys.monitoring.events.JUMP,
        sys.monitoring.events.PY_START,
        sys.monitoring.events.PY_RESUME,
    )


@cache
def _tool() -> int:
    """Take a tool id that Python does not reserve, and register the callback. Return 0 if none is free."""
    for tool in (4, 3):
        # `use_tool_id` raises if another tool has taken the id.
        with suppress(ValueError):
            sys.monitoring.use_tool_id(tool, "raftoral")
            for event in _events():
                sys.monitoring.register_callback(tool, event, _on_event)
            return tool
    return 0


def _on_event(_code: CodeType, offset: int, jumps_to: int = 0) -> None:
    """Raise the error of this thread's trap, if it has one and is at a safe place. Python calls it at each event."""
    # Only a backward jump is a loop. An entry passes no `jumps_to`, and always counts.
    if jumps_to <= offset and (thread := threading.get_ident()) in _traps:
        error, is_safe = _traps[thread]
        if is_safe(stacks.frames_of(thread)[2:]):  # Without this function and `frames_of`.
            del _traps[thread]
            raise error
