"""Tracks the tool calls that are made while another call runs, but whose parts are not nested in that call's part.

Each tool call of an agent is stored as a *part*, a named result that a later attempt of the activity reuses. Suppose
that the tool ``run_code`` runs a script, which calls the tool ``refund`` through ``ctx.tool_manager``:

    request-1-DIGEST/run_code-DIGEST   the outer call
    request-1-DIGEST/refund-DIGEST     the *inner* call: beside it, and not inside it

A later attempt reuses the result of ``run_code``, so it never comes to ``refund``. That would look like a started call
that the agent has lost. So the outer call stores a list of its inner calls, and its stored result stands for them. The
calls of a sub-agent in an output function or in a capability's operation are inner calls too. They cannot be given
nested names, since idempotency keys contain the names.

An *entry* of that list is ``[full name of the part, tool, id of the call]``. If the inner call's own stored result was
reused, numbers follow that say when: the actions of the call, such as ``ctx.enqueue``, must be repeated at that point
(`raftoral.agents.steering.Recording.position`).
"""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple

from raftoral.replay.activity.context import current
from raftoral.replay.history import is_inside

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


class _Outer(NamedTuple):
    """A running call: the ``memory`` that identifies its attempt, the name of its part, and its inner calls so far."""

    memory: object
    part: str
    inner: list[list[Any]]


_running: ContextVar[tuple[_Outer, ...]] = ContextVar("running_calls", default=())


@contextmanager
def collect(part: str, inner: list[list[Any]]) -> Iterator[None]:
    """Run a block as the call with the full name ``part``, and add its inner calls to ``inner``."""
    token = _running.set((*_running.get(), _Outer(current().memory, part, inner)))
    try:
        yield
    finally:
        _running.reset(token)


def enclosing() -> list[str]:
    """Return the full names of the calls in which the current code runs, the innermost last."""
    return [each.part for each in _running.get()]


def report(entry: list[Any]) -> None:
    """Add a call's entry to the lists of the calls in which it is made, from the innermost outwards."""
    part, *_ = entry
    for outer in reversed(_running.get()):
        # A call of another attempt has nothing to do with this one. And a call whose part contains this one's needs no
        # entry, since a stored result stands for all parts inside it. That also covers the calls further out.
        if outer.memory is not current().memory or is_inside(part, [outer.part]):
            return
        outer.inner.append(entry)


def count_as_reached(entries: Iterable[list[Any]]) -> None:
    """Count the inner calls of a reused result as made by this attempt, so that they do not look lost."""
    for entry in entries:
        part, *_ = entry
        # `memory` is the attempt's record of the stored parts, and of those that it has come to.
        current().memory.note_used(part)
        report(entry)
