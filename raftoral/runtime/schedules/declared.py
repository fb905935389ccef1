"""Keeps the stored schedules equal to those that the application's code declares.

A release moves the `Schedule` ``nightly`` from 03:00 to 04:00. During the rollout, nodes start with either release. If
each stored its own schedule, the time would change back and forth. So:

1. A starting node only records its declarations as *votes* in group 0, the Raft group that every node has a replica
   of. A majority makes a *decision* (`raftoral.machines.cluster.schedule_votes`).
2. A vote holds only a digest of the settings, so only the nodes that voted for the winner have the settings themselves.
   Each of those nodes stores them in the schedule's own Raft group. If the decision is to remove the schedule, every
   node that has an application proposes that.

Several nodes thus carry out each decision, so it survives the crash of the node that caused it. The schedule's group
ignores the duplicates.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from raftoral.errors import RaftoralError
from raftoral.ids import MANAGEMENT
from raftoral.interface.views import WarningView
from raftoral.machines.cluster import schedule_votes
from raftoral.machines.cluster.schedule_votes import REMOVED, Vote
from raftoral.machines.commands import DeclareSchedules, SetOffers
from raftoral.runtime.base.background import SCHEDULE
from raftoral.runtime.base.routing import retry_unavailable
from raftoral.runtime.schedules.specs import Schedule
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.kv import Reader
    from raftoral.machines.cluster.schedule_votes import Decision
    from raftoral.registry.app import Registry
    from raftoral.runtime.base.background import Background
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.schedules.schedules import Schedules

log = OwnLogger("raftoral.schedules")

RETRY_S: Final = 1.0
WAIT_S: Final = 10.0
"""The longest that a start, or a caller's change of a schedule, waits for a decision to be stored."""

WARN_AT_FAILURES: Final = 10
"""After this many failures to store a schedule, the node logs a warning.

A few are routine: a service may deploy the schedule's workflow only after its node has started.
"""


class _Storing:
    """This node's work on one decision, which was made at the time ``at``.

    ``task`` is None if other nodes' declaration has won. ``was_tried`` is set after the task's first try, even if that
    has failed.
    """

    def __init__(self, at: int) -> None:
        self.at = at
        self.was_tried = asyncio.Event()
        self.task: asyncio.Task[None] | None = None


class DeclaredSchedules:
    """One node's declared schedules. Call all methods on the node's loop."""

    def __init__(
        self, routing: Routing, schedules: Schedules, registry: Registry, background: Background
    ) -> None:
        self._routing = routing
        self._schedules = schedules
        self._registry = registry
        self._background = background
        self._has_voted = False
        self._storing: dict[str, _Storing] = {}
        """By schedule id, the work on the latest decision that this node has seen."""

    async def start(self) -> None:
        """Record this node's votes once its code is accepted, and store what they decide."""
        registry, routing = self._registry, self._routing
        has_application = bool(registry.workflows or registry.activities or registry.schedules)
        # This node's votes by schedule id: the workflow's name, and the digest of the settings. They are proposed only
        # if they differ from those that group 0 (`topology`) has for this node.
        own = {key: Vote(each.name, each.digest) for key, each in registry.schedules.items()}
        if own != schedule_votes.votes(routing.topology).get(routing.node, {}):
            if not has_application:
                # This node was restarted without an application, so it should abstain. But group 0 still lists its
                # former workflows, and a node that has a schedule's workflow but no vote counts as voting for the
                # schedule's removal. So empty that list with `SetOffers` before withdrawing the votes.
                await self._propose(SetOffers(routing.node, offers=[], workflows=[]))
            names = [each.workflow for each in own.values()]
            digests = [each.digest for each in own.values()]
            await self._propose(DeclareSchedules(routing.node, [*own], names, digests))
            # Wait until this node's replica has the votes, and the decisions that they have caused.
            await retry_unavailable(partial(routing.barrier, MANAGEMENT))
        # Without an application, a node takes no part in step 2 at the top.
        if not has_application:
            return
        self._has_voted = True
        self.refresh()
        await self._wait(*self._storing)

    async def _propose(self, command: DeclareSchedules | SetOffers) -> None:
        await retry_unavailable(partial(self._routing.propose, MANAGEMENT, command.encode()))

    def refresh(self) -> None:
        """Start to store the new decisions, after a change in group 0."""
        if not self._has_voted:
            return
        for schedule, decision in schedule_votes.decisions(self._routing.topology).items():
            old = self._storing.get(schedule)
            # `at` is the time of a decision, so an equal one means that this node has already seen it. A newer decision
            # replaces the old one, whose work is cancelled.
            if old is not None and old.at == decision.at:
                continue
            if old is not None and old.task is not None:
                old.task.cancel()
            new = self._storing[schedule] = _Storing(decision.at)
            own = self._registry.schedules.get(schedule)
            # A decision has the digest of the settings that have won, or `REMOVED`.
            has_own_won = own is not None and own.digest == decision.digest
            if has_own_won or decision.digest == REMOVED:
                work = self._store(schedule, decision, new.was_tried)
                new.task = asyncio.get_running_loop().create_task(work)

    async def before_edit(self, schedule: str) -> None:
        """Wait until the latest decision on a schedule is stored, before a caller changes that schedule.

        Suppose that a release with a declared schedule is rolled back, so the nodes decide to remove it. The old code
        then creates the same schedule by a call of ``put_schedule``. That call must come after the removal.
        """
        if schedule in self._storing:
            # Catch up with group 0, which may have a newer decision than this node has seen.
            await self._routing.barrier(MANAGEMENT)
            await self._wait(schedule)

    def is_declared(self, schedule: str) -> bool:
        """Return whether a node's declaration of a schedule is in force."""
        topology = self._routing.topology
        decision = schedule_votes.decisions(topology).get(schedule)
        # The decision alone does not tell: it may be a removal, or no node may declare those settings any more.
        return decision is not None and any(
            schedule in own and own[schedule].digest == decision.digest
            for own in schedule_votes.votes(topology).values()
        )

    async def _wait(self, *schedules: str) -> None:
        """Wait until this node has tried once to store each of these schedules, for at most `WAIT_S`."""
        storing = [self._storing[schedule] for schedule in schedules]
        events = [each.was_tried for each in storing if each.task]
        try:
            async with asyncio.timeout(WAIT_S):
                for each in events:
                    await each.wait()
        except TimeoutError:
            log.debug("the declared schedules are not stored yet")

    async def _store(self, schedule: str, decision: Decision, was_tried: asyncio.Event) -> None:
        """Store or drop a schedule, and try again until that succeeds."""
        # `record.watch` awaits a try and notes its outcome, so that `raftoral doctor` can report repeated failures.
        record = self._background.shared(SCHEDULE, schedule)
        failures = 0
        while True:
            try:
                await record.watch(self._carry_out(schedule, decision))
            except RaftoralError as error:
                failures += 1
                if failures == WARN_AT_FAILURES:
                    # The error may quote the input, which an encrypted cluster must not log. `explanation` omits it.
                    cause = error.explanation if self._routing.encryption.is_on else error
                    log.warning(
                        "the declaration of schedule %s is not stored yet: %s", schedule, cause
                    )
            else:
                return
            finally:
                was_tried.set()
            await asyncio.sleep(RETRY_S)

    async def _carry_out(self, schedule: str, decision: Decision) -> None:
        """Make one try to remove a schedule, or to store this node's declaration of it."""
        if decision.digest == REMOVED:
            await self._schedules.withdraw(schedule, decision.at)
            return
        own = self._registry.schedules[schedule]
        assert isinstance(own, Schedule), "no other class declares a schedule"
        await self._schedules.declare(schedule, own.spec, decision.at)

    def close(self) -> None:
        """Cancel the pending work."""
        self._has_voted = False
        for each in self._storing.values():
            if each.task is not None:
                each.task.cancel()


def pending_warnings(topology: Reader) -> Iterator[WarningView]:
    """Yield a finding of `raftoral doctor` for each schedule whose declaration on some nodes has not won."""
    decided = schedule_votes.decisions(topology)
    outvoted: dict[str, list[int]] = {}
    for node, own in schedule_votes.votes(topology).items():
        for schedule, vote in own.items():
            if schedule not in decided or decided[schedule].digest != vote.digest:
                outvoted.setdefault(schedule, []).append(node)
    for schedule, nodes in sorted(outvoted.items()):
        yield WarningView(
            "schedule_pending",
            "warning",
            f"schedule {schedule} is not in force as node {', '.join(map(str, nodes))} declares it",
            "That is normal during a rollout. Otherwise give the same `Schedule` to most of the nodes that have its "
            "workflow, and keep values such as the current time out of its arguments",
        )
