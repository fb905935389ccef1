"""Transactional activities for SQLAlchemy, sync and async; needs the extra ``sqlalchemy``.

An activity's SQL and its result are committed in one transaction, so a repeated attempt returns the stored result
instead of running the SQL again. `raftoral.transactions` has the algorithm; this module adapts it.
"""

from __future__ import annotations

import asyncio
import inspect
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar

from raftoral import transactions
from raftoral.convert import signature_of
from raftoral.errors import UsageError
from raftoral.transactions import CODEC_WAIT_S, TABLE, Duplicate, Row

try:
    import sqlalchemy as sa
    from sqlalchemy.dialects import mysql
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, async_sessionmaker
    from sqlalchemy.orm import sessionmaker
    from sqlalchemy.util import await_only, greenlet_spawn
except ImportError as error:
    raise ImportError(f"{error}: pip install 'raftoral[sqlalchemy]'") from error

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator, Sequence
    from concurrent.futures import Future

    from raftoral.replay.effects import Span

__all__ = ["Transactions"]

P = ParamSpec("P")
R = TypeVar("R")


class Transactions:
    """The transactional activities of one database: ``sql = Transactions(engine)``.

    ``source`` determines an activity's first argument: a ``Connection`` for an ``Engine``, a ``Session`` for a
    ``sessionmaker``, and the async equivalents for async sources. Results are stored in the table ``table``. If
    you pass ``metadata``, the table is added to it, so that Alembic creates it along with your own tables.
    """

    def __init__(
        self,
        source: sa.Engine | AsyncEngine | sessionmaker[Any] | async_sessionmaker[Any],
        *,
        table: str = TABLE,
        metadata: sa.MetaData | None = None,
    ) -> None:
        if not isinstance(source, sa.Engine | AsyncEngine | sessionmaker | async_sessionmaker):
            raise UsageError(
                f"Transactions takes an engine or a sessionmaker, not {type(source).__name__}"
            )
        self._source = source
        self._is_async = isinstance(source, AsyncEngine | async_sessionmaker)
        self.table = sa.Table(
            table,
            sa.MetaData() if metadata is None else metadata,
            sa.Column("key", sa.Uuid(as_uuid=False), primary_key=True),
            sa.Column("run_id", sa.Text, nullable=False),
            sa.Column("generation", sa.BigInteger, nullable=False),
            sa.Column("step", sa.Text, nullable=False),
            sa.Column("created_at", sa.BigInteger, nullable=False),
            sa.Column("result", sa.LargeBinary().with_variant(mysql.LONGBLOB, "mysql", "mariadb")),
            keep_existing=True,
        )

    def transactional(self, function: Callable[Concatenate[Any, P], R]) -> Callable[P, R]:
        """Run a function in a transaction that commits exactly once per step. Put it below `@activity`.

        The function receives the session or connection as its first argument (after ``self``); workflows omit
        that argument. If it raises, or its result cannot be stored, the transaction is rolled back.
        """
        transactions.check_function(function)
        if inspect.iscoroutinefunction(function) != self._is_async:
            expected = "`async def`" if self._is_async else "a plain function"
            raise UsageError(f"{function.__qualname__} must be {expected}, to match its engine")
        position = int([*signature_of(function).parameters][:1] in (["self"], ["cls"]))

        def plain(*args: Any, **kwargs: Any) -> Any:
            def call(handle: Any) -> Any:
                result: Any = function(*args[:position], handle, *args[position:], **kwargs)
                return await_only(result) if self._is_async else result

            return transactions.run_once(self._database(), function, call)

        async def on_loop(*args: Any, **kwargs: Any) -> Any:
            return await greenlet_spawn(plain, *args, **kwargs)

        wrapper: Callable[..., Any] = on_loop if self._is_async else plain
        return transactions.copy_signature(function, wrapper, injected=position)

    def create_table(self) -> Any:
        """Create the table for results unless it exists. With an async engine, await this."""
        return self._run(self._database().create_table)

    def purge(self, node: Any, *, older_than: Span = "7d") -> Any:
        """Delete old results that no run can need again, and return their number. Await this if async.

        ``node`` is a node or client of the cluster that wrote them. Rows of runs that are live or can be retried
        are kept regardless of their age.
        """

        def call_node(method: str, run_id: str) -> Any:
            response = getattr(node, method)(run_id)
            if not inspect.iscoroutine(response):
                return response
            if not self._is_async:
                response.close()
                raise UsageError("with a sync engine, purge needs a `BlockingNode` or a `Client`")
            return await_only(response)

        return self._run(lambda: transactions.purge(self._database(), call_node, older_than))

    def _run(self, work: Callable[[], Any]) -> Any:
        """Call ``work``; with an async engine, return an awaitable that calls it in SQLAlchemy's greenlet."""
        return greenlet_spawn(work) if self._is_async else work()

    def _database(self) -> _Database:
        source = self._source
        if isinstance(source, sa.Engine | AsyncEngine):
            return _Database(source, None, self.table)
        # Read the binding now: `sessionmaker.configure` may set it long after import.
        engine = source.kw.get("bind")
        if not isinstance(engine, sa.Engine | AsyncEngine) or source.kw.get("binds"):
            raise UsageError(
                "a transaction needs a sessionmaker that is bound to exactly one engine"
            )
        return _Database(engine, source, self.table)


class _Database:
    """Implements `transactions.Database`. With an async engine, its methods run inside `greenlet_spawn`."""

    _connection: sa.Connection

    def __init__(
        self, engine: sa.Engine | AsyncEngine, sessions: Callable[..., Any] | None, table: sa.Table
    ) -> None:
        self._async = engine if isinstance(engine, AsyncEngine) else None
        self._engine = engine.sync_engine if isinstance(engine, AsyncEngine) else engine
        self._sessions = sessions
        self._table = table
        self._session: Any = None

    @property
    def identity(self) -> Hashable:
        return self._engine.url, self._table.fullname

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        """Open a transaction that the activity cannot commit itself, and yield the activity's handle to it."""
        with self._engine.connect() as connection, connection.begin():
            _refuse_autocommit(connection)
            self._connection, handle = connection, self._handle(connection)
            sa.event.listen(connection, "commit", _refuse_commit)
            try:
                yield handle
                sa.event.remove(connection, "commit", _refuse_commit)
                if self._session is not None:
                    self._session.commit()
            finally:
                if self._session is not None:
                    self._session.close()

    def _handle(self, connection: sa.Connection) -> Any:
        """Return the activity's first argument: the connection or a session bound to it, sync or async."""
        handle = connection if self._async is None else AsyncConnection(self._async, connection)
        if self._sessions is None:
            return handle
        session = self._sessions(bind=handle, join_transaction_mode="control_fully")
        self._session = session if self._async is None else session.sync_session
        return session

    def insert(self, row: Row) -> None:
        try:
            self._connection.execute(self._table.insert(), row._asdict())
        except sa.exc.IntegrityError:
            raise Duplicate from None

    def update(self, key: str, result: bytes) -> int:
        """Flush the session and store the result; return the rows changed, or 0 if the transaction has ended."""
        if not self._connection.in_transaction():
            return 0
        if self._session is not None:
            self._session.flush()
        change = self._table.update().where(self._table.c.key == key).values(result=result)
        return self._connection.execute(change).rowcount

    def select(self, key: str) -> bytes | None:
        with self._engine.connect() as connection:
            result: bytes | None = connection.scalar(
                sa.select(self._table.c.result).where(self._table.c.key == key)
            )
        return result

    def _has_table(self) -> bool:
        return sa.inspect(self._engine).has_table(self._table.name, self._table.schema)

    def check_table(self) -> None:
        if not self._has_table():
            raise UsageError(
                f"the table {self._table.fullname} for the results of transactional activities does not exist; "
                "create it with `Transactions.create_table()`"
            )

    def create_table(self) -> None:
        try:
            self._table.create(self._engine, checkfirst=True)
        except sa.exc.DBAPIError:
            if not self._has_table():  # Otherwise another process created it first.
                raise

    def rows(self, before: int, after_key: str, limit: int) -> Sequence[Row]:
        columns = self._table.c
        query = sa.select(*(columns[name] for name in Row._fields))
        query = query.where(columns.created_at < before, columns.key > after_key)
        with self._engine.connect() as connection:
            return [
                Row(*row) for row in connection.execute(query.order_by(columns.key).limit(limit))
            ]

    def delete(self, keys: Sequence[str]) -> int:
        with self._engine.begin() as connection:
            return connection.execute(
                self._table.delete().where(self._table.c.key.in_(keys))
            ).rowcount

    def wait(self, future: Future[bytes]) -> bytes:
        """Wait for the node to encrypt or decrypt a result, without blocking an async engine's event loop."""
        if self._async is None or future.done():
            return future.result(CODEC_WAIT_S)
        return await_only(_result_of(future))


async def _result_of(future: Future[bytes]) -> bytes:
    async with asyncio.timeout(CODEC_WAIT_S):
        return await asyncio.wrap_future(future)


def _refuse_commit(connection: sa.Connection) -> None:
    """Reject a commit by the activity itself, which would store the row without its result."""
    connection.connection.rollback()  # SQLAlchemy sends no rollback after a commit that raised.
    raise transactions.ended_early_error("the activity")


def _refuse_autocommit(connection: sa.Connection) -> None:
    pooled: Any = connection.connection
    with suppress(NotImplementedError):
        autocommits = connection.dialect.detect_autocommit_setting(pooled.dbapi_connection)
        # With SQLite, applications often turn the driver's transactions off and send BEGIN themselves.
        if autocommits and getattr(pooled.driver_connection, "in_transaction", None) is not True:
            raise UsageError("a transactional activity needs an engine without AUTOCOMMIT")
