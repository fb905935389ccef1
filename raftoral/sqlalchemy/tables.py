"""Defines Raftoral's two tables for SQLAlchemy, and migrates them. They equal those of `raftoral.django.models`.

The table of *results* has a row for each transactional step: its result, committed together with its SQL, or its
failure, which keeps a late attempt from committing. The *outbox* has a row for each start or signal that the
application has sent in a transaction.

`migrate` finds a table missing, old or current. An old one is from an earlier release: it lacks some columns of
results, or on MySQL the character set for all of Unicode. If it cannot be altered, `migrate` only logs a warning.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects import mysql

from raftoral.transactions import text
from raftoral.transactions.database import ALTER_WAIT_S, MYSQL, POSTGRESQL, log
from raftoral.transactions.rows import NEW_COLUMNS

if TYPE_CHECKING:
    from raftoral.sqlalchemy.database import Database

_ANY_TEXT: Final[dict[str, Any]] = {
    f"{dialect}_{option}": value
    for dialect in ("mysql", "mariadb")
    for option, value in (("charset", text.CHARACTER_SET), ("collate", text.COLLATION))
}
"""The options with which a table of MySQL can store any text."""

_BYTES: Final = sa.LargeBinary().with_variant(mysql.LONGBLOB, "mysql", "mariadb")


def results(name: str, metadata: sa.MetaData) -> sa.Table:
    """Return the table of steps; see `raftoral.transactions.rows`."""
    return sa.Table(
        name,
        metadata,
        # A digest of the run and the step, which all attempts of the step share.
        sa.Column("key", sa.Uuid(as_uuid=False), primary_key=True),
        sa.Column("run_id", sa.Text, nullable=False),
        # The generation (the number of one of the run's histories) that `key` includes. It is that of the step's
        # default idempotency key: `ContinueAsNew` raises it, but `raftoral retry` keeps it for unchanged work.
        sa.Column("generation", sa.BigInteger, nullable=False),
        sa.Column("step", sa.Text, nullable=False),
        sa.Column("created_at", sa.BigInteger, nullable=False),
        sa.Column("result", _BYTES),
        sa.Column("function_name", sa.Text),
        # Digests of the call, so that another call does not get this result.
        sa.Column("arguments", sa.String(32)),
        sa.Column("failure", _BYTES),
        # The run's own generation at the failure. Every retry raises that, and may then attempt the step again.
        sa.Column("failed_in", sa.BigInteger),
        keep_existing=True,
        **_ANY_TEXT,
    )


def outbox(name: str, metadata: sa.MetaData) -> sa.Table:
    """Return the table of starts and signals; see `raftoral.transactions.outbox`."""
    return sa.Table(
        name,
        metadata,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), primary_key=True),
        sa.Column("kind", sa.String(16), nullable=False),
        sa.Column("run_id", sa.Text, nullable=False),
        # A digest of `run_id`, which is too long for an index.
        sa.Column("target", sa.String(32), nullable=False),
        sa.Column("name", sa.Text, nullable=False),
        sa.Column("version", sa.BigInteger),
        sa.Column("payload", _BYTES, nullable=False),
        # The id by which the cluster deduplicates the row.
        sa.Column("request", sa.String(32), nullable=False),
        sa.Column("state", sa.String(16), nullable=False),
        sa.Column("error", sa.Text),
        sa.Column("created_at", sa.BigInteger, nullable=False),
        sa.Column("updated_at", sa.BigInteger),
        # Which cluster has received the row, when, and for which run with that id. A restored cluster needs these.
        sa.Column("cluster_id", sa.String(64)),
        sa.Column("delivered_at", sa.BigInteger),
        sa.Column("lineage", sa.Text),
        sa.Index(f"{name}_state", "state", "id"),
        sa.Index(f"{name}_target", "target"),
        keep_existing=True,
        sqlite_autoincrement=True,
        **_ANY_TEXT,
    )


TYPES: Final[dict[str, Any]] = {
    column.name: column.type
    for table in (results("results", sa.MetaData()), outbox("outbox", sa.MetaData()))
    for column in table.columns
}
"""The type of each column of both tables."""


def migrate(database: Database, table: sa.Table, *outboxes: sa.Table) -> None:
    """Create the tables that do not exist, and give the others the current columns and character set."""
    for which, each in zip(("results", "outbox"), (table, *outboxes), strict=False):
        try:
            each.create(database.engine, checkfirst=True)
        except sa.exc.DBAPIError:
            if not database.columns(which):  # Otherwise another process created it first.
                raise
        existing = database.columns(which)
        try:
            for name in NEW_COLUMNS if each is table else ():
                if name not in existing:
                    _add_column(database, name)
            if database.vendor == MYSQL:
                with database.autocommit():
                    text.widen(database, which)
        except sa.exc.DBAPIError as error:
            # A program without the right to alter the table keeps running. A transactional step that then fails for
            # lack of a column gets an error that names the migration.
            log.warning("cannot migrate the table %s: %s", each.fullname, error.orig)


def _add_column(database: Database, name: str) -> None:
    kind = TYPES[name].compile(database.engine.dialect)
    try:
        with database.own_transaction():
            if database.vendor == POSTGRESQL:
                database.execute(f"SET LOCAL lock_timeout = '{ALTER_WAIT_S}s'")
            database.execute(f"ALTER TABLE {{results}} ADD {name} {kind}")
    except sa.exc.DBAPIError:
        if name not in database.columns("results"):  # Otherwise another process added it first.
            raise
