"""The peer methods through which `status` and `workers` collect what each node knows.

Only a group's leader knows how far its members lag, and only the node that executes a run knows its steps on workers.
So the node that gets `raftoral status` or `raftoral workers` calls its peers. Each attribute here is such a call:
``lag.on_all()``, for example, runs `serve_lag` on every node (`raftoral.runtime.base.peer_methods`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.runtime.monitoring.groups_and_nodes import serve_groups, serve_lag, serve_voters
from raftoral.runtime.monitoring.handovers import serve_busy
from raftoral.runtime.monitoring.workers import serve_census

if TYPE_CHECKING:
    from raftoral.runtime.monitoring.observed import Observed
    from raftoral.values import Value


class StatusMethods:
    """Registers the handlers on one node, and holds the objects through which it calls them on others."""

    def __init__(self, engine: Observed) -> None:
        async def show_groups(groups: int | list[int]) -> Value:
            return await serve_groups(engine, groups)

        serve = engine.services.routing.serve_plain
        self.groups = serve("group.show", show_groups)
        self.lag = serve("group.lag", lambda: serve_lag(engine))
        self.voters = serve("group.voters", lambda: serve_voters(engine))
        # The runs whose activities keep a node from leaving a group.
        self.busy = serve("node.busy", lambda: serve_busy(engine))
        # A node's workers, and the steps that run on them or wait for them.
        self.census = serve("work.census", lambda: serve_census(engine))
