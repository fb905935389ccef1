"""The paths about runs: start, look, send, stop, let go on."""

from __future__ import annotations

import asyncio
import base64
from itertools import count
from typing import TYPE_CHECKING, Final, get_args

from raftoral.api import bodies
from raftoral.api.endpoints import (
    Endpoint,
    choice,
    flag,
    moment,
    named,
    number,
    optional_number,
)
from raftoral.api.streams import Message
from raftoral.convert import from_json
from raftoral.errors import InvalidInput, WorkflowFailed
from raftoral.replay.history import decode
from raftoral.replay.wording import describe
from raftoral.runtime.views import AttentionView, Policy, ReplayView, RunView, Status

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request

    from raftoral.runtime.node import Node
    from raftoral.runtime.views import HistoryView

WAIT_MS_MAX: Final = 60_000
"""The longest that one request waits for the end of a run; ask again for more."""

MOUNTED_SECONDS: Final = 5.0
"""The same, and the longest stream, in an application that has its own server; clients ask again."""

LIMIT_MAX: Final = 1_000

STATUSES: Final = get_args(Status)
POLICIES: Final = get_args(Policy)


def _by(request: Request, said: str) -> str:
    """Return who changes a run. A token or certificate cannot hide behind the name that its request has."""
    own: str = request.state.caller.person
    return f"{own} for {said}" if own and said else own or said


# ------------------------------------------------------------------ starting
async def _start(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.StartRequest)
    if not isinstance(body.input, (dict, list)):
        raise InvalidInput(
            "the input must be a JSON object of the workflow's parameters, or a list in their order"
        )
    run = await node.start_run(
        body.name,
        body.input,
        id=body.id,
        version=body.version,
        policy=choice("policy", body.policy, POLICIES),
        request=body.request,
        queue=body.queue,
        key=body.key,
        priority=body.priority,
    )
    request.state.about = run.id
    if body.wait_ms > 0:
        return await node.wait(run.id, longest_s(request, body.wait_ms))
    return await node.show(run.id, local=True)  # it was there a moment ago


async def _fork(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.ForkRequest)
    run = await node.fork(named(request), body.position, new_id=body.id, version=body.version)
    return await node.show(run.id, local=True)


async def _retry(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.RetryRequest)
    generation = await node.retry(
        named(request), generation=body.generation, new_keys=body.new_keys, by=_by(request, body.by)
    )
    return bodies.RetryResult(generation)


# ------------------------------------------------------------------ looking
async def _show(node: Node, request: Request) -> object:
    wait_ms = number(request, "wait_ms", 0)
    if wait_ms > 0:
        seconds = longest_s(request, wait_ms)
        return await node.wait(named(request), seconds, or_parked=flag(request, "or_parked"))
    return await node.show(named(request), local=flag(request, "local"))


def longest_s(request: Request, wait_ms: int) -> float:
    """Return how many seconds a request may wait that asks for ``wait_ms``.

    An application that has the API mounted cannot say that it stops, and waits for its requests then.
    """
    most = WAIT_MS_MAX if request.app.state.stopping else MOUNTED_SECONDS * 1000
    return min(wait_ms, most) / 1000


def stopping(request: Request) -> asyncio.Event:
    """Return the event that ends a stream: the server stops, or `MOUNTED_SECONDS` are over."""
    event: asyncio.Event | None = request.app.state.stopping
    if event is None:
        event = asyncio.Event()
        asyncio.get_running_loop().call_later(MOUNTED_SECONDS, event.set)
    return event


async def _list(node: Node, request: Request) -> object:
    query = request.query_params
    limit = number(request, "limit", 100)
    if not 1 <= limit <= LIMIT_MAX:
        raise InvalidInput(f"limit must be from 1 to {LIMIT_MAX:,}, not {limit}")
    attributes = from_json(query.get("attributes") or "{}")
    if not isinstance(attributes, dict):
        raise InvalidInput(
            "attributes must be a JSON object that maps the path of a cell to its value"
        )
    if attributes:
        request.state.caller.require("values")
    runs = list(
        await node.list(
            choice("status", query.get("status"), STATUSES),
            query.get("name"),
            limit,
            query.get("after"),
            version=optional_number(request, "version"),
            started_after=moment("started_after", query.get("started_after")),
            started_before=moment("started_before", query.get("started_before")),
            attributes=attributes,
            where=_where(request),
        )
    )
    return bodies.Runs(runs, runs[-1].id if len(runs) == limit else None)


def _where(request: Request) -> str:
    where = request.query_params.get("where", "")
    request.state.caller.may_filter(where)
    return where


async def _count(node: Node, request: Request) -> object:
    by = request.query_params.get("by", "").replace(",", " ").split()
    return bodies.Counts(await node.count(*by, where=_where(request)))


async def _attention(node: Node, _request: Request) -> object:
    return await node.attention()


async def _changes(node: Node, request: Request) -> AsyncIterator[Message]:
    async for runs in node.changes(where=_where(request), limit=number(request, "limit", 50)):
        yield Message("runs", bodies.Runs(runs))


async def _stops(node: Node, request: Request) -> object:
    first, last = optional_number(request, "first"), optional_number(request, "last")
    return await node.stops(named(request), first, last, whole=flag(request, "whole"))


async def _query(node: Node, request: Request) -> object:
    consistent = flag(request, "consistent")
    return bodies.QueryResult(
        await node.query(named(request), named(request, "name"), consistent=consistent)
    )


async def _watch(node: Node, request: Request) -> AsyncIterator[Message]:
    async for view in node.watch(named(request)):
        yield Message("run", view)


# ------------------------------------------------------------------ settled steps
async def _history(node: Node, request: Request) -> object:
    generation = optional_number(request, "generation")
    view = await node.history(named(request), local=flag(request, "local"), generation=generation)
    return history_body(view)


def history_body(view: HistoryView) -> bodies.History:
    """Return a history as its JSON body."""
    return bodies.History(
        view.run_id,
        view.name,
        view.version,
        view.meaning_hash,
        view.node,
        view.sha256,
        view.kind,
        view.source,
        base64.b64encode(view.ir).decode("ascii"),
        [_event(*each) for each in zip(count(), view.times, view.events)],
        [base64.b64encode(data).decode("ascii") for data in view.stored],
    )


def _event(position: int, at: int, data: bytes) -> bodies.HistoryEvent:
    event = decode(data)
    return bodies.HistoryEvent(
        position,
        at,
        type(event).__name__,
        event._asdict(),
        describe(event),
        base64.b64encode(data).decode("ascii"),
    )


async def _follow(node: Node, request: Request) -> AsyncIterator[Message]:
    generation, position = number(request, "generation", 0), number(request, "position", 0)
    last = request.headers.get("last-event-id", "")
    if last:
        generation, position = _behind(last)
    async for steps in node.follow(named(request), generation=generation, position=position):
        for place, at, data in zip(count(steps.position), steps.times, steps.events):
            event = _event(place, at, data)
            fields = {field: getattr(event, field) for field in bodies.HistoryEvent.__slots__}
            body = bodies.StreamedEvent(**fields, generation=steps.generation)
            yield Message("step", body, f"{steps.generation}.{place}")


def _behind(last: str) -> tuple[int, int]:
    """Return generation and position of the step behind the one that was seen last."""
    generation, dot, position = last.partition(".")
    if not dot or not generation.isdecimal() or not position.isdecimal() or len(last) > 40:
        raise InvalidInput(
            f"Last-Event-ID must be the id of an event, such as 0.7, not {last!r:.40}"
        )
    return int(generation), int(position) + 1


# ------------------------------------------------------------------ sending
async def _signal(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.SignalRequest)
    await node.signal(
        named(request), named(request, "name"), body.payload, id=body.id, by=_by(request, body.by)
    )
    return bodies.Accepted()


async def _update(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.UpdateRequest)
    seconds = longest_s(request, body.wait_ms)
    try:
        answer = await node.update(
            named(request),
            named(request, "name"),
            body.payload,
            id=body.id,
            timeout=seconds,
            by=_by(request, body.by),
        )
    except TimeoutError:
        return bodies.UpdateResult(answered=False)
    return bodies.UpdateResult(answered=True, value=answer)


async def _complete(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.CompleteRequest)
    await node.complete_callback(body.token, body.value)
    return bodies.Accepted()


async def _fail(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.FailRequest)
    failure = WorkflowFailed(body.name, body.message, body.details)
    await node.fail_callback(body.token, failure)
    return bodies.Accepted()


async def _beat(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.HeartbeatRequest)
    await node.beat_callback(body.token)
    return bodies.Accepted()


# ------------------------------------------------------------------ stopping
async def _cancel(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.ReasonRequest)
    await node.cancel(
        named(request), reason=body.reason, request=body.request, by=_by(request, body.by)
    )
    return bodies.Accepted()


async def _terminate(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.ReasonRequest)
    await node.terminate(
        named(request), reason=body.reason, request=body.request, by=_by(request, body.by)
    )
    return bodies.Accepted()


async def _skip(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.SkipRequest)
    await node.skip(
        named(request),
        body.step,
        reason=body.reason,
        request=body.request,
        by=_by(request, body.by),
    )
    return bodies.Accepted()


async def _pause(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.ReasonRequest)
    await node.pause(
        named(request), reason=body.reason, request=body.request, by=_by(request, body.by)
    )
    return bodies.Accepted()


async def _migrate(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.MigrateRequest)
    await node.migrate(named(request), body.version, other_undo=body.other_undo)
    return bodies.Accepted()


async def _resume(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.ResumeRequest)
    await node.resume(named(request), request=body.request, by=_by(request, body.by))
    return bodies.Accepted()


ENDPOINTS: Final = (
    Endpoint(
        "POST",
        "/v1/runs",
        "act",
        "Start a run. `policy` says what happens if a run with this id exists.",
        _start,
        RunView,
        bodies.StartRequest,
    ),
    Endpoint(
        "GET",
        "/v1/runs",
        "read",
        "List runs, newest first. after=ID returns the page that follows this run. attributes is a "
        "JSON object that maps the path of a searchable cell to its value. where is a filter "
        'such as `error == "Timeout" or age > 2h`.',
        _list,
        bodies.Runs,
        query=(
            ("status", str),
            ("name", str),
            ("version", int),
            ("started_after", str),
            ("started_before", str),
            ("attributes", str),
            ("limit", int),
            ("after", str),
            ("where", str),
        ),
    ),
    Endpoint(
        "GET",
        "/v1/counts",
        "read",
        "Count runs by status, workflow, version or step (by=status,workflow). where is a filter.",
        _count,
        bodies.Counts,
        query=(("by", str), ("where", str)),
    ),
    Endpoint(
        "GET",
        "/v1/attention",
        "read",
        "List what needs a person, one row for each cause.",
        _attention,
        AttentionView,
    ),
    Endpoint(
        "GET",
        "/v1/changes",
        "read",
        "Stream the newest runs that fit a filter (event `runs`): now, and at most once a second if they change.",
        _changes,
        bodies.Runs,
        query=(("where", str), ("limit", int), ("wait_ms", int)),
        stream=True,
    ),
    Endpoint(
        "GET",
        "/v1/runs/{id}/stops",
        "read",
        "Replay a run: its places and values after the events first to last (from 1, at most 200; default: the "
        "newest). whole=1 does not shorten the values of the first.",
        _stops,
        ReplayView,
        query=(("first", int), ("last", int), ("whole", int)),
    ),
    Endpoint(
        "GET",
        "/v1/runs/{id}",
        "read",
        "Show a run. With wait_ms the answer comes when the run has ended (or_parked=1: or is parked), or "
        "after that time. local=1 reads this node's own copy, which may be old.",
        _show,
        RunView,
        query=(("wait_ms", int), ("or_parked", int), ("local", int)),
    ),
    Endpoint(
        "GET",
        "/v1/runs/{id}/watch",
        "read",
        "Stream the state of a run (event `run`), now and after each change, until the run has ended.",
        _watch,
        RunView,
        query=(("wait_ms", int),),
        stream=True,
    ),
    Endpoint(
        "GET",
        "/v1/runs/{id}/history",
        "read",
        "Return the history of a run. local=1 reads this node's own copy, which may be old. "
        "generation selects an earlier one, if the run was started again or retried.",
        _history,
        bodies.History,
        query=(("local", int), ("generation", int)),
    ),
    Endpoint(
        "GET",
        "/v1/runs/{id}/events",
        "read",
        "Stream the history of a run (event `step`) until the run has ended. "
        "Last-Event-ID, or generation and position, say where to begin.",
        _follow,
        bodies.StreamedEvent,
        query=(("generation", int), ("position", int), ("wait_ms", int)),
        stream=True,
    ),
    Endpoint(
        "GET",
        "/v1/runs/{id}/queries/{name}",
        "read values",
        "Run a query on the state of a run. consistent=1 includes every change before the request.",
        _query,
        bodies.QueryResult,
        query=(("consistent", int),),
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/signals/{name}",
        "act",
        "Send a signal to a run. A signal that is sent again with the same id is ignored.",
        _signal,
        bodies.Accepted,
        bodies.SignalRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/updates/{name}",
        "act",
        "Send an update to a run and wait for its answer. The run handles the same id once.",
        _update,
        bodies.UpdateResult,
        bodies.UpdateRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/cancel",
        "operate",
        "Cancel a run: its workflow stops, and may clean up first.",
        _cancel,
        bodies.Accepted,
        bodies.ReasonRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/terminate",
        "operate",
        "Terminate a run at once, without cleaning up.",
        _terminate,
        bodies.Accepted,
        bodies.ReasonRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/skip",
        "operate",
        "Let a compensation be that will never succeed; the run goes on as if it were done.",
        _skip,
        bodies.Accepted,
        bodies.SkipRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/pause",
        "operate",
        "Pause a run: it starts no new steps.",
        _pause,
        bodies.Accepted,
        bodies.ReasonRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/migrate",
        "operate",
        "Let a live run go on with another version, if that repeats its history.",
        _migrate,
        bodies.Accepted,
        bodies.MigrateRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/resume",
        "act",
        "Resume a paused run.",
        _resume,
        bodies.Accepted,
        bodies.ResumeRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/retry",
        "act",
        "Retry a run that did not complete, from the step that failed.",
        _retry,
        bodies.RetryResult,
        bodies.RetryRequest,
    ),
    Endpoint(
        "POST",
        "/v1/runs/{id}/fork",
        "operate",
        "Start a new run that begins with the first events of this one.",
        _fork,
        RunView,
        bodies.ForkRequest,
    ),
    Endpoint(
        "POST",
        "/v1/callbacks/complete",
        "act",
        "Complete the callback with this token.",
        _complete,
        bodies.Accepted,
        bodies.CompleteRequest,
    ),
    Endpoint(
        "POST",
        "/v1/callbacks/fail",
        "act",
        "Let the callback with this token fail.",
        _fail,
        bodies.Accepted,
        bodies.FailRequest,
    ),
    Endpoint(
        "POST",
        "/v1/callbacks/beat",
        "act",
        "Send a heartbeat for the callback with this token.",
        _beat,
        bodies.Accepted,
        bodies.HeartbeatRequest,
    ),
)
