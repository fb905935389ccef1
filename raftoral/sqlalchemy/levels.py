"""Gives a connection an isolation level or autocommit, and keeps the application from inheriting either.

A poll of the outbox switches a pooled connection to autocommit, and a step may switch one to ``SERIALIZABLE``. The
application's next request gets the same connection, and must find it at its usual level.

When a switched connection returns to its pool, SQLAlchemy resets it to the dialect's default: the level that it saw
on the engine's first connection, before the application's listeners ran. So there are two kinds of engine:

- Its connections have that default. The reset restores their level, and they are reused.
- A listener gives them another level. The reset would lose that, so the pool replaces each switched connection.

The first switch on an engine finds out which kind it is, with one query.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

import sqlalchemy as sa

from raftoral.sqlalchemy.connections import discard
from raftoral.transactions.database import POSTGRESQL, log

AUTOCOMMIT: Final = "AUTOCOMMIT"

_reset_loses_level: Final[WeakKeyDictionary[sa.Engine, bool]] = WeakKeyDictionary()
"""For each engine that was switched before: whether it is of the second kind."""


def switch(connection: sa.Connection, level: str) -> None:
    """Set an isolation level or `AUTOCOMMIT`, until the connection returns to its pool."""
    pooled: Any = connection.connection
    if level != AUTOCOMMIT and connection.dialect.driver == "pg8000":
        _begin_at_level(connection, level)
        return
    # The connection has autocommit already. Switching anyway would do harm: if the application has set autocommit in
    # `connect_args`, SQLAlchemy's reset would turn it off.
    if level == AUTOCOMMIT and has_autocommit(connection):
        return
    # A `QueuePool` lends the connection to us alone, so it is safe to replace it or roll it back. Other pools keep no
    # connection, or share theirs with the application, which may have a transaction on it.
    if isinstance(connection.engine.pool, sa.QueuePool):
        if _would_lose_level(connection) or _would_keep_level(connection, level):
            pooled.invalidate(soft=True)  # The pool reconnects at the next checkout.
        if level == AUTOCOMMIT and connection.dialect.driver == "psycopg":
            pooled.rollback()  # psycopg refuses the switch in a transaction that a listener has started.
    connection.execution_options(isolation_level=level)


def _begin_at_level(connection: sa.Connection, level: str) -> None:
    """Start pg8000's transaction at a level. SQLAlchemy would set it for the session, which a pooler shares."""
    pooled: Any = connection.connection
    driver = pooled.dbapi_connection
    try:
        # A transaction needs autocommit off. SQLAlchemy does not see this change and would not undo it, so the
        # connection must not be reused.
        if driver.autocommit:
            pooled.invalidate(soft=True)  # The pool reconnects at the next checkout.
            driver.autocommit = False
        else:
            # A level can be set only before a transaction's first query, and a listener may have sent one already.
            driver.cursor().execute("COMMIT")
        driver.cursor().execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
    except BaseException:
        discard(connection)
        raise


def has_autocommit(connection: sa.Connection) -> bool:
    """Return whether the driver commits each statement; False if the dialect cannot tell."""
    pooled: Any = connection.connection
    with suppress(NotImplementedError):
        return connection.dialect.detect_autocommit_setting(pooled.dbapi_connection)
    return False


def _would_keep_level(connection: sa.Connection, level: str) -> bool:
    """Return whether ``level`` would stay on the connection after the reset.

    For an engine with autocommit, the reset only turns that on again. Except with PostgreSQL, the level is a setting of
    the server's session, and so would stay.
    """
    sets_it_on_server = connection.dialect.name != POSTGRESQL
    return level != AUTOCOMMIT and sets_it_on_server and has_autocommit(connection)


def _would_lose_level(connection: sa.Connection) -> bool:
    """Return whether the engine's connections have another level than the dialect's default. Warn of that once."""
    engine = connection.engine
    if "isolation_level" in connection.get_execution_options():
        return False  # The engine sets that level again at each checkout.
    if engine in _reset_loses_level:
        return _reset_loses_level[engine]
    level = connection.get_isolation_level()
    differs = level != connection.default_isolation_level
    if engine not in _reset_loses_level:  # Another call may have finished its query first.
        _reset_loses_level[engine] = differs
        if differs:
            log.warning(
                "the connections to %s have the isolation level %s, which SQLAlchemy cannot restore. So each poll "
                "of an outbox, and each step with `isolation`, costs a new connection. To avoid that, set the level "
                'with `create_engine(isolation_level="%s")` instead of a listener',
                engine.url.set(query={}).render_as_string(hide_password=True),
                level,
                level,
            )
    return differs
