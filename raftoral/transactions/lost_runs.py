"""Keeps a run from repeating the SQL that another run with its id has committed before a restore.

A restored cluster does not know the runs that the original, *lost* cluster has started in the *lost period*:

    09:00   Backup.
    09:30   A caller starts transfer-7. Its step `debit` commits, with a row in the table of results.
    11:00   Restore. The cluster has no transfer-7.
    11:05   The caller starts transfer-7 again.

A row's key includes the run's *lineage*, here its start time. So the new `debit` has another key, finds no row, and
would debit twice. Only an operator can tell whether this is the same work, or new work under an old id. So an attempt
looks for *lost rows*: those of the lost period with its run's id. The database still has them; it is this cluster that
does not know of them. If one has the same call, the run is *parked*: blocked with a reason that lists the choices. Each
process reads the ids of that period once, so other runs search no table.

If it is the same work, the lost rows must get this run's keys, so that its steps find their results. That takes one
UPDATE for each row, too many to print in the reason. So the reason offers a single UPDATE, which gives one row a
special key (`_same_work_key`). That key is the operator's *confirmation*: the next attempt sees it, and changes the
keys of all the rows (`take_rows`).

A key also includes a *generation*, the number of one history of the run, and a *part*. A step usually has one
transaction, whose part is empty. An activity that commits several gives each a name with `remember`, and each such part
has a row of its own.

An attempt thus asks `LostRuns.needs_search`, and then `search`, which lets it go on, parks it, or has it `take_rows`.

In the SQL below, `Database.execute` fills in ``{results}`` and ``{key}``, the names of the table and of its key column.
"""

from __future__ import annotations

from operator import attrgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.replay.effects.sagas import UNDO
from raftoral.transactions import text
from raftoral.transactions.calls import Digests
from raftoral.transactions.database import MYSQL, schema_of
from raftoral.transactions.rows import as_mariadb_uuid, hex_of, key_from

if TYPE_CHECKING:
    from collections.abc import Hashable

    from raftoral.replay.activity.context import ActivityContext
    from raftoral.replay.transactional import StepInfo
    from raftoral.transactions.database import Database
    from raftoral.transactions.rows import Row

_IN_PERIOD: Final = "created_at > :created_at1 AND created_at <= :created_at2"


class _LostRow(NamedTuple):
    """A row from the lost period. Unless it ``is_committed``, it only records that its step has failed."""

    key: str
    generation: int
    step: str
    is_committed: bool
    arguments: str


class _Table(NamedTuple):
    """The run ids that a table has from ``since`` to the end of the lost period.

    ``runs`` has the rows of each id as they were last read, or None before that.
    """

    since: int
    runs: dict[str, list[_LostRow] | None]


_tables: dict[Hashable, _Table] = {}
"""What this process has read of each table, by `LostRuns._table_name`."""


class LostRuns:
    """The lost rows that concern one step. Its methods work in the open transaction of ``database``."""

    def __init__(
        self, database: Database, context: ActivityContext, info: StepInfo, row: Row
    ) -> None:
        """``row`` is the step's own row, under this run's key."""
        assert info.lost is not None
        # `context` has the step's `run_id`, its `path` (its name in the run), its `generation` and its `part`.
        self._database, self._context, self._row = database, context, row
        # `lost` is the lost period, from `since` to `until`. Its `last_backup` is the time of the newest backup that
        # was restored.
        self._lineage, self._lost = info.lineage, info.lost
        self._period = {"created_at1": info.lost.since, "created_at2": info.lost.until}
        self.must_take_rows = False
        """Whether an operator has confirmed the same work, so that the attempt must call `take_rows` first."""
        self._has_taken_rows = False

    def needs_search(self) -> bool:
        """Return False if earlier searches show that a step without a row may start. This reads no row."""
        table = _tables.get(self._table_name())
        # The ids have not been read, or only from a later time on than this step's lost period starts.
        if table is None or table.since > self._lost.since:
            return True
        # The list is empty if the period has no row with this id. None means that it has some, which are not read yet.
        rows = table.runs.get(self._context.run_id, [])
        return rows is None or any(map(self._conflicts, rows))

    def search(self) -> str:
        """Return why a step without a row must not start, or an empty string.

        If an operator has confirmed the same work, this sets ``must_take_rows`` instead of giving a reason.
        """
        runs, run_id = self._read_ids().runs, self._context.run_id
        if run_id not in runs:
            return ""
        rows = runs[run_id] = self._read_rows()
        if not any(map(self._conflicts, rows)):
            return ""
        # If the rows have been taken and a conflict is left, taking them again would not help, so give the reason.
        if self._is_confirmed(rows) and not self._has_taken_rows:
            self.must_take_rows = True
            return ""
        return self._reason(rows)

    def mark_found(self) -> None:
        """Move the row that the step has found out of the lost period, since this cluster now knows of its work."""
        sql = (
            f"UPDATE {{results}} SET created_at = :created_at WHERE {{key}} = :key AND {_IN_PERIOD}"
        )
        self._database.execute(
            sql, created_at=self._lost.until + 1, key=self._row.stored_key, **self._period
        )

    def _conflicts(self, row: _LostRow) -> bool:
        """Return whether a lost row may be committed work that this step would repeat or contradict."""
        if not row.is_committed:
            return False
        if self._lost.is_repeated_start and row.generation >= self._context.generation:
            # Suppose that the very request which started this run had reached the lost cluster too. The lost run was
            # then this same run, and its rows have our keys. Say that it has committed `ship`, but this run has come to
            # `refund`, which has no row. The two may have taken different paths through the code. So any lost row
            # conflicts, except one of an earlier generation.
            return True
        # Otherwise only the same call by another run conflicts. A row with our key is this run's own work.
        return self._is_same_call(row) and not self._has_own_key(row, row.generation)

    def _is_same_call(self, row: _LostRow) -> bool:
        """Return whether a lost row is from this step, with the same arguments."""
        if row.step != self._context.path:
            return False
        # The column `arguments` has two digests: of the function's arguments, and of the step's call.
        found, ours = Digests.parse(row.arguments), Digests.parse(self._row.arguments)
        # All parts of a step share the step's call. So for a part, the function's arguments must match too.
        return found == ours if self._context.part else found.step == ours.step

    def _own_key(self, step: str, generation: int) -> str:
        """Return this run's key for a step.

        The table has no column for the part. So for any other step than the current one, the part is assumed to be
        empty.
        """
        context = self._context
        part = context.part if step == context.path else ""
        return key_from(context.run_id, self._lineage, generation, step, part)

    def _has_own_key(self, row: _LostRow, generation: int) -> bool:
        """Return whether a row already has this run's key, or the variant of it that MariaDB's type UUID accepts."""
        key = self._own_key(row.step, generation)
        return row.key in (key, as_mariadb_uuid(key))

    # -------------------------------------------------------------- reading
    def _table_name(self) -> Hashable:
        """Return what identifies the table and the restore, as the key of `_tables`."""
        return self._database.name, schema_of(self._database, "results"), self._lost.until

    def _read_ids(self) -> _Table:
        """Return the run ids of the lost period. They are read once for each process."""
        name = self._table_name()
        table = _tables.get(name)
        if table is None or table.since > self._lost.since:
            # In MySQL and MariaDB, DISTINCT may merge ids that differ only in case. Selecting their bytes too keeps
            # them apart.
            exact = ", HEX(run_id)" if self._database.vendor == MYSQL else ""
            sql = f"SELECT DISTINCT run_id{exact} FROM {{results}} WHERE {_IN_PERIOD}"
            found = self._database.execute(sql, **self._period).rows
            run_ids = (text.unescaped(run_id) for run_id, *_ in found)
            table = _tables[name] = _Table(self._lost.since, dict.fromkeys(run_ids))
        return table

    def _read_rows(self) -> list[_LostRow]:
        """Return the lost rows with the run's id, oldest first."""
        database, context = self._database, self._context
        # Suppose that a backup of 09:00 is restored at 11:00, and one of 12:00 at 13:00. The lost period is then 09:00
        # to 13:00, although this cluster remembers 11:00 to 12:00. A row of one of the run's earlier generations may be
        # from that hour. So it counts as lost only if it is newer than the last backup (`created_at3`).
        sql = (
            f"SELECT {{key}}, run_id, generation, step, CASE WHEN result IS NULL THEN 0 ELSE 1 END, failed_in, "
            f"arguments FROM {{results}} WHERE run_id IN (:run_id1, :run_id2) AND {_IN_PERIOD} "
            "AND (generation >= :generation OR created_at > :created_at3) ORDER BY created_at"
        )
        # MySQL may have an id in an escaped spelling, if its column cannot hold every character.
        plain, escaped = text.spellings(database, context.run_id)
        values = {"generation": context.generation, "created_at3": self._lost.last_backup}
        found = database.execute(sql, run_id1=plain, run_id2=escaped, **values, **self._period)
        return [
            _LostRow(
                key=hex_of(key),
                generation=generation,
                step=text.unescaped(step),
                # A row usually has a result, or else `failed_in` if its step has failed. It has neither if the
                # activity's transaction was committed before the activity returned, as MariaDB does implicitly at a
                # TRUNCATE. Some of the step's SQL is then committed, so that counts too.
                is_committed=has_result or failed_in is None,
                arguments=arguments or "",
            )
            for key, run_id, generation, step, has_result, failed_in, arguments in found.rows
            # The query may have matched an id in another case. The step's own row is no lost row.
            if text.unescaped(run_id) == context.run_id and hex_of(key) != self._row.stored_key
        ]

    # -------------------------------------------------------------- advice
    def _reason(self, rows: list[_LostRow]) -> str:
        """Return the text with which the run is parked. It lists the operator's choices."""
        last = [*filter(self._conflicts, rows)][-1]
        reason = (
            "may repeat SQL: the cluster was restored, and the lost one has committed "
            f"step `{last.step:.60}` of another run with this id. "
            "To leave the database as it is, terminate the top-level run. Or change the table of results, and then "
            "`raftoral resume` this run. If it is new work, delete the rows with its `run_id` and a `created_at` from "
            f"{self._lost.since + 1} to {self._lost.until}"
        )
        # Offer to take the rows over only if some of them need another key.
        rows = self._repeated_rows(rows)
        if self._key_changes(rows) and not self._is_confirmed(rows):
            others = (
                each for each in rows if not self._has_own_key(each, self._context.generation)
            )
            # Choose the row that gets the special key: the newest committed one, if there is one.
            chosen = sorted(others, key=attrgetter("is_committed"))[-1]
            # KEY is a reserved word in MySQL.
            key = "`key`" if self._database.vendor == MYSQL else "key"
            reason += (
                ". If it is the same work, this gives it all their results: "
                f"UPDATE {self._database.table('results')} SET {key} = '{self._same_work_key()}' "
                f"WHERE {key} = '{chosen.key}'"
            )
        elif rows:
            # An UPDATE would not help: the operator has confirmed already, or the rows have our keys. The conflict may
            # be with the row of a parallel branch. It ends once that branch has found its row (`mark_found`).
            reason += ". If other branches had yet to reach their rows, just resume it again"
        return reason

    # -------------------------------------------------------------- the same work
    def take_rows(self) -> None:
        """Give the lost rows this run's keys, if an operator has confirmed them. Call this before the step's insert.

        Parallel steps may all do this. They change the keys in sorted order, so that they do not deadlock.
        """
        has_rows = self._context.run_id in self._read_ids().runs
        rows = self._repeated_rows(self._read_rows() if has_rows else [])
        changes = self._key_changes(rows) if self._is_confirmed(rows) else {}
        for key, row in sorted(changes.items()):
            if not self._is_confirmation_of_other_part(row):
                self._change_key(row, key)
        self.must_take_rows, self._has_taken_rows = False, True

    def _is_confirmation_of_other_part(self, row: _LostRow) -> bool:
        """Return whether this transaction is a part, and ``row`` has the special key but is from another call.

        Suppose that a step has the parts ``a`` and ``b``, and the operator has given the special key to the row of
        ``b``. Only a part's own transaction can compute that part's key, so each takes its own row. If ``a`` changed
        the key of that row too, ``b`` would find no confirmation.
        """
        if not self._context.part:
            return False
        return row.key == self._same_work_key() and not self._is_same_call(row)

    def _change_key(self, row: _LostRow, key: str) -> None:
        """Give a lost row a new key, unless this run has a row under that key already."""
        existing = self._database.execute("SELECT 1 FROM {results} WHERE {key} = :key", key=key)
        if not existing.rows:
            sql = "UPDATE {results} SET {key} = :key1 WHERE {key} = :key2"
            self._database.execute(sql, key1=key, key2=row.key)

    def _same_work_key(self) -> str:
        """Return the key that an operator gives to one lost row, to confirm that this run repeats the lost one."""
        # It is the key of a step with an empty name, which no real step has.
        return self._stored(self._own_key("", self._context.generation))

    def _is_confirmed(self, rows: list[_LostRow]) -> bool:
        return self._same_work_key() in (each.key for each in rows)

    def _stored(self, key: str) -> str:
        """Return a key as new rows get it. In MySQL and MariaDB, that is the variant which the type UUID accepts."""
        return as_mariadb_uuid(key) if self._database.vendor == MYSQL else key

    def _repeated_rows(self, rows: list[_LostRow]) -> list[_LostRow]:
        """Return the rows that this run may take over: those of the one lost generation whose work it repeats.

        There are none if that generation has undone a step by a *compensation*, such as a refund. This run must not
        reuse results whose work has been undone.
        """
        # Choose the generation that has made this step's call. If none has, choose the one with this run's number.
        same_calls = filter(self._conflicts, filter(self._is_same_call, rows))
        repeated = next((each.generation for each in same_calls), self._context.generation)
        rows = [each for each in rows if each.generation == repeated]
        # The name of a compensation's step starts with `UNDO`.
        return [] if any(each.step.startswith(UNDO) for each in rows) else rows

    def _key_changes(self, rows: list[_LostRow]) -> dict[str, _LostRow]:
        """Return the `_repeated_rows` that lack this run's keys, by those keys."""
        generation = self._context.generation
        changes: dict[str, _LostRow] = {}
        # The steps for which some row has our key already.
        taken = {each.step for each in rows if self._has_own_key(each, generation)}
        # A step with parts has several rows, but only one key can be computed for it here. The row of the same call
        # should get that key, so it is sorted first.
        for each in sorted(rows, key=self._is_same_call, reverse=True):
            if each.step not in taken:
                changes.setdefault(self._stored(self._own_key(each.step, generation)), each)
        return changes
