"""Sees the statements of all of Django's connections, for two checks.

- A transactional step that writes through another connection is refused, since no rollback would undo that write
  (`raftoral.transactions.outside_writes`).
- ``node.cancel(...)`` is refused in a transaction that has written, since that may still roll back
  (`raftoral.django.open_transactions`). Django does not record whether one has, so this module does.

The record is an empty `on_commit` hook, which Django drops when the transaction ends or its savepoint is rolled back. A
`TestCase` wraps each test in atomic blocks of its own, which do not count; any other is an *application's block*.

Tests may count their `on_commit` hooks, so inside a `TestCase` the record is not a hook. There the application's block
is only a savepoint in the test's transaction, and this module notes the id of that savepoint (`_written_in_test`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from django.db import connections
from django.db.backends.signals import connection_created

from raftoral.transactions import outside_writes

if TYPE_CHECKING:
    from collections.abc import Callable

_written_in_test: WeakKeyDictionary[Any, str] = WeakKeyDictionary()
"""The savepoint of the last application's block that has written inside a `TestCase`, by connection."""


def watch() -> None:
    """Watch the connections of this thread, and all that open later. Calling this again changes nothing."""
    connection_created.connect(_watch_connection)
    # Until `connections` has read the settings, no connection exists, and the settings may be incomplete.
    if "settings" in vars(connections):
        for each in connections.all(initialized_only=True):
            _watch_connection(each)


def _watch_connection(connection: Any, **_: object) -> None:
    if _on_statement not in connection.execute_wrappers:
        # In front, since `execute_wrapper` removes the last one at the end of its block.
        connection.execute_wrappers.insert(0, _on_statement)


def _on_statement(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]
) -> Any:
    """Refuse a step's write through another connection, note a transaction's first write, and execute the statement."""
    connection = context["connection"]
    if outside_writes.is_outside(connection):
        outside_writes.check(_text_of(sql, connection), f'the database "{connection.alias}"')
    is_write = is_in_transaction(connection) and outside_writes.is_write(_text_of(sql, connection))
    # The writes of a cache or of a log handler do not count.
    if is_write and not has_written(connection) and not outside_writes.is_harmless():
        _note_write(connection)
    return execute(sql, params, many, context)


def _text_of(sql: Any, connection: Any) -> str:
    """Return a statement as text. psycopg also takes bytes, and objects that compose one."""
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    return str(sql.as_string(connection.connection) if hasattr(sql, "as_string") else sql)


def is_in_transaction(connection: Any) -> bool:
    """Return whether a connection is inside an application's block."""
    blocks = connection.atomic_blocks
    return bool(connection.in_atomic_block and blocks and not blocks[-1]._from_testcase)  # noqa: SLF001


def has_written(connection: Any) -> bool:
    """Return whether the open application's block of a connection has changed rows."""
    if _is_in_test_case(connection):
        # Django lists the savepoints of the open blocks, so the noted one is among them until its block ends.
        return _written_in_test.get(connection, "") in connection.savepoint_ids
    # The second item of a pending hook is its function.
    return any(hook[1] is _written for hook in connection.run_on_commit)


def _note_write(connection: Any) -> None:
    if _is_in_test_case(connection):
        # With the blocks [test class, test, application], `savepoint_ids` is [test's, application's], since the
        # outermost block has no savepoint. So the application's is at index 1, the number of the test's blocks minus 1.
        # It is None for a block with ``savepoint=False``.
        of_tests = sum(each._from_testcase for each in connection.atomic_blocks)  # noqa: SLF001
        _written_in_test[connection] = connection.savepoint_ids[of_tests - 1] or ""
    elif connection.commit_on_exit:  # Otherwise AUTOCOMMIT is off, and the block commits nothing.
        connection.on_commit(_written)


def _is_in_test_case(connection: Any) -> bool:
    return bool(connection.atomic_blocks[0]._from_testcase)  # noqa: SLF001


def _written() -> None:
    """The hook that marks a transaction which has written."""
