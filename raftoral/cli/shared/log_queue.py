"""Passes the records of Raftoral and of workflows to the application's handlers through a queue.

A handler that sends mail or writes to a database would stall the node's event loop, and Django refuses queries there.
So Raftoral's loggers (`OwnLogger`) pass each record to a `_Deferred` in the place of each handler. That applies the
handler's level and filters at once, since a filter may redact by what is true only now. Unless the handler only writes
to a file or a console, the record is then queued, and a listener thread calls the handler. If a filter raises, as one
that uses Django's database cache does on an event loop, it runs again on that thread.

The application's loggers and handlers are not changed, except by `LogQueue.abandon` at the exit.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
import time
from contextlib import suppress
from contextvars import Context, copy_context
from copy import copy
from dataclasses import dataclass, field
from datetime import date, datetime, timedelta
from decimal import Decimal
from logging.handlers import MemoryHandler, QueueHandler, QueueListener
from queue import SimpleQueue
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, cast
from uuid import UUID

from raftoral.replay.muting import current_log_fields
from raftoral.system.loggers import OwnLogger, report_failure

if TYPE_CHECKING:
    from collections.abc import Sequence

RECORDS_MAX: Final = 10_000
"""How many records may wait. Beyond that, the caller waits for the listener to take `ROOM` of them."""

ROOM: Final = 50

STUCK_S: Final = 0.25
"""The limit of that wait, well below any election timeout. After it, no caller waits until the queue has been empty."""

POLL_INTERVAL_S: Final = 0.001

LAG_S: Final = 0.5
"""If the listener lags by more, a queued exception is replaced by its text.

Otherwise its frames would keep the application's objects alive.
"""

EXIT_S: Final = 5.0
"""How long `LogQueue.stop` waits for the remaining records."""

_CONSTANTS: Final = (
    str,
    bytes,
    int,
    float,
    bool,
    NoneType,
    Decimal,
    UUID,
    date,
    datetime,
    timedelta,
)
"""The types whose values cannot change while a record waits."""


class TracebackText(Exception):
    """Takes the place of a waiting record's exception. Its message is the text of that exception's traceback."""


@dataclass(slots=True)
class _Delivery:
    """A record for one handler, with the ``context`` in which to call that.

    ``record`` is set to None at the delivery, since the listener keeps its last item, and would keep the record alive.
    """

    handler: logging.Handler
    record: logging.LogRecord | None
    context: Context
    filters: Sequence[Any] = ()
    """The handler's filters that the record has yet to pass."""
    queued_at: float = field(default_factory=time.monotonic)


class _Listener(QueueListener):
    """Calls the handler of each `_Delivery`. An `Event` in the queue is set once all before it is delivered."""

    current: _Delivery | None = None
    """The delivery whose handler is being called."""
    is_abandoned = False

    def handle(self, item: Any) -> None:
        if isinstance(item, threading.Event):
            item.set()
            return
        record, item.record = item.record, None
        self.current = item
        try:
            if not self.is_abandoned:
                item.context.run(_write, item.handler, record, item.filters)
        except Exception as error:
            # `abandon` replaces the handler's lock, so a call that outlasts it fails when it releases the lock.
            if not self.is_abandoned:
                report_failure(error, f"{record.levelname} {record.name}")
        self.current = None
        # The listener keeps its last item, so drop the context's values too.
        item.context = Context()


class LogQueue(QueueHandler):
    """Passes records to their handlers in order, from its creation until `stop` or the exit."""

    queue: SimpleQueue[Any]

    def __init__(self) -> None:
        super().__init__(SimpleQueue())  # It is reentrant: a signal handler or a finalizer may log.
        self._listener = _Listener(self.queue)
        self._is_stuck = False
        """Whether a wait for room has timed out since the queue was last empty."""
        self._is_stopped = False
        self._dropped = 0
        self._process = os.getpid()
        self._listener.start()
        # From now on, Raftoral's loggers ask this queue for their handlers.
        OwnLogger.find_handlers = self._find_handlers
        atexit.register(self.abandon)

    def _find_handlers(self, logger: logging.Logger) -> list[logging.Handler]:
        """Return a `_Deferred` for each handler that a logger's records reach."""
        handlers = [*logger.handlers]
        while logger.propagate and logger.parent is not None:
            logger = logger.parent
            handlers += logger.handlers
        if self._process != os.getpid():  # A fork has no listener.
            return handlers
        return [cast("logging.Handler", _Deferred(each, self)) for each in handlers]

    def put(
        self, handler: logging.Handler, record: logging.LogRecord, filters: Sequence[Any] = ()
    ) -> None:
        """Queue a copy of a record for a handler and its remaining ``filters``. Without room, count it as dropped."""
        if not self._wait_for_room():
            self._dropped += 1
            return
        # Not `prepare`: it merges the traceback into the message, where no formatter could leave it out.
        record = copy(record)
        if _has_standard_steps(handler) and not filters:  # A filter may redact the arguments.
            _freeze_message(record, handler)
        current = self._listener.current
        if current is not None and time.monotonic() - current.queued_at > LAG_S:
            _release_frames(record)
        # `current_log_fields` is set while workflow code runs. In that context, whatever the handler calls would count
        # as workflow code, so use an empty one.
        context = copy_context() if current_log_fields.get() is None else Context()
        self.enqueue(cast("Any", _Delivery(handler, record, context, filters)))

    def _wait_for_room(self) -> bool:
        """Return whether the queue has room. A burst waits for a quick handler, but not for a slow one."""
        if self.queue.empty():
            self._is_stuck = False
        if self.queue.qsize() < RECORDS_MAX:
            return True
        deadline = time.monotonic() + STUCK_S
        while not self._is_stuck and self.queue.qsize() > RECORDS_MAX - ROOM:
            time.sleep(POLL_INTERVAL_S)
            self._is_stuck = time.monotonic() > deadline
        return not self._is_stuck

    def stop(self) -> None:
        """Take no more records, and wait up to `EXIT_S` for the remaining ones."""
        if self._is_stopped or self._process != os.getpid():
            return
        self._is_stopped = True
        OwnLogger.find_handlers = None
        # `QueueListener.stop` would wait without a limit.
        is_drained = threading.Event()
        self.queue.put(is_drained)
        if is_drained.wait(EXIT_S):
            self._listener.stop()
            atexit.unregister(self.abandon)
        # After a timeout, `qsize` counts `is_drained` but not the record that is stuck in a handler. The two cancel.
        if count := self._dropped + self.queue.qsize():
            print(f"raftoral: a slow log handler has held back {count} records", file=sys.stderr)
        self._listener.enqueue_sentinel()

    def abandon(self) -> None:
        """Stop, and give up the records that still wait, because the process is about to end."""
        self.stop()
        self._listener.is_abandoned = True
        if current := self._listener.current:
            # The stuck call holds the handler's lock, and `logging.shutdown` would wait for that. So replace the lock.
            current.handler.createLock()


class _Deferred:
    """Has the two members of a handler that `logging.Logger.callHandlers` uses.

    It is no `logging.Handler`, since each of those registers itself for `logging.shutdown` and for forks.
    """

    def __init__(self, handler: logging.Handler, queue: LogQueue) -> None:
        self.level = handler.level
        self._handler = handler
        self._queue = queue

    def handle(self, record: logging.LogRecord) -> None:
        handler = self._handler
        filters = _filters_of(handler)
        for at, each in enumerate(filters):
            try:
                passed = _filtered(record, each)
            except Exception:
                # Let the listener's thread try this filter again, and apply the remaining ones.
                self._queue.put(handler, record, filters[at:])
                return
            if passed is None:
                return
            record = passed
        if not isinstance(handler, logging.StreamHandler):
            self._queue.put(handler, record)
            return
        # Files and consoles write at once, so that neither a crash nor a slow neighbour loses their lines.
        try:
            _write(handler, record)
        except Exception as error:  # The later handlers still get the record.
            report_failure(error, f"{record.levelname} {record.name}")


def _filters_of(handler: logging.Handler) -> list[Any]:
    """Return the filters that `_write` does not apply. A handler with its own `filter` method is its only filter."""
    if not _has_standard_steps(handler):
        return []
    is_standard = getattr(handler.filter, "__func__", None) is logging.Filterer.filter
    return [*handler.filters] if is_standard else [handler]


def _filtered(record: logging.LogRecord, one: Any) -> logging.LogRecord | None:
    """Apply one filter as `logging.Filterer` does. Return the record, the filter's replacement, or None."""
    result = one.filter(record) if hasattr(one, "filter") else one(record)
    if isinstance(result, logging.LogRecord):
        return result
    return record if result else None


def _has_standard_steps(handler: logging.Handler) -> bool:
    """Return whether a handler's `handle` only filters and emits. Any other gets its record unchanged, in one call."""
    return getattr(handler.handle, "__func__", None) is logging.Handler.handle


def _write(
    handler: logging.Handler, record: logging.LogRecord, filters: Sequence[Any] = ()
) -> None:
    """Apply the remaining ``filters``, and emit a record, as the rest of the handler's `handle` would."""
    for each in filters:
        if (passed := _filtered(record, each)) is None:
            return
        record = passed
    if not _has_standard_steps(handler):
        handler.handle(record)
        return
    handler.acquire()
    try:
        handler.emit(record)
    finally:
        handler.release()


def _copy_plain(value: Any, others: list[object]) -> Any:
    """Copy built-in containers, and share all else. ``others`` gets the shared objects that may change."""
    kind = type(value)
    if kind is dict:
        return {key: _copy_plain(each, others) for key, each in [*value.items()]}
    if kind in (list, tuple):
        return kind(_copy_plain(each, others) for each in [*value])
    if kind not in _CONSTANTS:
        others.append(value)
    return value


def _freeze_message(record: logging.LogRecord, handler: logging.Handler) -> None:
    """Keep a queued record's message from changing if the application changes the arguments later.

    Plain data is copied. With other objects, the message is replaced by its text. That comes from the handler's
    formatter and not from `getMessage`, because a formatter may redact arguments. If the formatter sets no ``message``,
    it reads the objects itself, so they stay.
    """
    others: list[object] = []
    # A container that contains itself cannot be copied, but can be formatted.
    with suppress(RecursionError):
        record.msg, record.args = _copy_plain((record.msg, record.args), others)
        if isinstance(record.msg, dict) or not others:
            return  # The handler's `emit` may read or redact the fields.
    if isinstance(handler, MemoryHandler):
        return  # It keeps the objects anyway, and its target may redact them.
    sample = copy(record)
    sample.message, sample.exc_info = "", None
    with suppress(Exception):  # The handler reports a wrong format.
        handler.format(sample)
        if sample.message:
            record.msg, record.args = sample.message, ()


def _release_frames(record: logging.LogRecord) -> None:
    """Replace a record's exception by its text.

    The text stays in ``exc_info``: Django's mails leave ``exc_text`` out, and a formatter that omits tracebacks would
    miss any other place.
    """
    if record.exc_info and record.exc_info[1] is not None:
        text = record.exc_text or logging.Formatter().formatException(record.exc_info)
        record.exc_info = TracebackText, TracebackText(text), None
