"""Refuses the writes that a transactional step makes through another connection than its own.

The activity `debit` updates a balance in its step's transaction, and inserts an audit entry through a second engine.
Then it fails. No rollback undoes that entry, and the next attempt inserts another one.

So Django and SQLAlchemy show `check` each statement of the process, and it recognizes a write by its text. A read-only
transaction would be exact, but would change the application's connections, and SQLite has none. A step is known by its
context variables, so its tasks count too, and the threads that copy them.

Every process of a Django project imports this module, so the rest of Raftoral is imported only for a refusal.
"""

from __future__ import annotations

import re
import sys
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator
    from types import FrameType

_HARMLESS_MODULES: Final = ("django.core.cache.backends.db", "logging")
"""The modules whose writes may be repeated, and may outlive a rollback."""

_COMMENT: Final = r"--[^\n]*|/\*.*?\*/"
_FIRST_WORD: Final = re.compile(rf"(?:\s|{_COMMENT})*+(\w+)", re.DOTALL)
# Comments, strings and quoted names, in which a keyword means nothing.
_NO_SYNTAX: Final = re.compile(
    rf"""{_COMMENT}|'(?:[^'\\]|\\.)*+'|"[^"]*"|`[^`]*`|\$(\w*)\$.*?\$\1\$""", re.DOTALL
)
_WRITING_WORDS: Final = ("INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE", "TRUNCATE")
# A write inside a `WITH`, or after a semicolon.
_INNER_WRITE: Final = re.compile(
    r"[();]\s*(?:(?:INSERT|MERGE|REPLACE)\s+(?:OR\s+\w+\s+)?INTO|DELETE\s+FROM|UPDATE\s[^;()]*\sSET)\b",
    re.IGNORECASE,
)


@dataclass(slots=True)
class _Running:
    """A transactional function that runs in an attempt."""

    function: Callable[..., Any]
    connections: Collection[object]
    """Its own connection, and those of the transactional functions that have called it."""
    refusal: Exception | None = None
    """The error for its last refused write, which `refused` raises again if the function has caught it."""
    has_ended: bool = False
    """Whether it has returned or raised."""


_running: Final[ContextVar[_Running | None]] = ContextVar("running", default=None)


def is_write(sql: str) -> bool:
    """Return whether a statement certainly changes rows. What a procedure or a trigger does is not known."""
    first = _FIRST_WORD.match(sql)
    word = "" if first is None else first[1].upper()
    if word in _WRITING_WORDS:
        return True
    # SQLite's CREATE TRIGGER and other definitions contain statements that do not run now.
    may_have_more = word == "WITH" or (";" in sql and word not in ("CREATE", "ALTER"))
    return may_have_more and _INNER_WRITE.search(_NO_SYNTAX.sub(" x ", sql)) is not None


def is_harmless() -> bool:
    """Return whether the statement that is being executed comes from a cache or a handler of log records."""
    return any(frame.f_globals.get("__name__") in _HARMLESS_MODULES for frame in _frames())


@contextmanager
def refused(function: Callable[..., Any], connections: Collection[object]) -> Iterator[None]:
    """Refuse the writes of ``function``, which runs in the block, unless they use one of the ``connections``.

    After a refusal the block fails, even if the function catches the error.
    """
    running = _Running(function, connections)
    token = _running.set(running)
    try:
        yield
    finally:
        # A task that the function has started may live on with a copy of this context. It may write from now on.
        running.has_ended = True
        _running.reset(token)
    if running.refusal is not None:
        raise running.refusal


@contextmanager
def allowed() -> Iterator[None]:
    """Let the block write through any connection."""
    token = _running.set(None)
    try:
        yield
    finally:
        _running.reset(token)


def is_outside(connection: object) -> bool:
    """Return whether a transactional step is running, to which a framework's ``connection`` does not belong."""
    running = _running.get()
    return running is not None and not running.has_ended and connection not in running.connections


def check(sql: str, database: str) -> None:
    """Raise `UsageError` if a statement is a write. The frameworks call this for a connection that `is_outside`."""
    running = _running.get()
    if running is None or not is_write(sql) or is_harmless():
        return
    from raftoral.advice import slips
    from raftoral.replay.slips.reporting import definition_of, location_of
    from raftoral.replay.transactional import OutsideWrite

    # The user may allow the write by a comment that names the lint code `slips.CODE`, on the function's `def` line or
    # on a line that leads here. Each `at` is such a file and line.
    for at in (definition_of(running.function), *map(location_of, _frames())):
        if at is not None and slips.is_allowed(at, slips.CODE):
            return
    running.refusal = OutsideWrite(
        f"{running.function.__qualname__} writes to {database} through a connection outside its transaction, so a "
        "rollback would leave that write, and another attempt would repeat it. Write through the step's own "
        "connection and thread, or in a transactional function of that database. If the write may be repeated, end "
        f"the function's `def` line with `# raftoral: allow {slips.CODE} because ...`"
    )
    raise running.refusal


def _frames() -> Iterator[FrameType]:
    """Yield the frames of the callers. Async SQLAlchemy runs statements in a greenlet, so continue in its parents."""
    greenlets = sys.modules.get("greenlet")
    greenlet = None if greenlets is None else greenlets.getcurrent()
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
    while frame is not None:
        yield frame
        frame = frame.f_back
        if frame is None and greenlet is not None and (greenlet := greenlet.parent) is not None:
            frame = greenlet.gr_frame
