"""Lets background reads of SQLite pass a writer, although the application starts each transaction with a lock."""

from __future__ import annotations

import re
from typing import Any, Final

import sqlalchemy as sa

_LOCKING_BEGIN: Final = re.compile(r"\s*BEGIN\s+(IMMEDIATE|EXCLUSIVE)\b", re.IGNORECASE)


def defer_write_lock(connection: sa.Connection) -> None:
    """Postpone a listener's ``BEGIN IMMEDIATE`` until the first write of a connection with one transaction.

    Timers wait for reads of the outbox, so a long transaction would delay them. The listener still runs, since it may
    also prepare the connection.
    """
    begin, has_written = "", False

    def before_statement(
        own: sa.Connection, _cursor: object, statement: str, parameters: Any, *_: object
    ) -> tuple[str, Any]:
        nonlocal begin, has_written
        if not has_written:
            if _LOCKING_BEGIN.match(statement):
                begin, statement = statement, "-- no lock until the first write"
            elif begin and statement.startswith(("INSERT", "UPDATE", "DELETE")):
                has_written = True
                own.exec_driver_sql(begin)
        return statement, parameters

    def before_end(own: sa.Connection) -> None:
        """Start an empty transaction, which takes no lock, since the application's listener may end one."""
        if begin and not own.invalidated:
            driver = own.connection.driver_connection
            if not getattr(driver, "in_transaction", False):
                own.exec_driver_sql("BEGIN")

    sa.event.listen(connection, "before_cursor_execute", before_statement, retval=True)
    # A connection's listeners run before those of its engine.
    sa.event.listen(connection, "commit", before_end)
    sa.event.listen(connection, "rollback", before_end)
