"""Ends the transactions of this process that no step waits for any more.

The activity `debit` locks an account, and then hangs in an HTTP call until its step times out. Python cannot stop a
thread, so the attempt is *abandoned*, but keeps its locks, its connection and its *place*: its slot among the limited
transactions of this process. Without this code, every later step on that account would wait, and the places would run
out.

Such an attempt runs in one transaction. It first takes a lock on its step's key, and inserts the step's *row*, in which
the result will be stored. Then it runs the activity, and commits.

A timeout on idle transactions would also end live steps that compute. So a thread for each database checks the open
attempts (`raftoral.transactions.steps`) once a second:

    the attempt                                        what follows
    ------------------------------------------------   ---------------------------------------------------------
    runs its activity, and its step has ended or       Its place is freed, and its session is ended from another
    is cancelled                                       connection.
    runs its activity, and is only abandoned           The same after `GRACE_S`. Until then it may still commit a
                                                       result, which the step's next attempt finds.
    hangs before it has locked its row, as on a        It only loses its place, since no session is known that
    frozen server                                      could be ended.

That is for threads. An async attempt is cancelled, and returns its connection by itself. If it has not after `GRACE_S`,
it loses its place.

*Probes* are watched like attempts. A probe is a call that does not run the activity, but only reads a step's row, or
records its failure there.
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
from raftoral.transactions.background_calls import BackgroundCaller, DatabaseTimeout, Source
from raftoral.transactions.database import log

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator

    from raftoral.replay.activity.context import ActivityContext, ResultAccess
    from raftoral.transactions.database import Database

GRACE_S: Final = 20.0
"""How long an abandoned attempt may still commit, for the next attempt of its step to find."""

CHECK_EVERY_S: Final = 1.0

HANGING_MAX: Final = 48
"""How many attempts may lose their places while they wait for one database. Each may still have a session there, so
without a limit, a slow database would get ever more sessions."""


@dataclass(eq=False, slots=True)
class Watched:
    """An attempt or a probe of the step with the row ``key``."""

    database: Database
    key: str
    context: ActivityContext
    """Names the run and the step. ``context.pulse.cancelled`` is set when the attempt is told to stop."""
    results: ResultAccess
    """The attempt's link to its node. `is_abandoned` says that the node no longer waits for this attempt. `is_awaited`
    says that the step could still use what the attempt commits, although the attempt was told to stop."""
    watcher: Hashable = None
    """Its key in `_watchers`: the name of its database. None if that has no sessions to end, as with SQLite."""
    lock: locks.Lock | None = None
    """The database's lock on the key, while the transaction holds it. It names the session that can be ended."""
    is_running: bool = False
    """Whether it has inserted its row, and has not started to commit."""
    abandoned_at: float | None = None
    """The monotonic time at which a check first found that no step waits for it."""
    is_ended: bool = False
    """Whether this module has ended its session."""
    is_hanging: bool = False
    """Whether it has lost its place while it waited for the database."""

    @property
    def is_unwanted(self) -> bool:
        """Whether it may no longer commit, because its step has ended or is cancelled."""
        return self.context.pulse.cancelled and not self.results.is_awaited()

    @contextmanager
    def running(self) -> Iterator[None]:
        """Mark the time between the insert of the row and the commit."""
        self.is_running = True
        try:
            yield
        except Exception as error:
            # The activity has only failed because we ended its session.
            if self.is_ended and self.is_unwanted:
                raise Cancelled(ENDED_BEFORE_COMMIT) from error
            raise
        finally:
            self.is_running = False


_open: set[Watched] = set()
"""The attempts and probes that are running in this process."""
_starting = threading.Lock()
"""Keeps a watcher from ending while an attempt is added that relies on it."""
_watchers: dict[Hashable, threading.Thread] = {}
"""The thread that checks the attempts of each database, by the database's name."""


@contextmanager
def watched(entry: Watched) -> Iterator[None]:
    """Watch an attempt while the block runs."""
    # Only PostgreSQL and MySQL have named locks, by which a session can be found. Others get no watcher.
    name = entry.watcher = entry.database.name if locks.has_names(entry.database) else None
    with _starting:
        _open.add(entry)
        if name is not None and not ((thread := _watchers.get(name)) and thread.is_alive()):
            thread = _watchers[name] = threading.Thread(
                # An empty context, so that the thread does not count as part of this attempt.
                target=Context().run,
                args=(_watch, name, entry.database.clone()),
                name="raftoral-transactions",
                daemon=True,
            )
            thread.start()
    try:
        yield
    finally:
        _open.discard(entry)


def holds(key: str) -> bool:
    """Return whether an abandoned attempt in a thread of this process has inserted the row with this key."""
    return any(
        each.key == key
        and each.is_running
        and each.database.is_threaded
        and each.results.is_abandoned()
        for each in _open.copy()
    )


def _watch(name: Hashable, database: Database) -> None:
    """Check the open transactions of one database, until a check finds none."""
    caller: BackgroundCaller | None = None
    # `caller` makes calls on a connection of its own, with a time limit, and needs an event loop. The runner creates
    # that loop at its first `run`, so a watcher that ends no session has none.
    with closing(asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)) as runner:
        while entries := _next_check(name):
            due = [*filter(_is_due, entries)]
            _release_places(due, hanging=sum(each.is_hanging for each in entries))
            for entry in due:
                # The lock names the session to end. The session of an async attempt is left to its own task.
                if entry.lock is not None and entry.database.is_threaded:
                    caller = caller or BackgroundCaller(Source(database.clone))
                    if not runner.run(_end(caller, entry)):
                        break  # The database does not respond. Waiting for each entry would delay the next check.
        if caller is not None:
            runner.run(caller.close())


def _next_check(name: Hashable) -> list[Watched]:
    """Wait for a watcher's next check, and return its attempts. Without any, remove it; `watched` starts another."""
    time.sleep(CHECK_EVERY_S)
    with _starting:
        entries = [each for each in _open.copy() if each.watcher == name]
        if not entries:
            del _watchers[name]
    return entries


def _is_due(entry: Watched) -> bool:
    """Return whether an attempt must lose its place, and its session if it has one. See the module's table."""
    is_cancelled = entry.context.pulse.cancelled
    # An entry that is not running its activity is left alone unless it was told to stop. `is_abandoned` would be the
    # wrong test for it: the probe that records the failure of an ended step has nobody waiting for it, and must still
    # finish.
    if not (entry.is_running or is_cancelled):
        return False
    if entry.abandoned_at is None and entry.results.is_abandoned():
        entry.abandoned_at = time.monotonic()
    # The first row of the table: its step has ended or is cancelled. A cancelled async task normally returns its
    # connection by itself, so it gets the grace period below.
    if entry.database.is_threaded and entry.is_running and entry.is_unwanted:
        return True
    if entry.abandoned_at is None:
        return False
    # The third row: it has no lock yet, so waiting would gain nothing. Otherwise the second row applies.
    has_nothing_to_commit = entry.database.is_threaded and entry.lock is None
    return has_nothing_to_commit or time.monotonic() - entry.abandoned_at >= GRACE_S


def _release_places(due: list[Watched], hanging: int) -> None:
    """Free the places of the ``due`` attempts. ``hanging`` is how many already count against `HANGING_MAX`."""
    for entry in due:
        if entry.is_running:
            entry.database.release_place()
        # It is outside its activity, so it is waiting for the database. Count it against the limit only once.
        elif hanging < HANGING_MAX:
            had_place = entry.database.release_place()
            if had_place and not entry.is_hanging:
                entry.is_hanging = True
                hanging += 1


async def _end(caller: BackgroundCaller, entry: Watched) -> bool:
    """End a transaction's session, or leave that to the next check. Return whether the database has responded."""
    where, results = (entry.context.run_id, entry.context.path), entry.results
    # `record` shows this work in the node's status. An attempt in a separate process or in a simulated test has no node
    # to report to, so it gets a `Background` that nobody reads.
    background = results.background if isinstance(results, NodeResults) else Background()
    record = background.shared(SESSIONS, entry.database.label)
    try:
        if await record.watch(caller.run(partial(_end_session, entry))):
            log.warning("run %s, step %s: ended the transaction of an abandoned attempt", *where)
    except Exception as error:
        log.warning("run %s, step %s: cannot end an abandoned transaction: %s", *where, error)
        return not isinstance(error, DatabaseTimeout)
    caller.reset_deadline()
    # The session is gone, or has released the lock. Later checks must not try to end it again.
    entry.lock, entry.is_running = None, False
    return True


def _end_session(entry: Watched, database: Database) -> bool:
    """End an attempt's session from the connection ``database``. Return False if it no longer has its lock."""
    if (lock := entry.lock) is None:
        return False
    with database.own_transaction():
        holder = locks.holder(database, lock.name)
        # Another node may have ended the session already, and the lock may then belong to the step's next attempt. Or
        # our attempt has finished during the query, and has reset `entry.lock`. Its session may then be in use for
        # other work.
        if holder is None or holder.session != lock.session or entry.lock is not lock:
            return False
        entry.is_ended = True
        return locks.end_holder(database, holder)
