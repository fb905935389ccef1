"""One journey through all layers: from a signal over HTTP to the end of its run.

Three simulated nodes run the real engine. Probes write a line at each hand-over from one layer to the
next, and `transcripts/journey.txt` holds these lines: a map for readers of the code. Each line names the
node by its role in the group of the run, the module, and what it does.

The command ``request`` sends the HTTP requests below it to a follower, and waits for all answers.
"""

from __future__ import annotations

import json
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from raftoral import Compute, Flow, ReceiveSignal, Registry, activity, durable
from raftoral.api.app import application
from raftoral.groups.host import Host
from raftoral.ids import NO_NODE, GroupId, NodeId, RunId
from raftoral.machines import commands, entry_format
from raftoral.owner import protocol
from raftoral.owner.core import RunOwner
from raftoral.replay.display.describe import describe
from raftoral.replay.history import decode
from raftoral.runtime.base.routing import Routing
from raftoral.runtime.base.subscriptions import Subscriptions
from raftoral.runtime.control.requests import Requests
from raftoral.runtime.execution.activities.attempts import Attempts
from tests import transcript
from tests.harness.sim.calls import Calls
from tests.harness.sim.cluster import Options
from tests.harness.sim.faults import CALM
from tests.harness.sim.soak import quiet
from tests.harness.sim.stack.cluster import StackCluster

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.runtime.engine import Engine
    from tests.transcript import Block

RUN = RunId("o-1")
STARTED_S = 5.0
PAGE = Path(__file__).parent / "transcripts" / "journey.txt"


@activity("payments.charge")
async def charge(amount: int) -> str:
    """Charge a customer."""
    return f"paid {amount}"


@durable
def order(amount: int) -> Flow[str]:
    """Wait for an approval, then charge."""
    yield from ReceiveSignal("approved")
    receipt = yield from Compute("payment", charge, amount)
    return receipt


class Journey(StackCluster):
    """Three nodes without faults, and the lines of the probes."""

    execution = (GroupId(1), GroupId(2), GroupId(3))
    """As many groups as nodes, so that leaders own the runs."""

    def __init__(self) -> None:
        super().__init__(0, Options(nodes=3, faults=CALM))
        self.lines: list[str] = []
        self.leader = NO_NODE
        self.applied: set[tuple[int, int]] = set()
        self.promises.applied = self._on_applied  # type: ignore[method-assign, assignment]
        for node in self.nodes.values():
            node.start()
        self.events.run(STARTED_S)
        engine = self.engine_of(self.nodes[NodeId(1)])
        assert engine is not None
        self.leader = engine.services.routing.owner_of_new(
            RUN, engine.services.routing.group_of(RUN)
        )

    def registry(self) -> Registry:
        """Return the application of each node."""
        return Registry(workflows=[order], activities=[charge])

    def say(self, node: int, module: str, text: str) -> None:
        """Write a line."""
        role = "leader" if node == self.leader else "follower"
        self.lines.append(f"{role:<9} {module:<22} {text}")

    def _on_applied(
        self, node: int, gid: int, index: int, _at: int, command: bytes, result: Any
    ) -> None:
        """Write what the first member to apply an entry makes of it; the others do the same."""
        if gid in self.execution and (gid, index) not in self.applied:
            self.applied.add((gid, index))
            self.say(node, "machines.execution", f"applies {words(command)}: {result[0]}")

    # -------------------------------------------------------------- requests
    def request(self, block: Block) -> str:
        """Send HTTP requests to a follower; return the lines until all are answered."""
        self.lines.clear()
        node = next(each for each in self.nodes.values() if each.id != self.leader)
        answers: list[object] = []
        asked = block.input.splitlines()
        for line in asked:
            self.run_on(node, lambda engine, line=line: self._send(engine, line), answers.append)  # type: ignore[misc]
            self.events.run(self.events.now + 0.2)
        while len(answers) < len(asked):
            self.events.run(self.events.now + 0.1)
        self.events.run(self.events.now + 0.5)
        assert answers == [200] * len(asked), self.lines
        return "\n".join(self.lines)

    async def _send(self, engine: Engine, line: str) -> int:
        method, url, *rest = line.split(" ", 2)
        path, _, query = url.partition("?")
        scope = {
            "type": "http",
            "method": method,
            "path": path,
            "query_string": query.encode(),
            "headers": [(b"host", b"localhost"), (b"content-type", b"application/json")],
        }
        body = "".join(rest).encode()
        sent: list[Any] = []

        async def receive() -> dict[str, object]:
            return {"type": "http.request", "body": body}

        async def send(message: Any) -> None:
            sent.append(message)

        self.say(engine.node, "api.app", f"receives {method} {path}")
        await application(Calls(engine), trust="all")(scope, receive, send)  # type: ignore[arg-type]
        answer = json.loads(sent[1]["body"])
        shown = {key: answer[key] for key in ("ok", "status", "result", "error") if answer.get(key)}
        self.say(engine.node, "api.app", f"answers {method} {path}: {shown}")
        return int(sent[0]["status"])


def words(data: bytes) -> str:
    """Return a command with the events that it settles."""
    command = commands.decode(entry_format.split(data)[1])
    if isinstance(command, commands.Settle):
        return f"Settle({', '.join(type(decode(each)).__name__ for each in command.events)})"
    return type(command).__name__


def probe(monkeypatch: pytest.MonkeyPatch, journey: list[Journey]) -> None:
    """Write a line whenever one layer calls the next."""

    def before(kind: type, name: str, look: Callable[..., tuple[int, str, str] | None]) -> None:
        method = getattr(kind, name)

        @wraps(method)
        def probed(*args: Any, **kwargs: Any) -> Any:
            # The driver passes the token of an attempt by keyword.
            token = (kwargs["done"], kwargs["token"]) if "token" in kwargs else ()
            seen = look(*args, *token) if journey else None
            if seen is not None:
                journey[0].say(*seen)
            return method(*args, **kwargs)

        monkeypatch.setattr(kind, name, probed)

    def requested(self: Any, run_id: str, name: str, *_: Any) -> tuple[int, str, str]:
        return (
            self._routing.node,
            "runtime.control.requests",
            f"checks the value of signal {name} for run {run_id}",
        )

    def routed(self: Any, group: int, command: bytes) -> tuple[int, str, str]:
        return self.node, "runtime.base.routing", f"proposes {words(command)} to group {group}"

    def forwarded(self: Any, gid: int, to: int, queue: Any) -> tuple[int, str, str]:
        what = ", ".join(words(each.payload) for each in queue)
        return self.node, "groups.host", f"forwards {what} to node {to}, the leader of group {gid}"

    def submitted(self: Any, gid: int, command: bytes, *_: Any) -> tuple[int, str, str]:
        return self.node, "runtime.execution.driver", f"proposes {words(command)} to group {gid}"

    def stepped(self: Any, happened: Any) -> tuple[int, str, str] | None:
        if self.run.owner != self._me:
            return None
        what = type(happened).__name__
        if isinstance(happened, protocol.Committed):
            what += f" {', '.join(describe(decode(each)) for each in happened.events)}"
        return self._me, "owner.core", f"step: {what}"

    def attempted(_self: Any, effect: Any, _context: Any, _done: Any, token: Any, *_: Any) -> Any:
        return (
            token[0].core._me,
            "runtime.execution.activities.attempts",
            f"runs activity {effect.call.activity}",
        )

    def woken(self: Any, topic: Any) -> tuple[int, str, str] | None:
        if topic not in self._waiting:
            return None
        return (
            self._routing.node,
            "runtime.base.subscriptions",
            f"wakes the request that waits for run {topic[1]}",
        )

    ready = RunOwner.ready

    def looked(self: Any) -> protocol.Ready:
        found = ready(self)
        todo = [f"begin {wait.path}" for wait in found.begin]
        todo += [f"settle {words(found.settle.encode())[7:-1]}"] if found.settle else []
        if journey and todo:
            journey[0].say(self._me, "owner.core", f"ready: {', '.join(todo)}")
        return found

    monkeypatch.setattr(RunOwner, "ready", looked)
    before(Requests, "signal", requested)
    before(Routing, "propose", routed)
    before(Host, "_forward", forwarded)
    before(Host, "submit", submitted)
    before(RunOwner, "step", stepped)
    before(Attempts, "start", attempted)
    before(Subscriptions, "_wake", woken)


@pytest.mark.long
def test_a_signal_an_activity_and_the_end_of_a_run(
    monkeypatch: pytest.MonkeyPatch, rewrite: bool
) -> None:
    """The hand-overs between the layers are those of the transcript, in its order."""
    journey: list[Journey] = []
    probe(monkeypatch, journey)
    with quiet():
        journey.append(Journey())
        transcript.run(PAGE, journey[0].request, rewrite=rewrite)
    assert journey[0].checkers.violation is None
