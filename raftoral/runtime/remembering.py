"""`remember`: records parts of an activity's work, so that later attempts do not repeat them.

Invariant: an activity receives a part's result only after a majority has stored it, and in exactly the form that
the next attempt would read.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from raftoral.codec import unpack
from raftoral.convert import Unreadable
from raftoral.errors import Cancelled, UsageError
from raftoral.replay.context import attempt_context, current
from raftoral.replay.packing import result_bytes
from raftoral.replay.rules import Rules, rules_of

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from raftoral.replay.context import ActivityContext

P = ParamSpec("P")
T = TypeVar("T")


@overload
def remember(
    part: str, function: Callable[P, Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
) -> Awaitable[T]: ...
@overload
def remember(
    part: str, function: Callable[P, Any], /, *args: P.args, **kwargs: P.kwargs
) -> Any: ...
def remember(part: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Run one part of an activity's work once: call ``function`` and record its result in the run's history.

    A later attempt of the activity, on any node, receives the recorded result without calling ``function``.
    Failures are not recorded. If the node dies before the result is settled, the part runs again with the same
    `ActivityContext.idempotency_key`.

    ``part`` is a name that must be the same in every attempt and unique within an attempt. The names of nested
    parts are scoped to their enclosing part. In an ``async def`` activity, await this call; in a synchronous
    activity, it returns the result. While the run is paused, the activity waits after its current part, and its
    timeouts keep running.

    Raises `UsageError` outside an activity or for a duplicate name, `LimitExceeded` if the history cannot hold
    more parts, `Unavailable` until the upgrade of all nodes is finished, and `WorkflowFailed` named ``BadResult``
    if the result cannot be stored.
    """
    around = current()
    inside = around.inside(part)
    inside.memory.claim(inside.part)
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return _in_thread(inside, function, args, kwargs)
    return _on_loop(inside, function, args, kwargs)


def _in_thread(
    inside: ActivityContext, function: Callable[..., Any], args: Any, kwargs: Any
) -> Any:
    known = inside.memory.recall(inside.part)
    if known is None:
        if inspect.iscoroutinefunction(function):
            raise UsageError(
                f"part `{inside.part}` is an async function, and its activity is not: write `async def` there"
            )
        with inside.memory.in_hand(inside.part):
            token = attempt_context.set(inside)
            try:
                result = function(*args, **kwargs)
            finally:
                attempt_context.reset(token)
            known = (_as_stored(inside, function, result),)
            try:
                _settle(inside, known[0]).result()
            except concurrent.futures.CancelledError:
                raise Cancelled("this attempt ends here") from None
    return _read(inside, function, known[0])


async def _on_loop(
    inside: ActivityContext, function: Callable[..., Any], args: Any, kwargs: Any
) -> Any:
    known = inside.memory.recall(inside.part)
    if known is None:
        with inside.memory.in_hand(inside.part):
            token = attempt_context.set(inside)
            try:
                result = function(*args, **kwargs)
                if inspect.isawaitable(result):
                    result = await result
            finally:
                attempt_context.reset(token)
            known = (_as_stored(inside, function, result),)
            await asyncio.wrap_future(_settle(inside, known[0]))
    return _read(inside, function, known[0])


def _as_stored(inside: ActivityContext, function: Callable[..., Any], result: object) -> Any:
    return unpack(result_bytes(f"part `{inside.part}`", function, result, _rules(inside)))


def _read(inside: ActivityContext, function: Callable[..., Any], stored: Any) -> Any:
    rules = _rules(inside)
    try:
        return rules.values.read(stored, rules.hints.result_type(function))
    except Unreadable as error:
        inside.memory.unreadable = f"cannot read its stored part `{inside.part}`: {error}"
        raise


def _rules(inside: ActivityContext) -> Rules:
    """Return the conversion rules for parts, which hold Python values even in a `.rwf` workflow."""
    return rules_of(inside.rules.number)


def _settle(inside: ActivityContext, value: Any) -> concurrent.futures.Future[None]:
    settle = inside.memory.settle
    assert settle is not None, "checked before the part was done"
    return settle(inside.part, value)
