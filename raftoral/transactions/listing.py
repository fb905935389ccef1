"""Lists the steps that a run, restored from a backup, has already ended in the application's SQL database.

A *transactional* activity runs SQL in that database. In the same transaction, it writes a row with its result to the
*table of results*. A step that fails gets a row with its failure, called a *bar*.

Suppose that an order commits its step `ship` at 09:30. The cluster is then *lost*, and is restored from its backup of
09:00. The order knows nothing of `ship`, and could take another path, to `refund`: the goods would be both shipped and
refunded. So it first lists its rows and those of its descendants (`raftoral.runtime.transactions.restored_paths`).

Only activities have a connection to the database. So the node calls a transactional activity as a *probe*, which runs
none of the activity's SQL, and returns one page of this list in the details of a failure.

A *generation* is the number of one history of a run, and an operator's retry of a failed run starts the next.

Rows are selected by run id, but an id can be used again. A row's key digests the run's *lineage*, which distinguishes
those runs, and no column has that. So `to_page` computes each key again, and keeps the rows where it matches.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final

from raftoral.replay.transactional import STOPS, ListedRow, Listing, ListQuery
from raftoral.transactions import text
from raftoral.transactions.database import first_rows
from raftoral.transactions.rows import as_mariadb_uuid, hex_of, key_from, unpack_failure
from raftoral.transactions.standbys import read_replicated

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.replay.activity.context import ResultAccess
    from raftoral.transactions.database import Database

PAGE_ROWS: Final = 500
PAGE_BYTES: Final = 64 * 1024
"""A page ends once its run ids and steps take this many bytes, since a failure's size is limited."""


def table_id(database: Database) -> str:
    """Return a digest that identifies the table of results in this process."""
    return sha256(repr(database.name).encode()).hexdigest()[:16]


def select(database: Database, run_id: str, query: ListQuery) -> Sequence[Sequence[Any]]:
    """Return the next rows for `to_page`. Without an index on ``run_id``, this reads the whole table."""
    # The f-strings fill in only the limit of rows, and turn `{{key}}` into `{key}`. `Database.execute` then replaces
    # `{key}` and `{results}` with the names of the key column and the table, and binds each `:name` to a value below.
    sql = (
        f"SELECT {{key}}, run_id, generation, step, CASE WHEN result IS NULL THEN 0 ELSE 1 END, failure, failed_in, "
        "created_at FROM {results} WHERE ((run_id IN (:run_id1, :run_id2) AND generation >= :generation) "
        "OR run_id LIKE :run_id3 ESCAPE '!' OR run_id LIKE :run_id4 ESCAPE '!') "
        f"AND {{key}} > :key ORDER BY {{key}} {first_rows(database, PAGE_ROWS)}"
    )
    # In MySQL, an id that the column's character set cannot hold is stored escaped. So look for both spellings.
    plain, escaped = text.spellings(database, run_id)
    # Despite its name, `query.keys` is a generation: the first one whose rows are listed.
    values = {"run_id1": plain, "run_id2": escaped, "generation": query.keys}
    values |= {"run_id3": _descendants_of(plain), "run_id4": _descendants_of(escaped)}
    # `query.after` is the key at which the previous page ended. `read_replicated` runs the query, and keeps us from
    # acting on a row that the database's synchronous standby lacks.
    return read_replicated(database, "results", sql, key=query.after or "0" * 32, **values)


def _descendants_of(run_id: str) -> str:
    """Return a pattern for ``LIKE``. The id of a descendant starts with the run's id and a slash."""
    return run_id.replace("!", "!!").replace("%", "!%").replace("_", "!_") + "/%"


def to_page(
    database: Database, results: ResultAccess, run_id: str, found: Sequence[Sequence[Any]]
) -> Listing:
    """Return the page for the rows that `select` has found. Its ``after`` is the key at which to continue, or "".

    The page leaves out:

    - the rows whose keys cannot be computed again: those of other runs with the same id, and those of transactions that
      an activity has named with `remember`;
    - the bars from before a retry of the run, since they do not show that the lost cluster got past their steps.
    """
    # `results` is the probe's link to the node. Its `info` has the restored run's lineage and present generation.
    info, size, key = results.info, 0, ""
    rows: list[ListedRow] = []
    for (
        stored_key,
        stored_run,
        generation,
        stored_step,
        has_result,
        failure,
        failed_in,
        at,
    ) in found:
        if size > PAGE_BYTES:
            return Listing(table_id(database), rows, key)
        key = hex_of(stored_key)
        row_run, step = text.unescaped(stored_run), text.unescaped(stored_step)
        # The key that this step has in our lineage. A `part` is a name from `remember`, which no column has.
        expected = key_from(row_run, info.lineage, generation, step, part="")
        # MariaDB's UUID type refuses some values, so such a key is stored with one bit cleared.
        if key not in (expected, as_mariadb_uuid(expected)):
            continue
        stop = ""
        # Suppose that `ship` failed in generation 0 (`failed_in`), and the run was then retried, so it is in generation
        # 1 (`info.generation`). The retry has lifted that bar, so leave it out. The present generation of a descendant
        # is not known here, so its bars stay.
        is_bar = failed_in is not None and not has_result
        if is_bar and row_run == run_id and failed_in < info.generation:
            continue
        # Find out whether the step was cancelled or terminated in the lost cluster. The restored run does not know of
        # that *stop*, and would take the bar for an ordinary failure, so it must not start the step. Only a failure
        # from the present generation or a later one matters. `failed_in` is missing if the activity has executed COMMIT
        # itself before it failed. That counts as generation 0.
        if failure is not None and row_run == run_id and (failed_in or 0) >= info.generation:
            # The failure may be encrypted. `results.open` has the node decrypt it, and `wait` awaits that.
            ended, cancelling = unpack_failure(database.wait(results.open(bytes(failure))))
            # `ended` is [name, message, details]. `STOPS` has the (name, message) of each failure that a stop causes,
            # and the name is "Cancelled" or "Terminated". A cancelled step may also have raised an error of its own,
            # and then only `cancelling` shows the cancellation.
            if tuple(ended[:2]) in STOPS:
                stop = str(ended[0])
            else:
                stop = "Cancelled" if cancelling else ""
        rows.append(ListedRow(row_run, generation, step, bool(has_result), stop, at))
        size += len(f"{row_run}{step}".encode())
    return Listing(table_id(database), rows, key if len(found) == PAGE_ROWS else "")
