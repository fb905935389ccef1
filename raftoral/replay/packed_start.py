"""Keeps the bytes of a run's first event, so that a replay can read a large input in one pass.

A run starts with a long list of orders. Its `RunStarted` event has the input as plain lists and maps, and building the
declared classes from those is slow. The converter has a fast path that builds them from MessagePack bytes instead.
`raftoral.registry.python` gets the bytes of each argument here. This is only an optimization.
"""

from __future__ import annotations

from typing import Final, cast

from raftoral.codec import SMALL_BYTES_MAX
from raftoral.replay.history import RunStarted
from raftoral.values import wire

_INPUT: Final = 1 + RunStarted._fields.index("input")
"""The index of ``input`` in the packed event. That is a list of the event's kind, and then its fields."""


class PackedStart(RunStarted):
    """A `RunStarted` with its bytes. It is only passed to the function that starts the workflow's code."""

    data: bytes

    @classmethod
    def of(cls, event: RunStarted, data: bytes) -> RunStarted:
        """Return the event, with its bytes if it is large."""
        if len(data) <= SMALL_BYTES_MAX:
            return event
        packed = cls(*event)
        packed.data = data
        return packed

    def arguments(self) -> dict[str, bytes]:
        """Return the bytes of each argument, by name. The input must be a map of named arguments."""
        # `wire.split` splits a packed list or map into its items, which stay packed.
        parts = wire.split(cast("list[bytes]", wire.split(self.data))[_INPUT])
        # A map that also records its Python type is packed as a list: a marker, the type's tag, and the map itself.
        if isinstance(parts, list):
            _mark, _tag, payload, *_ = parts
            parts = wire.split(payload)
        return cast("dict[str, bytes]", parts)
