"""Activities whose SQL takes effect exactly once; shared by `raftoral.django` and `raftoral.sqlalchemy`.

In one transaction, an attempt inserts a row under the key of its step, runs the activity, and writes the result
into that row. The database blocks an overlapping attempt at its insert, and rejects the insert once the first
attempt has committed. The second attempt then returns the stored result.
"""

from __future__ import annotations

import functools
import inspect
import logging
import time
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import replace
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, TypeVar
from weakref import WeakKeyDictionary

from raftoral.codec import pack_record
from raftoral.convert.annotations import raw_annotations, signature_of
from raftoral.errors import (
    Cancelled,
    RaftoralError,
    ResultExpired,
    UnknownRun,
    UsageError,
)
from raftoral.replay import history
from raftoral.replay.context import attempt_context
from raftoral.replay.effects import Activity, as_span
from raftoral.replay.outcomes import FAILED, UNKNOWN, UNREACHED
from raftoral.replay.packing import result_bytes, result_of
from raftoral.replay.remembered import Memory
from raftoral.values import millis_of

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
    from concurrent.futures import Future
    from contextlib import AbstractContextManager

    from raftoral.replay.context import ActivityContext, ResultAccess
    from raftoral.replay.effects import Span

F = TypeVar("F", bound="Callable[..., Any]")

log = logging.getLogger("raftoral.transactions")

TABLE: Final = "raftoral_results"
PURGE_BATCH: Final = 500
CODEC_WAIT_S: Final = 60.0
"""Timeout for the node to encrypt or decrypt a result. A node that stops in between never responds."""


class Row(NamedTuple):
    """The columns of the table, except the result. ``created_at`` is in milliseconds since 1970."""

    key: str
    run_id: str
    generation: int
    step: str
    created_at: int


class Duplicate(Exception):
    """The table already has a committed row with this key."""


class Database(Protocol):
    """Access to the application's database for the duration of one call."""

    @property
    def identity(self) -> Hashable:
        """Equal for all objects that use the same table."""

    def transaction(self) -> AbstractContextManager[Any]:
        """Open a transaction and yield the activity's handle to it. It commits unless the block raises."""

    def insert(self, row: Row) -> None:
        """Insert a row without a result in the open transaction. Raises `Duplicate` if the key exists."""

    def update(self, key: str, result: bytes) -> int:
        """Set the result of a row, in the open transaction; return the number of rows changed."""

    def select(self, key: str) -> bytes | None:
        """Return the committed result under a key."""

    def check_table(self) -> None:
        """Raise `UsageError` if the table does not exist."""

    def rows(self, before: int, after_key: str, limit: int) -> Sequence[Row]:
        """Return up to ``limit`` rows created before the timestamp ``before``, in key order after ``after_key``."""

    def delete(self, keys: Sequence[str]) -> int:
        """Delete rows, and return their number."""

    def wait(self, future: Future[bytes]) -> bytes:
        """Return the result of a future, within `CODEC_WAIT_S`."""


_open_transactions: ContextVar[Mapping[Hashable, Any]] = ContextVar("transactions")
"""The open transactions of the current context, by database."""

_used_keys: WeakKeyDictionary[ResultAccess, set[Hashable]] = WeakKeyDictionary()
"""The keys that each attempt has used."""


def copy_signature(function: Callable[..., Any], wrapper: F, *, injected: int | None = None) -> F:
    """Make ``wrapper`` look like ``function``, minus the parameter at the position ``injected``."""
    functools.update_wrapper(wrapper, function)
    signature = signature_of(function, follow_wrapped=False)
    parameters = [*signature.parameters.values()]
    if injected is not None:
        parameter = parameters[injected] if injected < len(parameters) else None
        if parameter is None or parameter.kind > parameter.VAR_POSITIONAL:
            raise UsageError(
                f"{function.__qualname__} needs a first parameter for the session or connection"
            )
        if parameter.kind is not parameter.VAR_POSITIONAL:
            del parameters[injected]
        name = [*signature_of(function).parameters][injected]
        hints = raw_annotations(function)
        wrapper.__annotations__ = {each: hint for each, hint in hints.items() if each != name}
    wrapper.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]
    return wrapper


def check_function(function: object) -> None:
    """Raise `UsageError` if ``function`` cannot be made transactional."""
    if isinstance(function, Activity):
        raise UsageError(f"activity {function.name}: put `@activity` above `@transactional`")
    if not callable(function) or not hasattr(function, "__qualname__"):
        raise UsageError(f"`transactional` decorates a function, not {function!r:.60}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise UsageError(
            f"{function.__qualname__} is a generator; only activities are transactional"
        )


def run_once(database: Database, function: Callable[..., Any], call: Callable[[Any], Any]) -> Any:
    """Return ``call(transaction)``, or the result that an earlier attempt of this step committed.

    ``function`` declares the result type. Inside another transactional function of the same database, the call
    joins that transaction. Outside an attempt, it runs in a transaction but writes no row.
    """
    enclosing = _open_transactions.get({})
    if database.identity in enclosing:
        return call(enclosing[database.identity])
    context = attempt_context.get(None)
    results = None if context is None else context.pulse.results
    if context is None or results is None:
        with _transaction(database) as handle:
            return _reject_coroutine(function, call(handle))
    step = _Step(database, function, context, results)
    used, claim = _used_keys.setdefault(results, set()), (database.identity, step.row.key)
    if claim in used:
        raise UsageError(
            f"{function.__qualname__} would be the second transaction of step `{context.path}`, and a repeated "
            "attempt could not tell the two apart. Make it a step of its own, or name it: "
            '`remember("name", function, ...)`'
        )
    used.add(claim)
    try:
        return step.run(call)
    except BaseException:
        used.discard(claim)
        raise


@contextmanager
def _transaction(database: Database) -> Iterator[Any]:
    """Open a transaction, and register it in `_open_transactions` while the block runs."""
    with database.transaction() as handle:
        token = _open_transactions.set({**_open_transactions.get({}), database.identity: handle})
        try:
            yield handle
        finally:
            _open_transactions.reset(token)


def _reject_coroutine(function: Callable[..., Any], result: Any) -> Any:
    """Return ``result``. Raises `UsageError` if it is a coroutine, which would run after the commit."""
    if inspect.iscoroutine(result):
        result.close()
        raise UsageError(
            f"{function.__qualname__} returns a coroutine, which would run after the commit; put "
            "`@transactional` directly above the `async def`"
        )
    return result


def row_key(context: ActivityContext, incarnation: str) -> str:
    """Return the row key of a step: 128 bits in hexadecimal.

    The key changes whenever the step's default idempotency key does, and also when a run id is reused. Stored
    rows depend on this formula.

    ``incarnation`` tells apart runs that had the same id at different times.
    """
    parts = (context.run_id, incarnation, context.generation, context.path, context.part)
    return sha256(pack_record(parts)).hexdigest()[:32]


class _RowAbsent(Exception):
    """Rolls back an insert that only tested whether the row exists."""


class _Step:
    """One attempt to commit a step."""

    def __init__(
        self,
        database: Database,
        function: Callable[..., Any],
        context: ActivityContext,
        results: ResultAccess,
    ) -> None:
        self._database = database
        self._function = function
        self._context = context
        self._results = results
        key = row_key(context, results.incarnation)
        self.row = Row(key, context.run_id, context.generation, context.path, _now())

    def run(self, call: Callable[[Any], Any]) -> Any:
        """Insert the row, run the activity and commit; or return the result that an earlier attempt committed."""
        inserted = committing = False
        try:
            with _transaction(self._database) as handle:
                self._insert()
                inserted = True
                result = self._execute(call, handle)
                committing = True
        except Exception as error:
            if committing:
                return self._after_failed_commit(error)
            if inserted:
                raise
            if isinstance(error, Duplicate):
                return self._stored_result()
            self._explain_missing_table()
            _set_outcome(error, UNREACHED)
            raise
        return result

    def _insert(self) -> None:
        if self._context.cancelled:
            raise Cancelled("this attempt ended before its transaction began")
        self._database.insert(self.row)

    def _execute(self, call: Callable[[Any], Any], handle: Any) -> Any:
        """Run the activity, and write its result into the row, encrypted ("sealed") if the run is."""
        context, name = self._context, self._function.__qualname__
        memory = Memory(
            refusal=UsageError(
                f"{name} cannot use `remember`: a rollback would undo the SQL of a remembered part"
            )
        )
        memory.settle = context.memory.settle
        token = attempt_context.set(replace(context, memory=memory))
        try:
            result = _reject_coroutine(self._function, call(handle))
        finally:
            attempt_context.reset(token)
        data = result_bytes(name, self._function, result, context.rules)
        stored = self._database.wait(self._results.seal(data, name))
        if self._database.update(self.row.key, stored) != 1:
            raise ended_early_error(name)
        if context.cancelled and not self._results.is_awaited():
            raise Cancelled("the step ended before this attempt could commit")
        return result

    def _stored_result(self) -> Any:
        """Return the result that is committed under the key."""
        try:
            stored = self._database.select(self.row.key)
            if stored is not None:
                data = self._database.wait(self._results.open(stored))
                return result_of(data, self._function, self._context.rules)
        except Exception as error:
            _set_outcome(error, UNKNOWN)
            raise
        raise ended_early_error(self._function.__qualname__)

    def _after_failed_commit(self, error: Exception) -> Any:
        """Determine whether the transaction committed after all: the response may be lost, or a hook may raise."""
        try:
            # Unlike a query, an insert waits for a commit that is still in progress.
            with self._database.transaction():
                self._database.insert(self.row)
                raise _RowAbsent  # noqa: TRY301
        except _RowAbsent:
            _set_outcome(error, FAILED)
        except Duplicate:
            log.error(  # noqa: TRY400 - the traceback is that of `error`
                "run %s, step %s is committed and counts as done, despite this error",
                self.row.run_id,
                self.row.step,
                exc_info=error,
            )
            return self._stored_result()
        except Exception:
            _set_outcome(error, UNKNOWN)
        raise error

    def _explain_missing_table(self) -> None:
        """Raise `UsageError` if the table is missing. Ignore any failure of the check itself."""
        try:
            self._database.check_table()
        except UsageError:
            raise
        except Exception:
            log.debug("cannot list the tables", exc_info=True)


def ended_early_error(name: str) -> UsageError:
    """Return the error for an activity that committed or rolled back its own transaction."""
    return UsageError(
        f"{name} must not end its own transaction: return to commit, raise to roll back, or use a savepoint"
    )


def _set_outcome(error: Exception, outcome: str) -> None:
    """Record on an error whether the step may have committed, so a saga can decide to check the outcome."""
    vars(error)["outcome"] = outcome


def _now() -> int:
    return time.time_ns() // 1_000_000


def purge(database: Database, call_node: Callable[..., Any], older_than: Span) -> int:
    """Delete the rows older than ``older_than`` that no run can need again, and return their number.

    ``call_node(method, run_id)`` calls a method of the cluster's node or client.
    """
    before = _now() - millis_of(as_span(older_than))
    database.check_table()
    deleted, after = 0, "0" * 32
    while rows := database.rows(before + 1, after, PURGE_BATCH):
        oldest_needed = functools.cache(functools.partial(_oldest_needed, call_node))
        keys = [row.key for row in rows if row.generation < oldest_needed(row.run_id)]
        deleted += database.delete(keys) if keys else 0
        after = rows[-1].key
    return deleted


def _oldest_needed(call_node: Callable[..., Any], run_id: str) -> float:
    """Return the oldest generation of a run whose steps may be attempted again, or infinity if there is none."""
    try:
        run = call_node("show", run_id)
    except (UnknownRun, ResultExpired):
        return float("inf")
    if run.status == "completed":
        return float("inf")
    if run.generation > 0:
        # A retry keeps the first event and the keys, whereas `ContinueAsNew` replaces both.
        with suppress(RaftoralError):
            first = history.decode(call_node("history", run_id).events[0])
            if isinstance(first, history.RunStarted):
                return first.generation
    return 0
