"""`raftoral.testing.World` as the place of a story. Callers sleep on a loop in virtual time, and the world follows."""

from __future__ import annotations

import asyncio
from asyncio.events import _set_running_loop
from collections import defaultdict
from dataclasses import replace
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

from raftoral import RunConflict, UnknownRun, UpdateRefused, UsageError, WorkflowFailed
from raftoral.machines.commands import Resume, Terminate
from raftoral.machines.queues import queued_runs
from raftoral.machines.records import runs
from raftoral.owner.terminations import report
from raftoral.replay.activity.context import current
from raftoral.replay.history import AttemptFailed, RunStarted
from raftoral.runtime.control.update_outcomes import stored_outcome
from raftoral.runtime.execution.driver.step_counts import pending_steps_of
from raftoral.runtime.remembering import remember
from raftoral.runtime.visibility.lookup import Lookup
from raftoral.testing import Takes, World
from tests.harness.runs import checks
from tests.harness.runs.calm import calm
from tests.harness.runs.player import Player
from tests.harness.runs.record import History
from tests.harness.runs.services import ERRORS, SERVICES, SUFFIXES, Token
from tests.harness.runs.virtual_stage import EPOCH_MS, VirtualStage

ACTIONS = (
    "signal",
    "signal_with_start",
    "update",
    "submit",
    "resubmit",
    "complete",
    "reject",
    "beat",
    "cancel",
    "start_again",
    "delete",
    "crash",
)
"""The actions that a `World` has a method for."""


class _Owner:
    """What `Lookup` asks of a node's executor, from the runs of a world."""

    def __init__(self, world):
        self.cached, self.evicted = world._live, {}

    def problem(self, _run):
        return None, ""

    def queue_of(self, _run):
        return ""

    def pending_steps(self, run, **_options):
        live = self.cached.get(run)  # A child whose version is not deployed has no replay.
        return pending_steps_of(live.core.replay) if live else []


class _Calls:
    """The methods of a `World` under the names of `Node`."""

    def __init__(self, registry, services, now):
        mocks = {
            f"service.{service}{suffix}": partial(self._attempt, service)
            for service in SERVICES
            for suffix in SUFFIXES
        }
        world = World(
            registry, mocks={**mocks, "service.publish": self._publish}, start=EPOCH_MS, real=True
        )
        world.settled = self._settled
        routing = SimpleNamespace(
            serve=lambda *_: None, serve_plain=lambda *_: None, state=lambda _: world.reader
        )
        self._lookup = Lookup(routing, None, {1: _Owner(world)})
        self._world, self._services, self._now = world, services, now
        self._in_flight = []
        self.histories = defaultdict(list)
        services._now = world.now

    # -------------------------------------------------------------- activities
    def _publish(self, token):
        run, path = current().run_id, current().path
        self._services.tokens.append(Token(run, path.removesuffix("-publish"), token))

    def _attempt(self, service, options, booking=None):
        """Call a service. The world calls it at the start of the attempt, and lets its time pass afterwards."""
        services = self._services
        with services.calling(service, options) as call:
            call.speak("start")
            if "part" in options:
                remember(call.part, services.speaking_part, call)
            services.perform(call, booking)
            call.speak("end")
            try:
                outcome = services.respond(call)
            except tuple(ERRORS.values()) as error:
                outcome = error
        self._in_flight.append((call, current()))
        return Takes(timedelta(seconds=call.seconds), outcome)

    def _end_calls(self):
        """Record the end of the calls whose attempts have ended or were cut off."""
        attempts = [each for live in self._world._live.values() for each in live.attempts.values()]
        for entry in [*self._in_flight]:
            call, context = entry
            call.ended = self._world.clock
            if not any(each.context is context for each in attempts):
                call.returned &= call.ended - call.started >= call.seconds * 1000
                self._in_flight.remove(entry)

    # -------------------------------------------------------------- time
    def _settled(self, run, event):
        if isinstance(event, AttemptFailed) and event.omitted:
            return  # It is stored outside the history.
        if isinstance(event, RunStarted):
            self.histories[run].append(History([], []))
        self.histories[run][-1].events.append(event)
        self.histories[run][-1].times.append(self._world.clock)

    def world(self):
        """Return the world, once it has done all that was due before the callers' time."""
        world, reached = self._world, []
        lag = timedelta(milliseconds=max(self._now() - world.clock, 1))
        world.at(lag, lambda: reached.append(True))
        loop = asyncio.get_running_loop()
        _set_running_loop(None)  # A world is for tests without a loop.
        try:
            world.run(until=lambda: self._end_calls() or bool(reached))
        finally:
            _set_running_loop(loop)
        return world

    # -------------------------------------------------------------- calls
    async def start_run(self, name, given, *, id, request=None, **options):
        assert request is None, "a start in a world has no request id"
        try:
            self.world().start(name, given, run_id=id, **options)
        except UsageError as error:
            raise RunConflict(str(error)) from error

    async def signal(self, run, name, payload, *, id="", **start):
        self.world().signal(run, name, payload, signal_id=id, **start)

    async def update(self, run, name, payload, *, returns, id="", **start):
        start = {key: start[key] for key in start if key not in ("queue", "key", "priority")}
        id = self.world().update(run, name, payload, update_id=id, **start)
        while stored_outcome(self.world().reader, run, id) is None:  # noqa: ASYNC110 - a world has no event for it
            await asyncio.sleep(0.05)
        try:
            return self._world.answer(run, id, returns)
        except WorkflowFailed as error:
            raise UpdateRefused(error.name, error.message) from error

    async def cancel(self, run, *, request, reason=""):
        assert request is None, "a cancellation in a world has no request id"
        self.world().cancel(run, reason)

    async def terminate(self, run, **_options):
        """End a run for the calm. A world has no method for it."""
        world = self.world()
        live = world._live.get(run)
        replay = live and live.core.replay
        waits = [*replay.waits.values()] if replay else []
        world.propose(Terminate(run, ""))
        # As a node does, list what the termination has cut off.
        ended = runs.find(world.reader, run)
        if note := waits and report(ended, replay, waits, lambda _: False, lambda _: False):
            world.propose(note)

    async def resume(self, run, **_options):
        """Continue a run that has parked after many crashes, for the calm."""
        self.world().propose(Resume(run))

    async def resolve(self, run, step, verdict, *, result=None, **_options):
        self.world().resolve(run, step, verdict, result=result)

    async def delete(self, run, *, request):
        assert request is None, "a deletion in a world has no request id"
        return self.world().delete(run)

    async def complete_callback(self, token, value):
        self.world().complete(token, value)

    async def fail_callback(self, token, error):
        self.world().fail(token, error.name, error.message)

    async def beat_callback(self, token):
        self.world().beat(token)

    def _view(self, run_id):
        if (run := runs.find(self._world.reader, run_id)) is None:
            raise UnknownRun(run_id)
        standing = self._lookup.standing(1, run) if run.live else []
        queue = run.queue[1] if queued_runs.is_waiting(run) else ""
        return replace(self._lookup.view(1, run), standing=standing, queue=queue)

    async def show(self, run):
        self.world()
        return self._view(run)

    async def list(self, limit):
        refused = self.world().refused_starts
        stored = (
            run for run in {**self.histories, **refused} if runs.find(self._world.reader, run)
        )
        return [*map(self._view, stored)][:limit]

    async def history(self, run, generation=None):
        """Return the events of a generation, as the world has reported them."""
        world = self.world()
        # A refused start is stored as a failed run, without being reported.
        generations = self.histories.get(run) or [(world.events(run), world.times(run))]
        events, times, *_ = generations[-1 if generation is None else generation]
        return History([*events], [*times])


class WorldStage(VirtualStage):
    """A `tests.harness.runs.stage.Stage` that lends its loop to callers, and has a `World` instead of a node."""

    async def _discard(self):
        self.node._world.close()
        self.node = None
        await super()._discard()


class WorldPlayer(Player):
    """Plays the `ACTIONS`, and checks the laws that need no lists, counts, live readers or forks."""

    async def _play(self):
        registry = self.registry(self.workflows.values())
        self.stage.node = _Calls(registry, self.services, self.stage.now)
        await self._start_runs()
        for action in self.story.get("actions", ()):
            await asyncio.sleep(action.get("gap", 0))
            self.node.world()
            await self._act(action)
        await calm(self)
        await self._collect()
        checks.check_record(self)

    async def look(self):
        """Do nothing, since a world has no lists."""

    def decode(self, view):
        """Return a history of the world, which is decoded already."""
        return view

    async def stream(self, run):
        """Return the items of a run."""
        return self.node.world().stream(run)

    async def restart(self, **_how):
        """Crash the world, which continues at once."""
        self.node.world().crash()
        self.record.outages.append((self.stage.now(), self.stage.now()))
