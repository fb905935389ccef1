"""Looks for causes of alerts every few seconds, on one node of the cluster.

An application declares ``Alerts(page)``, and 1,000 payouts then wait for an operator because a bank is down. In each
*pass*, a node lists such causes, compares them with the open alerts, and signals the differences. A *cause* is a reason
that many runs share, such as one error at one step. Each open alert is a run of a built-in workflow, which calls
``page``. `raftoral.runtime.monitoring.alerts` has that comparison and that workflow.

A *declaration* is one `Alerts` object in the application's code. Of the nodes that have it, the one with the lowest id
makes the passes. Before each pass, the others ask that node whether it still does, so a node that is dead, stuck or cut
off delays an alert only briefly.

If a release removes the declaration, its open alerts are *orphans*: no node has their code, so they are terminated.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import chain
from math import inf
from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import RaftoralError, RunEnded
from raftoral.ids import RunId
from raftoral.interface.operations.runs import Signal
from raftoral.interface.views import CauseView
from raftoral.machines.cluster import offers
from raftoral.machines.records import runs
from raftoral.machines.schedules.scheduled_runs import live_ids
from raftoral.registry import catalog
from raftoral.replay.effects.definitions import ALERTS_PREFIX
from raftoral.runtime.base.background import ALERTS
from raftoral.runtime.monitoring.alerts import DAMAGED, NO_WORKER, REPORT, Alerts, Watch
from raftoral.runtime.monitoring.workers import unserved_steps
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Mapping

    from raftoral.ids import GroupId, NodeId
    from raftoral.interface.views import AttentionView
    from raftoral.runtime.base.background import Background
    from raftoral.runtime.monitoring.alerts import Alert
    from raftoral.runtime.monitoring.symptoms import Symptoms
    from raftoral.runtime.transactions.damaged_runs import DamagedRuns
    from raftoral.runtime.wiring import Services

log = OwnLogger("raftoral.alerts")

EVERY_S: Final = 3.0
PASS_TIMEOUT_S: Final = 60.0
OVERDUE_S: Final = 2 * EVERY_S
"""A node that has finished no pass for this long lets another one make them."""

ORPHANED_S: Final = 10.0
"""How long orphans are left alone. A starting node deploys a declaration before it records that it has the code."""

EXAMPLES: Final = 5
"""How many run ids the alert about damaged runs lists."""


class AlertPasses:
    """One node's passes. Call all methods on the node's loop."""

    def __init__(
        self,
        services: Services,
        symptoms: Callable[[], Mapping[NodeId, Symptoms]],
        damaged: DamagedRuns,
        background: Background,
        unique: Callable[[], str],
    ) -> None:
        """``symptoms`` returns what each node has reported about its own health, and ``unique`` a new id for a signal.

        ``damaged`` finds the *damaged* runs, whose commits the application's database has lost.
        """
        self._services, self._routing = services, services.routing
        self._symptoms, self._damaged = symptoms, damaged
        self._background, self._unique = background, unique
        self._passed_at: dict[str, float] = {}
        """For each declaration's name, when this node last finished a pass, by the loop's clock."""
        self._orphans: set[str] = set()
        """The names of the declarations that are deployed, but that no node has any longer."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._has_started = False
        self._watching_method = self._routing.serve_plain("alerts.watching", self._serve_watching)
        self._open_method = self._routing.serve_plain("alerts.open", self._serve_open)

    def start(self) -> None:
        """Start the passes, once the node runs."""
        self._has_started = True
        # An `Alerts` object is itself a workflow, so it is among those that the application declares.
        for each in self._services.starts.loader.declared_workflows():
            if isinstance(each, Alerts):
                self._spawn(self._keep_passing(each))
        self.refresh()

    def refresh(self) -> None:
        """Start to terminate the alerts of declarations that no node has any longer.

        Call this after a change in group 0, the Raft group that stores the cluster's metadata (``topology``).
        """
        topology = self._routing.topology
        deployed = {each for each in catalog.names(topology) if each.startswith(ALERTS_PREFIX)}
        if not (deployed and self._has_started):
            return
        # For each node, the Python workflows that it has registered; None if it has no application.
        registered = offers.workflows_of_nodes(topology)
        if registered.get(self._routing.node) is None:
            return  # This node was started without the application, so it cannot tell what a release has removed.
        # Remove each name that any node has registered. A task is started only for the names that have newly become
        # orphans.
        orphans = deployed.difference(*filter(None, registered.values()))
        for name in sorted(orphans - self._orphans):
            self._spawn(self._end_orphans(name))
        self._orphans = orphans

    def close(self) -> None:
        """Stop the passes."""
        self._has_started = False
        self._passed_at.clear()
        for task in self._tasks:
            task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # -------------------------------------------------------------- passes
    async def _keep_passing(self, alerts: Alerts) -> None:
        """Make a pass for one declaration every `EVERY_S`, unless another node does, until cancelled."""
        # `record` tells `raftoral doctor` whether the passes succeed. `watch` remembers what they have reported.
        record, watch = self._background.shared(ALERTS, alerts.activity.name), Watch(alerts)
        while True:
            await asyncio.sleep(EVERY_S)
            try:
                # A cluster that was restored from a backup stays closed until an operator reopens it, and the gate says
                # so.
                if self._services.gate.is_open and not await self._is_watched(alerts.name):
                    await record.watch(self._pass(watch), PASS_TIMEOUT_S)
                    self._passed_at[alerts.name] = asyncio.get_running_loop().time()
                else:
                    # What this node remembers of its own reports becomes outdated while it makes no passes.
                    watch = Watch(alerts)
            except (RaftoralError, TimeoutError) as error:
                log.debug("cannot look for alerts: %s", error)  # `doctor` reports it if it lasts.
            except Exception:
                log.exception("cannot look for alerts")

    async def _is_watched(self, name: str) -> bool:
        """Return whether a node with a lower id makes the passes for a declaration."""
        not_lower = {each for each in self._routing.nodes() if each >= self._routing.node}
        responses = await self._watching_method.without(not_lower).on_all(name)
        return any(is_watching for is_watching, *_ in responses.values())

    async def _serve_watching(self, name: str) -> list[bool]:
        """Tell a peer whether this node has recently finished a pass for a declaration: ``[True]`` or ``[False]``."""
        return [asyncio.get_running_loop().time() - self._passed_at.get(name, -inf) < OVERDUE_S]

    async def _pass(self, watch: Watch) -> None:
        """Compare the causes with the open alerts once, and signal the runs of the alerts that have news."""
        # ``view`` lists the present causes. ``statuses`` has the open alerts: the status of each one's run, by its id.
        view, statuses = await self._attention(watch), await self._open_runs(watch.prefix)
        now = round(asyncio.get_running_loop().time() * 1_000)

        async def report(alert: Alert) -> None:
            # If the call needs a run whose Raft group is not known yet, `locator.run` finds it and repeats the call.
            await self._routing.locator.run(partial(self._send, watch.alerts.name, alert))
            watch.on_sent(alert, now)

        # `watch.reports` returns an `Alert` for each cause that is new, has changed, or has ended.
        work = [*map(report, watch.reports(view, statuses, now))]
        # After a restore from a backup, an alert's run with an overdue timer is *parked*: it stops until somebody
        # resumes it. No other alert would report that, so the pass resumes it.
        work += [self._resume(each) for each, status in statuses.items() if status == runs.PARKED]
        # Let all the work finish, and only then raise the first error.
        for outcome in await asyncio.gather(*work, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome

    async def _attention(self, watch: Watch) -> AttentionView:
        """Return the causes that `raftoral attention` lists, with activities that lack a worker and damaged runs."""
        view = await self._services.counts.attention(watch.selection)
        # `unserved_steps` counts, by activity, the steps that no worker is there to run. These two kinds of cause
        # belong to no single workflow, so most of their fields are empty.
        others = [
            CauseView(
                NO_WORKER,
                workflow="",
                version=0,
                step=activity,
                error="",
                runs=steps,
                examples=[],
                since=0,
                where="",
            )
            for activity, steps in unserved_steps(self._symptoms()).items()
        ]
        if damaged := [each.id for each in await self._damaged.find()]:
            others.append(
                CauseView(
                    DAMAGED,
                    workflow="",
                    version=0,
                    step="",
                    error="",
                    runs=len(damaged),
                    examples=damaged[:EXAMPLES],
                    since=0,
                    where="",
                )
            )
        return replace(view, causes=[*view.causes, *others])

    async def _send(self, workflow: str, alert: Alert) -> None:
        """Send a report to an alert's run as a signal, which starts the run if it is absent or has completed."""
        services = self._services
        op = Signal(alert.id, REPORT, payload=alert, id=self._unique(), by="", start=workflow)
        # `admit` raises if the run may not be started now. `command` builds the start, which `send` proposes together
        # with the signal.
        run_id = await services.signal_starts.admit(op)
        start = await services.starts.command(
            run_id, workflow, version=None, given={}, for_message=True
        )
        await services.signal_starts.send(op, start)

    async def _resume(self, run_id: str) -> None:
        # The run may have ended since the pass read its status.
        with suppress(RunEnded):
            await self._routing.locator.run(partial(self._services.requests.resume, run_id))

    async def _open_runs(self, prefix: str) -> dict[str, str]:
        """Return the status of each live run whose id has a prefix."""

        async def fetch(node: NodeId, groups: list[GroupId]) -> Any:
            return await self._open_method.on_node(node, groups, prefix)

        # This calls `fetch` for a few nodes that together have replicas of all groups with runs.
        responses = await self._routing.gather_groups(fetch, self._routing.started_groups())
        return {run_id: status for run_id, status, *_ in chain.from_iterable(responses)}

    async def _serve_open(self, groups: list[GroupId], prefix: str) -> list[list[str]]:
        """Return ``[run id, status]`` for each live run in some local groups whose id has the prefix."""
        self._routing.check_here(groups)
        return [
            [run.id, run.status]
            for state in map(self._routing.state, groups)
            for run_id in live_ids(state, prefix)
            if (run := runs.find(state, RunId(run_id))) is not None
        ]

    # -------------------------------------------------------------- removed declarations
    async def _end_orphans(self, name: str) -> None:
        """Terminate the open alerts of a declaration that no node has, which would stay parked."""
        terminate = self._services.requests.terminate
        while True:
            await asyncio.sleep(ORPHANED_S)
            # The declaration has come back meanwhile, for example because a starting node has registered it.
            if name not in self._orphans:
                return
            # After an error, and while the cluster is closed, the loop tries again.
            with suppress(RaftoralError):
                for run_id in (
                    await self._open_runs(f"{name}:") if self._services.gate.is_open else ()
                ):
                    work = partial(terminate, run_id, "the application no longer has these alerts")
                    await self._routing.locator.run(work)
                if self._services.gate.is_open:
                    return
