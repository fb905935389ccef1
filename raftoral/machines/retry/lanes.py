"""Finds which events of a history follow each other in the code, and which are concurrent. Pure functions of events.

A retry must know whether work came *after* a failure, since such work may be its fallback. The order in the history
does not show that, because concurrent branches interleave. But a step's path does:

    path                    lane
    reserve                 ()
    race#0/card/charge      ("race#0", "card")
    race#0/bank/transfer    ("race#0", "bank")
    ship                    ()

`transfer` is recorded after `charge`, but is concurrent with it. `ship` follows both.

Here a *group* is a set of concurrent branches, such as a race or a fan-out, and a *lane* says which branches enclose a
step. Replicas use these functions when they apply commands, and all releases must get the same results. So changing
those requires a new cluster format (`raftoral.formats`).
"""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from typing import TYPE_CHECKING, TypeAlias

from raftoral.replay.history import (
    BranchesOpened,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from raftoral.replay.history import Event

Lane: TypeAlias = tuple[str, ...]
"""The position of a step among branches: (group, branch) for each enclosing group, flattened, outermost first."""


def lanes_of(events: Sequence[Event]) -> list[Lane]:
    """Return the lane of each event."""
    groups = {each.path for each in events if isinstance(each, BranchesOpened)}
    # Fast path: the run has no branches.
    if not groups:
        return [()] * len(events)
    return [_lane(getattr(each, "path", ""), groups) for each in events]


def branches_by_group(events: Sequence[Event], paths: Iterable[str]) -> dict[str, str]:
    """Map the group of each branch in ``paths`` to that branch: ``["race#0/card"]`` gives ``{"race#0": "card"}``."""
    groups = {each.path for each in events if isinstance(each, BranchesOpened)}
    # With a final slash, a branch's path is parsed like that of a step inside it. The last two items of that lane are
    # the branch's group and the branch itself.
    return {lane[-2]: lane[-1] for path in paths if (lane := _lane(f"{path}/", groups))}


def _lane(path: str, groups: Collection[str]) -> Lane:
    """Parse a step's path into its lane, given the paths of all ``groups``.

    A branch is written ``group/branch``, as in the module's example. In a fan-out it is written ``group[key]``, so
    ``pages[7]/fetch`` has the lane ``("pages", "pages[7]")``.
    """
    lane: list[str] = []
    scopes, prefix = path.split("/"), ""
    for scope, inner in pairwise(scopes):
        # A name or a key may itself contain "[", so try each one as the end of the group's name.
        keys = (prefix + scope[:at] for at, char in enumerate(scope) if char == "[")
        if prefix + scope in groups:
            lane += prefix + scope, inner
        elif group := next((each for each in keys if each in groups), None):
            lane += group, scope
        prefix += f"{scope}/"
    return tuple(lane)


def are_concurrent(one: Lane, other: Lane) -> bool:
    """Return whether two lanes are in different branches of one group."""
    # Lanes alternate between group and branch, so a first difference at an odd index is a different branch.
    differing = (at for at, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return next(differing, 0) % 2 == 1


def preceding(lanes: Sequence[Lane], positions: Collection[int]) -> set[int]:
    """Return the positions of the events that come before one of ``positions``, and are not concurrent with it."""
    return _reached(lanes, positions, reversed(range(len(lanes))))


def following(lanes: Sequence[Lane], positions: Collection[int]) -> set[int]:
    """Return the positions of the events that come after one of ``positions``, and are not concurrent with it."""
    return _reached(lanes, positions, range(len(lanes)))


def _reached(lanes: Sequence[Lane], positions: Collection[int], order: Iterable[int]) -> set[int]:
    """Scan a history in ``order``, and return the events in sequence with one of the ``positions`` passed so far."""
    passed, found = LaterEvents(), set[int]()
    # The lanes of the ``positions`` passed so far. A second event in one of them would change no result.
    added: set[Lane] = set()
    # A cache of `has_event_after`, which is valid until another lane is added.
    is_reached: dict[Lane, bool] = {}
    for at in order if positions else ():
        lane = lanes[at]
        if lane not in is_reached:
            is_reached[lane] = passed.has_event_after(lane)
        if is_reached[lane]:
            found.add(at)
        if at in positions and lane not in added:
            added.add(lane)
            passed.add(lane)
            is_reached = {}
    return found


class LaterEvents:
    """Counts, by lane, the events of one kind that a scan of a history has passed. Most scans run backwards.

    An event counts for every prefix of its lane: for the whole run, for each enclosing group, and for each branch.
    """

    def __init__(self) -> None:
        self._inside: Counter[Lane] = Counter()

    def add(self, lane: Lane) -> None:
        """Count an event in ``lane``."""
        self._inside.update(lane[:length] for length in range(len(lane) + 1))

    def has_event_after(self, lane: Lane) -> bool:
        """Return whether any counted event is in sequence with ``lane``, rather than in a concurrent branch."""
        inside = self._inside
        # For each enclosing group: the events inside the group, minus those inside our own branch of it. `lane[at]` is
        # the group, and `lane[at + 1]` our branch.
        concurrent = sum(
            inside[lane[: at + 1]] - inside[lane[: at + 2]] for at in range(0, len(lane), 2)
        )
        # The empty prefix counts all events.
        return inside[()] > concurrent
