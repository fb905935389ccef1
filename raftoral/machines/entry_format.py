"""The format of an execution group's log entry: the cluster's format when the entry was proposed.

An execution group cannot read the cluster's format, which is in group 0. So from format 5 on, the proposing node
puts it before the command. Handlers ask `CommandContext.supports`, and need no flag in the command.

An entry's format is at least that for which its command was built. It says what every node can read, not which
fields the command has: a command may have waited in a send queue since before an upgrade. Nodes learn of an upgrade at
different times, so an entry may follow one of a newer format.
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
    if entry[:1] == _MARK and entry != _MARK:
        return entry[1], entry[2:]
    return UNSTATED, entry


def infer(command: Command) -> int:
    """Return the format by which a command without a header is applied.

    Release 0.5 recognized format 4 by these fields, and its logs must give the same state here. Never change this.
    """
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
