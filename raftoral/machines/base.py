"""The interface between a Raft log and the state machine that it drives.

A machine never reads a clock, a file or another group, and keeps no state outside the transaction that it is
given. `apply` accepts any input and depends only on its arguments, so all members reach the same state and return
the same results.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import Index, Millis
    from raftoral.kv import Reader, Transaction

PACED_BYTES: Final = 64 * 1024
"""A request or a history event above this size may be delayed before it is proposed (`raftoral.groups.pacing`)."""

Result: TypeAlias = list[Any]
"""The result of one command, as the row that nodes send and store. Build and read it with the functions below.

``["ok", "started", 2]`` is an accepted command, and ``["refused", "unknown_run", "run ... not found"]`` a refused one.

`raftoral.machines.results` names the values of the results that have more than one.
"""

_OK: Final = "ok"
_REFUSED: Final = "refused"


def ok_result(*values: Any) -> Result:
    """Return the result of an accepted command."""
    return [_OK, *values]


def refused_result(code: str, message: str, *details: Any) -> Result:
    """Return the result of a refused command. Code decides by ``code``; ``message`` is for people."""
    return [_REFUSED, code, message, *details]


def is_refused(result: Result) -> bool:
    """Return whether a command was refused."""
    return bool(result[0] == _REFUSED)


def value_of(result: Result) -> Any:
    """Return the first value of an accepted command. For a batch (`Many`), that is the list of its results."""
    return result[1]


def refusal_code(result: Result) -> str:
    """Return the code of a refused command, such as ``unknown_run``."""
    return str(result[1])


def refusal_message(result: Result) -> str:
    """Return the message of a refused command."""
    return str(result[2])


STAGED: Final = ok_result("staged")
"""The result of a command that only stores one chunk of a larger command.

The last chunk deletes the stored ones again. So the host, the code that drives the Raft groups, delays writing them to
disk when it sees this result.
"""

Event: TypeAlias = Any
"""A notification that `apply` emits, as a frozen dataclass. The group's host interprets only `Unreadable`."""


@dataclass(frozen=True, slots=True)
class Unreadable:
    """Emitted for a command that a newer release wrote. The host discards the command's writes and stops."""

    what: str


class StateMachine(Protocol):
    """The state transitions of one kind of group."""

    def apply(
        self, index: Index, at: Millis, command: bytes, txn: Transaction
    ) -> tuple[Result, Sequence[Event]]:
        """Apply one committed command; return its result and the events that it caused.

        ``at`` is the leader's timestamp for the entry, never earlier than that of a previous entry. An invalid or
        stale command produces a refusal, never an exception. An exception means a broken invariant and stops the
        node.
        """
        ...

    def clock(self, reader: Reader) -> Millis:
        """Return the timestamp of the last applied entry; 0 before the first."""
        ...
