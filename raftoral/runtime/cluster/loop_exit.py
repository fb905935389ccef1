"""Tells a requested stop of a node from one that an activity has caused by ending the application's event loop.

Suppose that an activity, the code of a workflow's step, starts a task in which a library calls ``sys.exit()``. That
ends the application's event loop, and so stops the node. If this passed for a requested stop, another node would
attempt the step and be stopped too, without end. So it counts as a crash: a run whose nodes keep crashing is blocked
until an operator looks at it.

asyncio lets `SystemExit` and `KeyboardInterrupt` of any task or callback end the loop. Its runner then cancels the
other tasks and runs the loop once more, while that exception is still being handled. To the task that stops the
node, this looks like any other cancellation. So it inspects that exception, and the context of the task that raised it.
"""

from __future__ import annotations

import asyncio
import dis
import gc
import signal
import sys
from functools import partial
from traceback import walk_tb
from typing import Any, Final

from raftoral.replay.activity.context import attempt_context

_STOP_SIGNALS: Final = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")


async def handled_outside_loop() -> BaseException | None:
    """Return the exception that the code which has started the running loop is handling, if any.

    Inside a task, `sys.exception` would return the exception that the task itself is handling. So a callback asks.
    """
    handled: list[BaseException | None] = []
    asyncio.get_running_loop().call_soon(lambda: handled.append(sys.exception()))
    # Let the loop run that callback.
    await asyncio.sleep(0)
    return handled[0]


async def crash_of_loop(handled_at_start: BaseException | None) -> BaseException | None:
    """Return the exception with which a task or a callback of an activity has ended the running loop, if any.

    ``handled_at_start`` is what `handled_outside_loop` returned when the node started.
    """
    error = await handled_outside_loop()
    # An application may run its whole loop inside an `except` block, whose exception has ended nothing. Nor is a
    # cancellation a crash.
    if error is None or error is handled_at_start or isinstance(error, asyncio.CancelledError):
        return None
    # A signal's handler runs inside whatever code it interrupts. So Ctrl-C can seem to come from an activity's task,
    # although it is a requested stop.
    return error if _is_from_activity(error) and not _is_from_signal(error) else None


def _is_from_activity(error: BaseException) -> bool:
    """Return whether the task or the callback that has raised ``error`` was started by an activity.

    If so, it has inherited the context variable `attempt_context`.
    """
    # asyncio runs each callback, and each step of a task, in a method of a `Handle`, which has the context.
    callers = (frame.f_locals.get("self") for frame, _ in walk_tb(error.__traceback__))
    sources: list[asyncio.Handle | asyncio.Task[object]] = [
        each for each in callers if isinstance(each, asyncio.Handle)
    ]
    # uvloop has no such frame. But a task refers to its exception, so the garbage collector can find that task.
    if not sources:
        # `isinstance` would read `__class__`, and so evaluate any lazy proxy among these objects.
        tasks = [each for each in gc.get_objects() if issubclass(type(each), asyncio.Task)]
        sources += [task for task in tasks if any(each is error for each in gc.get_referents(task))]
    return any(attempt_context in each.get_context() for each in sources)


def _is_from_signal(error: BaseException) -> bool:
    """Return whether the handler of a stop signal has raised ``error``, as after Ctrl-C."""
    # A handler that is written in Python has a frame in the traceback.
    handlers = {_code_of(signal.getsignal(signal.Signals[name])) for name in _STOP_SIGNALS}
    if any(frame.f_code in handlers for frame, _ in walk_tb(error.__traceback__)):
        return True
    innermost = error.__traceback__
    if not isinstance(error, KeyboardInterrupt) or innermost is None:
        return False
    while innermost.tb_next is not None:
        innermost = innermost.tb_next
    # Python's default handler for SIGINT is written in C, and has no frame. Its exception appears at whichever
    # instruction was running, while the code's own `raise KeyboardInterrupt` appears at a `raise` instruction.
    opcode = innermost.tb_frame.f_code.co_code[innermost.tb_lasti]
    if opcode != dis.opmap["RAISE_VARARGS"]:
        return True
    # One such `raise` does stand for Ctrl-C: that of `asyncio.run`, after its own handler has cancelled the main task.
    return innermost.tb_frame.f_globals is vars(asyncio.runners)


def _code_of(handler: Any) -> object:
    """Return the code object of a signal's handler; None if it has none, like ``SIG_DFL``."""
    return getattr(handler.func if isinstance(handler, partial) else handler, "__code__", None)
