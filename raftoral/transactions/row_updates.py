"""Updates the rows of the outbox after an attempt to deliver them, in few SQL statements.

The *outbox* is a table in the application's database. Each row asks to start a run or to send it a signal, and a
*relay* on a node delivers it to the cluster. The relay then stores the row's error, or marks it as delivered, with the
cluster and the time. That second kind of change is a *receipt*. Up to 32 receipts share one statement, roughly:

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
"""In a cluster that encrypts its data, a change also replaces the row's payload with the encrypted form. A larger
payload than this gets its own statement, since servers limit the size of one."""

_CONFLICTS: Final = ("40P01", "40001", 1020, 1213)
"""The values of `error_code` for a deadlock or a serialization failure: two of PostgreSQL, and two of MySQL."""

Changes: TypeAlias = dict[int, dict[str, Any]]
"""The new values of columns, by the id of their row: ``{41: {"state": "delivered", "request": "9f3a...", ...}}``."""

_IDENTITY: Final = ("request", "target")
"""The columns in `Changes` that go into the WHERE clause, and are not set.

Suppose that the database fails over while row 41 is being delivered, and loses that row. It may then give the id 41 to
a new row, which must not be marked as delivered. The two differ in ``request``, the key by which the cluster detects
duplicates, or in ``target``, a digest of the run's id.
"""


def update_all(database: Database, changes: Changes) -> None:
    """Change rows in this order, except those whose delivery another node has recorded."""
    # On any other database, each row gets a plain statement of its own.
    size = ROWS_PER_UPDATE if database.vendor in (POSTGRESQL, MYSQL, SQLITE) else 1
    for batch in _batches(changes, size):
        try:
            _update(database, batch)
        except Exception as error:
            if error_code(error) not in _CONFLICTS:
                raise
            # Another node may be recording the same rows. A statement for one row cannot deadlock with it over the
            # order of the rows, so try again one by one.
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
    # A MySQL column or connection whose character set is not full UTF-8 may be unable to hold an error's text
    # (`unfit`), which is then stored in ASCII. Only the first row can have an error, since such a change is alone in
    # its batch.
    if text.unfit(database, "outbox", {"error": rows[0].get("error")}):
        rows[0]["error"] = text.in_ascii(rows[0]["error"])
    # `listed` returns the SQL and the parameters of an IN list: "(:id0, :id1)" and {"id0": 41, "id1": 43}.
    ids, parameters = listed("id", [*batch])
    # The parameter is called `state1`, because `state` may be taken by the new value of that column.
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
            # Row number 0 has the parameters `:id0`, from `listed` above, and for example `:delivered_at0`.
            parameters |= {f"{name}{each}": row[name] for each, row in enumerate(rows)}
            cases = " ".join(f"WHEN :id{each} THEN :{name}{each}" for each in range(len(rows)))
            assignments.append(f"{name} = CASE id {cases} ELSE {name} END")
    # Make MySQL find the rows by id. If it scanned another index, it would wait for the locks on rows that the
    # application's open transactions have inserted.
    index = " FORCE INDEX (PRIMARY)" if database.vendor == MYSQL else ""
    # `execute` replaces `{outbox}` with the table's name.
    sql = f"UPDATE {{outbox}}{index} SET {', '.join(assignments)} WHERE {' AND '.join(conditions)}"
    database.execute(sql, state1=DELIVERED, **parameters)
