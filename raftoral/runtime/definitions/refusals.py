"""Counts the starts that a version has refused although the version before it accepts them.

Version 4 of `checkout` gets 10 % of the new runs, as a *canary*, and is rolled back if too many of them fail
(`raftoral.runtime.definitions.canaries`). Suppose that it has a new required parameter, which callers do not send. All
its starts are refused. They leave no run, so the canary would look flawless. `raftoral.runtime.control.starts`
therefore reports each such refusal here, and the canary counts it as a failed run.

Each node counts in memory, so a restart loses its counts. They grow again with new refusals. Those include the starts
of children that were refused earlier, since such a start is tried again regularly.

When an operator changes the canary's *share*, its percentage of the new runs, the count starts from zero. So each count
carries the time at which the share was set, ``since``.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

if TYPE_CHECKING:
    from raftoral.runtime.base.routing import Routing

IDS_MAX: Final = 10_000
"""How many run ids of a version are remembered, so that a repeated start counts once."""


class Refused(NamedTuple):
    """A number of refused starts, and the run id of one of them."""

    starts: int
    example: str


@dataclass(slots=True)
class _Count:
    """The refusals since the share of a version was set, at the time ``since``."""

    since: int
    starts: int = 0
    ids: dict[str, None] = field(default_factory=dict)
    """The run ids of the refused starts, as an ordered set, oldest first."""


class Refusals:
    """One node's counts. Call all methods on the node's loop."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._counts: dict[tuple[str, int], _Count] = {}
        """The counts by workflow and version."""
        self._count_method = routing.serve_plain("version.refusals", self._serve_count)

    def add(self, name: str, version: int, since: int, run_id: str) -> None:
        """Count a refused start for the share that was set at ``since``."""
        count = self._counts.get((name, version))
        if count is None or count.since != since:
            count = self._counts[name, version] = _Count(since)
        count.starts += run_id not in count.ids
        count.ids[run_id] = None
        if len(count.ids) > IDS_MAX:
            del count.ids[next(iter(count.ids))]

    async def total(self, name: str, version: int, since: int) -> Refused:
        """Return the refusals of all nodes that respond, for the share that was set at ``since``."""
        # Call `_serve_count` on every node. A node without refusals responds with an empty list.
        responses = await self._count_method.on_all(name, version, since)
        counts = [
            Refused(starts, example) for starts, example, *_ in filter(None, responses.values())
        ]
        return Refused(sum(each.starts for each in counts), counts[0].example if counts else "")

    async def _serve_count(self, name: str, version: int, since: int) -> list[Any]:
        """Return the fields of this node's `Refused`, or nothing if it has counted none."""
        count = self._counts.get((name, version))
        return [count.starts, next(reversed(count.ids))] if count and count.since == since else []
