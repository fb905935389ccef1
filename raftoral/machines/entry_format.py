"""The format of an execution group's log entry: the cluster's format when the entry was proposed.

A cluster's *format* is a number that says which features all its nodes have. An operator raises it after an upgrade.
Suppose that format 10 stores a record which format 9 does not. All members of a Raft group must start to store it at
the same entry, or their states would differ. But the number is kept in group 0, which the state machine of another
group cannot read, and nodes learn of a new number at different times.

So from format 5 on, the proposing node puts the number before the command::

    0xC1  0x0A  <the command>      an entry of format 10

Handlers ask `CommandContext.supports`, and need no flag in the command.

The number says what every node can read, and not which fields the command has. A command that has waited for delivery
since before an upgrade is proposed under the new number, but lacks the new fields. The numbers in a log can also go
down: an entry of format 9 follows one of format 10 if its proposer has not yet learned of the upgrade.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.formats import OLDEST, supports
from raftoral.machines import commands

if TYPE_CHECKING:
    from raftoral.machines.command_codec import Command

UNSTATED: Final = 0
"""The format of an entry without a header."""

_MARK: Final = b"\xc1"
"""The first byte of a header. MessagePack never uses it, so no command starts with it."""


def header(cluster_format: int) -> bytes:
    """Return the bytes that precede each command in a cluster of that format."""
    return _MARK + bytes([cluster_format]) if supports(cluster_format, "entry_formats") else b""


def split(entry: bytes) -> tuple[int, bytes]:
    """Return the format that an entry states, or `UNSTATED`, and its command."""
    # A mark without a number after it is no header. It is left for the decoder of commands to refuse.
    if entry[:1] == _MARK and entry != _MARK:
        return entry[1], entry[2:]
    return UNSTATED, entry


def infer(command: Command) -> int:
    """Return the format by which a command without a header is applied.

    Format 4 had no header yet, so release 0.5 recognized it by fields that only its commands set. Its logs must give
    the same state here, so never change this.
    """
    # What these fields mean does not matter here. Each was new in format 4, as was the command `SignalWithStart`.
    match command:
        case commands.StartRun():
            is_format_4 = bool(command.sent or command.lineage)
        case commands.RetryRun():
            is_format_4 = command.keeps_refusals
        case commands.Resume():
            is_format_4 = command.compared
        case _:
            is_format_4 = isinstance(command, commands.SignalWithStart)
    return 4 if is_format_4 else OLDEST
