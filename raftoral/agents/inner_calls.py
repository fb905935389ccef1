"""Tracks the tool calls that an agent's tool makes itself, so that they are not missed when its result is reused.

An agent runs in an activity. The result of each tool call is stored under a name, as a *part*, which a later attempt of
the activity reuses. Suppose that the tool ``run_code`` runs a script, which calls the tool ``refund``. The parts are:

    request-1-DIGEST/run_code-DIGEST   the outer call
    request-1-DIGEST/refund-DIGEST     the *inner* call

A later attempt reuses the result of ``run_code``, so it never comes to ``refund``. It would look as if the agent had
forgotten a refund that it has made. A reused part does account for all parts whose names are nested in its own. But the
inner call's name is not, and renaming it would change its idempotency key. So the outer call stores a list of its inner
calls.

An *entry* of that list is ``[full name of the part, tool, id of the call, *position]``. This module reads only the
name. ``position`` has numbers by which `raftoral.agents.steering` orders the calls' side effects when it repeats them.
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
    """A call that is running."""

    memory: object
    """Its attempt's record of the stored parts. Each attempt has its own, so this serves to tell attempts apart."""
    part: str
    """The full name of its part."""
    inner: list[list[Any]]
    """The entries of its inner calls so far."""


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
    """Count the inner calls of a reused result as made by this attempt, so that they do not look forgotten."""
    for entry in entries:
        part, *_ = entry
        current().memory.note_used(part)
        report(entry)
