"""Poll the runs during the demo as a client would, with one thread per node.

The demo kills one node, the *victim*. A run's *owner* is the node that executes it, and its *epoch* grows with each
new owner.
"""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftoral.client.clients import Client
from raftoral.convert import to_json
from raftoral.errors import RaftoralError

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import TracebackType

    from raftoral.cli.demo.cluster import NodeProcess
    from raftoral.interface.views import RunView

SLOW_SECONDS: Final = 0.05
FAST_SECONDS: Final = 0.01
"""The poll interval around the kill, and therefore the precision of the takeover time."""


@dataclass
class Takeover:
    """Measures the time from a kill until a run continues under a new owner.

    The clock stops at the first response in which one of the victim's runs has a new owner and more events than
    its baseline. The baseline is the event count observed *after* the kill. Otherwise a step that the victim had
    recorded, but that had not been observed yet, would be credited to the new owner. ``runs`` are the runs that
    the victim was known to own when it was killed; later responses may reveal more.
    """

    victim: int
    runs: frozenset[str]
    killed_at: float
    seconds: float | None = None
    first_run: str = ""
    _baseline: dict[str, int] = field(default_factory=dict)

    def observe(self, view: RunView, now: float) -> None:
        """Record a view that was received at ``now``."""
        if self.seconds is not None:
            return
        # `view.events` is the length of the run's history.
        baseline = self._baseline.get(view.id)
        # The run is still with the victim, or this is the first sight of it since the kill. Both set the baseline.
        if view.owner == self.victim or (baseline is None and view.id in self.runs):
            self._baseline[view.id] = max(view.events, baseline or 0)
        elif baseline is not None and view.events > baseline:
            self.seconds = now - self.killed_at
            self.first_run = view.id


class Watch:
    """Tracks the latest view of each run, and every result that any node has acknowledged.

    ``limit`` is the number of runs to list per poll. ``contradictions`` collects the ids of runs for which two
    different results were returned.
    """

    def __init__(self, nodes: Sequence[NodeProcess], limit: int) -> None:
        self.takeover: Takeover | None = None
        self.interval = SLOW_SECONDS
        self.acknowledged: dict[str, bytes] = {}
        self.contradictions: list[str] = []
        self._limit = limit
        self._seen: dict[str, RunView] = {}
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(
                target=self._poll, args=(node,), name=f"watch-{node.name}", daemon=True
            )
            for node in nodes
        ]

    def __enter__(self) -> Watch:
        """Start polling."""
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Stop polling."""
        self._stop.set()
        for thread in self._threads:
            thread.join(2)

    def runs(self) -> list[RunView]:
        """Return the latest view of each run, across all nodes."""
        with self._lock:
            return list(self._seen.values())

    def live(self, started: int) -> int:
        """Return how many of the ``started`` runs are not yet known to have finished."""
        with self._lock:
            return started - sum(view.ended for view in self._seen.values())

    def results(self) -> dict[str, bytes]:
        """Return each acknowledged result as JSON, keyed by run id."""
        with self._lock:
            return dict(self.acknowledged)

    def observe(self, view: RunView, now: float) -> None:
        """Record a view that any node returned at ``now``."""
        with self._lock:
            if self.takeover is not None:
                self.takeover.observe(view, now)
            seen = self._seen.get(view.id)
            # Another node may return an older state, which must not replace a newer one.
            if seen is None or (view.epoch, view.events) >= (seen.epoch, seen.events):
                self._seen[view.id] = view
            if view.status == "completed":
                result = to_json(view.result)
                if self.acknowledged.setdefault(view.id, result) != result:
                    self.contradictions.append(view.id)

    def _poll(self, node: NodeProcess) -> None:
        # With no `patience`, the client does not retry a request to a node that is unavailable.
        with Client(node.url, timeout=5, patience=0) as client:
            while not self._stop.is_set():
                started = time.monotonic()
                if not node.killed:
                    self._poll_once(client)
                # Pause briefly even if the poll has taken longer than the interval.
                self._stop.wait(max(0.002, started + self.interval - time.monotonic()))

    def _poll_once(self, client: Client) -> None:
        try:
            views = client.list(limit=self._limit)
        except RaftoralError:
            return  # The node is down or has no leader; the other nodes are polled too.
        now = time.monotonic()
        for view in views:
            self.observe(view, now)
