"""Ends the transactions of this process that no step waits for any more.

Python cannot stop a thread, so an attempt that has timed out or is cancelled keeps its locks, its connection and its
turn. A thread for each database watches the open transactions, and ends the session of such an attempt from another
connection.
"""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import closing, contextmanager
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Final

from raftoral.errors import Cancelled
from raftoral.replay.transactional import ENDED_BEFORE_COMMIT
from raftoral.runtime.base.background import SESSIONS, Background
from raftoral.runtime.execution.activities.results import NodeResults
from raftoral.transactions import locks
from raftoral.transactions.background_calls import BackgroundCaller, Source
from raftoral.transactions.database import log

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator

    from raftoral.replay.activity.context import ActivityContext, ResultAccess
    from raftoral.transactions.database import Database

GRACE_S: Final = 20.0
"""How long an abandoned attempt may still commit, for the next attempt of its step to find."""

CHECK_EVERY_S: Final = 1.0


@dataclass(eq=False, slots=True)
class _Open:
    """A transaction that has claimed the row ``key``, and holds its ``lock``."""

    database: Database
    key: str
    lock: locks.Lock | None
    context: ActivityContext
    results: ResultAccess
    watcher: Hashable = None
    """The name of its database, if its session can be ended."""
    abandoned_at: float | None = None
    is_ended: bool = False

    @property
    def is_unwanted(self) -> bool:
        """Whether it may no longer commit, because its step has ended or is cancelled."""
        return self.context.pulse.cancelled and not self.results.is_awaited()


_open: set[_Open] = set()
_starting = threading.Lock()
_watchers: dict[Hashable, threading.Thread] = {}


@contextmanager
def watched(
    database: Database,
    key: str,
    lock: locks.Lock | None,
    context: ActivityContext,
    results: ResultAccess,
) -> Iterator[None]:
    """Watch the transaction of an attempt while the block runs."""
    name = database.name if lock is not None and database.is_threaded else None
    entry = _Open(database, key, lock, context, results, name)
    with _starting:
        _open.add(entry)
        if name is not None and not ((thread := _watchers.get(name)) and thread.is_alive()):
            thread = _watchers[name] = threading.Thread(
                target=Context().run,
                args=(_watch, name, database.clone()),
                name="raftoral-transactions",
                daemon=True,
            )
            thread.start()
    try:
        yield
    except Exception as error:
        if entry.is_ended and entry.is_unwanted:
            raise Cancelled(ENDED_BEFORE_COMMIT) from error
        raise
    finally:
        _open.discard(entry)


def holds(key: str) -> bool:
    """Return whether an abandoned attempt in a thread of this process has claimed a key."""
    return any(
        each.key == key and each.database.is_threaded and each.results.is_abandoned()
        for each in _open.copy()
    )


def _watch(name: Hashable, database: Database) -> None:
    """Check the open transactions of one database, until a check finds none."""
    caller: BackgroundCaller | None = None
    # The loop is created by the first `run`, which most watchers never need.
    with closing(asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)) as runner:
        while entries := _next_check(name):
            due = [*filter(_is_due, entries)]
            for entry in due:
                entry.database.release_turn()
            for entry in due:
                caller = caller or BackgroundCaller(Source(database.clone))
                runner.run(_end(caller, entry))
        if caller is not None:
            runner.run(caller.close())


def _next_check(name: Hashable) -> list[_Open]:
    """Wait, and return a watcher's transactions. If there are none, the next one starts a new watcher."""
    time.sleep(CHECK_EVERY_S)
    with _starting:
        entries = [each for each in _open.copy() if each.watcher == name]
        if not entries:
            del _watchers[name]
    return entries


def _is_due(entry: _Open) -> bool:
    if entry.abandoned_at is None and entry.results.is_abandoned():
        entry.abandoned_at = time.monotonic()
    return entry.is_unwanted or (
        entry.abandoned_at is not None and time.monotonic() - entry.abandoned_at >= GRACE_S
    )


async def _end(caller: BackgroundCaller, entry: _Open) -> None:
    """End a transaction's session. If that fails, the next check tries again."""
    where, results = (entry.context.run_id, entry.context.path), entry.results
    # An activity process or a test world has no node to report to.
    background = results.background if isinstance(results, NodeResults) else Background()
    record = background.shared(SESSIONS, entry.database.label)
    try:
        if await record.watch(caller.run(partial(_end_session, entry))):
            log.warning("run %s, step %s: ended the transaction of an abandoned attempt", *where)
    except Exception as error:
        log.warning("run %s, step %s: cannot end an abandoned transaction: %s", *where, error)
    else:
        caller.reset_deadline()
        _open.discard(entry)


def _end_session(entry: _Open, database: Database) -> bool:
    assert entry.lock is not None
    with database.own_transaction():
        seen = locks.holder(database, entry.lock.name)
        # If another connection has ended this one, the lock may be that of the next attempt.
        if seen is None or seen.session != entry.lock.session or entry not in _open:
            return False
        entry.is_ended = True
        return locks.end_holder(database, seen)
