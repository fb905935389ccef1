"""Keeps a node's polls from failing a test whose database is SQLite in memory, which is Django's default.

Connections to such a database share a cache. A statement that meets another connection's lock then fails at once,
whatever the timeout. So the application's statements wait here while the node's background work, such as a poll of
the outbox, uses the database. Background work that meets the application's transaction fails, and is retried.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable

statement_lock: Final = threading.RLock()


def is_in_memory(connection: Any) -> bool:
    """Return whether one of Django's connections is to SQLite in memory."""
    return connection.vendor == "sqlite" and bool(connection.is_in_memory_db())


def guard(connection: Any, **_: object) -> None:
    """Make the statements of a new connection wait for `statement_lock`, if its database is in memory."""
    if is_in_memory(connection) and _execute_locked not in connection.execute_wrappers:
        # Not appended: the application's `execute_wrapper` block removes the last one when it ends.
        connection.execute_wrappers.insert(0, _execute_locked)


def _execute_locked(execute: Callable[..., Any], *arguments: Any) -> Any:
    with statement_lock:
        return execute(*arguments)
