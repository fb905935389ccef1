"""Tell from the stack whether workflow code has made a call, and refuse it if that was a call of an activity.

A workflow writes ``charge(order)`` instead of ``yield from Compute("pay", charge, order)``. That seems to work. But
nothing is recorded, so every replay charges the card again. Raftoral's linter reports such a call if it can see it in
the source, under the code `DIRECT_CALL`. This module finds the others when they happen: `Activity.__call__` calls
`check_caller`.

A direct call is fine anywhere else, as in a test or in another activity. The context variable `current_log_fields` is
set while a replay runs workflow code, so without it the call is fine. But other code runs in that time too, such as
validators and log handlers. Only the stack tells them apart.

Walking the stack is slow, and a permitted call may stand in a loop. So the check gets cheaper in two stages. After 20
calls from one place, the stack is no longer walked for it. After 2,000, `check_caller` is not even called.
"""

from __future__ import annotations

import inspect
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from raftoral.advice import slips
from raftoral.replay.muting import current_log_fields
from raftoral.replay.slips.reporting import definition_of, location_of, module_of, refuse_at

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import FrameType

DIRECT_CALL: Final = "RPY05"

CHECKS_PER_SITE_MAX: Final = 20
"""How often the stack is walked for one call site. That time counts towards the time limit of workflow code."""
CALLS_PER_SITE_MAX: Final = 2_000
"""After this many calls from one site, the activity is entered in `exempt_replays`."""
exempt_replays: Final[dict[str, object]] = {}
"""By an activity's name, the one replay in which `Activity.__call__` skips `check_caller` for it.

Each replay sets `current_log_fields` to a function of its own, so that function serves here as the replay's identity.
"""
# How often each call site was reached. A site is the id of a code object, an offset in it, and the activity's name.
_checks: Final[ContextVar[dict[tuple[int, int, str], int]]] = ContextVar("direct_call_checks")

_OTHER_CALLERS: Final = tuple(
    f"raftoral.replay.{each}"
    for each in ("calls", "display", "errors", "slips", "effects.activities")
)
"""The modules of `raftoral.replay` that call the application, but not its workflow code.

One that converts a value may call a validator, for example. ``effects.activities`` has `Activity.__call__`, so what it
calls is the body of an activity.
"""


def workflow_stack(frame: FrameType | None) -> list[FrameType] | None:
    """Return the frames from one frame up to the replay, innermost first; None if it is not workflow code.

    Log handlers, imports, finalizers, the conversion of stored values and activities are not workflow code.
    """
    if current_log_fields.get() is None:
        return None
    stack: list[FrameType] = []
    # Walk outwards through the application's frames. The first frame that shows who has called them decides.
    while frame is not None:
        module = module_of(frame)
        if module == "logging":
            break
        is_import = frame.f_code.co_name == "<module>"
        is_finalizer = module == "weakref" or frame.f_code.co_name == "__del__"
        if is_import or is_finalizer:
            break
        # The part of the replay that drives workflows has called the frames in `stack`, so they are workflow code.
        if module.startswith("raftoral.replay.") and not module.startswith(_OTHER_CALLERS):
            return stack
        # Any other part of Raftoral calls the application for another purpose.
        if module.startswith(("raftoral.", "raftoral_repl.")):
            break
        stack.append(frame)
        frame = frame.f_back
    return None


def is_allowed_in(stack: list[FrameType], code: str) -> bool:
    """Return whether the current line of any frame has a comment such as ``# raftoral: allow RPY05``."""
    return any(slips.is_allowed(at, code) for at in map(location_of, stack) if at)


def check_caller(caller: FrameType | None, name: str, function: Callable[..., Any]) -> None:
    """Refuse the call of an activity if its caller is workflow code."""
    if caller is None:
        return
    if (checks := _checks.get(None)) is None:
        checks = {}
        _checks.set(checks)
    site = id(caller.f_code), caller.f_lasti, name
    count = checks[site] = checks.get(site, 0) + 1
    if count > CALLS_PER_SITE_MAX:
        exempt_replays[name] = current_log_fields.get()
    if count > CHECKS_PER_SITE_MAX:
        return
    stack = workflow_stack(caller)
    # The caller is no workflow code, the call only creates a generator and does no work yet, or a comment allows it.
    if stack is None or inspect.isgeneratorfunction(function) or is_allowed_in(stack, DIRECT_CALL):
        return
    is_async = inspect.iscoroutinefunction(function)
    outcome = "nothing awaits it" if is_async else "it runs again in each replay"
    message = (
        f"the activity `{name}` is called directly, so it is not recorded, and {outcome}; "
        'call it as a step: `yield from Compute("key", activity, ...)`'
    )
    # Report the innermost frame that has a source location. There is none if the replay has called the activity itself,
    # as the handler of an update. Then report where the activity is defined.
    at = next(filter(None, map(location_of, stack)), None) or definition_of(function)
    # This raises `UsageError`. A run that an early release has started only gets a warning, since its history may
    # depend on the call.
    refuse_at(at, message)
