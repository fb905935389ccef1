"""How far the clock of a development node has been advanced, stored in group 0.

A developer whose workflow sleeps for a week does not want to wait for it, and advances the clock by seven days. The
node adds the total of all advances to the wall clock (`raftoral.runtime.cluster.dev_clock`). The total is stored in
group 0, the Raft group with the cluster's metadata, so that time does not jump back at a restart.

Storage keys: ``A`` the total in milliseconds, ``A/<request>`` each advance, for deduplication.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import AdvanceClock

KEY: Final = b"A"
YEARS_MAX: Final = 100


def offset(reader: Reader) -> int:
    """Return by how many milliseconds the clock has been advanced in total."""
    return int.from_bytes(reader.get(KEY) or b"", "big")


def find(reader: Reader, request: str) -> tuple[int, str] | None:
    """Return the milliseconds of the advance with this request id, and the run whose timer it aimed at; or None."""
    data = reader.get(_request_key(request))
    if data is None:
        return None
    by, run = unpack_record(data)
    return by, run


def check(reader: Reader, by: int, nodes: int) -> None:
    """Raise `UsageError` unless a cluster of that many ``nodes`` may advance its clock ``by`` milliseconds."""
    if nodes != 1:
        raise UsageError(
            f"only a single node can advance its clock, and this cluster has {nodes}; "
            "use `raftoral dev` with a data folder of its own"
        )
    if not 0 <= by <= YEARS_MAX * 365 * 86_400_000 - offset(reader):
        raise UsageError(f"the clock can be advanced by at most {YEARS_MAX} years in total")


def advance(txn: Transaction, command: AdvanceClock, nodes: int) -> None:
    """Add to the offset, once for each request id."""
    if find(txn, command.request) is None:
        check(txn, command.by, nodes)
        txn.put(KEY, (offset(txn) + command.by).to_bytes(8, "big"))
        txn.put(_request_key(command.request), pack_record([command.by, command.run]))


def _request_key(request: str) -> bytes:
    return KEY + b"/" + request.encode()
