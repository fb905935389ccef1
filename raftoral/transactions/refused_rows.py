"""Reads the refused rows of an outbox, and makes those pending again that a lost disk may have caused.

Those are *resendable*: a row that a lost cluster had accepted, a signal that was refused for such a start, and a signal
whose run was unknown, as it is to a node that has started empty. A signal that preceded its run's start is not.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.transactions.database import first_rows
from raftoral.transactions.outbox import PENDING, REFUSED, SIGNAL, START

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.transactions.database import Database

_ITS_STARTS: Final = "SELECT 1 FROM {outbox} s WHERE s.target = r.target AND s.kind = :kind1"
_IS_RESENDABLE: Final = (
    "r.updated_at >= :updated_at AND (r.delivered_at IS NOT NULL OR r.kind = :kind2 AND ("
    f"r.error LIKE :error1 AND NOT EXISTS ({_ITS_STARTS} AND s.id > r.id) OR "
    f"r.error LIKE :error2 AND EXISTS ({_ITS_STARTS} AND s.id < r.id AND s.state = :state "
    "AND s.delivered_at IS NOT NULL)))"
)


class RefusedRow(NamedTuple):
    """A refused row. ``error`` is only a name, since a message may quote values."""

    id: int
    kind: str
    run_id: str
    error: str

    def __str__(self) -> str:
        return f"{self.id} ({self.kind} of {self.run_id})"


def find(database: Database, since: int, *, resendable: bool, limit: int = 0) -> list[RefusedRow]:
    """Return the resendable rows that were refused ``since`` that time, or all other refused rows; newest first."""
    sql = (
        "SELECT r.id, r.kind, r.run_id, r.error FROM {outbox} r WHERE r.state = :state "
        f"AND CASE WHEN {_IS_RESENDABLE} THEN 1 ELSE 0 END = {resendable:d} ORDER BY r.id DESC "
        + (first_rows(database, limit) if limit else "")
    )
    values = {"kind1": START, "kind2": SIGNAL, "error1": "UnknownRun%", "error2": "RunConflict%"}
    found = database.execute(sql, state=REFUSED, updated_at=since, **values).rows
    return [
        RefusedRow(id, kind, run_id, (error or REFUSED).partition(":")[0])
        for id, kind, run_id, error in found
    ]


def resend(database: Database, rows: Iterable[RefusedRow]) -> None:
    """Make rows pending, all at once. They keep their error and its time, which `sending.start` reads."""
    sql = "UPDATE {outbox} SET state = :state WHERE id = :id AND state = :state1"
    with database.own_transaction():
        for row in rows:
            database.execute(sql, id=row.id, state=PENDING, state1=REFUSED)
