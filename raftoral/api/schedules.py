"""The paths about schedules."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, get_args

from raftoral.api import bodies
from raftoral.api.endpoints import Endpoint, choice, moment, named, optional_number
from raftoral.errors import InvalidInput
from raftoral.runtime.views import Overlap, ScheduleView

if TYPE_CHECKING:
    from datetime import datetime

    from starlette.requests import Request

    from raftoral.runtime.node import Node

OVERLAPS: Final = get_args(Overlap)


async def _put(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.PutScheduleRequest)
    return await node.put_schedule(
        named(request),
        body.name,
        body.input,
        when=body.when,
        zone=body.zone,
        version=body.version,
        overlap=choice("overlap", body.overlap, OVERLAPS),
        start=moment("start", body.start),
        end=moment("end", body.end),
        catch_up=body.catch_up,
    )


async def _show(node: Node, request: Request) -> object:
    return await node.schedule(named(request))


async def _list(node: Node, _request: Request) -> object:
    return bodies.Schedules(await node.schedules())


async def _drop(node: Node, request: Request) -> object:
    await node.drop_schedule(named(request), revision=optional_number(request, "revision"))
    return bodies.Accepted()


async def _pause(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.ReasonRequest)
    await node.pause_schedule(named(request), reason=body.reason, request=body.request)
    return bodies.Accepted()


async def _resume(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.ResumeRequest)
    await node.resume_schedule(named(request), request=body.request)
    return bodies.Accepted()


async def _trigger(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.TriggerRequest)
    run_id = await node.trigger_schedule(named(request), at=moment("at", body.at))
    return bodies.StartedRuns([run_id])


async def _backfill(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.BackfillRequest)
    start, end = _needed("start", body.start), _needed("end", body.end)
    return bodies.StartedRuns(list(await node.backfill_schedule(named(request), start, end)))


def _needed(name: str, text: str) -> datetime:
    at = moment(name, text)
    if at is None:
        raise InvalidInput(f"{name} must be a time such as 2026-11-25T09:00:00Z")
    return at


ENDPOINTS: Final = (
    Endpoint(
        "PUT",
        "/v1/schedules/{id}",
        "operate",
        "Create or replace a schedule.",
        _put,
        ScheduleView,
        bodies.PutScheduleRequest,
    ),
    Endpoint("GET", "/v1/schedules/{id}", "read", "Show a schedule.", _show, ScheduleView),
    Endpoint("GET", "/v1/schedules", "read", "List the schedules, by id.", _list, bodies.Schedules),
    Endpoint(
        "DELETE",
        "/v1/schedules/{id}",
        "operate",
        "Delete a schedule, if it still has this revision. Its runs continue.",
        _drop,
        bodies.Accepted,
        query=(("revision", int),),
    ),
    Endpoint(
        "POST",
        "/v1/schedules/{id}/pause",
        "operate",
        "Pause a schedule: it starts no runs.",
        _pause,
        bodies.Accepted,
        bodies.ReasonRequest,
    ),
    Endpoint(
        "POST",
        "/v1/schedules/{id}/resume",
        "operate",
        "Resume a paused schedule, from now on.",
        _resume,
        bodies.Accepted,
        bodies.ResumeRequest,
    ),
    Endpoint(
        "POST",
        "/v1/schedules/{id}/trigger",
        "operate",
        "Start a run of a schedule now. The same `at` starts one run only.",
        _trigger,
        bodies.StartedRuns,
        bodies.TriggerRequest,
    ),
    Endpoint(
        "POST",
        "/v1/schedules/{id}/backfill",
        "operate",
        "Start the runs that a schedule has from start to end, at most 1,000.",
        _backfill,
        bodies.StartedRuns,
        bodies.BackfillRequest,
    ),
)
