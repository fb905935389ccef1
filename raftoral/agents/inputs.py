"""Identifies a turn by its arguments, including the documents that they hold as streams.

A stream counts with the content that it had when the attempt first passed it to an agent. Tools may then read, write
or close it, although a later attempt does not repeat that. Runs from before release 0.8 keep the names of their parts,
so their streams do not count.

Turns with equal digests are *twins*, which a later attempt matches by their order. That is right for equivalent
objects, such as two connections to one database, and wrong for two documents. Only the program knows which it has, so
twins that hold different objects with uncounted state are reported.
"""

from __future__ import annotations

import io
import logging
import os
import stat
import weakref
from contextlib import suppress
from hashlib import blake2b
from tempfile import SpooledTemporaryFile
from typing import TYPE_CHECKING, Any, Final

from raftoral.agents.digests import digest_with_contents
from raftoral.replay.rules import RELEASE_0_7

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.replay.context import ActivityContext

log = logging.getLogger("raftoral.agents")

FILE_BYTES_MAX: Final = 64 * 2**20
"""A larger file does not count, since reading it would stall the event loop."""

_warned: set[tuple[str, type]] = set()
"""The agent and the class of each warning so far."""


class Inputs:
    """The arguments of the turns of one attempt. It keeps no object alive that allows a weak reference."""

    def __init__(self) -> None:
        self._contents: dict[int, tuple[Callable[[], object], bytes]] = {}
        """A reference to each stream and its first content, by its id."""
        self._uncounted: dict[str, dict[int, Callable[[], object]]] = {}
        """For each name of a turn, references to the uncounted objects of its first twin, by their ids."""

    def identify(self, outer: ActivityContext, agent: str, arguments: tuple[object, ...]) -> str:
        """Return the digest of a turn's arguments. Warn if a retry could take another turn for this one."""
        uncounted: list[object] = []
        rewritten: list[object] = []

        def content_of(value: object) -> bytes:
            has_new_names = outer.rules.number > RELEASE_0_7.number
            content = b""
            for stream in _streams_of(value) if has_new_names else ():
                present = _stream_digest(stream)
                first = self._first_content(stream, present)
                content += first
                if present != first:
                    rewritten.append(value)
            if not content:
                uncounted.append(value)
            return content

        digest = digest_with_contents(arguments, content_of)
        name = outer.inside(f"{agent}-{digest}").part
        if (twin := self._uncounted.get(name)) is None:
            self._uncounted[name] = {id(each): _reference(each) for each in uncounted}
        else:
            new = [each for each in uncounted if id(each) not in twin or twin[id(each)]() is None]
            for each in (*rewritten, *new):
                _warn_of_twins(agent, type(each))
        return digest

    def _first_content(self, stream: io.IOBase, present: bytes) -> bytes:
        """Return the content with which the attempt first saw a stream. A new one may have the id of a freed one."""
        known = self._contents.get(id(stream))
        if known is None or known[0]() is not stream:
            known = self._contents[id(stream)] = _reference(stream), present
        return known[1]


def _warn_of_twins(agent: str, kind: type) -> None:
    if (agent, kind) not in _warned:
        _warned.add((agent, kind))
        log.warning(
            "two runs of agent %r differ only in a `%s`, whose state does not identify them. If a retry starts "
            "them in another order, each gets the other's results. Add an id to deps, or put each run into a "
            "part: `remember(f'review-{id}', review, id)`",
            agent,
            kind.__qualname__,
        )


def _reference(value: object) -> Callable[[], object]:
    """Return a weak reference, or a strong one if the class allows no other."""
    try:
        return weakref.ref(value)
    except TypeError:
        return lambda: value


def _streams_of(value: object) -> list[io.IOBase]:
    """Return a library's object if it is a stream, and otherwise the streams among its public attributes."""
    if isinstance(value, io.IOBase):
        return [value]
    members = sorted(getattr(value, "__dict__", {}).items())
    return [each for name, each in members if name[:1] != "_" and isinstance(each, io.IOBase)]


def _stream_digest(stream: io.IOBase) -> bytes:
    """Return a digest of a stream's whole content; empty if that is unknown."""
    with suppress(Exception):  # It is closed, not readable, or has no file.
        if (content := _read_whole(stream)) is not None:
            return blake2b(content, digest_size=16).digest()
    return b""


def _read_whole(stream: Any) -> bytes | None:
    """Return the content of a buffer or a regular file, without moving its position. A log has none."""
    if isinstance(stream, SpooledTemporaryFile):
        stream = stream._file  # noqa: SLF001 - Its `fileno` would move it to disk.
    if isinstance(stream, io.TextIOWrapper):
        stream.flush()
        stream = stream.buffer
    if isinstance(stream, io.StringIO):
        return stream.getvalue().encode("utf-8", "surrogatepass")
    if isinstance(stream, io.BytesIO):
        return stream.getvalue()
    if not isinstance(getattr(stream, "raw", stream), io.FileIO):
        return None
    if "a" in stream.mode or not stream.readable():
        return None
    stream.flush()
    status = os.fstat(stream.fileno())
    if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
        return None
    return os.pread(stream.fileno(), status.st_size, 0)
