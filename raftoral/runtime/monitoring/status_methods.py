"""The peer methods through which `status` and `workers` collect what each node knows."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.runtime.monitoring.handovers import serve_busy
from raftoral.runtime.monitoring.state import serve_groups, serve_lag, serve_voters
from raftoral.runtime.monitoring.workers import serve_census

if TYPE_CHECKING:
    from raftoral.runtime.monitoring.observed import Observed
    from raftoral.values import Value


class StatusMethods:
    """Registers them for one node."""

    def __init__(self, engine: Observed) -> None:
        async def show_groups(groups: int | list[int]) -> Value:
            return await serve_groups(engine, groups)

        serve = engine.services.routing.serve_plain
        self.groups = serve("group.show", show_groups)
        self.lag = serve("group.lag", lambda: serve_lag(engine))
        self.voters = serve("group.voters", lambda: serve_voters(engine))
        self.busy = serve("node.busy", lambda: serve_busy(engine))
        self.census = serve("work.census", lambda: serve_census(engine))
