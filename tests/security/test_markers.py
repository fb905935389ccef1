"""What stays readable once a cluster has keys: a marker in each field, and a search for it everywhere."""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import AsyncExitStack, asynccontextmanager
from typing import TYPE_CHECKING, Any

import pytest

from raftoral import Node, Queue, WorkflowFailed
from raftoral.interface.operations import OPERATIONS
from raftoral.interface.operations.approvals import ShowApproval
from raftoral.interface.operations.runs import KeptEvents
from raftoral.replay import history
from raftoral.replay.topic_ids import hub_id
from raftoral.runtime.base.sealing import sealed_fields
from raftoral.runtime.execution.driver import driver
from raftoral.security.keys import create_ring
from tests.harness.bench.processes import free_port
from tests.security import markers_app as app
from tests.security.markers_app import mark
from tests.security.traces import stored, tap, until

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

READABLE = {
    "run_id": "an id is an address",
    "message_id": "an id: the group deduplicates by it",
    "request_id": "an id: the group deduplicates by it",
    "schedule_id": "an id is an address",
    "topic_key": "an address: it is part of a run's id",
    "queue_key": "an address: the group counts permits by it",
    "part_name": "an address: a retry finds the part by it",
    "label": "public: a caller without `values` sees it, and filters by it",
    "by": "public: the caller's name, for the audit trail",
    "error_name": "public: counts and filters use it",
    "note": "public: the note on a version",
    "old_input": "it was stored before the keys",
    "old_message": "it was stored before the keys",
    "old_schedule_input": "it was stored before the keys",
    "message_to_old_run": "a live generation from before the keys stays plain",
    "reason_for_old_run": "a live generation from before the keys stays plain",
    "result_for_old_parent": "a live generation from before the keys stays plain",
}
"""The fields whose markers may be found, each with its reason."""

ENCRYPTED = """
    input payload update_payload update_response event query_result decision approval_request checkpoint log result
    argument step_result idempotency_key heartbeat stream_item part_value exception bug error_message error_field
    callback_value callback_message callback_details token child_input child_result ask_payload ask_reason
    cancel_reason terminate_reason pause_reason skip_reason verdict_reason schedule_reason bug_reason queued_reason
    verdict_result schedule_input start_input search filter
    step_in_child_of_old_run input_of_next_generation step_in_next_generation event_for_next_generation step_in_retry
    step_in_fork step_in_run_of_old_schedule step_in_restart
""".split()  # noqa: SIM905

CALLERS_FIELDS = {
    "input": "input", "payload": "payload", "reason": "cancel_reason", "result": "verdict_result",
    "decision": "decision", "token": "token", "value": "callback_value", "message": "callback_message",
    "details": "callback_details", "attributes": "search", "where": "filter", "labels": "label", "by": "by",
    "note": "note", "key": "queue_key", "request": "request_id", "id": "run_id", "new_id": "run_id", "run_id": "run_id",
    "event_id": "message_id",
    "starts": "input",
}  # fmt: skip
"""The marker that stands for each argument of an operation which can hold the application's data."""

WITHOUT_DATA = """
    published_at unset
    after at caller cancel_after catch_up checked_against checks code definition definitions delay digest end expires
    grace ids instead_of kind name node overlap parameters path per policy query queue queue_limits scopes serial signal
    signature start start_at started_after started_before state status step to topic update verdict version wait what
    when workflow zone data
""".split()  # noqa: SIM905
"""The other arguments: names, times, options and code. A worker's ``data`` becomes events."""

SEALED_IN_EVENTS = """
    input value error details text answer call attempted attempted_key undo fields token reason
""".split()  # noqa: SIM905


def test_each_argument_of_an_operation_has_a_marker_or_no_data() -> None:
    """Give a new one a marker in the story below, unless it is a name, a time or an option."""
    fields = (field for kind in OPERATIONS for field in kind.spec.fields)
    texts = {each.name for each in fields if each.kind.wire not in (int, bool, float)}
    assert texts - {*WITHOUT_DATA} == {*CALLERS_FIELDS}
    assert {*CALLERS_FIELDS.values()} <= {*READABLE, *ENCRYPTED}


def test_a_new_field_of_an_event_is_sealed() -> None:
    """If a group must read it, enter it in `sealing.READABLE`. Otherwise enter it above, with a marker."""
    sealed = {name for kind in history._TAGS for _, name, _ in sealed_fields(kind)}
    assert sealed == {*SEALED_IN_EVENTS}


@asynccontextmanager
async def _cluster(folder: Path, at: list[str], keys: Path | None) -> AsyncIterator[Node]:
    nodes = [
        Node(
            app.registry,
            data=folder / str(n),
            groups=2,
            encryption=keys,
            listen=each,
            join=at,
            expect=len(at),
        )
        for n, each in enumerate(at)
    ]
    async with AsyncExitStack() as stack:
        await asyncio.gather(*map(stack.enter_async_context, nodes))
        yield nodes[0]


async def _before(node: Node) -> None:
    """Leave what a cluster has when it gets its keys."""
    app.BROKEN.add(mark("old_input"))
    await node.start(app.failing, mark("old_input"), "step_in_retry", id="failed")
    await node.start(app.waiting, "step_in_fork", id="source")
    await node.start(app.parent, id="parent")
    await node.start(app.looping, id="loop")
    await node.signal("loop", "later", mark("old_message"))
    await node.signal("inbox", "item", "1", start=app.inbox, input=["unmarked"])
    given = ["step_in_run_of_old_schedule", mark("old_schedule_input")]
    await node.put_schedule("old", app.producing, given, when="0 0 1 1 *")
    await node.wait("failed", 20)
    await until(node, "loop", lambda view: "go" in view.waiting_for)


async def _successors(node: Node) -> None:
    """Start each kind of run and generation from what was there before."""
    app.BROKEN.clear()
    await node.retry("failed")
    await node.fork("source", 1, new_id="fork")
    await node.signal("fork", "end")
    await node.signal("parent", "go", mark("message_to_old_run"))
    await node.cancel("source", reason=mark("reason_for_old_run"))
    await node.signal("loop", "go")
    await until(node, "loop", lambda view: view.generation == 1)
    await node.publish(app.NEWS, "loop", mark("event_for_next_generation"))
    await node.signal("inbox", "item", "2", start=app.inbox, input=["step_in_restart"])
    await node.signal("inbox", "end")
    await until(node, "inbox", lambda view: view.generation == 1)
    await node.signal("inbox", "end")
    results = {
        "failed": mark("step_in_retry"),
        "fork": mark("step_in_fork"),
        "parent": len(mark("result_for_old_parent")),
        "loop": [mark("old_message"), mark("event_for_next_generation")],
        "inbox": mark("step_in_restart"),
        await node.trigger_schedule("old"): mark("step_in_run_of_old_schedule"),
    }
    assert {run: (await node.wait(run, 20)).result for run in results} == results


async def _steps(node: Node) -> None:
    """Fill each field of a run's steps and messages."""
    run, by = mark("run_id"), mark("by")
    await node.start(app.waiting, id="asked")
    await node.start(app.parent, id="told")
    options: dict[str, Any] = {"labels": {"a": mark("label")}, "request": mark("request_id")}
    queue = Queue("all", per_key=1)
    await node.start_run(
        app.everything, [mark("input")], id=run, queue=queue, key=mark("queue_key"), **options
    )
    (approval,) = (await until(node, run, lambda view: view.approvals)).approvals
    await node.start_run(app.waiting, id="queued", queue=queue, key=mark("queue_key"))
    await node.cancel("queued", reason=mark("queued_reason"))
    assert (await node.wait("queued", 20)).error.message == mark("queued_reason")
    assert await node.query(run, "ask") == mark("query_result")
    assert not await node.list(attributes={"who": mark("search")})
    assert not await node.list(where=f'cells.who == "{mark("filter")}"')
    await node.beat_callback(app.TOKENS["done"])
    await node.decide(approval.id, {"approved": True, "note": mark("decision")}, by=by)
    await node.signal(run, "go", mark("payload"), id=mark("message_id"), by=by)
    ended = await node._perform(ShowApproval(approval.id, or_ended=True))
    assert ended.decision["note"] == mark("decision")
    await node.publish(app.NEWS, mark("topic_key"), mark("event"))
    key = await node._perform(KeptEvents(hub_id(app.NEWS.signal_name, mark("topic_key"))))
    assert key.kept[0].payload == mark("event")
    assert await node.update(run, "ask", mark("update_payload")) == mark("update_response")
    await node.complete_callback(app.TOKENS["done"], mark("callback_value"))
    failure = WorkflowFailed("No", mark("callback_message"), {"a": mark("callback_details")})
    await node.fail_callback(app.TOKENS["failed"], failure)
    await until(node, run, lambda view: view.holds)
    await node.resolve(
        run, "doubtful", "done", result=mark("verdict_result"), reason=mark("verdict_reason")
    )
    assert (await node.wait(run, 20)).result == mark("result")
    assert (await node.wait("asked", 20)).error.message == mark("ask_reason")
    assert mark("verdict_reason").encode() in b"".join((await node.history(run)).events)


async def _operations(node: Node) -> None:
    """Give each reason that an operator can give, and read it back."""
    await node.signal("paused", "item", "1", start=app.inbox, input=[mark("start_input")])
    await node.pause("paused", reason=mark("pause_reason"))
    assert (await node.show("paused")).reason == mark("pause_reason")
    assert [each.reason for each in await node.list("paused")] == [mark("pause_reason")]
    assert mark("pause_reason") in [each.message for each in (await node.attention()).causes]
    await node.terminate("paused", reason=mark("terminate_reason"))
    assert (await node.show("paused")).error.message == mark("terminate_reason")

    await node.start(app.waiting, id="cancelled")
    await node.cancel("cancelled", reason=mark("cancel_reason"))
    assert (await node.wait("cancelled", 20)).error.message == mark("cancel_reason")
    await node.start(app.buggy, id="buggy")
    await until(node, "buggy", lambda view: mark("bug") in view.reason)
    await node.cancel("buggy", reason=mark("bug_reason"))
    assert (await node.wait("buggy", 20)).status == "cancelled"
    await node.start(app.compensating, id="saga")
    await until(node, "saga", lambda view: "undo/book" in view.waiting_for)
    await node.skip("saga", "undo/book", reason=mark("skip_reason"))
    assert (await node.wait("saga", 20)).error.message == mark("error_message")

    await node.put_schedule(
        mark("schedule_id"), app.producing, [mark("schedule_input")], when="0 0 1 1 *"
    )
    await node.pause_schedule(mark("schedule_id"), reason=mark("schedule_reason"))
    assert (await node.schedule(mark("schedule_id"))).reason == mark("schedule_reason")
    assert mark("schedule_reason") in [each.reason for each in await node.schedules()]
    await node.set_version("producing", 1, "active", note=mark("note"))


async def _story(folder: Path, keys: Path | None, traffic: list[bytes], log: Any) -> bytes:
    """Return a backup. The traffic and the log are those since the keys."""
    at = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    async with _cluster(folder, at, None) as node:
        await _before(node)
    traffic.clear()
    log.clear()
    async with _cluster(folder, at, keys) as node:
        await asyncio.gather(_successors(node), _steps(node))
        await _operations(node)
        return b"".join([piece async for piece in node.backup()])


@pytest.mark.processes
@pytest.mark.parametrize(
    "has_keys",
    [pytest.param(True, marks=pytest.mark.long), pytest.param(False, marks=pytest.mark.release)],
)
def test_only_addresses_names_and_earlier_data_stay_readable(
    has_keys: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The cluster gets its keys midway. Without them, the same search finds every marker."""
    monkeypatch.setattr(driver, "HEARTBEATS_EVERY_S", 0.0)
    caplog.set_level(logging.DEBUG, "raftoral")
    create_ring(keys := tmp_path / "keys")
    (data := tmp_path / "data").mkdir()
    traffic = tap(monkeypatch)
    backup = asyncio.run(_story(data, keys if has_keys else None, traffic, caplog))
    places = {
        "data": stored(data),
        "backup": backup,
        "traffic": b"".join(traffic),
        "log": caplog.text.encode(),
    }
    found: dict[str, list[str]] = {}
    for place, content in places.items():
        fields = {each.decode() for each in re.findall(rb"Mk_([a-z_]+)_kM", content)}
        if any(token[-26:].encode() in content for token in app.TOKENS.values()):
            fields.add("token")
        for field in fields - {"unmarked"}:
            found.setdefault(field, []).append(place)
    for field in sorted(found):
        print(f"{field} ({', '.join(found[field])}): {READABLE.get(field)}")
    if has_keys:
        assert {*found} == {*READABLE}
    else:
        # These stay on the node if it has all groups, and owns the run.
        assert {*found} | {"search", "filter", "query_result"} >= {*READABLE, *ENCRYPTED}
