"""The engine of a node as a client sees it: what `raftoral.runtime.facade` asks of it, by HTTP.

So the methods of `Node`, with their types, are there once, for nodes and for clients. Each method here is
named for the one of the engine that it stands for, and takes the same arguments; a test compares them.

Ids of runs, signals, updates, changes and moments are made here when the caller gives none, so a request
whose answer was lost can be repeated without anything happening twice.
"""

from __future__ import annotations

import base64
import time
import uuid
from contextlib import aclosing
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftoral.client.connection import segment
from raftoral.convert import from_plain, to_json
from raftoral.errors import Forbidden, UnknownSchedule
from raftoral.replay.effects.base import as_span
from raftoral.runtime.views import (
    AttentionView,
    ClusterView,
    CountView,
    DefinitionView,
    HistoryView,
    NodeView,
    QueueView,
    ReplayView,
    RunView,
    ScheduleView,
    TokenView,
    WorkflowView,
)
from raftoral.values import format_span, span_of

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Sequence

    from raftoral.client.connection import Connection
    from raftoral.machines.listing import Filter
    from raftoral.registry.definition import Definition
    from raftoral.replay.effects import Queue
    from raftoral.replay.effects.queues import Place
    from raftoral.runtime.history.histories import Steps
    from raftoral.runtime.views import SpecView

T = TypeVar("T")

WAIT_MS_A_REQUEST: Final = 25_000


class RemoteEngine:
    """The engine of the node that a connection asks."""

    def __init__(self, http: Connection) -> None:
        self.services = Services(http)
        self._http = http

    async def view(self) -> ClusterView:
        return _view(await self._http.get("/v1/status"), ClusterView)

    async def nodes(self) -> list[NodeView]:
        return _views(await self._http.get("/v1/nodes"), "nodes", NodeView)

    async def metrics(self) -> str:
        return str((await self._http.get("/metrics"))["text"])

    async def definitions(self) -> list[DefinitionView]:
        return _views(await self._http.get("/v1/definitions"), "definitions", DefinitionView)


class Services:
    """The services of the node, each by its own name."""

    def __init__(self, http: Connection) -> None:
        self.requests = Requests(http)
        self.lookup = Lookup(http)
        self.histories = Histories(http)
        self.listing = Listing(http)
        self.counts = Counts(http)
        self.replays = Replays(http)
        self.queries = Queries(http)
        self.forking = Forking(http)
        self.schedules = Schedules(http)
        self.definitions = Deploying(http)
        self.access = Access(http)
        self.queues = Queues(http)
        self.versions = Versions(http)
        self.removal = Removal(http)
        self.releases = Releases(http)
        self.backups = Backups(http)


class _Service:
    def __init__(self, http: Connection) -> None:
        self._http = http


class Requests(_Service):
    async def start(
        self,
        name: str,
        given: object,
        *,
        run_id: str | None,
        version: int | None,
        policy: str,
        request: str | None = None,
        code: object = None,
        place: Place | None = None,
    ) -> str:
        del code  # The node has its own, and compares that.
        body = {
            "name": name,
            "input": given,
            "id": run_id or f"{name}-{_new()}",
            "version": version,
            "policy": policy,
            "request": request or _new(),
        }
        if place is not None:
            body |= {"queue": place.queue, "key": place.key, "priority": place.priority}
        return str((await self._http.send("POST", "/v1/runs", body))["id"])

    async def cancel(
        self, run_id: str, reason: str, request: str | None = None, by: str = ""
    ) -> None:
        await self._change(run_id, "cancel", request, reason=reason, **_by(by))

    async def terminate(
        self, run_id: str, reason: str, request: str | None = None, by: str = ""
    ) -> None:
        await self._change(run_id, "terminate", request, reason=reason, **_by(by))

    async def skip(
        self, run_id: str, step: str, reason: str, request: str | None = None, by: str = ""
    ) -> None:
        await self._change(run_id, "skip", request, step=step, reason=reason, **_by(by))

    async def pause(
        self, run_id: str, reason: str, request: str | None = None, by: str = ""
    ) -> None:
        await self._change(run_id, "pause", request, reason=reason, **_by(by))

    async def resume(self, run_id: str, request: str | None = None, by: str = "") -> None:
        await self._change(run_id, "resume", request, **_by(by))

    async def _change(self, run_id: str, what: str, request: str | None, **fields: str) -> None:
        body = {**fields, "request": request or _new()}
        await self._http.send("POST", f"{_run(run_id)}/{what}", body)

    async def signal(
        self, run_id: str, name: str, payload: object, signal_id: str | None, by: str = ""
    ) -> None:
        body = {"payload": payload, "id": signal_id or _new(), **_by(by)}
        await self._http.send("POST", f"{_run(run_id)}/signals/{segment(name)}", body)

    async def update(
        self,
        run_id: str,
        name: str,
        payload: object,
        update_id: str | None,
        timeout: float | None,
        by: str = "",
    ) -> Any:
        mark = update_id or _new()
        path = f"{_run(run_id)}/updates/{segment(name)}"
        left = _Left(timeout)
        while True:
            wait_ms = left.ms()
            body = {"payload": payload, "id": mark, "wait_ms": wait_ms, **_by(by)}
            answer = await self._http.send("POST", path, body, extra_s=wait_ms / 1000)
            if answer["answered"]:
                return answer["value"]
            if left.is_over():
                raise TimeoutError(
                    f"run {run_id} has not answered update {mark} within {timeout} s; "
                    "ask again with the same id"
                )

    async def complete_callback(self, token: str, value: object) -> None:
        await self._http.send("POST", "/v1/callbacks/complete", {"token": token, "value": value})

    async def fail_callback(self, token: str, error: BaseException) -> None:
        from raftoral.replay.failures import failure_of

        name, message, details = failure_of(error)
        body = {"token": token, "name": name, "message": message, "details": details}
        await self._http.send("POST", "/v1/callbacks/fail", body)

    async def beat_callback(self, token: str) -> None:
        await self._http.send("POST", "/v1/callbacks/beat", {"token": token})


class Lookup(_Service):
    async def show(self, run_id: str, *, local: bool = False, or_copy: bool = False) -> RunView:
        del or_copy  # A node always does so for its callers.
        return _view(await self._http.get(_run(run_id), {"local": int(local) or None}), RunView)

    async def wait(self, run_id: str, timeout: float | None, *, or_parked: bool = False) -> RunView:
        left = _Left(timeout)
        while True:
            wait_ms = left.ms()
            query = {"wait_ms": wait_ms or None, "or_parked": int(or_parked) or None}
            answer = await self._http.get(_run(run_id), query, extra_s=wait_ms / 1000)
            view = _view(answer, RunView)
            if view.ended or (or_parked and view.blocked) or left.is_over():
                return view

    async def watch(self, run_id: str) -> AsyncGenerator[RunView]:
        async with aclosing(self._http.stream(f"{_run(run_id)}/watch")) as events:
            async for event in events:
                yield _view(event.body, RunView)


class Histories(_Service):
    async def history(
        self, run_id: str, *, local: bool, generation: int | None = None
    ) -> HistoryView:
        query = {"local": int(local) or None, "generation": generation}
        # A history may be longer than a stored value. Its events are exact in JSON as well.
        return history_of(await self._http.get(f"{_run(run_id)}/history", query, exact=False))

    async def follow(self, run_id: str, generation: int, position: int) -> AsyncGenerator[Steps]:
        from raftoral.runtime.history.histories import Steps

        query = {"generation": generation, "position": position}
        async with aclosing(self._http.stream(f"{_run(run_id)}/events", query)) as events:
            async for event in events:
                generation, position = event.body["generation"], event.body["position"]
                data = _stored(event.body["bytes"])
                yield Steps(generation, position, [data], [event.body["at"]], complete=False)
        yield Steps(generation, position + 1, [], [], complete=True)


class Listing(_Service):
    async def page(self, wanted: Filter, limit: int, after: str | None) -> list[RunView]:
        from raftoral.codec import unpack

        cells = {path: unpack(data) for path, data in wanted.cells.items()}
        query = {
            "status": wanted.status,
            "name": wanted.name,
            "limit": limit,
            "after": after,
            "version": wanted.version,
            "started_after": _moment(wanted.started_from),
            "started_before": _moment(wanted.started_before),
            "where": wanted.where or None,
            "attributes": to_json(cells).decode() if cells else None,
        }
        return _views(await self._http.get("/v1/runs", query), "runs", RunView)

    async def changes(self, where: str, limit: int) -> AsyncGenerator[list[RunView]]:
        query = {"where": where, "limit": limit}
        async with aclosing(self._http.stream("/v1/changes", query)) as events:
            async for event in events:
                yield _views(event.body, "runs", RunView)


class Counts(_Service):
    async def count(self, by: list[str], where: str) -> list[CountView]:
        query = {"by": ",".join(by), "where": where}
        return _views(await self._http.get("/v1/counts", query, extra_s=60), "counts", CountView)

    async def attention(self) -> AttentionView:
        return _view(await self._http.get("/v1/attention", extra_s=60), AttentionView)


class Replays(_Service):
    async def stops(
        self, run_id: str, first: int | None, last: int | None, whole: bool
    ) -> ReplayView:
        query = {"first": first, "last": last, "whole": int(whole)}
        answer = await self._http.get(f"{_run(run_id)}/stops", query, extra_s=60, exact=False)
        return _view(answer, ReplayView)

    async def describe(self, name: str, version: int | None) -> WorkflowView:
        path = f"/v1/definitions/{segment(name)}/{version or 'newest'}/description"
        return _view(await self._http.get(path, extra_s=60, exact=False), WorkflowView)


class Queries(_Service):
    async def query(self, run_id: str, name: str, *, consistent: bool) -> Any:
        query = {"consistent": int(consistent) or None}
        path = f"{_run(run_id)}/queries/{segment(name)}"
        return (await self._http.get(path, query))["value"]


class Forking(_Service):
    async def retry(self, run_id: str, generation: int | None, new_keys: bool, by: str = "") -> int:
        if generation is None:
            generation = int((await self._http.get(_run(run_id)))["generation"])
        body = {"generation": generation, "new_keys": new_keys, **_by(by)}
        return int((await self._http.send("POST", f"{_run(run_id)}/retry", body))["generation"])

    async def fork(
        self, source_id: str, position: int, run_id: str | None, version: int | None
    ) -> str:
        body = {"position": position, "id": run_id or _new(), "version": version}
        return str((await self._http.send("POST", f"{_run(source_id)}/fork", body))["id"])


class Schedules(_Service):
    async def show(self, schedule: str) -> ScheduleView:
        return _view(await self._http.get(_schedule(schedule)), ScheduleView)

    async def all(self) -> list[ScheduleView]:
        return _views(await self._http.get("/v1/schedules"), "schedules", ScheduleView)

    async def put(self, schedule: str, spec: SpecView) -> ScheduleView:
        body = {
            "name": spec.name,
            "when": spec.when,
            "input": spec.input,
            "version": spec.version or None,
            "zone": spec.zone,
            "overlap": spec.overlap,
            "start": _moment(spec.start_at or None),
            "end": _moment(spec.end_at or None),
            "catch_up": format_span(span_of(spec.catch_up_ms)),
        }
        return _view(await self._http.send("PUT", _schedule(schedule), body), ScheduleView)

    async def pause(self, schedule: str, reason: str, request: str | None = None) -> None:
        body = {"reason": reason, "request": request or _new()}
        await self._http.send("POST", f"{_schedule(schedule)}/pause", body)

    async def resume(self, schedule: str, request: str | None = None) -> None:
        await self._http.send(
            "POST", f"{_schedule(schedule)}/resume", {"request": request or _new()}
        )

    async def drop(self, schedule: str, revision: int | None = None) -> None:
        try:
            revision = revision or (await self.show(schedule)).revision
        except UnknownSchedule:
            return
        await self._http.send("DELETE", f"{_schedule(schedule)}?revision={revision}")

    async def trigger(self, schedule: str, at: int | None) -> str:
        body = {"at": _moment(int(time.time() * 1000) if at is None else at)}
        return str(
            (await self._http.send("POST", f"{_schedule(schedule)}/trigger", body))["runs"][0]
        )

    async def backfill(self, schedule: str, start: int, end: int) -> list[str]:
        body = {"start": _moment(start), "end": _moment(end)}
        return [*(await self._http.send("POST", f"{_schedule(schedule)}/backfill", body))["runs"]]


class Deploying(_Service):
    async def deploy_text(self, path: str, text: str) -> list[DefinitionView]:
        answer = await self._http.send("POST", "/v1/definitions", {"source": text, "path": path})
        return _views(answer, "definitions", DefinitionView)

    async def amend(
        self, definition: Definition, instead_of: str, signature: bytes = b""
    ) -> DefinitionView:
        data = base64.b64encode(definition.encode()).decode("ascii")
        body = {"definition": data, "instead_of": instead_of, "signature": signature.hex()}
        answer = await self._http.send("POST", "/v1/definitions/amend", body)
        return _views(answer, "definitions", DefinitionView)[0]

    async def deploy_all(
        self,
        definitions: list[Definition],
        checked_against: list[str],
        by: str,
        note: str,
        signature: bytes = b"",
        checks: Sequence[str] = (),
    ) -> list[DefinitionView]:
        body = {
            "definitions": _encoded(definitions),
            "checked_against": checked_against,
            "by": by,
            "note": note,
            "signature": signature.hex(),
            "checks": [*checks],
        }
        answer = await self._http.send("POST", "/v1/definitions/all", body)
        return _views(answer, "definitions", DefinitionView)

    async def find(self, name: str, version: int | None, run_id: str = "") -> Definition:
        number = "newest" if version is None else str(version)
        from raftoral.registry.definition import Definition

        answer = await self._http.get(f"/v1/definitions/{segment(name)}/{number}")
        return Definition.decode(base64.b64decode(answer["definition"]))


class Versions(_Service):
    async def migrate(self, run_id: str, version: int, other_undo: bool = False) -> None:
        await self._http.send(
            "POST", f"{_run(run_id)}/migrate", {"version": version, "other_undo": other_undo}
        )

    async def missing(self, definitions: list[Definition]) -> list[dict[int, str]]:
        answer = await self._http.send(
            "POST", "/v1/definitions/missing", {"definitions": _encoded(definitions)}
        )
        return [{int(node): why for node, why in each.items()} for each in answer["missing"]]

    async def stand(
        self, name: str, version: int, state: str, percent: int, by: str, note: str
    ) -> None:
        body = {"state": state, "percent": percent, "by": by, "note": note}
        await self._http.send("POST", f"/v1/definitions/{segment(name)}/{version}", body)


class Queues(_Service):
    async def all(self) -> list[QueueView]:
        return _views(await self._http.get("/v1/queues"), "queues", QueueView)

    async def set(self, queue: Queue, request: str | None = None) -> None:
        body = {
            "concurrency": queue.concurrency,
            "rate": queue.rate,
            "per": format_span(as_span(queue.per)),
            "per_key": queue.per_key,
            "request": request or _new(),
        }
        await self._http.send("PUT", f"/v1/queues/{segment(queue.name)}", body)


class Access(_Service):
    async def add(self, digest: str, name: str, scopes: list[str], lifetime_ms: int) -> TokenView:
        body = {"digest": digest, "name": name, "scopes": scopes, "expires": f"{lifetime_ms}ms"}
        return _view(await self._http.send("POST", "/v1/tokens", body), TokenView)

    async def all(self) -> list[TokenView]:
        return _views(await self._http.get("/v1/tokens"), "tokens", TokenView)

    async def check(self, digest: str) -> TokenView:
        return _view(await self._http.get(f"/v1/tokens/valid/{segment(digest)}"), TokenView)

    async def revoke(self, which: str, is_certificate: bool) -> list[int]:
        path = f"/v1/{'certificates' if is_certificate else 'tokens'}/{segment(which)}"
        return [*(await self._http.send("DELETE", path))["unconfirmed"]]


class Removal(_Service):
    async def ask(self, who: int | str) -> None:
        await self._http.send("POST", f"/v1/nodes/{segment(str(who))}/remove")


class Releases(_Service):
    async def finish(self) -> None:
        await self._http.send("POST", "/v1/upgrade/finish")


class Backups(_Service):
    def stream(self) -> AsyncGenerator[bytes]:
        return self._http.download("/v1/backup")


class _Left:
    """The time that is left for a call, None for as long as it takes, cut into requests."""

    def __init__(self, timeout: float | None) -> None:
        self._end = None if timeout is None else time.monotonic() + timeout

    def ms(self) -> int:
        """Return how long the next request may wait."""
        if self._end is None:
            return WAIT_MS_A_REQUEST
        return max(0, min(int((self._end - time.monotonic()) * 1000), WAIT_MS_A_REQUEST))

    def is_over(self) -> bool:
        """Return whether there is no time for another request."""
        return self._end is not None and time.monotonic() >= self._end - 0.001


def _by(name: str) -> dict[str, str]:
    """Nodes of the release before refuse this field."""
    return {"by": name} if name else {}


def _new() -> str:
    return uuid.uuid4().hex


def _run(run_id: str) -> str:
    return f"/v1/runs/{segment(run_id)}"


def _schedule(schedule: str) -> str:
    return f"/v1/schedules/{segment(schedule)}"


def _moment(millis: int | None) -> str | None:
    """Return milliseconds since 1970 as the API takes them."""
    if millis is None:
        return None
    return datetime.fromtimestamp(millis / 1000, UTC).isoformat(timespec="milliseconds")


def _stored(text: str) -> bytes:
    """Return the bytes of an event, which a node leaves out for a caller that may see no values."""
    if not text:
        raise Forbidden("the events of a history need the scope values")
    return base64.b64decode(text)


def history_of(body: dict[str, Any]) -> HistoryView:
    """Return the JSON of a history as a view, with the canonical bytes of its events."""
    events = [_stored(event["bytes"]) for event in body["events"]]
    times = [event["at"] for event in body["events"]]
    ir = base64.b64decode(body["ir"])
    body = {**body, "stored": [base64.b64decode(data) for data in body.get("stored", ())]}
    return _view({**body, "events": events, "times": times, "ir": ir}, HistoryView)


def _encoded(definitions: list[Definition]) -> list[str]:
    return [base64.b64encode(each.encode()).decode("ascii") for each in definitions]


def _view(answer: object, kind: type[T]) -> T:
    return cast("T", from_plain(answer, kind))


def _views(answer: dict[str, Any], name: str, kind: type[T]) -> list[T]:
    return [_view(item, kind) for item in answer[name]]
