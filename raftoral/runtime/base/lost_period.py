"""Reads `restored_runs.lost_period` of any group."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftoral.interface.peer_records import read_response
from raftoral.machines.runs import restored_runs

if TYPE_CHECKING:
    from raftoral.ids import GroupId
    from raftoral.runtime.base.routing import Routing
    from raftoral.values import Value


class Period(NamedTuple):
    """The time of a backup, and that of its restore; both 0 if the cluster was never restored."""

    since: int
    until: int


def serve(routing: Routing) -> None:
    """Respond to `read` on other nodes."""
    routing.serve_plain("group.lost_period", partial(_read_here, routing))


async def read(routing: Routing, group: GroupId) -> Period:
    """Return the period of a group. The cluster's format must allow adding groups."""
    here = partial(_read_here, routing)
    return read_response(Period, await routing.call_any(group, "group.lost_period", here, [group]))


async def _read_here(routing: Routing, group: GroupId) -> Value:
    routing.check_here([group])
    await routing.barrier(group)
    return [*restored_runs.lost_period(routing.state(group))]
