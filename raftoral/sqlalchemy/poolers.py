"""Keeps a statement on one server connection behind a pooler in transaction mode, such as PgBouncer.

asyncpg and pg8000 prepare a statement in one request, and execute it in the next. Under autocommit, a pooler may give
each request another server connection. So there each statement gets a transaction of its own.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from sqlalchemy.util import await_only

from raftoral.sqlalchemy.connections import discard

if TYPE_CHECKING:
    from collections.abc import Iterator

    import sqlalchemy as sa

_BEGIN: Final = "BEGIN; SET LOCAL idle_in_transaction_session_timeout = '10s'"
"""With that limit, a process that freezes before its COMMIT does not keep its locks."""

_is_pooled: Final[WeakKeyDictionary[sa.Engine, bool]] = WeakKeyDictionary()


def needs_transactions(connection: sa.Connection) -> bool:
    """Return whether a connection with autocommit must use `one_transaction`. This asks each engine's server once."""
    engine = connection.engine
    if connection.dialect.driver not in ("asyncpg", "pg8000"):
        return False
    if engine not in _is_pooled:
        with one_transaction(connection):
            process = connection.exec_driver_sql("SELECT pg_backend_pid()").scalar()
        _is_pooled[engine] = process != _announced_process(connection)
    return _is_pooled[engine]


def _announced_process(connection: sa.Connection) -> int:
    """Return the id of the server's process, as the driver learned it when it connected. A pooler makes one up."""
    driver: Any = connection.connection.driver_connection
    if connection.dialect.driver == "asyncpg":
        return int(driver.get_server_pid())
    # pg8000 keeps the server's message BackendKeyData, whose first four bytes are that id.
    return int.from_bytes((getattr(driver, "_backend_key_data", None) or b"")[:4])


@contextmanager
def one_transaction(connection: sa.Connection) -> Iterator[None]:
    """Run the block in a transaction, on a connection with autocommit. Discard it if that cannot be ended."""
    _send(connection, _BEGIN)
    try:
        yield
    except Exception:
        if not connection.invalidated:
            _send(connection, "ROLLBACK")
        raise
    except BaseException:  # A cancellation. The server may still be working on the statement.
        discard(connection)
        raise
    _send(connection, "COMMIT")


def _send(connection: sa.Connection, sql: str) -> None:
    """Execute statements in a single request, through the driver, which then prepares nothing."""
    driver: Any = connection.connection.driver_connection
    try:
        if connection.dialect.driver == "asyncpg":
            await_only(driver.execute(sql))
        else:
            driver.cursor().execute(sql)
    except BaseException:
        discard(connection)
        raise
