"""Continues the runs that wait for a deploy, in the Raft groups that this node leads.

A new release of `order` calls the child workflow `invoice`, whose code is deployed ten minutes later. Meanwhile the
child exists as a *parked start*: a blocked run that has no code, and that no node executes
(`raftoral.machines.starts.parked_starts`). The deploy changes only group 0, the Raft group that stores the versions, so
nothing in the child's own group would wake the child.

The leader of the child's group therefore makes a *pass* after each change of group 0, and regularly while there are
*parked* runs: parked starts, and other runs that are blocked, as by a bug. A pass has three steps:

1. Correct calls. The deploy may have mended the parent instead, which called `invoce` by mistake and now calls
   `invoice`. The recorded call is then replaced by the new one (`raftoral.runtime.control.sweeps.refused_calls`).
2. Try each parked start again, and start the child if a deployed version accepts its input. The child must not start
   with the old call while step 1 replaces that call, perhaps on another node. So the start is first reported to the
   parent, whose group decides which of the two came first.
3. Resend messages, only after a change of group 0. A run also parks if it sends a signal or an update that the target's
   version does not accept. Such runs are resumed, and then send their message again.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftoral.errors import InvalidInput, RaftoralError, UnknownDefinition
from raftoral.ids import MANAGEMENT, RunId
from raftoral.machines.asks import asks
from raftoral.machines.base import value_of
from raftoral.machines.children.children import parent_of
from raftoral.machines.commands import NoteChildStart, Resume, StartParked
from raftoral.machines.records import park_kinds, runs, start_requests
from raftoral.machines.runs import refused_calls
from raftoral.machines.starts import parked_starts
from raftoral.replay.history import RunStarted, decode
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.ids import GroupId
    from raftoral.kv import Reader
    from raftoral.machines.commands import StartRun
    from raftoral.runtime.base.routing import Routing
    from raftoral.runtime.control.starts import Starts
    from raftoral.runtime.control.sweeps.refused_calls import RefusedCalls

log = OwnLogger("raftoral.outbox")

CHECK_EVERY_S: Final = 5.0
"""A deploy causes a pass at once. This interval covers the rest, such as a node that restarts with other code."""

PAUSE_FACTOR: Final = 20
"""After a pass of 1 s, the next regular one waits at least 20 s. That bounds the share of time spent on them."""

BATCH_MAX: Final = 32
"""How many starts are tried at once."""


class ParkedStarts:
    """Tries the parked starts of the groups that this node leads. All methods must be called on the node's loop."""

    def __init__(self, routing: Routing, starts: Starts, calls: RefusedCalls) -> None:
        self._calls = calls
        self._noted: set[bytes] = set()
        """The parked starts that have been reported to their parents (step 2).

        Each is identified by its ``run.parent``: the packed id of the parent, and the path of the step that called it.
        """
        self._has_news = False
        """Whether `on_parked` has asked for a pass."""
        self._has_parked = False
        """Whether a group may have parked runs of any kind, so that step 1 may have work."""
        self._routing = routing
        self._starts = starts
        self._led: set[GroupId] = set()
        # When the next regular pass is due, on the loop's clock; 0 for at once.
        self._due_at = 0.0
        self._rests_until = 0.0
        """The end of the pause after the last pass (see `PAUSE_FACTOR`). `on_parked` does not shorten that pause."""
        self._checked_index = 0
        """The applied index of group 0 when a pass was last considered."""
        self._resends_due = 0
        """How many more passes resume the runs whose messages were refused."""
        self._task: asyncio.Task[None] | None = None

    def on_leadership(self, group: GroupId, is_leader: bool) -> None:
        """Start or stop trying a group's starts when its leadership changes."""
        if is_leader:
            self._led.add(group)
            # The group may already have parked runs, so look at the next tick.
            self._due_at, self._has_parked = 0.0, True
        else:
            self._led.discard(group)

    def on_parked(self) -> None:
        """Make a pass soon, since a start has been parked, or a run has lost its owner."""
        self._has_news = self._has_parked = True

    def tick(self) -> None:
        """Start a pass if one is due, or if group 0 has changed since the last one, as by a deploy."""
        if not self._led or (self._task is not None and not self._task.done()):
            return
        if self._starts.loader.unchecked:
            # This node has new code that is still being checked against the live runs, and does not use it until then.
            # If step 3 resent a message now, the node could not validate it against that code, and would deliver a
            # message that the target does not accept.
            return
        # `MANAGEMENT` is group 0. Any entry that it applies may be a deploy.
        loop, index = asyncio.get_running_loop(), self._routing.applied(MANAGEMENT)
        # Bring the pass forward for `on_parked`, but not into the pause. A change of group 0 waits for neither.
        if self._has_news and loop.time() >= self._rests_until:
            self._has_news, self._due_at = False, 0.0
        has_changed = index != self._checked_index
        if loop.time() < self._due_at and not has_changed:
            return
        if has_changed:
            self._on_possible_deploy()
        self._due_at, self._checked_index = loop.time() + CHECK_EVERY_S, index
        # Clear the flag once no run is parked, so that later ticks need not look.
        self._has_parked = self._has_parked and any(map(self._parked_runs, self._led))
        # Make a pass if step 3, step 1 or step 2, in that order, may have work.
        if self._resends_due or self._has_parked or any(map(self._parked_starts, self._led)):
            self._task = loop.create_task(self._try_all(resends=self._resends_due > 0))
            self._resends_due = max(0, self._resends_due - 1)

    def _on_possible_deploy(self) -> None:
        """Have the next passes repeat steps 1 and 3 for all parked runs."""
        # `futile` caches the runs for which step 1 has found no correction. After a deploy, that may be outdated.
        self._calls.futile.clear()
        self._has_parked = True
        # Do step 3 in the next two passes. A message may have been refused just before the deploy, while its sender
        # parks only after the first pass.
        self._resends_due = 2

    def close(self) -> None:
        """Cancel the current pass."""
        self._led.clear()
        if self._task is not None:
            self._task.cancel()

    def _parked_starts(self, group: GroupId) -> list[RunId]:
        """Return the parked starts of a group; none if this node no longer leads it."""
        if group not in self._led or not self._routing.is_here(group):
            return []
        return [*runs.parked_start_ids(self._routing.state(group))]

    def _parked_runs(self, group: GroupId) -> list[RunId]:
        """Return the parked runs of a group, for step 1; none until the cluster has been upgraded to support that."""
        if not (self._routing.is_here(group) and self._routing.supports("corrected_calls")):
            return []
        return [*runs.parked_ids(self._routing.state(group))]

    async def _try_all(self, *, resends: bool) -> None:
        """Make one pass over all groups that this node leads."""
        clock = asyncio.get_running_loop().time
        started_at = clock()
        # `_noted` is rebuilt in each pass, so that it forgets the starts that are no longer parked.
        noted, self._noted = self._noted, set()
        for group in sorted(self._led):
            await self._correct_all(group)
            waiting = self._parked_starts(group)
            for at in range(0, len(waiting), BATCH_MAX):
                batch = waiting[at : at + BATCH_MAX]
                await asyncio.gather(*(self._try(group, run_id, noted) for run_id in batch))
            if resends:
                await self._resend_all(group)
        self._rests_until = clock() + PAUSE_FACTOR * (clock() - started_at)
        self._due_at = max(self._due_at, self._rests_until)

    async def _correct_all(self, group: GroupId) -> None:
        """Do step 1 for a group."""
        # `correct` often returns without waiting for anything, so let the event loop run after each batch.
        for number, run_id in enumerate(self._parked_runs(group), 1):
            if number % BATCH_MAX == 0:
                await asyncio.sleep(0)
            try:
                # This raises if the node has lost its replica of the group during an `await`.
                self._routing.check_here([group])
                await self._calls.correct(group, run_id)
            # `correct` replays the application's code, which may raise anything. The next pass tries again.
            except Exception as error:
                log.debug("cannot correct the calls of run %s: %s", run_id, type(error).__name__)

    async def _resend_all(self, group: GroupId) -> None:
        """Do step 3 for a group."""
        try:
            self._routing.check_here([group])
            for number, run_id in enumerate([*runs.parked_ids(self._routing.state(group))], 1):
                if number % BATCH_MAX == 0:
                    await asyncio.sleep(0)
                self._routing.check_here([group])
                if _awaits_deploy(self._routing.state(group), run_id):
                    await self._routing.propose(group, Resume(run_id).encode())
        except RaftoralError as error:
            log.debug("cannot send the refused messages of group %d again: %s", group, error)

    async def _try(self, group: GroupId, run_id: RunId, noted: set[bytes]) -> None:
        """Do step 2 for one run. ``noted`` has the starts that earlier passes have reported to their parents."""
        try:
            self._routing.check_here([group])
            if command := await self._command(group, run_id, noted):
                await self._routing.propose(group, command.encode())
        except RaftoralError as error:
            # The next pass tries again.
            log.debug("cannot try the start of run %s: %s", run_id, error)

    async def _command(
        self, group: GroupId, run_id: RunId, noted: set[bytes]
    ) -> StartParked | None:
        """Return the command that starts a parked child, or updates why it is refused; None if nothing has changed."""
        state = self._routing.state(group)
        run = runs.find(state, run_id)
        # The run may have started or ended since it was listed. A paused one waits for its resume.
        if run is None or not (run.live and run.unstarted) or run.paused is not None:
            return None
        # `request` is the start command as it was refused. Build it again from the input in the first event, against
        # the versions that are deployed now. If none accepts it, keep the request, with the present reason as its
        # `refusal`.
        request, first = start_requests.get(state, run_id), decode(runs.event(state, run, 0))
        assert isinstance(first, RunStarted), "every history starts with RunStarted"
        try:
            start = await self._starts.from_stored(
                run_id,
                run.name,
                request.version,
                first.input,
                parent=run.parent,
                parameters=request.parameters,
            )
        except (InvalidInput, UnknownDefinition) as error:
            start = replace(request, refusal=parked_starts.refusal_of(error))
        # Do not report the same child's refusal in every pass. But always report before the child starts, since the
        # parent may have replaced this call (step 1), and then the child must not start.
        is_reported_refusal = bool(start.refusal) and run.parent in noted
        if not is_reported_refusal:
            is_still_called = await self._note(run.parent, start)
            if not is_still_called:
                return None
        self._noted.add(run.parent)
        # If the start is still refused for the same reason, there is nothing to store. `generation` numbers the
        # histories under the run's id, so the command is ignored if another one has replaced this one meanwhile.
        return None if start == request else StartParked(run.generation, start.encode())

    async def _note(self, packed_parent: bytes, start: StartRun) -> bool:
        """Report to a parent whether its child starts. Return False if the parent has corrected the call meanwhile."""
        parent = parent_of(packed_parent)
        # Only a workflow's call can be corrected, and only once the cluster supports that. A scheduled run can be a
        # parked start too, but its parent is its schedule, which has no step and so an empty `path`.
        if parent is None or not parent.path or not self._routing.supports("corrected_calls"):
            return True
        note = NoteChildStart(packed_parent, bool(start.refusal)).encode()
        result = await self._routing.propose_for_run(RunId(parent.id), note)
        return bool(value_of(result) != refused_calls.SUPERSEDED)


def _awaits_deploy(state: Reader, run_id: RunId) -> bool:
    """Return whether a run is parked for a message that no deployed version has accepted."""
    run = runs.find(state, run_id)
    # Step 3 resumes the run, which has two side effects to avoid. It would lift an operator's pause. And in a run that
    # was `restored` from a backup, it would count as an operator's permission to repeat steps that may be done.
    if run is None or run.paused is not None or run.restored:
        return False
    # The run is parked for another reason than the version of a message's target.
    if park_kinds.of_fault(run) is not park_kinds.Kind.TARGET_VERSION:
        return False
    # An *ask* is a step that sends a message to another run, and its `value` is the reply.
    refused = (ask for ask in asks.open_asks(state, run_id).values() if ask.refusal)
    # The reply `FITS_LATER` means that only a later version than the target's accepts the message. The target must then
    # be migrated to that version, which no deploy does.
    return any(ask.value != asks.FITS_LATER for ask in refused)
