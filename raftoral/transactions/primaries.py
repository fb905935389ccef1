"""Notices that a connection leads to a server which is no longer the primary.

After a switchover, a DNS name or a router moves only new connections, so the application's pool keeps some to the
former primary. That server is now read-only. Steps would fail on those connections again and again, and a poll would
succeed for ever without seeing a new row.

So a connection that refuses a write is discarded. Asking the server whether it is read-only is not enough, because a
pooler may send queries to a replica and writes to the primary. A poll writes nothing, so `may_be_former_primary` tests
its connection with an update that matches no row.

A former primary may also still accept writes. On PostgreSQL, a poll then notices that its synchronous standby has left.

If a step fails on a new connection too, the address still leads to the old server, and reconnecting at once would be in
vain. So no connection is discarded for the next 2 s. That delay doubles with further failures, up to 8 s.

A *step* is a workflow's call that writes to the application's database. A *poll* is a node's regular read of a table
there. The refused writes are remembered for each database, and `recent_refusals` tells the node about them.
"""

from __future__ import annotations

import time
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftoral.transactions.database import MYSQL, POSTGRESQL, error_code
from raftoral.transactions.standbys import lacks_standby

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterator

    from raftoral.transactions.database import Database

FIRST_DELAY_S, LONGEST_DELAY_S = 2.0, 8.0
"""The bounds of the delay between two reconnections to a server that stays read-only. It doubles."""

REFUSAL_EXPIRES_S: Final = 90.0
"""How long a refusal counts if no write follows. That outlasts the delay between two attempts of a step."""

# The error codes for a write to a read-only server or transaction. "25006" is PostgreSQL's.
MYSQL_READ_ONLY: Final = (1290, 1792, 1836)
_READ_ONLY: Final = ("25006", *MYSQL_READ_ONLY)

_MAY_BE_READ_ONLY: Final = {
    POSTGRESQL: "SELECT current_setting('transaction_read_only') = 'on'",
    MYSQL: "SELECT @@read_only",
}


@dataclass(slots=True)
class _Refusals:
    """The writes that a database has refused since it last accepted one."""

    last_at: float = 0.0
    """The monotonic time of the last one."""
    step_failed_at: float | None = None
    """When one has last made an attempt of a step fail."""
    discard_at: float = 0.0
    """From when on a read-only connection is discarded again."""
    delay_s: float = 0.0
    """The delay that led to ``discard_at``."""


_refusals: dict[Hashable, _Refusals] = {}
"""By the database's name."""


def is_read_only(error: BaseException) -> bool:
    """Return whether an error says that a connection accepts no writes."""
    return error_code(error) in _READ_ONLY


def next_delay_s(delay_s: float) -> float:
    """Return the delay that follows ``delay_s``, which is zero at first."""
    return min(max(FIRST_DELAY_S, 2 * delay_s), LONGEST_DELAY_S)


def may_reconnect(database: Database) -> bool:
    """Return False during the delay after a step has failed, since a new connection would be read-only too."""
    refusals = _refusals.get(database.name)
    return refusals is None or time.monotonic() >= refusals.discard_at


@contextmanager
def discarded_if_read_only(database: Database) -> Iterator[None]:
    """Discard the open connection if it refuses a write in the block."""
    try:
        yield
    except Exception as error:
        if is_read_only(error):
            _refusals.setdefault(database.name, _Refusals()).last_at = time.monotonic()
            if may_reconnect(database):
                database.discard()
        raise


@contextmanager
def unless_read_only() -> Iterator[None]:
    """End the block silently if the database refuses writes. A replica gets its changes from the primary."""
    try:
        yield
    except Exception as error:
        of_sqlite = getattr(error.__cause__, "sqlite_errorname", None)
        if not (is_read_only(error) or of_sqlite == "SQLITE_READONLY"):
            raise


def note_failed_step(database: Database) -> None:
    """Record that an attempt has failed because its connection was read-only."""
    refusals, now = _refusals.setdefault(database.name, _Refusals()), time.monotonic()
    refusals.last_at = refusals.step_failed_at = now
    # Start the next, longer delay, unless one is still running.
    if now >= refusals.discard_at:
        refusals.delay_s = next_delay_s(refusals.delay_s)
        refusals.discard_at = now + refusals.delay_s


def note_write(database: Database) -> None:
    """Record that a connection accepts writes."""
    # Every step comes here, and usually there are none.
    if _refusals:
        _refusals.pop(database.name, None)


def recent_refusals(database: Database) -> tuple[bool, bool]:
    """Return whether the connections of this process are read-only, and whether steps fail for that reason."""
    refusals, since = _refusals.get(database.name), time.monotonic() - REFUSAL_EXPIRES_S
    if refusals is None or refusals.last_at < since:
        return False, False
    return True, refusals.step_failed_at is not None and refusals.step_failed_at >= since


def refuses_writes(database: Database, which: str) -> bool:
    """Return whether the open connection is read-only, and if so discard it.

    This tries an update of no row on the table ``which``: "results" or "outbox".
    """
    try:
        with discarded_if_read_only(database):
            # The text becomes "UPDATE {outbox} ...", for example, and `execute` fills in the table's real name.
            database.execute(f"UPDATE {{{which}}} SET run_id = run_id WHERE 0 = 1")
    except Exception as error:
        return is_read_only(error)
    return False


def may_be_former_primary(database: Database, which: str) -> bool:
    """Return whether a connection that polls a table should be replaced. Call this outside a transaction.

    A former primary responds to every poll, but never has a new row. It shows in one of two ways: it refuses writes, or
    it still accepts them, but its synchronous standby is no longer connected.
    """
    if database.vendor not in _MAY_BE_READ_ONLY:
        return False
    with suppress(Exception), database.autocommit():  # The poll reports errors.
        # The server says that it accepts writes. That leaves the second sign, which is checked only on PostgreSQL.
        if not database.execute(_MAY_BE_READ_ONLY[database.vendor]).rows[0][0]:
            note_write(database)
            return database.vendor == POSTGRESQL and lacks_standby(database)
        # The response may have come from a replica behind a pooler. Only a write tells.
        if refuses_writes(database, which):
            return True
        note_write(database)
    return False
