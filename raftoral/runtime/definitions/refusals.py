"""Counts the starts that a version has refused although the version before it accepts them.

Such a start leaves no run of that version, so a canary would not see it. Each node counts in memory. After a restart,
new refusals count again, and so do parked starts, which are tried regularly.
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


class Refusals:
    """One node's counts. Call all methods on the node's loop."""

    def __init__(self, routing: Routing) -> None:
        self._routing = routing
        self._counts: dict[tuple[str, int], _Count] = {}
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
        rows = [
            row for row in (await self._count_method.on_all(name, version, since)).values() if row
        ]
        return Refused(sum(row[0] for row in rows), rows[0][1] if rows else "")

    async def _serve_count(self, name: str, version: int, since: int) -> list[Any]:
        count = self._counts.get((name, version))
        return [count.starts, next(reversed(count.ids))] if count and count.since == since else []
