"""Records what has become of the outbox's rows, for the relay of workflows and that of tasks.

The *outbox* is the application's table of starts and signals, and a *relay* delivers them. It then marks each row as
delivered, with a *receipt* (the cluster and the time), or stores its error. Up to 32 receipts share one statement,
which is roughly:

    UPDATE outbox SET state = 'delivered', delivered_at = CASE id WHEN 41 THEN ... WHEN 43 THEN ... END
    WHERE id IN (41, 43) AND state <> 'delivered' AND request IN (...) AND target IN (...)

Call these functions under `Database.autocommit`. A node that went silent inside a transaction would keep its row locks,
and so stop the delivery on every node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftoral.transactions import text
from raftoral.transactions.database import MYSQL, POSTGRESQL, SQLITE, error_code, listed, now
from raftoral.transactions.outbox import DELIVERED

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.transactions.database import Database

ROWS_PER_UPDATE: Final = 32
SHARED_PAYLOAD_BYTES_MAX: Final = 8 * 1024
"""A larger encrypted payload gets its own statement, since servers limit the size of one."""

_CONFLICTS: Final = ("40P01", "40001", 1020, 1213)
"""The values of `error_code` for a deadlock or a serialization failure."""

Changes: TypeAlias = dict[int, dict[str, Any]]
"""The new values of columns, by the id of their row: ``{41: {"state": "delivered", "request": "9f3a...", ...}}``."""

_IDENTITY: Final = ("request", "target")
"""The columns in `Changes` that are conditions, and no new values. ``request`` is the row's id for deduplication,
and ``target`` a digest of its run's id. A database that has lost commits may give the id 41 to a new row, which must
not get the receipt of the lost row 41. The two differ in these columns."""


def update_all(database: Database, changes: Changes) -> None:
    """Change rows in this order, except those whose delivery another node has recorded."""
    size = ROWS_PER_UPDATE if database.vendor in (POSTGRESQL, MYSQL, SQLITE) else 1
    for batch in _batches(changes, size):
        try:
            _update(database, batch)
        except Exception as error:
            if error_code(error) not in _CONFLICTS:
                raise
            # Another node is recording the same rows. So update them one by one, which locks one row at a time.
            for id, values in batch.items():
                _update(database, {id: values})


def _batches(changes: Changes, size: int) -> Iterator[Changes]:
    """Group consecutive receipts that have the same columns. Every other change is alone."""
    batch: Changes = {}
    batch_columns: list[str] | None = None
    for id, values in changes.items():
        is_small = len(values.get("payload", b"")) <= SHARED_PAYLOAD_BYTES_MAX
        may_share = is_small and values.get("state") == DELIVERED
        columns = [*values] if may_share else None
        fits_batch = may_share and columns == batch_columns and len(batch) != size
        if batch and not fits_batch:
            yield batch
            batch = {}
        batch[id], batch_columns = values, columns
    if batch:
        yield batch


def _update(database: Database, batch: Changes) -> None:
    """Apply a batch in one statement."""
    at = now()
    rows = [{"updated_at": at, **values} for values in batch.values()]
    # An old table of MySQL may not hold all characters of an error. A change with an error is alone in its batch, so
    # only the first row can have one.
    if text.unfit(database, "outbox", {"error": rows[0].get("error")}):
        rows[0]["error"] = text.in_ascii(rows[0]["error"])
    # `listed` returns the SQL and the parameters of an IN list: "(:id0, :id1)" and {"id0": 41, "id1": 43}.
    ids, parameters = listed("id", [*batch])
    assignments, conditions = [], [f"id IN {ids}", "state <> :state1"]
    # A column gets a plain value if all rows agree on it, and otherwise a CASE by id.
    for name, first_value in rows[0].items():
        if name in _IDENTITY:
            expected, values = listed(name, [row[name] for row in rows])
            parameters |= values
            conditions.append(f"{name} IN {expected}")
        elif all(row[name] == first_value for row in rows):
            parameters[name] = first_value
            assignments.append(f"{name} = :{name}")
        else:
            parameters |= {f"{name}{each}": row[name] for each, row in enumerate(rows)}
            cases = " ".join(f"WHEN :id{each} THEN :{name}{each}" for each in range(len(rows)))
            assignments.append(f"{name} = CASE id {cases} ELSE {name} END")
    # With another index, MySQL would wait for the rows that the application's open transactions have inserted.
    index = " FORCE INDEX (PRIMARY)" if database.vendor == MYSQL else ""
    sql = f"UPDATE {{outbox}}{index} SET {', '.join(assignments)} WHERE {' AND '.join(conditions)}"
    database.execute(sql, state1=DELIVERED, **parameters)
