"""The helpers of `test_sqlalchemy.py` that other tests use too."""

import asyncio
from contextlib import contextmanager

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from raftoral.replay.activity.context import attempt_context
from raftoral.sqlalchemy import Transactions
from raftoral.transactions.rows import NEW_COLUMNS
from tests.frameworks import contract
from tests.frameworks.contract import *  # noqa: F403
from tests.frameworks.contract import _fresh  # noqa: F401

INSERT = sa.text("insert into items (item) values (:item)")


class Backend:
    """See `contract`."""

    def __init__(self, url, *, session=True, is_async=False, driver="psycopg", **options):
        self.plain = self.engine = source = sa.create_engine(url, poolclass=sa.NullPool)
        self.vendor = self.plain.dialect.name
        if is_async:
            url = url.replace("sqlite:", "sqlite+aiosqlite:").replace("psycopg", driver)
            source = create_async_engine(url, poolclass=sa.NullPool)
            self.engine = source.sync_engine
        self.sessions = (async_sessionmaker if is_async else orm.sessionmaker)(source)
        self.sql = Transactions(self.sessions if session else source, **options)
        self._finish = asyncio.run if is_async else lambda result: result
        self._finish(self.sql.create_table())
        self._finish(self.sql.create_table())
        self.query("create table items (item text)")

        def write(handle, item):
            handle.execute(INSERT, {"item": item})
            return contract.behave(item)

        async def write_async(handle, item):
            await handle.execute(INSERT, {"item": item})
            return await asyncio.to_thread(contract.behave, item)

        self.write = self.sql.transactional(write_async if is_async else write)

    def query(self, sql):
        """Execute a statement."""
        with self.plain.begin() as connection:
            result = connection.execute(sa.text(sql))
            return result.all() if result.returns_rows else None

    def downgrade(self):
        """Drop the new columns."""
        for column in NEW_COLUMNS:
            self.query(f"alter table raftoral_results drop column {column}")

    def upgrade(self):
        """Migrate."""
        self._finish(self.sql.create_table())

    def purge(self, node, older_than):
        """Purge."""
        return self._finish(self.sql.purge(node, older_than=older_than))

    @contextmanager
    def statements(self, *, only_attempts=False):
        """List the statements of all threads, or without the node's periodic ones."""
        seen = []

        def note(_connection, _cursor, statement, *_):
            if attempt_context.get(None) or not only_attempts:
                seen.append(statement)

        sa.event.listen(self.engine, "before_cursor_execute", note)
        yield seen
        sa.event.remove(self.engine, "before_cursor_execute", note)
