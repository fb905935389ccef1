"""The rows of steps: their key, and the statements that read and write them.

| ``result`` | ``failure`` | the step |
| --- | --- | --- |
| set | NULL | has committed |
| NULL | set | has failed, and is barred |
| set | set | has committed, and was recorded with an unknown outcome |
| NULL | NULL, or set without ``failed_in`` | has committed in part, because its transaction ended early |

``failed_in`` is the run's generation when it failed, so a failure does not bind the generations that retries start.
The table of release 0.4 lacks the columns in `NEW_COLUMNS`, and has only rows of the first kind.
"""

from __future__ import annotations

from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import pack, pack_record, unpack_trusted
from raftoral.replay.history import EVENT_BYTES_MAX
from raftoral.transactions import locks
from raftoral.transactions.database import MYSQL, POSTGRESQL, first_rows, now

if TYPE_CHECKING:
    from raftoral.replay.context import ActivityContext
    from raftoral.replay.history import Failure
    from raftoral.transactions.database import Database

NEW_COLUMNS: Final = ("function_name", "arguments", "failure", "failed_in")


def key_of(context: ActivityContext, lineage: str) -> str:
    """Return the key of a step's row: 128 bits in hexadecimal. Stored rows depend on this formula.

    The key changes whenever the step's default idempotency key does, and also when a run id is reused.
    """
    return key_from(context.run_id, lineage, context.generation, context.path, context.part)


def key_from(run_id: str, lineage: str, generation: int, path: str, part: str) -> str:
    """Return `key_of` for the step that has these values."""
    return sha256(pack_record((run_id, lineage, generation, path, part))).hexdigest()[:32]


def as_mariadb_uuid(key: str) -> str:
    """Return a key unchanged if MariaDB's type ``UUID`` accepts it, and otherwise with one bit cleared."""
    data = bytearray.fromhex(key)
    if data[6] & 0x80 and 0 < data[8] <= 0x80:
        data[6] &= 0x7F
    return data.hex()


def pack_failure(failure: Failure, *, cancelling: bool) -> bytes:
    """Return the plaintext of the column ``failure``. A cancelled step may have ended with an error of its own."""
    return pack([failure, cancelling], floats=True, bytes_max=EVENT_BYTES_MAX + 2)


def unpack_failure(data: bytes) -> tuple[Failure, bool]:
    """Return the arguments of `pack_failure`."""
    pair: Any = unpack_trusted(data)
    return pair[0], pair[1]


class Stored(NamedTuple):
    """A committed row. ``function_name`` and ``arguments`` are None if release 0.4 or its table wrote it."""

    result: bytes | None
    function_name: str | None = None
    arguments: str | None = None
    failure: bytes | None = None
    failed_in: int | None = None

    @property
    def is_partial(self) -> bool:
        """Whether the row was committed before its activity had returned. No retry lifts such a row."""
        return self.result is None and self.failed_in is None


class Row:
    """The row of one step. Its methods work in the open transaction of ``database``."""

    def __init__(
        self, database: Database, context: ActivityContext, lineage: str, call: tuple[str, str]
    ) -> None:
        """``call`` is the function's name and the digest of its arguments."""
        self.key = key_of(context, lineage)
        self.is_old = False
        """Whether the table lacks `NEW_COLUMNS`."""
        self._database = database
        self._context = context
        self._call = call
        self._is_serializable = False

    @property
    def stored_key(self) -> str:
        """The key as the table has it."""
        return as_mariadb_uuid(self.key) if self._database.checks_uuids else self.key

    def claim(self, *, lifts_before: int | None = None) -> locks.Lock | None:
        """Lock the key and insert the row without a result; return the lock. Raises `Duplicate` or `Busy`.

        A bar of a generation before ``lifts_before`` is replaced. It stays if the transaction rolls back.
        """
        database, lock = self._database, None
        if lifts_before is not None or database.vendor == MYSQL:
            lock = locks.take(database, self.key)
        with locks.bounded():
            if lifts_before is not None:
                sql = "DELETE FROM {results} WHERE {key} = :key AND result IS NULL AND failed_in < :failed_in"
                database.execute(sql, key=self.stored_key, failed_in=lifts_before)
            if database.vendor != POSTGRESQL:
                self._insert()
                return lock
            # One statement takes the lock, inserts the row, and leaves the activity's own waits unbounded.
            returning = (
                f"{locks.POSTGRESQL_NAME}, pg_backend_pid(), current_setting('transaction_isolation'), "
                f"{locks.POSTGRESQL_UNBOUND}"
            )
            name, session, isolation, _ = self._insert(
                f" RETURNING {returning}",
                "" if lifts_before is not None else f" + {locks.POSTGRESQL_TAKE}",
                locks.parameters(database, self.key),
            )[0]
        self._is_serializable = isolation == "serializable"
        return locks.Lock(name, session)

    def _insert(
        self, suffix: str = "", addend: str = "", more: dict[str, Any] | None = None, **values: Any
    ) -> Any:
        """Insert the row with these ``values``. ``addend`` follows its time, and ``more`` are further parameters."""
        context = self._context
        values |= {"run_id": context.run_id, "generation": context.generation, "step": context.path}
        if not self.is_old:
            values["function_name"], values["arguments"] = self._call
        sql = (
            f"INSERT INTO {{results}} ({{key}}, created_at, {', '.join(values)}) "
            f"VALUES (:key, :created_at{addend}, :{', :'.join(values)}){suffix}"
        )
        values |= {"key": self.stored_key, "created_at": now(), **(more or {})}
        return self._database.execute(sql, **values).rows

    def set_result(self, result: bytes) -> bool:
        """Write the result into the claimed row; return False if the row is gone."""
        if self._is_serializable:
            # The search of an UPDATE takes a predicate lock, with which the inserts of all other steps conflict.
            suffix = (
                " ON CONFLICT ({key}) DO UPDATE SET result = excluded.result RETURNING xmax <> 0"
            )
            return bool(self._insert(suffix, result=result)[0][0])
        sql = "UPDATE {results} SET result = :result WHERE {key} = :key"
        return self._database.execute(sql, result=result, key=self.stored_key).changed == 1

    def read(self) -> Stored | None:
        """Return the committed row."""
        columns = ", ".join(Stored._fields[: 1 if self.is_old else None])
        sql = f"SELECT {columns} FROM {{results}} WHERE {{key}} = :key"
        for row in self._database.execute(sql, key=self.stored_key).rows:
            values: list[Any] = [
                bytes(each) if isinstance(each, memoryview) else each for each in row
            ]
            return Stored(*values)
        return None

    def run_has_bar(self) -> bool:
        """Return whether a step of the run, or of one of its descendants, has failed. This reads the whole table."""
        run_id = self._context.run_id
        sql = (
            "SELECT 1 FROM {results} WHERE failure IS NOT NULL AND (run_id = :run_id OR "
            f"SUBSTR(run_id, 1, {len(run_id) + 1}) = :run_id1) {first_rows(self._database, 1)}"
        )
        return bool(self._database.execute(sql, run_id=run_id, run_id1=f"{run_id}/").rows)

    def insert_bar(self, failure: bytes, generation: int) -> None:
        """Insert the row as a bar. Raises `Duplicate` or `Busy`."""
        with locks.bounded():
            self._insert(failure=failure, failed_in=generation)

    def set_failure(self, failure: bytes | None, generation: int | None) -> None:
        """Replace the failure in the committed row."""
        sql = "UPDATE {results} SET failure = :failure, failed_in = :failed_in WHERE {key} = :key"
        with locks.bounded():
            self._database.execute(sql, failure=failure, failed_in=generation, key=self.stored_key)
