"""Counts the times in a row that a schedule has skipped because its previous run was still live.

One attempt hangs, so its run never ends, and the nightly job is skipped for a month. No run fails meanwhile, so nothing
would alert an operator. With this count, `raftoral attention`, the list of what needs an operator, shows the schedule
from its third skipped time on. `raftoral.machines.schedules.schedules` clears the count when a run starts, or the
schedule is paused.

Only schedules that are skipping have a key here, so that finding them reads no others.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader, Transaction

SKIPPING: Final = "skipping"
"""The kind of cause under which `attention` lists such a schedule."""

SKIPS_MIN: Final = 3
"""From so many skipped times in a row, a schedule needs attention."""

_PREFIX: Final = b"J/s/"


class Skips(NamedTuple):
    """A schedule has skipped its last ``times``, the first of which was ``since``."""

    times: int
    since: int


def add(txn: Transaction, schedule: str, at: int) -> None:
    """Count the skipped time ``at``."""
    data = txn.get(key := _PREFIX + schedule.encode())
    old = Skips(0, at) if data is None else Skips(*unpack_record(data))
    txn.put(key, pack_record(old._replace(times=old.times + 1)))


def clear(txn: Transaction, schedule: str) -> None:
    """End a schedule's series of skipped times, if it has one."""
    if txn.get(key := _PREFIX + schedule.encode()) is not None:
        txn.delete(key)


def lasting(reader: Reader) -> Iterator[tuple[str, Skips]]:
    """Yield the schedules that have skipped at least `SKIPS_MIN` times in a row."""
    for key, data in reader.scan(_PREFIX):
        if (skips := Skips(*unpack_record(data))).times >= SKIPS_MIN:
            yield key[len(_PREFIX) :].decode(), skips
