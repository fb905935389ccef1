"""Plays the stories of `tests.harness.runs.contests`: their workflow, their outbox and their callers."""

from __future__ import annotations

import asyncio
import operator
from contextlib import suppress
from datetime import timedelta
from typing import Any

from raftoral import (
    Approval,
    Callback,
    Compute,
    Race,
    RaftoralError,
    ReceiveSignal,
    Registry,
    Sleep,
    Subscribe,
    Topic,
    Update,
    Workflow,
    activity,
)
from raftoral.transactions import outbox, sending
from raftoral.transactions.answers import Answers
from tests.harness.runs.checks import order
from tests.harness.runs.cluster_stage import ClusterPlayer
from tests.harness.runs.player import Player

RUN = "r0"
TOPICS = [Topic(f"b{number}", str) for number in range(3)]
POLL_S = 0.02
END_S = 150


# ------------------------------------------------------------------ the workflow
def _work(seconds):
    return Compute("work", "inlets.work", seconds).best_effort()


def _by_signal(name, busy):
    if busy:
        yield from _work(busy)
    return (yield from ReceiveSignal(name, str))


def _by_update(name, busy):
    if busy:
        yield from _work(busy)
    return (yield from Update(name, str, str))


def _by_callback(pending, busy):
    if busy:
        yield from _work(busy)
    return (yield from pending.wait())


def _hidden(name, busy):
    """Wait for a signal through an effect that the look-ahead cannot follow."""
    if busy:
        yield from _work(busy)
    return (yield from operator.call(_by_signal, name, 0))


def _slow_to_stop():
    try:
        yield from ReceiveSignal("never")
    finally:
        yield from Sleep("1s")


def _branch(name, spec, callbacks):
    busy = spec.get("busy", 0)
    if spec.get("shape") == "hidden":
        return _hidden(name, busy)
    if spec.get("shape") == "inner race":
        return Race(None, _branch(name, spec | {"shape": None}, callbacks), _slow_to_stop())
    match spec.get("inlet"):
        case "update":
            return _by_update(name, busy)
        case "callback":
            return _by_callback(callbacks[name], busy)
        case "approval":
            return Approval(name, name, str)
        case _:
            return _by_signal(name, busy)


def _contest(contest: Any):
    specs = {f"b{number}": each for number, each in enumerate(contest.get("branches", ()))}
    callbacks = {}
    for name, spec in specs.items():
        if spec.get("inlet") == "event":
            yield from Subscribe(name, "key")
        elif spec.get("inlet") == "callback":
            callbacks[name] = yield from Callback(name, str)
    tokens = {name: each.token for name, each in callbacks.items()}
    yield from Compute("open", "inlets.open", tokens, contest.get("opens_after", 0))
    branches = {name: _branch(name, spec, callbacks) for name, spec in specs.items()}
    timer = Sleep(timedelta(seconds=contest.get("timer", 60)))
    won = yield from Race("race", **branches, timer=timer)
    if won.name == "nobody":
        # The look-ahead sees these waits, and must not conclude that the signals are only meant for them.
        yield from Race(None, ReceiveSignal("b0", str), ReceiveSignal("b1", str))
    return won.name


CONTEST = Workflow("contest", 1, _contest)


# ------------------------------------------------------------------ the outbox
class _Table:
    """An outbox in memory. The product sends its rows, and answers the nodes' questions from them."""

    has_outbox = True

    def __init__(self):
        self.rows = []
        self.down_until = 0

    async def execute(self, _first_signals, _run_ids):
        first = {}
        for entry, _ in self.rows:
            first.setdefault(entry.target, entry.created_at)
        return first, True


class _Registry(Registry):
    def attachments(self):
        return [self.table]


class _Relayed:
    """What `sending.signal` needs of a node."""

    def __init__(self, node):
        self.signal, self.show = node.signal, node.show
        self.with_receipts = lambda work: node._with_engine(
            lambda engine: work(engine.services.receipts)
        )


# ------------------------------------------------------------------ the players
class _Contest:
    """Plays a contest on the stage of the player that follows it among the bases."""

    def __init__(self, story, stage):
        super().__init__(story, stage)
        self.contest, self.table, self.tokens = story["contest"], _Table(), None

    def registry(self, _workflows):
        @activity("inlets.open", idempotent=True)
        async def hand_out(tokens: dict[str, str], seconds: float) -> None:
            self.tokens = tokens
            await asyncio.sleep(seconds)

        @activity("inlets.work", idempotent=True)
        async def work(seconds: float) -> None:
            await asyncio.sleep(seconds)

        registry = _Registry(workflows=[CONTEST, *TOPICS], activities=[hand_out, work], lint=False)
        registry.table = self.table
        return registry

    async def _play(self):
        await self._start_node()
        self.spawn(self._answer_questions())
        self.spawn(self._deliver_rows())
        await self.node.start_run(CONTEST, [self.contest], id=RUN)
        while self.tokens is None:  # noqa: ASYNC110 - there is no event for it
            await asyncio.sleep(POLL_S)
        await asyncio.sleep(0.1)
        for action in self.story.get("actions", ()):
            await asyncio.sleep(action.get("gap", 0))
            await self._act(action)
        await asyncio.sleep(1)
        await self.ask("resume", RUN, self.node.resume(RUN))
        with suppress(TimeoutError):
            await self.node.wait(RUN, END_S)
        await self._collect()
        for law in order.LAWS:
            for name, detail in law(self.record):
                self.report(name, detail)

    async def _act(self, action):
        match action["do"]:
            case "send":
                await self._send(action)
            case "unrelated":
                await self.ask("signal", RUN, self.node.signal(RUN, "later", self.payload()))
            case "database":
                self.table.down_until = self.stage.now() + 1000 * action.get("down", 0)
            case "pause":
                await self.ask("pause", RUN, self.node.pause(RUN))
            case do:
                await self.restart(crash=do == "crash", down=action.get("down", 0))

    async def _send(self, action):
        branches = self.contest.get("branches", ())
        if (who := action.get("who", 0)) >= len(branches):
            return
        name, inlet, payload = f"b{who}", branches[who].get("inlet", "signal"), self.payload()
        if inlet in ("signal", "event") and "outbox" in action:
            inlet, call = f"{inlet} by outbox", self._write_row(inlet, name, payload)
        elif inlet == "signal":
            call = self.node.signal(RUN, name, payload)
        elif inlet == "event":
            call = self.node.publish(name, "key", payload)
        elif inlet == "update":
            call = self.node.update(RUN, name, payload)
        elif inlet == "callback":
            call = self.node.complete_callback(self.tokens[name], payload)
        elif approvals := await self.node.approvals(name=name):
            call = self.node.decide(approvals[0].id, payload)
        else:
            return
        request = self.ask(inlet, RUN, call, action=action, name=name, payload=payload)
        if inlet == "update":  # It is acknowledged only once the run has taken it.
            self.spawn(request)
            await asyncio.sleep(0.002)
        else:
            await request

    async def _write_row(self, inlet, name, payload):
        if inlet == "event":
            message = outbox.event_message(name, "key", payload, None)
        else:
            message = outbox.signal_message(RUN, name, payload)
        request, run_id = outbox.target_of(payload), message.run_id
        target, now = outbox.target_of(run_id), self.stage.now()
        entry = outbox.Entry(0, message.kind, run_id, None, target, now, None, request)
        row = outbox.Contents(message.name, None, message.payload, request, None, None, None)
        self.table.rows.append((entry, row))

    async def _deliver_rows(self):
        while True:
            await asyncio.sleep(self.contest.get("lag", 0.25))
            while self.table.rows and self.stage.now() >= self.table.down_until:
                try:
                    await sending.signal(_Relayed(self.node), *self.table.rows[0], 0)
                except RaftoralError as error:
                    if error.code != "run_ended":
                        break
                del self.table.rows[0]

    async def _answer_questions(self):
        answers = {}
        while True:
            await asyncio.sleep(POLL_S)
            for engine in self.engines() if self.stage.now() >= self.table.down_until else ():
                questions = engine.outboxes[self.table]
                await answers.setdefault(questions, Answers(questions, self.table)).answer_all()
                questions.note_progress()


class ContestPlayer(_Contest, Player):
    """Plays a contest on one node."""

    def engines(self):
        """Return the engine, unless the node is down."""
        return filter(None, [self.node._engine])


class ClusterContestPlayer(_Contest, ClusterPlayer):
    """Plays a contest on three nodes that crash."""

    def engines(self):
        """Return the engines of the nodes that are up."""
        return [each.engine for each in self.stage.members if each.is_open]
