"""How many runs of each workflow have each status, without a scan.

A group begins to count when it is first asked (`CountRuns`), so data of older releases is counted too, and a cluster
that never asks pays nothing. It goes through its runs in slices; those up to the *cursor* are counted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines import layout

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.runs import Run

CURSOR: Final = layout.count_key("counted")
ALL: Final = b"\xff"
"""The cursor when all runs are counted."""
_PREFIX: Final = "of/"


def add(txn: Transaction, run: Run, more: int) -> None:
    """Count a run that comes (1) or goes (-1), if the cursor has passed it."""
    cursor = txn.get(CURSOR)
    if cursor is not None and layout.list_key(layout.EVERYTHING, run.started_at, run.id) <= cursor:
        layout.add(txn, f"{_PREFIX}{run.status}/{run.name}", more)


def counts(reader: Reader) -> dict[tuple[str, str], int]:
    """Return the number of runs for each status and workflow; complete once the cursor is `ALL`."""
    prefix, found = layout.count_key(_PREFIX), {}
    for key, data in reader.scan(prefix):
        status, _, name = key[len(prefix) :].decode().partition("/")
        found[status, name] = layout.number_of(data)
    return found
