"""Reports the runs whose activities delay a replica move or a node removal.

A node that is leaving a Raft group takes no new work in it, but first finishes the activities that it is running.
So the removal of node 3 can seem stuck for as long as one export takes. The cluster's status then says, for example,
"node 3 is waiting for the activities of run export-7".
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.machines.cluster import management
from raftoral.machines.records import runs

if TYPE_CHECKING:
    from raftoral.runtime.monitoring.observed import Observed
    from raftoral.values import Value

LISTED_RUNS_MAX: Final = 10
"""The maximum number of runs to list per node."""


async def serve_busy(engine: Observed) -> Value:
    """Handle the peer call ``node.busy``: return ``[count, *first run ids]`` of the runs that this node delays.

    ``engine`` is the running node. These runs have an activity in flight here, in a group where this node no longer
    takes new work.
    """
    busy = {
        attempt.context.run_id
        for group, executor in engine.executors.items()
        # A group gives new work only to the members that it has recorded as up.
        if engine.node not in runs.members_up(engine.host.groups[group].state)
        for attempt in executor.attempts_in_flight()
    }
    return [len(busy), *sorted(busy)[:LISTED_RUNS_MAX]]


async def handover_delays(engine: Observed) -> list[str]:
    """Query all nodes, and return a message for each one whose activities delay a membership change."""
    routing = engine.services.routing
    topology = routing.topology
    is_moving = len(management.stable_groups(topology)) < len(management.groups(topology))
    # Without a membership change, nothing can be delayed, so the peers need not be asked.
    if not (is_moving or management.leaving_nodes(topology)):
        return []
    responses = await engine.status_methods.busy.on_all()
    return [
        f"node {node} is waiting for the activities of {'run' if count == 1 else f'{count:,} runs:'} "
        + ", ".join([*run_ids, "..."] if count > len(run_ids) else run_ids)
        for node, (count, *run_ids) in sorted(responses.items())
        if count
    ]
