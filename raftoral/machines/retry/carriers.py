"""Find the steps that may have handed out a callback's token, its *carriers*. Pure functions of events.

If a retry executes all carriers again, the token's holder gets a new request, so the old result must not be reused.
"""

from __future__ import annotations

import re
from collections import defaultdict
from typing import TYPE_CHECKING, Final

from raftoral.codec import unpack_trusted
from raftoral.machines.retry import lanes
from raftoral.replay.effects.sagas import UNDO
from raftoral.replay.history import (
    ActivityEnded,
    CallbackEnded,
    CallbackOpened,
    CellSet,
    ChildRequested,
    UpdateAnswered,
    UpdateResponded,
    encode,
    sealed_in,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftoral.replay.history import Event

_TOKEN_PREFIX: Final = re.compile(rb"rcb9[a-z2-7]+9")
"""Matches the part of a token that a recorded call still shows."""


def early_results(events: Sequence[Event]) -> dict[str, list[str]]:
    """Map each callback whose result arrived before any carrier had succeeded to the paths of those that did."""
    carriers, early = find_carriers(events), {}
    for at, event in enumerate(events):
        if isinstance(event, CallbackEnded):
            done = [n for n in carriers.get(event.path, ()) if getattr(events[n], "ok", True)]
            if done and at < done[0]:
                early[event.path] = [getattr(events[n], "path", "") for n in done]
    return early


def find_carriers(events: Sequence[Event]) -> dict[str, list[int]]:
    """Return the positions of each callback's carriers, by its path.

    Long or encrypted arguments cannot be searched. They count for the callbacks of their branch and of those around
    it, up to the callback's end, or else up to the first carrier.
    """
    carriers = defaultdict[str, list[int]](list)
    if not any(isinstance(each, CallbackOpened) for each in events):
        return carriers
    by_prefix: dict[bytes, str] = {}
    in_lane = defaultdict[lanes.Lane, list[str]](list)
    ended: set[str] = set()
    for at, (event, lane) in enumerate(zip(events, lanes.lanes_of(events), strict=True)):
        found: set[str] = set()
        if isinstance(event, CallbackOpened):
            by_prefix.update(dict.fromkeys(_TOKEN_PREFIX.findall(event.token.encode()), event.path))
            in_lane[lane].append(event.path)
        elif isinstance(event, CallbackEnded):
            ended.add(event.path)
        elif (data := _published(event)) is not None:
            found = {by_prefix[each] for each in _TOKEN_PREFIX.findall(data) if each in by_prefix}
        else:
            for outer in _enclosing(lane):
                in_lane[outer] = [p for p in in_lane[outer] if not (p in ended and p in carriers)]
                found.update(in_lane[outer])
        for path in sorted(found):
            carriers[path].append(at)
    return carriers


def _enclosing(lane: lanes.Lane) -> Iterator[lanes.Lane]:
    return (lane[:length] for length in range(0, len(lane) + 1, 2))


def _published(event: Event) -> bytes | None:
    """Return the packed values that an event shows outside the run, or None if they cannot be read."""
    match event:
        case ActivityEnded(path, call) if not path.startswith(UNDO):
            match unpack_trusted(call):
                case [_, list(), dict()]:
                    return call
                case _:
                    return None
        case (
            ChildRequested(input=value)
            | CellSet(value=value)
            | UpdateAnswered(answer=value)
            | UpdateResponded(value=value)
        ):
            return None if sealed_in(value) else encode(event, floats=True)
        case _:
            return b""
