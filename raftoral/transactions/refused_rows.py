"""Finds the refused rows of an outbox, and makes some of them pending again, for `raftoral resend`.

A row of the outbox is a start or a signal. It is *pending* until a node has sent it, and then *delivered*, or *refused*
with an error. Nodes do not send a refused row again.

But a cluster that was restored from a backup, or has started empty, lacks runs that the *lost cluster* before it had.
So it may refuse rows that were right. A row is *resendable* if it was refused since a given time, and is one of these:

- a row that the lost cluster had accepted, which its ``delivered_at`` shows;
- a signal that was refused with `RunConflict` because of its run's start, which is itself a row of the first kind;
- a signal that was refused with `UnknownRun`, unless a later row starts its run. In that case the application sent it
  too early, and the restore is not to blame.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.transactions.database import first_rows
from raftoral.transactions.outbox import PENDING, REFUSED, SIGNAL, START

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.transactions.database import Database

_STARTS_OF_RUN: Final = "SELECT 1 FROM {outbox} s WHERE s.target = r.target AND s.kind = :kind1"
"""The rows ``s`` that start the run of the row ``r``. The column ``target`` is a digest of the run's id."""

_IS_RESENDABLE: Final = (
    "r.updated_at >= :updated_at AND (r.delivered_at IS NOT NULL OR r.kind = :kind2 AND ("
    f"r.error LIKE :error1 AND NOT EXISTS ({_STARTS_OF_RUN} AND s.id > r.id) OR "
    f"r.error LIKE :error2 AND EXISTS ({_STARTS_OF_RUN} AND s.id < r.id AND s.state = :state "
    "AND s.delivered_at IS NOT NULL)))"
)
"""Whether the refused row ``r`` is resendable. `find` has the parameters, which are named after their columns."""


class RefusedRow(NamedTuple):
    """A refused row. ``error`` is only the name of the error's class, since a message may quote values."""

    id: int
    kind: str
    run_id: str
    error: str

    @property
    def is_late(self) -> bool:
        """Whether it is a signal whose run had ended."""
        return self.kind == SIGNAL and self.error in ("RunEnded", "ResultExpired")

    def __str__(self) -> str:
        return f"{self.id} ({self.kind} of {self.run_id})"


def find(database: Database, since: int, *, resendable: bool, limit: int = 0) -> list[RefusedRow]:
    """Return the resendable rows that were refused ``since`` that time, or all other refused rows.

    The newest come first. But signals whose runs had ended (`RefusedRow.is_late`) need no action, and come last, so
    that they push no other row beyond the ``limit``.
    """
    sql = (
        "SELECT r.id, r.kind, r.run_id, r.error FROM {outbox} r WHERE r.state = :state "
        f"AND CASE WHEN {_IS_RESENDABLE} THEN 1 ELSE 0 END = {resendable:d} "
        "ORDER BY CASE WHEN r.kind = :kind2 AND (r.error LIKE :error3 OR r.error LIKE :error4) THEN 1 ELSE 0 END, "
        "r.id DESC " + (first_rows(database, limit) if limit else "")
    )
    values = {"kind1": START, "kind2": SIGNAL, "error1": "UnknownRun%", "error2": "RunConflict%"}
    values |= {"error3": "RunEnded%", "error4": "ResultExpired%"}
    found = database.execute(sql, state=REFUSED, updated_at=since, **values).rows
    return [
        RefusedRow(id, kind, run_id, (error or REFUSED).partition(":")[0])
        for id, kind, run_id, error in found
    ]


def resend(database: Database, rows: Iterable[RefusedRow]) -> None:
    """Make rows pending, in one transaction.

    They keep ``error`` and ``updated_at``. From those, the next delivery can tell that this cluster has refused a start
    because it already had that run, which must not start a second time.
    """
    sql = "UPDATE {outbox} SET state = :state WHERE id = :id AND state = :state1"
    with database.own_transaction():
        for row in rows:
            database.execute(sql, id=row.id, state=PENDING, state1=REFUSED)
