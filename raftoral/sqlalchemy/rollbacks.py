"""Decides whether a connection may return to its pool after an error. It may only if its rollback is certain.

Otherwise the application's next request could run inside our transaction, and commit our writes or lose its own.
To *discard* a connection is to close it, so that the pool opens another in its place. An *interruption* is a
cancellation, or a timeout of the caller: the server may still be working on the request. Our transactions are those of
*steps*, in which an activity (the application's function) writes, and those of *polls*, Raftoral's periodic queries.

After an error, a connection is in one of four states:

| state     | how it is recognized                                                 | what follows                   |
| --------- | -------------------------------------------------------------------- | ------------------------------ |
| clean     | the rollback succeeded, and the driver reports no transaction        | it returns to the pool         |
| uncertain | the BEGIN, the commit or a poll was interrupted, or a rollback raised | discarded                      |
| given up  | SQLAlchemy invalidated it, since the activity interrupted a statement | the activity's error counts    |
| dead      | SQLAlchemy invalidated it otherwise, or it cannot roll back           | discarded; sets `has_died`     |

The last two differ in their cause. If the connection has died, the step's outcome counts as unknown, and another
attempt may succeed. If the activity has given up on its own statement, its error is an ordinary failure of the step.

SQLAlchemy alone is not enough. It misses the interruption of a statement that a listener sends through the driver's
cursor, and its adapter for asyncpg forgets a transaction whose BEGIN or ROLLBACK has raised.

All this is for PostgreSQL and MySQL. A connection to SQLite is only rolled back: its database may be in memory.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import sqlalchemy as sa

from raftoral.errors import UsageError
from raftoral.replay.errors.tracebacks import causes_of
from raftoral.sqlalchemy.connections import discard
from raftoral.transactions.database import MYSQL, POSTGRESQL

if TYPE_CHECKING:
    from collections.abc import Iterator


class Watch:
    """Watches the connection of one step. `activity` goes inside the transaction, and `transaction` around it."""

    def __init__(self, connection: sa.Connection) -> None:
        self.has_died = False
        """Whether the transaction has ended with its connection dead."""
        self._connection = connection
        self._activity_error: BaseException | None = None
        """What the activity has raised. Another error around it comes from the rollback."""
        self._is_uncertain = False
        """Whether the activity was interrupted while asyncpg may have been sending its BEGIN."""
        self._is_given_up = False
        """Whether SQLAlchemy has invalidated the connection because of an interruption."""

    @contextmanager
    def activity(self) -> Iterator[None]:
        """Note how the activity ends, before any rollback."""
        try:
            yield
        except BaseException as error:
            self._activity_error = error
            self._is_uncertain = _may_be_starting(self._connection, error)
            raise

    @contextmanager
    def transaction(self) -> Iterator[None]:
        """If the block raises, set `has_died`, and discard the connection unless it is clean."""
        connection = self._connection
        if not is_server(connection):
            with _ending_failed_commit(connection):
                yield
            return
        # A test may run inside one transaction of asyncpg, in which each BEGIN becomes a savepoint. That transaction
        # stays open after our rollback, which is then no reason to discard the connection.
        had_transaction = _reports_transaction(connection)
        try:
            with self._noting_invalidation():
                yield
        except BaseException as error:
            self._clean_up(error, had_transaction=had_transaction)
            raise
        finally:
            self._activity_error = None  # Its traceback refers to this object.

    @contextmanager
    def _noting_invalidation(self) -> Iterator[None]:
        """Note why SQLAlchemy invalidates the connection during the block.

        This wraps the method, because the only event for that is on the pool, which belongs to the application.
        """
        connection = self._connection
        invalidate = connection.invalidate

        def noted(exception: BaseException | None = None) -> None:
            # Only the first invalidation shows the cause.
            if not connection.invalidated:
                self._is_given_up = _is_interruption(exception)
            invalidate(exception)

        own = vars(connection).get("invalidate")  # A listener may have wrapped it too.
        vars(connection)["invalidate"] = noted
        try:
            yield
        finally:
            del vars(connection)["invalidate"]
            if own is not None:
                vars(connection)["invalidate"] = own

    def _clean_up(self, error: BaseException, *, had_transaction: bool) -> None:
        """Roll back after ``error``, and decide which state of the module's table the connection is in."""
        connection = self._connection
        # `error` has left the whole transaction. If the activity has raised another one, the rollback has replaced
        # that. If the activity has raised none, `error` comes from our own work around it, such as the BEGIN or the
        # commit.
        is_from_activity = error is self._activity_error
        has_rollback_raised = self._activity_error is not None and not is_from_activity
        is_interrupted_outside = _is_interruption(error) and not is_from_activity
        if self._is_uncertain or is_interrupted_outside:
            # Send no rollback, since it could wait for the interrupted request.
            is_dead = connection.invalidated
        else:
            is_dead = not _roll_back(connection)
        # asyncpg's adapter may have forgotten the transaction, and sent no ROLLBACK. So ask the driver itself.
        is_still_open = _reports_transaction(connection) and not had_transaction
        if self._is_uncertain or is_interrupted_outside or has_rollback_raised or is_still_open:
            discard(connection)
        # "Given up" in the table: the activity has interrupted its own statement, as with `asyncio.timeout`, and has
        # raised. Its error then counts, although the connection is gone.
        has_given_up = self._is_given_up and is_from_activity and not _has_continued(error)
        self.has_died = is_dead and not has_given_up


@contextmanager
def _ending_failed_commit(connection: sa.Connection) -> Iterator[None]:
    """Roll back after an error, since SQLite keeps a transaction open whose COMMIT has failed."""
    is_nested = connection.in_transaction()  # The transaction is then a test's.
    try:
        yield
    except Exception:
        if not (is_nested or connection.closed or connection.invalidated):
            connection.connection.rollback()
        raise


@contextmanager
def discarded_if_broken(connection: sa.Connection) -> Iterator[None]:
    """Discard a connection if the block is interrupted, or raises the driver's error for a lost connection."""
    try:
        yield
    except BaseException as error:
        if is_server(connection) and (_is_interruption(error) or _is_disconnect(connection, error)):
            discard(connection)
        raise


def roll_back_or_discard(connection: sa.Connection, error: BaseException) -> None:
    """End a transaction that the activity's session has opened on another database, after the step's ``error``."""
    if _may_be_starting(connection, error):
        discard(connection)
    elif is_server(connection) and not connection.in_nested_transaction():
        # A connection with a savepoint is left to the session. That would still roll the savepoint back, which fails
        # once the transaction has ended.
        _roll_back(connection)


def is_server(source: sa.Engine | sa.Connection) -> bool:
    """Return whether the database is PostgreSQL, MySQL or MariaDB."""
    return source.dialect.name in (POSTGRESQL, MYSQL, "mariadb")


def _roll_back(connection: sa.Connection) -> bool:
    """Roll back through the driver, and return whether the connection is alive. If it is not, discard it.

    This sends no ping. SQLAlchemy's ping for asyncpg starts a transaction, which a cancellation would leave open in the
    pool.
    """
    if connection.closed or connection.invalidated:
        return not connection.invalidated
    adapter: Any = connection.connection.dbapi_connection
    is_alive = False
    try:
        adapter.rollback()  # SQLAlchemy sends no rollback after a commit that raised.
        is_alive = not _reports_closed(connection)
    except Exception:
        is_alive = False
    finally:
        if not is_alive:
            discard(connection)
    return is_alive


def _has_continued(error: BaseException) -> bool:
    """Return whether an error, or one that led to it, shows that the activity went on without its transaction.

    That counts as a lost connection, since another attempt may succeed.
    """
    # Raftoral raises this for an activity that returns although its transaction has ended.
    if isinstance(error, UsageError):
        return True
    return any(isinstance(each, sa.exc.PendingRollbackError) for each in causes_of(error))


def _is_interruption(error: BaseException | None) -> bool:
    """Return whether an error is a caller's timeout, or no `Exception` at all, like a cancellation."""
    if isinstance(error, TimeoutError):
        # With an `errno`, the timeout comes from the operating system, and means that the connection is lost.
        return error.errno is None
    return error is not None and not isinstance(error, Exception)


def _is_disconnect(connection: sa.Connection, error: BaseException) -> bool:
    """Return whether an error says that the connection is lost. SQLAlchemy checks only those of its own statements."""
    dialect: Any = connection.dialect
    if connection.closed or connection.invalidated:
        return False
    is_from_driver = isinstance(error, dialect.loaded_dbapi.Error)
    return is_from_driver and bool(dialect.is_disconnect(error, connection.connection, None))


def _may_be_starting(connection: sa.Connection, error: BaseException) -> bool:
    """Return whether an interruption may have left asyncpg's BEGIN in flight.

    SQLAlchemy's adapter sends the BEGIN with the first statement. If that is interrupted, the adapter knows of no
    transaction, and sends no rollback. But the server may yet open one.
    """
    is_asyncpg = _asyncpg_of(connection) is not None
    return is_asyncpg and _is_interruption(error) and not _reports_transaction(connection)


def _reports_transaction(connection: sa.Connection) -> bool:
    """Return whether the driver is asyncpg, and its server has reported an open transaction."""
    driver = _asyncpg_of(connection)
    return driver is not None and not driver.is_closed() and driver.is_in_transaction()


def _reports_closed(connection: sa.Connection) -> bool:
    """Return whether the driver is asyncpg, and has lost its server. Its adapter's rollback need not raise then."""
    driver = _asyncpg_of(connection)
    return driver is not None and driver.is_closed()


def _asyncpg_of(connection: sa.Connection) -> Any:
    """Return asyncpg's own connection; None with another driver, or if SQLAlchemy has none any more."""
    if connection.dialect.driver != "asyncpg" or connection.closed or connection.invalidated:
        return None
    adapter: Any = connection.connection.dbapi_connection
    return adapter.driver_connection
