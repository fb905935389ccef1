"""Finds the steps that may have handed out a callback's token, its *carriers*. Pure functions of events.

A workflow opens a callback, and passes its token to the activity `book_courier`. The courier later completes the
callback with that token. The run then fails, and a retry drops the event with the courier's result:

- If `book_courier` is not executed again, the courier never responds again. The retry must keep the old result, or the
  run could wait forever.
- If it was compensated and is executed again, the courier gets a new request. The old result must not be reused.

No event says which step has handed out a token, so this module searches for the token in the values that leave the run:
the arguments of activities, the inputs of children, checkpoints, and responses to updates.
`raftoral.machines.retry.outcomes` and `raftoral.machines.retry.truncation` act on the result.

A step's *lane* lists the concurrent branches that enclose it, such as ``("race#0", "card")`` for the branch `card` of a
race. It is empty outside all branches (`raftoral.machines.retry.lanes`).

A new retry is refused if it would drop a step with an effect, such as `book_courier`. But earlier releases allowed
that, and a replica must still apply the retry commands that they have left in the Raft log.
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
"""Matches a token, which is ``rcb9<step>9<secret>``, up to its secret. A recorded call has the secret masked."""


def early_results(events: Sequence[Event]) -> dict[str, list[str]]:
    """Return the callbacks whose result arrived before any of their carriers had succeeded.

    A courier can respond while `book_courier` is still running. Each such callback's path is mapped to the paths of the
    carriers that succeeded afterwards.
    """
    carriers, early = find_carriers(events), {}
    for at, event in enumerate(events):
        if isinstance(event, CallbackEnded):
            # The positions of the carriers that succeeded. An event without the field `ok`, such as a checkpoint,
            # cannot fail.
            done = [n for n in carriers.get(event.path, ()) if getattr(events[n], "ok", True)]
            if done and at < done[0]:
                early[event.path] = [getattr(events[n], "path", "") for n in done]
    return early


def find_carriers(events: Sequence[Event]) -> dict[str, list[int]]:
    """Return the positions of each callback's carriers, by the callback's path.

    Long or encrypted values cannot be searched. A step with such a value counts as a carrier of each callback that was
    opened in its own branch or in an enclosing one, unless that callback has ended and has a carrier already.
    """
    carriers = defaultdict[str, list[int]](list)
    # Fast path: the run has no callback.
    if not any(isinstance(each, CallbackOpened) for each in events):
        return carriers
    # The callbacks opened so far: their paths by the prefix of their token, their paths by lane, and those that ended.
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
            # The event's values cannot be searched, so assume that it has every token that its code could see.
            for outer in _enclosing(lane):
                # A callback that has ended and has a known carrier is accounted for, and gets no more by this guess.
                in_lane[outer] = [p for p in in_lane[outer] if not (p in ended and p in carriers)]
                found.update(in_lane[outer])
        for path in sorted(found):
            carriers[path].append(at)
    return carriers


def _enclosing(lane: lanes.Lane) -> Iterator[lanes.Lane]:
    """Return the lanes from the top of the workflow down to ``lane`` itself. Each level adds two items."""
    return (lane[:length] for length in range(0, len(lane) + 1, 2))


def _published(event: Event) -> bytes | None:
    """Return the packed values that an event shows outside the run: empty if none, and None if they are unreadable."""
    match event:
        # A path that starts with `UNDO` is that of a compensation, which does not count as a carrier.
        case ActivityEnded(path, call) if not path.startswith(UNDO):
            match unpack_trusted(call):
                # The activity's name, its positional arguments and its keyword arguments.
                case [_, list(), dict()]:
                    return call
                # A long call is recorded as a digest, and that of an encrypted run as ciphertext.
                case _:
                    return None
        # A child's input, a checkpoint (a variable that callers can read), and the two kinds of response to an update.
        case (
            ChildRequested(input=value)
            | CellSet(value=value)
            | UpdateAnswered(answer=value)
            | UpdateResponded(value=value)
        ):
            # `sealed_in` finds the ciphertext of an encrypted value.
            return None if sealed_in(value) else encode(event, floats=True)
        case _:
            return b""
