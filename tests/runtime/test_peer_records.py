"""Nodes read the responses of newer releases, and refuse unknown requests."""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections import defaultdict
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from decimal import Decimal
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest.mock import AsyncMock, Mock

import pytest

from raftoral import (
    Approval,
    Compute,
    ContinueAsNew,
    Flow,
    HistoryIsLong,
    InvalidInput,
    Money,
    Node,
    Queue,
    ReceiveSignal,
    Registry,
    Update,
    UsageError,
    WorkflowFailed,
    activity,
    durable,
    emit,
)
from raftoral.advice import slips
from raftoral.codec import unpack
from raftoral.interface import views
from raftoral.interface.operations import runs
from raftoral.interface.peer_records import read_request, read_response, to_map, to_request
from raftoral.machines.runs.listing import Filter
from raftoral.runtime.cluster import joining, node_reports
from raftoral.runtime.definitions import canaries
from raftoral.runtime.visibility import lookup
from raftoral.storage.disk_space import DiskSpace
from raftoral.transport.tcp import TcpTransport
from tests.harness.bench.processes import free_port
from tests.runtime.non_members import without_seats

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

NEW = "from a newer release"

RUN = views.RunView(
    *("r", "w", 1, "failed", 1, 1, 1, 3, 1_000),
    result={"total": Money(Decimal("1.50"), "EUR")},
    error=views.ErrorView("Declined", "no", traceback="in charge"),
    attempts=[views.AttemptView("p", "a", 2, queue="q", error_name="Busy", traceback="in a")],
    standing=[views.StandingView("p", "compute", "a", error="Busy")],
    owners=[views.OwnerView(0, 1, 1_000)],
    actions=[views.ActionView(2_000, "ann", "retry")],
)


# ------------------------------------------------------------------ sending


def test_a_view_is_sent_with_its_nested_views() -> None:
    """Values of the application stay as they are."""
    sent = to_map(RUN)
    assert (sent["result"], sent["attempts"][0]["queue"]) == (RUN.result, "q")
    assert read_response(views.RunView, sent) == RUN


def test_a_request_omits_defaults_and_is_refused_for_an_unknown_field() -> None:
    """A filter that was silently ignored would select too many runs."""
    run_filter = Filter(name="w", started_before=0)
    assert to_request(run_filter) == {"name": "w", "started_before": 0}
    assert read_request(Filter, to_request(run_filter)) == run_filter
    with pytest.raises(InvalidInput, match="does not support the field 'owner' in a Filter"):
        read_request(Filter, {"name": "w", "owner": 3})


def test_a_field_that_an_older_peer_does_not_send_takes_its_default() -> None:
    """In a map and in a row."""

    class Row(NamedTuple):
        old: int
        added: int = 7

    assert read_response(Row, [1]) == read_response(Row, {"old": 1}) == Row(1, 7)


# ------------------------------------------------------------------ between real nodes
def _row(*items: Callable[[Any], Any] | None) -> Callable[[Any], Any]:
    """Return a function that appends an item to a row, after applying ``items`` to its first items."""

    def extend(row: Any) -> Any:
        if row is None:
            return None
        head = [each(value) if each else value for each, value in zip(items, row, strict=False)]
        return [*head, *row[len(head) :], NEW]

    return extend


def _map(**nested: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a function that adds a field to a map, after applying ``nested`` to the fields of those names."""
    return lambda data: (
        data and {**data, **{name: each(data[name]) for name, each in nested.items()}, "added": NEW}
    )


def _each(extend: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda items: [*map(extend, items)]


_ROWS, _MAPS = _each(_row()), _each(_map())
_RUN = _map(error=_map(), attempts=_MAPS, standing=_MAPS, owners=_MAPS, actions=_MAPS)
EXTEND: dict[str, Callable[[Any], Any]] = {
    "run.show": _RUN,
    "run.list": _row(_each(_RUN)),
    "run.pending": lambda rows: {run: _map(standing=_MAPS)(row) for run, row in rows.items()},
    "run.history": _row(_map()),
    "run.steps": _row(),
    "run.mailbox": _row(None, None, None, _ROWS),
    "run.items": _row(),
    "run.family": _ROWS,
    "run.damaged": _ROWS,
    "run.committed": _row(_ROWS),
    "node.compact": _row(),
    "run.answer": _row(),
    "run.migrate_as_new": _map(),
    "run.check_verdict": lambda row: _row()(row) if len(row) == 3 else row,
    "run.occupants": _row(),
    "approval.list": _row(_MAPS),
    "approval.show": _map(),
    "approval.check": _row(),
    "approval.outcome": _map(),
    "topic.kept": _row(None, None, None, _ROWS),
    "schedule.record": _row(),
    "run.existing": _row(),
    "run.count": _ROWS,
    "run.causes": _each(_row(_row(), None, _ROWS)),
    "run.waits": _each(_row(_row(), None, _ROWS)),
    "schedule.show": _map(spec=_map()),
    "schedule.list": _each(_map(spec=_map())),
    "schedule.runs": _ROWS,
    "queue.list": _ROWS,
    "work.census": _row(None, None, _each(_row(None, _ROWS))),
    "version.refusals": lambda row: row and _row()(row),
    "version.tally": _each(_each(_row(None, None, _ROWS))),
    "check.batch": _row(),
    "check.states": _ROWS,
    "check.pending": _row(),
    "group.show": _each(_row(_row(), _ROWS)),
    "group.lag": _ROWS,
    "group.voters": _ROWS,
    "backup.hold": _row(),
    "cluster.join": _row(None, None, None, _ROWS),
    "cluster.meet": _row(),
    "cluster.names": _ROWS,
    "log.remembered": _ROWS,
    "node.condition": lambda row: [*row, {"added": NEW}],
    "release.tell": _row(),
}
"""For each peer method, how a newer release could add a field to every record in its response.

A response whose length has a meaning can gain a field only in its longest form. The tests at the end try each length.
"""

WITHOUT_FIELDS = """
    alerts.open alerts.watching outbox.watermarks
    run.due run.ahead run.restored run.retried_on run.queued run.reacted node.symptoms run.awaiting
    access.confirm backup.chunk backup.digest backup.drop backup.renew backup.take cluster.id
    definition.gaps definition.missing log.remember node.busy queues.permitted release.use run.check run.input
    run.copied run.late run.migrate run.plain run.query run.rules schedule.live state.compared topics.changed
    topics.open run.retry_on run.repeats run.compensating run.at_risk run.cutoff run.receipt group.restores
    group.lost_period run.uncompensated cluster.format run.queue run.awaited_children
    run.is_held run.skipped run.left outbox.receipts node.ping run.check_update_start
    run.holder run.children run.stopped run.ancestors run.check_start group.barrier run.fork_on run.needs
    run.not_done check.part run.has_signal run.fork_at run.cut run.child_cut run.evidence work.invite work.request
    work.finish
    definition.calls check.running run.live_keys run.spent_keys run.blockers run.undone_by_hand approval.owner
    topic.undelivered run.in_saga run.copied_sagas run.saga_holders request.has_ended node.needed_groups topic.fates
    request.result request.has_update run.input_hash
"""
"""The methods that return nothing, one value, or a list of any length."""


@activity("busy", raises="Busy")
async def busy() -> None:
    """Always fail."""
    emit("trying")
    raise WorkflowFailed("Busy", "try later")


@durable
def job(attempts: int) -> Flow[None]:
    """Fail after some attempts, an hour apart."""
    yield from Compute("work", busy).retry(attempts, first="1h", longest="1h")


@durable("job", version=2, since=2)
def job_2(attempts: int) -> Flow[None]:
    """The same, to compare with version 1."""
    yield from Compute("work", busy).retry(attempts, first="1h", longest="1h")


def _same(text: str) -> str:
    return text


@durable
def echo() -> Flow[None]:
    """Respond to one update."""
    yield from Update("echo", str, _same)


@durable
def asking() -> Flow[None]:
    """Wait for an approval."""
    yield from Approval("ask", "why")


def _loop() -> Flow[None]:
    while not (yield from HistoryIsLong()):
        yield from ReceiveSignal("next", str)
    yield from ContinueAsNew()


@durable
def loop() -> Flow[None]:
    """Receive signals forever."""
    yield from _loop()


@durable("loop", version=2, since=2)
def loop_2() -> Flow[None]:
    """The same, as the target of a move."""
    yield from _loop()


@asynccontextmanager
async def _cluster() -> AsyncIterator[tuple[Node, Node]]:
    """Yield a member of the only execution group, and a node that must call its peers for everything."""
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(4)]
    async with AsyncExitStack() as stack:
        stack.enter_context(without_seats())
        nodes = []
        for address in addresses:
            registry = Registry(
                workflows=[job, job_2, echo, asking, loop, loop_2],
                activities=[busy],
                queues=[Queue("q", concurrency=2)],
            )
            seeds = addresses[:1] if nodes else []
            node = Node(registry, data=":memory:", listen=address, join=seeds, groups=1)
            nodes.append(await stack.enter_async_context(node))
        yield nodes[0], nodes[3]


def _intercept(
    monkeypatch: pytest.MonkeyPatch, change: Callable[[str, Any], Any]
) -> dict[str, list[Any]]:
    """Pass the response of every peer call through ``change``; return the results by method."""
    call, responses = TcpTransport.call, defaultdict(list)

    async def changed(self: Any, target: Any, method: str, body: Any, timeout: float) -> Any:
        response = change(method, await call(self, target, method, body, timeout))
        responses[method].append(response)
        return response

    monkeypatch.setattr(TcpTransport, "call", changed)
    return responses


@pytest.mark.release
@pytest.mark.processes
def test_a_node_reads_every_response_with_an_added_field(monkeypatch: pytest.MonkeyPatch) -> None:
    """A node without the group reads through its peers what a member reads locally."""
    responses = _intercept(monkeypatch, lambda method, data: EXTEND.get(method, lambda d: d)(data))

    async def main() -> None:
        async with asyncio.timeout(120), _cluster() as (member, outsider):
            served = {*member._engine.transport.rpc._methods}
            assert served == {*EXTEND, *WITHOUT_FIELDS.split()}, "classify each new peer method"

            assert (await outsider.workers()).silent_nodes == []
            await outsider.start("job", 1, id="failed")
            await outsider.start("job", 5, id="retrying")
            await outsider.start("echo", id="echo")
            await outsider.start_run("echo", [], id="echo", policy="retry_failed")
            await outsider.pause("retrying", by="ann")
            await outsider.resume("retrying")
            assert await outsider.update("echo", "echo", "hello") == "hello"
            await outsider.put_schedule("nightly", "job", [1], when="0 0 1 1 *")
            scheduled = await outsider.trigger_schedule("nightly")
            for run_id in ("failed", "echo", scheduled):
                await member.wait(run_id)
            while not any(each.error for each in (await member.show("retrying")).attempts):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

            failed, retrying = await outsider.show("failed"), await outsider.show("retrying")
            assert failed == await member.show("failed")
            assert (failed.error.name, failed.owners[0].position) == ("Busy", 0)
            assert retrying.standing[0].name == retrying.attempts[0].activity == "busy"
            assert retrying.actions[0].by == "ann"
            with pytest.raises(UsageError, match="held"):
                await outsider.resolve("retrying", "other", "done")
            others = [f"other-{number}" for number in range(30)]  # Each member owns some.
            for run_id in others:
                await outsider.start("echo", id=run_id)
            assert {each.id for each in await member.list(where='step == "echo"')} == {*others}
            for run_id in others:
                await outsider.update(run_id, "echo", "")
                await member.wait(run_id)
            assert await outsider.list("failed") == await member.list("failed") != []
            assert [each.value async for each in outsider.stream("failed")] == ["trying"]
            events = (await member.history("failed")).events
            assert (await outsider.history("failed")).events == events
            assert [
                each async for steps in outsider.follow("failed") for each in steps.events
            ] == events
            assert (await outsider.schedule("nightly")).spec == (
                await member.schedule("nightly")
            ).spec
            (listed,) = await outsider.schedules()
            assert (listed.id, listed.recent) == (
                "nightly",
                [views.RecentView(scheduled, "failed")],
            )
            assert await outsider.queues() == [views.QueueView("q", concurrency=2)]
            assert await outsider.count("status") == await member.count("status") != []
            assert [each.step for each in await outsider.count("step")] == ["compute work"]
            (cause,) = (await outsider.attention()).causes
            assert (cause.error, cause.examples) == ("Busy", ["failed", scheduled])
            assert (await outsider.compare_versions("job")).only_in_canary[0].runs == 2
            batches = [await each.live_histories("job", after="1/") for each in (member, outsider)]
            assert batches[0] == batches[1]
            status = await outsider.status()
            assert (status.groups[1].live_runs, status.groups[1].member) == (1, False)
            assert status.groups[1].behind
            assert status.survives is not None
            await outsider.start_run("loop", [], id="loop", version=1)
            assert (await outsider.migrate("loop", 2, as_new=True)).when in ("now", "next")
            await outsider.start_run("loop", [], id="mail", version=1, delay="1d")
            await outsider.signal("mail", "next", "unread")
            (message,) = (await outsider._perform(runs.Mailbox("mail"))).messages
            assert (message.name, unpack(b64decode(message.payload))) == ("next", "unread")
            child_rows = outsider._engine.services.child_rows
            assert await outsider._call(child_rows.of({"echo": 1}, [])) == {}
            await outsider.finish_upgrade()
            await outsider.start("asking", id="asking")
            while not (approvals := await outsider.approvals()):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            assert (await outsider.approval(approvals[0].id)).request == "why"
            await outsider.decide(approvals[0].id, {"approved": True})
            assert [chunk async for chunk in outsider.backup()]
            assert await outsider.delete("failed") == 1
            assert {(each.done, each.problem) for each in await outsider.compact()} == {(True, "")}

    with slips.capture() as warnings:
        asyncio.run(main())
    assert warnings == []
    # These are called only with TLS, with data folders, for another member's runs, or after a refusal, hold or loss.
    assert EXTEND.keys() - responses.keys() <= {
        "run.damaged",
        "run.occupants",
        "approval.outcome",
        "schedule.record",
        "topic.kept",
        "cluster.names",
        "log.remembered",
        "check.states",
        "check.pending",
    }


@pytest.mark.long
@pytest.mark.processes
def test_a_node_sends_an_added_field_and_refuses_unknown_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """`RunView` gains a field, as it might in the next release."""

    @dataclass(frozen=True)
    class RunView(views.RunView):
        added: str = NEW

    monkeypatch.setattr(lookup, "RunView", RunView)
    responses = _intercept(monkeypatch, lambda _method, data: data)

    async def main() -> None:
        async with asyncio.timeout(120), _cluster() as (member, outsider):
            await outsider.start("job", 1, id="r")
            await outsider.wait("r")

            async def sent_fields() -> list[set[str]]:
                assert (await outsider.show("r")).error.name == "Busy"
                assert [run.id for run in await outsider.list()] == ["r"]
                return [{*responses["run.show"][-1]}, {*responses["run.list"][-1][0][0]}]

            assert all("added" in each for each in await sent_fields())

            call = outsider._engine.services.routing.call
            for body, problem in [
                ([1, {"owner": 3}, 10, None], "the field 'owner' in a Filter"),
                ([1, {}, 10, [0, "r", NEW]], "3 fields in a Place"),
                ([1, {}, 10, None, NEW], "this number of arguments in run.list"),
            ]:
                with pytest.raises(InvalidInput, match=f"does not support {problem}"):
                    await outsider._call(call(member.id, "run.list", body))

    asyncio.run(main())


# ------------------------------------------------------------------ responses whose length has a meaning
@pytest.mark.parametrize(
    ("more", "expected"), [([], []), ([["unknown field"]], ["unknown field"]), ([[], NEW], [])]
)
def test_the_third_item_of_a_checked_verdict_is_its_warnings(monkeypatch, more, expected) -> None:
    """An owner omits it if the step takes no verdict, so no other field can take that place."""

    async def main() -> None:
        async with Node(data=":memory:", groups=1) as node:
            services = node._engine.services
            ask_owner = AsyncMock(return_value=[[], b"", *more])
            monkeypatch.setattr(services.verdicts, "_ask_owner", ask_owner)
            outline = AsyncMock(return_value=Mock(ended=False))
            monkeypatch.setattr(services.lookup, "outline", outline)
            monkeypatch.setattr(services.routing, "propose_for_run", AsyncMock())
            await node.resolve("r", "step", "done")

    with slips.capture() as warnings:
        asyncio.run(main())
    assert [each.message for each in warnings] == expected


@pytest.mark.parametrize(
    ("more", "is_established"),
    [([True], False), ([False], True), ([True, NEW], False), ([False, NEW], True)],
)
def test_the_fifth_item_of_a_join_says_whether_the_cluster_is_new(more, is_established) -> None:
    """A newer release may append more."""
    transport = Mock(call=AsyncMock(return_value=["cluster", 2, "node-2", [], *more]))
    membership = asyncio.run(joining._request_id("seed", Mock(), transport, []))
    assert membership.is_established == is_established


@pytest.mark.parametrize(("more", "held"), [([2], 2), ([2, NEW], 2)])
def test_the_fourth_item_of_a_tally_counts_held_runs(more, held) -> None:
    """A newer release may append more."""
    stats = canaries._RunStats()
    stats.merge([{}, [], [], *more])
    assert stats.held == held


@pytest.mark.parametrize("lifetimes", [None, (30, 90)])
@pytest.mark.parametrize("storage", ["", "sqlite"])
@pytest.mark.parametrize("storage_only", [False, True])
def test_each_optional_part_of_a_condition_is_read(lifetimes, storage, storage_only) -> None:
    """They are told apart by their types. So an added text would be read as a missing storage engine."""
    sent = node_reports.Condition(DiskSpace(1, 2), 3, 4, False, lifetimes, storage, storage_only)
    for added in ([], [{"added": NEW}]):
        reports = Mock(known={})
        node_reports.NodeReports._record(reports, 2, [*node_reports._to_wire(sent), *added])
        assert reports.known == {2: sent}
