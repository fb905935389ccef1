"""Transactional activities on Django's databases.

A transactional activity inserts its result into a table in the same transaction as its own SQL. A retry of the step
finds that row and returns the result, so the SQL commits exactly once. `raftoral.transactions` implements this
protocol; this module adapts it to Django's ORM.
"""

from __future__ import annotations

import functools
import inspect
import threading
from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any, Final, TypeVar, overload

from asgiref.sync import async_to_sync, sync_to_async
from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, IntegrityError, connections, transaction

from raftoral import transactions
from raftoral.errors import UsageError
from raftoral.replay.context import attempt_context
from raftoral.transactions import CODEC_WAIT_S, TABLE, Duplicate, Row

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator, Sequence
    from concurrent.futures import Future

    from raftoral.replay.effects import Span

F = TypeVar("F", bound="Callable[..., Any]")

TRANSACTIONS_MAX: Final = 16
"""The default limit on concurrent transactions of steps, per process and database."""

_slots: dict[str, threading.Semaphore] = {}


@overload
def transactional(function: F, /) -> F: ...
@overload
def transactional(*, using: str = ...) -> Callable[[F], F]: ...
def transactional(function: Any = None, /, *, using: str = DEFAULT_DB_ALIAS) -> Any:
    """Run a function in an atomic block that commits exactly once per step. Apply it below `@activity`.

    If the function raises, or its result cannot be stored, the transaction is rolled back. ``using`` names the
    database. The ORM calls of an ``async def`` function also share the transaction.
    """
    if function is None:
        return functools.partial(transactional, using=using)
    transactions.check_function(function)
    is_async = inspect.iscoroutinefunction(function)

    def plain(*args: Any, **kwargs: Any) -> Any:
        body = async_to_sync(function) if is_async else function
        database = _Database(using)

        def call(_handle: None) -> Any:
            # A function that joins an outer transaction uses a savepoint, as with `atomic`.
            with nullcontext() if database.is_outermost else transaction.atomic(using):
                return body(*args, **kwargs)

        return transactions.run_once(database, function, call)

    async def on_loop(*args: Any, **kwargs: Any) -> Any:
        return await sync_to_async(plain)(*args, **kwargs)

    return transactions.copy_signature(function, on_loop if is_async else plain)


def purge(*, older_than: Span = "7d", using: str = DEFAULT_DB_ALIAS) -> int:
    """Delete old results that no run can need any more, and return their number.

    The rows of runs that are live or can be retried are kept, regardless of their age.
    """
    from raftoral.django.nodes import node

    def call_node(method: str, run_id: str) -> Any:
        return getattr(node, method)(run_id)

    return transactions.purge(_Database(using), call_node, older_than)


class _Database:
    """Implements `transactions.Database`, the access to the results table, for the Django database ``alias``.

    ``is_outermost`` is set once this object has opened the transaction, rather than joining another one.
    """

    def __init__(self, alias: str) -> None:
        self._alias = alias
        self.is_outermost = False

    @property
    def identity(self) -> Hashable:
        return "django", self._alias

    @property
    def _results(self) -> Any:
        self._check_installed()
        return apps.get_model("raftoral", "Result").objects.using(self._alias)

    @contextmanager
    def transaction(self) -> Iterator[None]:
        self.is_outermost = True
        in_step = attempt_context.get(None) is not None
        with self._slot() if in_step else nullcontext(), transaction.atomic(self._alias):
            yield

    def _slot(self) -> threading.Semaphore:
        """Return the semaphore that limits concurrent transactions.

        Django opens a connection per thread, so a burst of runs could exceed the database server's connection limit.
        """
        connection = connections[self._alias]
        default = 1 if connection.vendor == "sqlite" else TRANSACTIONS_MAX
        limit = connection.settings_dict.get("RAFTORAL_TRANSACTIONS", default)
        if not isinstance(limit, int) or limit < 1:
            raise UsageError(f"RAFTORAL_TRANSACTIONS must be a positive integer, not {limit!r:.40}")
        return _slots.setdefault(self._alias, threading.Semaphore(limit))

    def insert(self, row: Row) -> None:
        results = self._results
        try:
            results.bulk_create([results.model(**row._asdict())])  # Sends no model signals.
        except IntegrityError:
            raise Duplicate from None

    def update(self, key: str, result: bytes) -> int:
        if transaction.get_rollback(self._alias):
            return 0
        return int(self._results.filter(key=key).update(result=result))

    def select(self, key: str) -> bytes | None:
        result = self._results.filter(key=key).values_list("result", flat=True).first()
        return None if result is None else bytes(result)

    def _check_installed(self) -> None:
        if not apps.is_installed("raftoral.django"):
            raise UsageError(
                f'transactional activities need the table {TABLE}: add "raftoral.django" to INSTALLED_APPS, '
                "and run `manage.py migrate`"
            )

    def check_table(self) -> None:
        self._check_installed()
        if TABLE not in connections[self._alias].introspection.table_names():
            other = "" if self._alias == DEFAULT_DB_ALIAS else f" --database {self._alias}"
            raise UsageError(
                f"the table {TABLE} for the results of transactional activities does not exist; run "
                f"`manage.py migrate{other}`"
            )

    def rows(self, before: int, after_key: str, limit: int) -> Sequence[Row]:
        queryset = self._results.filter(created_at__lt=before, key__gt=after_key).order_by("key")
        return [Row(key.hex, *rest) for key, *rest in queryset.values_list(*Row._fields)[:limit]]

    def delete(self, keys: Sequence[str]) -> int:
        return int(self._results.filter(key__in=keys).delete()[0])

    def wait(self, future: Future[bytes]) -> bytes:
        return future.result(CODEC_WAIT_S)
