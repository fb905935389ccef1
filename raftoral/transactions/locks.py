"""The lock that a transaction takes on the key of its step before it touches the step's row.

Each attempt of a transactional step inserts the same row, whose primary key alone makes the step commit once
(`raftoral.transactions.steps`). But suppose that node 1 freezes after its insert, and node 2 takes the run over. The
insert of node 2 would wait for that transaction, without knowing whose it is.

So an attempt first takes a named lock: an advisory lock in PostgreSQL, and ``GET_LOCK`` in MySQL. A wait for it raises
`Busy` after a second. The database can then name the session that has it (`holder`), and end that (`end_holder`).
SQLite has a single writer and no sessions, and other databases get no lock.

PostgreSQL limits such a wait only by the setting ``lock_timeout``, which applies to every lock of the transaction. So
`POSTGRESQL_TAKE` shortens it, and the insert of the row restores it with `POSTGRESQL_UNBOUND`.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.transactions.database import MYSQL, POSTGRESQL, SQLITE, error_code

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.transactions.database import Database

WAIT_S: Final = 1
"""How long one statement waits for the lock."""

# The error codes of PostgreSQL and MySQL for a wait for a lock that has timed out.
_TIMEOUTS: Final = ("55P03", 1205)

# Expressions for the name of a key's lock. Locks belong to a database in PostgreSQL and to the server in MySQL, and
# either may have several tables of results. So the names include the table: in PostgreSQL, by an XOR with its id.
POSTGRESQL_NAME: Final = (
    "(CAST(:lock AS bigint) # CAST(CAST(to_regclass(CAST(:relation AS text)) AS oid) AS bigint))"
)
_MYSQL_NAME: Final = "SHA2(CONCAT_WS('/', DATABASE(), :relation, :lock), 256)"

# Three calls in a row: save the transaction's `lock_timeout`, shorten it, and take the lock. Only CASE guarantees an
# order of evaluation. The functions never return NULL, so all three are made.
POSTGRESQL_TAKE: Final = (
    "CASE WHEN set_config('raftoral.lock_timeout', current_setting('lock_timeout'), true) IS NULL THEN NULL "
    f"WHEN set_config('lock_timeout', '{WAIT_S}s', true) IS NULL THEN NULL "
    f"WHEN pg_advisory_xact_lock({POSTGRESQL_NAME}) IS NULL THEN NULL ELSE 0 END"
)
"""An expression that takes the lock, bounds all further waits of the transaction, and has the value 0."""

POSTGRESQL_UNBOUND: Final = (
    "set_config('lock_timeout', current_setting('raftoral.lock_timeout'), true)"
)
"""An expression that gives the transaction its own ``lock_timeout`` back."""

# The end of a query for the session that has a lock. `pg_locks` shows a 64-bit name in two halves, with `objsubid` 1.
_POSTGRESQL_HOLDERS: Final = (
    "FROM pg_locks WHERE locktype = 'advisory' AND granted AND objsubid = 1 "
    "AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) "
    "AND ((CAST(classid AS bigint) << 32) | CAST(objid AS bigint)) = :lock"
)

# A role that the application has switched to with SET ROLE has no rights over the sessions of the user who logged in.
# This switches back to that user for the transaction, if that helps to end `:session`, and then returns a row.
_POSTGRESQL_AS_LOGIN: Final = (
    "SELECT set_config('role', 'none', true) FROM pg_stat_activity WHERE pid = :session "
    "AND current_setting('is_superuser') = 'off' "
    "AND (pg_has_role(session_user, usesysid, 'USAGE') OR pg_has_role(session_user, 'pg_signal_backend', 'USAGE'))"
)


class Busy(Exception):
    """Another transaction has the key of this step."""


class Lock(NamedTuple):
    """The name of a lock, and the server's id of the session that holds it.

    In PostgreSQL, `holder` adds the id of the ``transaction``, since the same session may take the lock again later.
    """

    name: Any
    session: int
    transaction: str = ""


def parameters(database: Database, key: str) -> dict[str, Any]:
    """Return the parameters of the expressions that name the lock of a key."""
    # The lock's number is 63 bits of the hexadecimal key, which fit into a positive `bigint`. The middle of the key is
    # left out, because MariaDB stores some keys with one bit cleared there, and both forms must name the same lock.
    return {"lock": int(key[:12] + key[-4:], 16) >> 1, "relation": database.table("results")}


@contextmanager
def bounded() -> Iterator[None]:
    """Raise `Busy` if a statement in the block has timed out on a lock."""
    try:
        yield
    except Exception as error:
        if error_code(error) in _TIMEOUTS:
            raise Busy from None
        raise


def take(database: Database, key: str) -> Lock | None:
    """Lock a key until the open transaction ends, and return the lock, if it has a name. Raises `Busy`."""
    if database.vendor == POSTGRESQL:
        sql = f"SELECT {POSTGRESQL_NAME}, pg_backend_pid(), {POSTGRESQL_TAKE}"
        with bounded():
            name, session, _ = database.execute(sql, **parameters(database, key)).rows[0]
        return Lock(name, session)
    if database.vendor == MYSQL:
        named = parameters(database, key)
        # This lock belongs to the session, so the end of the transaction does not release it.
        database.afterwards(f"DO RELEASE_LOCK({_MYSQL_NAME})", **named)
        sql = f"SELECT {_MYSQL_NAME}, CONNECTION_ID(), GET_LOCK({_MYSQL_NAME}, {WAIT_S})"
        name, session, is_taken = database.execute(sql, **named).rows[0]
        if not is_taken:
            raise Busy
        return Lock(name, session)
    if database.vendor == SQLITE:
        # Take SQLite's write lock now, by an update of no row. Once a transaction has read, SQLite would fail it
        # instead of waiting for that lock. `execute` replaces `{results}` with the name of the table.
        database.execute("UPDATE {results} SET step = step WHERE 0 = 1")
    return None


def has_names(database: Database) -> bool:
    """Return whether the database has named locks, so that the session which holds one can be found and ended."""
    return database.vendor in (POSTGRESQL, MYSQL)


def name_of(database: Database, key: str) -> Any:
    """Return the name of a key's lock."""
    name = POSTGRESQL_NAME if database.vendor == POSTGRESQL else _MYSQL_NAME
    return database.execute(f"SELECT {name}", **parameters(database, key)).rows[0][0]


def holder(database: Database, name: Any) -> Lock | None:
    """Return a lock with its holder; None if it is free."""
    if database.vendor == POSTGRESQL:
        sql = f"SELECT pid, virtualtransaction {_POSTGRESQL_HOLDERS}"
    else:
        sql = "SELECT IS_USED_LOCK(:lock)"
    rows = database.execute(sql, lock=name).rows
    return Lock(name, *rows[0]) if rows and rows[0][0] is not None else None


def end_holder(database: Database, seen: Lock) -> bool:
    """End the session that `holder` has returned, if it still has the lock; return whether it had."""
    if database.vendor == POSTGRESQL:
        sql = (
            f"SELECT pg_terminate_backend(pid) {_POSTGRESQL_HOLDERS} AND virtualtransaction = :seen"
        )
        # If the application has used SET ROLE, that role may lack the right to end the session. Then switch to the user
        # who logged in for that statement, and back afterwards.
        ((role,),) = database.execute("SELECT current_setting('role')").rows
        has_switched = (
            role != "none" and database.execute(_POSTGRESQL_AS_LOGIN, session=seen.session).rows
        )
        ended = database.execute(sql, lock=seen.name, seen=seen.transaction).rows
        if has_switched:
            database.execute("SELECT set_config('role', :role, true)", role=role)
        return bool(ended)
    # MySQL cannot check and kill in one statement.
    if holder(database, seen.name) != seen:
        return False
    database.execute(f"KILL CONNECTION {int(seen.session)}")
    return True
