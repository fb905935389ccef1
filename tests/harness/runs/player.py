"""Plays a story through the public calls of a node: the callers' actions, then the calm, then the laws."""

from __future__ import annotations

import asyncio
import atexit
import shutil
import tempfile
import traceback
from contextlib import aclosing, suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from unittest.mock import patch

from raftoral import (
    DefinitionRefused,
    NodeStopped,
    Queue,
    RaftoralError,
    Registry,
    ResultExpired,
    Schedule,
    Unavailable,
    UnknownRun,
)
from raftoral.owner import capacity
from raftoral.registry.definition import python_definition
from raftoral.replay.history import decode
from raftoral.security.keys import KeyRing, create_ring
from tests.harness import skipped_replays
from tests.harness.runs import actions, checks, times
from tests.harness.runs.archive import Archive
from tests.harness.runs.calm import calm
from tests.harness.runs.checks import agreement, errors, labels
from tests.harness.runs.flows import FLOW, V1, V1_AMENDED, V2
from tests.harness.runs.reading import first_generation
from tests.harness.runs.record import EXPIRED, NEVER, History, Record, Request, Violation
from tests.harness.runs.services import Services
from tests.harness.runs.story import dumps, trees
from tests.harness.runs.throttling import throttling
from tests.harness.runs.virtual_stage import VirtualStage

STORY_MAX_S = 2000
PATIENCE_S = 12
"""How long a patient action waits for a run that can take it."""
CALL_POLLS, CALL_POLL_S = 20, 0.25
"""How often, and at what interval, an action looks for the call that it is to interrupt."""


def play(story, stage=None, player_class=None):
    """Play a story, by default on one node in virtual time, and return its `Record`."""
    stage = stage or VirtualStage()
    player = (player_class or Player)(story, stage)
    failures = story.get("failures_recorded", capacity.FAILURE_EVENTS_MAX)
    long_after = story.get("long_after", NEVER)
    with (
        errors.logged(player.report),
        times.recording_limits(player.record),
        throttling(player.record, stage.now),
        skipped_replays.audited(lambda why: player.report(skipped_replays.LAW, why)) as skipped,
        patch.object(capacity, "FAILURE_EVENTS_MAX", failures),
        patch.object(capacity, "is_short", lambda length, _size: length <= long_after),
    ):
        escaped = stage.run(player.main())
    player.record.skipped_replays = skipped
    for error in escaped:
        player.record.violations.append(Violation("errors/an error escapes to the loop", error))
    return player.record


@cache
def _key_ring():
    folder = tempfile.mkdtemp()
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    create_ring(path := Path(folder, "keys"))
    return KeyRing(path)


class Player:
    """The callers and the operator of one story."""

    services_class = Services

    def __init__(self, story, stage):
        self.story = story
        self.stage = stage
        self.services = self.services_class(stage.now, stage.block)
        self.record = Record(story, self.services, stage.slack_ms)
        self.queues = {
            "steps": Queue("steps", **story.get("step_queue", {"concurrency": 100})),
            "runs": Queue("runs", **story.get("run_queue", {"concurrency": 100})),
            "children": Queue("children", **story.get("child_queue", {"concurrency": 100})),
        }
        self.workflows = {1: V1}
        self.second_version = V2
        """The code that the node gets at its next start, by version."""
        self.declares = {"declared", "schedule"} <= {*story}
        """Whether the code has the schedule."""
        self.declared_catch_up_s = 4
        self._started = V1
        self.archive = Archive(self)
        self.emits = '"emits"' in dumps(story)
        self._crashes = 0
        self._has_stopped = False
        self._payloads = 0
        self._tasks = []
        self._over = False

    @property
    def node(self):
        """The public calls."""
        return self.stage.node

    def now(self):
        """Return the stage's time as a `datetime`."""
        return datetime.fromtimestamp(self.stage.now() / 1000, UTC)

    def report(self, law, detail):
        """Record a violation."""
        if not self._over:
            self.record.violations.append(Violation(law, str(detail)))

    async def main(self):
        """Play the story. An error of a call that must succeed ends it, as a violation."""
        try:
            async with asyncio.timeout(STORY_MAX_S):
                await self._play()
        except Exception as error:
            self.report(f"errors/a story ends with {type(error).__name__}", traceback.format_exc())
        finally:
            self._over = True
            for task in self._tasks:
                task.cancel()

    async def _play(self):
        await self._start_node()
        await self._start_runs()
        if "schedule" in self.story and not self.declares:
            await self.put_schedule()
        if "retention" in self.story:
            self.spawn(self.archive.keep_up())
        self.spawn(self.ask("follow", "r0", self._follow()))
        self.spawn(self.ask("watch", "r0", self._watch()))
        if times.has_limits(self.story):
            self.spawn(times.observe(self))
        if self.emits:
            self.spawn(self.ask("stream", "r0", self._read_live()))
        for action in self.story.get("actions", ()):
            await asyncio.sleep(action.get("gap", 0))
            await self._act(action)
        await asyncio.sleep(0.1)
        await agreement.check_listings(self)
        await calm(self)
        await agreement.check_listings(self)
        await self._collect()
        await checks.check_end(self)

    async def look(self):
        """Compare the stored holds with the histories."""
        await agreement.check_holds(self)

    async def _start_runs(self):
        runs = self.story["runs"]
        for number in sorted(range(len(runs)), key=lambda n: "early" not in runs[n]):
            await self.ask(
                "start", f"r{number}", self.start_run(number, labels=labels.first(f"r{number}"))
            )

    async def _act(self, action):
        perform, can_take = actions.ACTIONS[action["do"]]
        calling = await self._await_call(action["during"]) if "during" in action else []
        calling += await self._await_hold() if "held" in action else []
        if can_take is None:
            await perform(self, action)
            return
        for _ in range(PATIENCE_S):
            views = await self.views()
            targets = [view.id for view in views if action.get("blind") or can_take(view)]
            if targets or not action.get("patient") or all(view.ended for view in views):
                break
            await asyncio.sleep(1)
        targets = [run for run in targets if run in calling] or targets
        run = targets[action.get("who", 0) % len(targets)] if targets else "r0"
        await perform(self, action, action.get("at", run))

    async def _await_call(self, service):
        """Wait a while for a call of a service, and return the runs that have one in flight."""
        for _ in range(CALL_POLLS):
            calls = [each for each in self.services.calls if each.service == service]
            if runs := [call.run for call in calls if call.ended is None]:
                return runs
            await asyncio.sleep(CALL_POLL_S)
        return []

    async def _await_hold(self):
        """Wait a while for a held step, and return the runs that it holds up."""
        for _ in range(CALL_POLLS):
            if runs := [view.id for view in await self.views() if view.holds or view.held]:
                return runs
            await asyncio.sleep(CALL_POLL_S)
        return []

    async def _follow(self):
        async for steps in self.node.follow("r0"):
            self.record.followed.setdefault(steps.generation, []).extend(map(decode, steps.events))

    async def _watch(self):
        async for view in self.node.watch("r0"):
            self.record.watched.append(view)

    async def _read_live(self):
        """Read the stream of ``r0``, and reconnect after each item."""
        read, crashes = self.record.streamed, self._crashes
        while True:
            items = self.node.stream("r0", after=read[-1].id if read else None, returns=str)
            async with aclosing(items):
                if (item := await anext(items, None)) is None:
                    return
            if crashes != self._crashes:
                return  # The node has crashed, so it did not send this item; see `ask`.
            read.append(item)

    async def _collect(self):
        record = self.record
        await asyncio.sleep(0 if record.is_exact else agreement.STALE_S)  # A list may be stale.
        for listed in await self.views():
            if view := await self.show(listed.id):
                record.views[view.id] = view
                generations = range(first_generation(view), view.generation + 1)
                record.histories[view.id] = [await self.history(view.id, n) for n in generations]
                if self.emits and view.ended:
                    with suppress(UnknownRun, ResultExpired):
                        record.streams[view.id] = await self.stream(view.id)
        self.archive.fill_in(record)
        record.ended_at = self.stage.now()

    # -------------------------------------------------------------- calls
    async def ask(self, do, run, call, **fields):
        """Await a call, and return the `Request` that records its outcome."""
        request = Request(do, run, self.stage.now(), len(self.services.calls), **fields)
        self.record.requests.append(request)
        crashes = self._crashes
        try:
            request.value, request.outcome = await call, "ok"
        except (Unavailable, NodeStopped, TimeoutError) as error:
            request.value = error
        except RaftoralError as error:
            request.value, request.outcome = error, "refused"
        except Exception as error:
            request.value = error
            self.report(f"errors/{do} raises {type(error).__name__}", traceback.format_exc())
        if crashes != self._crashes:
            request.outcome = "unknown"  # A node that has crashed responds to nobody.
        request.ended = self.stage.now()
        return request

    def spawn(self, work):
        """Run a call that waits for a run beside the story."""
        self._tasks.append(asyncio.ensure_future(work))

    def payload(self):
        """Return a value that no other message has."""
        self._payloads += 1
        return f"{errors.SECRET}{self._payloads}"

    async def views(self):
        """Return all runs, oldest first."""
        views = await self.node.list(limit=1000)
        return sorted(views, key=lambda view: (view.started_at, view.id))

    async def current_views(self):
        """Like `views`, but as `show` has them. A list may be stale, and so may a completed run."""
        await asyncio.sleep(0 if self.record.is_exact else agreement.STALE_S)
        return [view for listed in await self.views() if (view := await self.show(listed.id))]

    async def show(self, run):
        """Return the state of a run, or None if it does not exist or has expired."""
        try:
            view = await self.node.show(run)
        except (UnknownRun, ResultExpired) as error:
            checks.check_absence(self, run, error)
            return None
        checks.check_view(self, view)
        return view

    async def history(self, run, generation=None):
        """Return the `History` of a generation, which is empty if it does not exist or has expired."""
        try:
            view = await self.node.history(run, generation=generation)
        except UnknownRun, ResultExpired:
            return EXPIRED
        return self.decode(view)

    async def stream(self, run):
        """Return the items of a run that has ended."""
        return [item async for item in self.node.stream(run)]

    def decode(self, view):
        """Return the `History` in a `HistoryView`."""
        return History([*map(decode, view.events)], view.times)

    def input(self, number=0):
        """Return the input of one of the story's runs."""
        return [self.story["runs"][number]["generations"], []]

    def place(self, number):
        """Return the options that put one of the story's runs into its queue, if it has one."""
        run = self.story["runs"][number]
        if "queue" not in run:
            return {}
        return {"queue": "runs", "key": run["queue"], "priority": run.get("priority", 5)}

    def start_run(self, number, **options):
        """Start one of the story's runs."""
        options = {"labels": labels.repeated(f"r{number}"), **options, **self.place(number)}
        options |= times.start_options(self, number)
        return self.node.start_run(FLOW, self.input(number), id=f"r{number}", **options)

    def put_schedule(self):
        """Create or replace the story's schedule."""
        return self.node.put_schedule("s", FLOW, self.input(), **self._schedule_options())

    def _schedule_options(self):
        """Return the options of the story's schedule, whose ``start`` is a delay in seconds."""
        options = dict(self.story["schedule"])
        if "start" in options:
            options["start"] = self.now() + timedelta(seconds=options["start"])
            options["end"] = options["start"] + timedelta(days=1)
        if self.declares:
            options["catch_up"] = f"{self.declared_catch_up_s}s"
        when = "* * * * *" if "zone" in options else "every 3s"
        return {"when": when, "labels": labels.OF_SCHEDULE, **options}

    # -------------------------------------------------------------- the node
    def code(self, workflow):
        """Return what histories are replayed on for one of the workflows of `tests.harness.runs.flows`."""
        return workflow

    def definition(self, workflow):
        """Return what is deployed for one of the workflows of `tests.harness.runs.flows`."""
        return python_definition(workflow)

    def registry(self, workflows):
        """Return a registry with these workflows, and the story's activities and queues."""
        activities, queues = self.services.activities(), self.queues.values()
        registry = Registry(workflows=workflows, activities=activities, queues=queues, lint=False)
        if self.declares:
            registry.add_schedule(Schedule("s", FLOW, self.input(), **self._schedule_options()))
        return registry

    async def release(self, *, crash=False):
        """Restart on code that declares the other one of two schedules."""
        self.declared_catch_up_s ^= 1
        await self.restart(crash=crash)

    async def amend(self):
        """Restart on the corrected version 1. Raises `DefinitionRefused` if the node is back on the earlier code."""
        if self.workflows[1] is V1:
            self.workflows[1] = V1_AMENDED
            await self.restart()
            if self.workflows[1] is V1:
                raise DefinitionRefused("the release check has refused the correction")

    def rolls_back(self, error):
        """Return whether a start may be refused, because the correction changes what a run of the story does."""
        return "would not continue" in str(error) and any(
            kind == "bug" or (kind == "fail" and "version" in options)
            for kind, _, options, *_ in trees(self.story)
        )

    async def _start_node(self):
        try:
            await self._start_stage()
        except DefinitionRefused as error:
            if not self.rolls_back(error):
                raise
            self.workflows[1] = self._started
            await self._start_stage()
        self._started = self.workflows[1]

    async def _start_stage(self):
        registry = self.registry(self.workflows.values())
        settings = {}
        if "retention" in self.story:
            settings["retention"] = timedelta(seconds=self.story["retention"])
            if "id_retention" in self.story:
                settings["id_retention"] = timedelta(seconds=self.story["id_retention"])
        has_keys_later = self.story.get("encrypted") == "later"
        if self.story.get("encrypted") and (self._has_stopped or not has_keys_later):
            settings |= {"encryption": _key_ring(), "plain_cells": ["tag"]}
        await self.stage.start(registry, **settings)

    async def restart(self, *, crash=False, down=0):
        """Stop or crash the node, and start it again after ``down`` seconds."""
        started = self.stage.now()
        self._has_stopped = True
        self._crashes += crash
        self.services.unreachable = crash
        await self.stage.stop(crash=crash)
        # The crashed node may have created the task of an attempt that has yet to take its first step.
        asyncio.get_running_loop().call_soon(setattr, self.services, "unreachable", False)
        self._crashes += crash
        await asyncio.sleep(down)
        await self._start_node()
        self.record.outages.append((started, self.stage.now()))
