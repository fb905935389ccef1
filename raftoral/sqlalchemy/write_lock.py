"""Keeps Raftoral's polls of SQLite from waiting for the application's writers.

Raftoral polls the *outbox*, a table in the application's database with the signals that the application has committed.
SQLite has one *write lock* for a database. Many applications take it at the start of each transaction, with a listener
that sends ``BEGIN IMMEDIATE``. A poll would then wait for every writer, although it usually only reads.

So the poll's connection goes through up to three states:

1. It has seen no locking BEGIN. Statements pass unchanged.
2. The listener's BEGIN is *deferred*: a comment is sent in its place, and reads run without the lock.
3. It has written. The deferred BEGIN was sent before the first write, so it has the lock.
"""

from __future__ import annotations

import re
from typing import Any, Final

import sqlalchemy as sa

_LOCKING_BEGIN: Final = re.compile(r"\s*BEGIN\s+(IMMEDIATE|EXCLUSIVE)\b", re.IGNORECASE)


def defer_write_lock(connection: sa.Connection) -> None:
    """Postpone a listener's ``BEGIN IMMEDIATE`` until the first write. Use the connection for one transaction.

    The outbox is also read before a timer fires, so otherwise a long transaction of the application would delay timers.
    The listener still runs, since it may also prepare the connection.
    """
    deferred_begin = ""
    has_written = False

    def before_statement(
        own: sa.Connection, _cursor: object, statement: str, parameters: Any, *_: object
    ) -> tuple[str, Any]:
        nonlocal deferred_begin, has_written
        if not has_written:
            if _LOCKING_BEGIN.match(statement):
                deferred_begin = statement
                statement = "-- no lock until the first write"
            elif deferred_begin and statement.startswith(("INSERT", "UPDATE", "DELETE")):
                has_written = True
                own.exec_driver_sql(deferred_begin)
        return statement, parameters

    def before_end(own: sa.Connection) -> None:
        """If the BEGIN was never sent, send a plain one, which takes no lock.

        The application may have a listener that sends COMMIT or ROLLBACK itself, which fails without a transaction.
        """
        if deferred_begin and not own.invalidated:
            driver = own.connection.driver_connection
            if not getattr(driver, "in_transaction", False):
                own.exec_driver_sql("BEGIN")

    sa.event.listen(connection, "before_cursor_execute", before_statement, retval=True)
    # A connection's listeners run before those of its engine, so `before_end` precedes the application's listener.
    sa.event.listen(connection, "commit", before_end)
    sa.event.listen(connection, "rollback", before_end)
