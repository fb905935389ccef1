"""Keeps text exact in MySQL and MariaDB, whose columns and connections each have a character set.

Raftoral keeps two tables in the application's database: *results* has a row for each step of a workflow that commits
there, and the *outbox* has the starts and signals that the application has committed. Both hold run ids and names.

Tables that release 0.5 created have the database's default character set, often latin1. Suppose that a run's id is
``order-東``. Such a column refuses it or, without strict mode, stores ``order-?``. So a caller first asks `unfit`. The
table of results then gets the id `escaped`, as ``/utf8/order-%E6%9D%B1``. `widen` migrates a table to utf8mb4, but
leaves such rows as they are, so a lookup tries both `spellings`.

In a statement, `Database.execute` replaces ``{results}`` and ``{outbox}`` by the tables' names. An f-string writes that
placeholder as ``{{{which}}}``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from urllib.parse import quote, unquote

from raftoral.transactions.database import ALTER_WAIT_S, MYSQL

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.transactions.database import Database

CHARACTER_SET, COLLATION = "utf8mb4", "utf8mb4_bin"

COLUMNS: Final = {
    "results": ("run_id", "step", "function_name"),
    "outbox": ("run_id", "name", "error", "lineage"),
}
"""The columns of each table whose text the application chooses, and so may have any character."""

_ESCAPED: Final = "/utf8/"
"""The prefix of an escaped name. It is unambiguous, since no run id or step starts with a slash."""


def unfit(database: Database, which: str, values: Mapping[str, object]) -> list[str]:
    """Return the columns of the table ``which`` ("results" or "outbox") that would not keep their ``values``.

    Values in ASCII cost no statement.
    """
    if database.vendor != MYSQL:
        return []
    texts = {
        column: value
        for column, value in values.items()
        if isinstance(value, str) and not value.isascii()
    }
    if not texts:
        return []
    # A value passes through three character sets: two of the connection, and its column's. `CHARSET` gives that of a
    # column even if no row matches, and `MAX` makes the query return one row all the same. `WHERE 0 = 1` reads no row,
    # so the query does not fix the snapshot that the transaction's later reads see.
    sql = (
        "SELECT @@character_set_client, @@character_set_connection, "
        f"{', '.join(f'CHARSET(MAX({column}))' for column in texts)} FROM {{{which}}} WHERE 0 = 1"
    )
    client, connection, *of_columns = database.execute(sql).rows[0]
    unfit_columns = []
    for (column, value), of_column in zip(texts.items(), of_columns, strict=True):
        # The value must survive each of the three. `CHARACTER_SET` holds any text, and needs no test.
        narrow_sets = {client, connection, of_column} - {CHARACTER_SET}
        if not all(_holds(database, each, value) for each in narrow_sets):
            unfit_columns.append(column)
    return unfit_columns


def _holds(database: Database, character_set: str, value: str) -> bool:
    """Return whether a value survives a round trip through a character set. It travels as hexadecimal digits."""
    # Hexadecimal digits are ASCII, so the connection's own character sets cannot change the value on its way.
    digits = value.encode().hex().upper()
    narrowed = f"CONVERT(CONVERT(UNHEX(:digits) USING {CHARACTER_SET}) USING {character_set})"
    sql = f"SELECT HEX(CONVERT({narrowed} USING {CHARACTER_SET}))"
    ((returned_digits,),) = database.execute(sql, digits=digits).rows
    return bool(returned_digits == digits)


def escaped(name: str) -> str:
    """Return a name in ASCII. An escaped child's id still starts with its parent's. Stored rows depend on this."""
    return _ESCAPED + quote(name)


def unescaped(stored: str) -> str:
    """Return the name in a column of the table of results."""
    return unquote(stored.removeprefix(_ESCAPED)) if stored.startswith(_ESCAPED) else stored


def spellings(database: Database, run_id: str) -> tuple[str, str]:
    """Return the two ways, perhaps equal, in which the table of results may have a run's id or its prefix.

    The first is how a new row would have it. The second is escaped, as in a row from before `widen`.
    """
    if database.vendor != MYSQL:
        return run_id, run_id
    is_unfit = unfit(database, "results", {"run_id": run_id})
    return escaped(run_id) if is_unfit else run_id, escaped(run_id)


def may_be_mangled(database: Database, stored: str) -> bool:
    """Return whether the server may have replaced characters of a name that release 0.5 stored."""
    return database.vendor == MYSQL and "?" in stored


def in_ascii(message: str) -> str:
    """Return a message for people that any column holds."""
    return message.encode("ascii", "backslashreplace").decode()


def widen(database: Database, which: str) -> None:
    """Let a table of MySQL hold any text. If it does not yet, the server copies it, and writes wait for that."""
    columns = database.execute(f"SHOW FULL COLUMNS FROM {{{which}}}").rows
    # Each column is modified by itself, and keeps its type. `CONVERT TO CHARACTER SET` would enlarge the types too, and
    # Alembic, SQLAlchemy's migration tool, would then want to undo that. A column without a collation is not text.
    changes = [
        f"MODIFY {name} {kind} CHARACTER SET {CHARACTER_SET} COLLATE {COLLATION} "
        f"{'NULL' if nullable == 'YES' else 'NOT NULL'}"
        for name, kind, collation, nullable, *_ in columns
        if name in COLUMNS[which] and collation and not collation.startswith(CHARACTER_SET)
    ]
    if not changes:
        return
    # While the ALTER waits for open transactions, it blocks all new ones. So bound that wait.
    ((previous,),) = database.execute("SELECT @@lock_wait_timeout").rows
    database.execute(f"SET SESSION lock_wait_timeout = {ALTER_WAIT_S}")
    try:
        database.execute(f"ALTER TABLE {{{which}}} {', '.join(changes)}")
    finally:
        database.execute(f"SET SESSION lock_wait_timeout = {int(previous)}")
