"""Digests the content of the streams in an agent's arguments, without moving their positions."""

from __future__ import annotations

import io
import os
import stat
from contextlib import suppress
from tempfile import SpooledTemporaryFile
from typing import Any, Final

from raftoral.agents.digests import digest
from raftoral.system.platforms import read_start

FILE_BYTES_MAX: Final = 8 * 2**20
"""How much of a file is read, since that blocks the event loop."""


def streams_of(value: object) -> list[io.IOBase]:
    """Return a library's object if it is a stream, and otherwise the streams among its public attributes."""
    if isinstance(value, io.IOBase):
        return [value]
    members = dict(getattr(value, "__dict__", {})).items()
    return [each for name, each in members if name[:1] != "_" and isinstance(each, io.IOBase)]


def content_digest(stream: io.IOBase) -> str:
    """Return a digest of a buffer or a regular file; empty for any other stream."""
    with suppress(Exception):  # It is closed or write-only, or its class is incomplete.
        if (content := _content(stream)) is not None:
            return digest(content)
    return ""


def _content(stream: Any) -> object:
    if isinstance(stream, SpooledTemporaryFile):
        stream = stream._file  # noqa: SLF001 - Its `fileno` would move it to disk.
    if isinstance(stream, io.TextIOWrapper):
        stream = stream.buffer
    if isinstance(stream, io.StringIO | io.BytesIO):
        return stream.getvalue()
    if not isinstance(getattr(stream, "raw", stream), io.FileIO):
        return None
    status = os.fstat(stream.fileno())
    if not stat.S_ISREG(status.st_mode):
        return None
    return status.st_size, read_start(stream.fileno(), min(status.st_size, FILE_BYTES_MAX))
