"""The format of a backup: what was written is read, and nothing else."""

from __future__ import annotations

from io import BytesIO
from random import Random
from unittest.mock import patch

import pytest

from raftoral.errors import CorruptionError, UsageError
from raftoral.ids import GroupId, Index, Millis, NodeId, Term
from raftoral.storage.backup import BackupReader, BackupWriter, GroupHeader, Head

HEAD = Head("c1", Millis(1_700_000_000_000), NodeId(2))
GROUPS = {
    GroupHeader(GroupId(0), Index(7), Term(2)): [b"a", b"bc" * 500],
    GroupHeader(GroupId(1), Index(9), Term(1)): [],
    GroupHeader(GroupId(2), Index(1), Term(1)): [b"\0" * 10],
}


def written() -> bytes:
    """Return a whole backup."""
    writer = BackupWriter()
    data = writer.head(HEAD)
    for place, chunks in GROUPS.items():
        data += writer.group(place) + b"".join(writer.chunk(chunk) for chunk in chunks)
    return data + writer.end()


def read(data: bytes) -> dict[GroupHeader, list[bytes]]:
    """Read a backup to its end."""
    return {place: list(chunks) for place, chunks in BackupReader(BytesIO(data), "x").groups()}


def test_a_backup_with_the_first_line_of_earlier_formats_is_read() -> None:
    """Release 1.2 refuses the second line, and release 2.0 the third."""
    assert BackupWriter().head(HEAD, is_upgraded=False).startswith(b"raftoral backup 2\n")
    assert BackupWriter().head(HEAD).startswith(b"raftoral backup 3\n")
    with patch("raftoral.storage.backup.FIRST_LINES", [b"raftoral backup 1\n"]):
        writer = BackupWriter()
        data = writer.head(HEAD) + writer.end()
    assert (data.startswith(b"raftoral backup 1\n"), read(data)) == (True, {})


def test_what_was_written_is_read() -> None:
    """Groups come in order, with their chunks as they were."""
    assert BackupReader(BytesIO(written()), "x").head == HEAD
    assert list(read(written()).items()) == list(GROUPS.items())


def test_any_damage_is_noticed() -> None:
    """A file that is cut anywhere, has one other byte or more bytes is refused by its name."""
    whole, chance = written(), Random(1)
    damaged = [whole[:length] for length in range(0, len(whole), 7)] + [whole + b"x"]
    for _ in range(300):
        place = chance.randrange(len(whole))
        damaged.append(
            whole[:place] + bytes([whole[place] ^ 1 << chance.randrange(8)]) + whole[place + 1 :]
        )
    for data in damaged:
        with pytest.raises((CorruptionError, UsageError), match=r"backup x|x is not a backup"):
            read(data)
