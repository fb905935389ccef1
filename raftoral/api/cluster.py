"""The paths about definitions and the cluster."""

from __future__ import annotations

import base64
import sys
from typing import TYPE_CHECKING, Final

from starlette.responses import Response, StreamingResponse

from raftoral.api import bodies
from raftoral.api.endpoints import Endpoint, named, whole
from raftoral.codec import MEDIA_TYPE, pack
from raftoral.errors import CorruptionError, InvalidInput, Unavailable
from raftoral.registry.definition import Definition
from raftoral.replay.effects import Queue
from raftoral.runtime.views import ClusterView, WorkflowView

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request

    from raftoral.runtime.node import Node


# ------------------------------------------------------------------ definitions
async def _deploy(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.DeployRequest)
    return bodies.Definitions(await node.deploy(body.source, path=body.path))


async def _amend(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.AmendRequest)
    definition, signature = _stored(body.definition), _bytes(body.signature)
    return bodies.Definitions([await node.amend(definition, body.instead_of, signature=signature)])


def _stored(text: str) -> Definition:
    try:
        return Definition.decode(base64.b64decode(text, validate=True))
    except (ValueError, CorruptionError):
        raise InvalidInput("`definition` holds no stored definition in base64") from None


async def _deploy_all(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.DeployAllRequest)
    found = await node.deploy_all(
        [*map(_stored, body.definitions)],
        checked_against=body.checked_against,
        by=request.state.caller.person or body.by,
        note=body.note,
        signature=_bytes(body.signature),
        checks=body.checks,
    )
    return bodies.Definitions(found)


def _bytes(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise InvalidInput("`signature` is written as hexadecimal digits") from None


async def _missing(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.MissingRequest)
    found = await node.missing([*map(_stored, body.definitions)])
    return bodies.Missing([{str(at): why for at, why in each.items()} for each in found])


def _version(request: Request) -> tuple[str, int | None]:
    text = named(request, "version")
    return named(request, "name"), None if text == "newest" else whole("version", text)


async def _describe(node: Node, request: Request) -> object:
    return await node.describe(*_version(request))


async def _definition(node: Node, request: Request) -> object:
    found = await node.definition(*_version(request))
    return bodies.StoredDefinition(
        found.name,
        found.version,
        found.kind,
        found.source,
        base64.b64encode(found.encode()).decode("ascii"),
    )


async def _set_version(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.VersionRequest)
    version = whole("version", named(request, "version"))
    await node.set_version(
        named(request, "name"),
        version,
        body.state,
        percent=body.percent,
        by=request.state.caller.person or body.by,
        note=body.note,
    )
    return bodies.Accepted()


async def _definitions(node: Node, _request: Request) -> object:
    return bodies.Definitions(await node.definitions())


# ------------------------------------------------------------------ the cluster
async def _status(node: Node, _request: Request) -> object:
    return await node.status()


async def _nodes(node: Node, _request: Request) -> object:
    return bodies.Nodes(await node.nodes())


async def _remove_node(node: Node, request: Request) -> object:
    await bodies.read_body(request, bodies.EmptyRequest)
    await node.remove_node(named(request, "node"))
    return bodies.Accepted()


async def _queues(node: Node, _request: Request) -> object:
    return bodies.Queues(await node.queues())


async def _put_queue(node: Node, request: Request) -> object:
    body = await bodies.read_body(request, bodies.PutQueueRequest)
    queue = Queue(named(request, "queue"), body.concurrency, body.rate, body.per, body.per_key)
    await node.set_queue(queue, request=body.request)
    return bodies.Accepted()


async def _finish_upgrade(node: Node, request: Request) -> object:
    await bodies.read_body(request, bodies.EmptyRequest)
    await node.finish_upgrade()
    return bodies.Accepted()


async def _backup(node: Node, request: Request) -> Response:
    await bodies.read_body(request, bodies.EmptyRequest)
    parts = node.backup()
    # What goes wrong before there is anything to send has a status; later it breaks the answer off.
    first = await anext(parts)

    async def all_parts() -> AsyncIterator[bytes]:
        yield first
        async for part in parts:
            yield part

    return StreamingResponse(all_parts(), media_type="application/octet-stream")


async def _health(node: Node, _request: Request) -> object:
    try:
        view = await node.status()
    except Unavailable as error:
        return bodies.Health(False, 0, str(error))
    return bodies.Health(not view.waiting, view.node, view.waiting)


async def _metrics(node: Node, request: Request) -> object:
    text = await node.metrics()
    if bodies.is_exact(request, "accept"):
        return Response(pack({"text": text}, bytes_max=sys.maxsize), media_type=MEDIA_TYPE)
    return Response(text, media_type="text/plain; version=0.0.4")


async def _live(_node: Node, _request: Request) -> object:
    return bodies.Accepted()


ENDPOINTS: Final = (
    Endpoint(
        "POST",
        "/v1/definitions",
        "operate",
        "Deploy every workflow of a `.rwf` text.",
        _deploy,
        bodies.Definitions,
        bodies.DeployRequest,
    ),
    Endpoint(
        "POST",
        "/v1/definitions/amend",
        "operate",
        "Put other code under a deployed version; compare it with the histories of its runs before.",
        _amend,
        bodies.Definitions,
        bodies.AmendRequest,
    ),
    Endpoint(
        "POST",
        "/v1/definitions/all",
        "operate",
        "Deploy several workflows, all or none.",
        _deploy_all,
        bodies.Definitions,
        bodies.DeployAllRequest,
    ),
    Endpoint(
        "POST",
        "/v1/definitions/missing",
        "operate",
        "Ask all nodes whether they could run workflows that are not deployed yet.",
        _missing,
        bodies.Missing,
        bodies.MissingRequest,
    ),
    Endpoint(
        "GET",
        "/v1/definitions",
        "read",
        "List the deployed versions.",
        _definitions,
        bodies.Definitions,
    ),
    Endpoint(
        "GET",
        "/v1/definitions/{name}/{version}",
        "read",
        "Show a version with its source; `newest` is the one that new runs take.",
        _definition,
        bodies.StoredDefinition,
    ),
    Endpoint(
        "GET",
        "/v1/definitions/{name}/{version}/description",
        "read",
        "Describe a version: its source, errors, JSON schemas and picture.",
        _describe,
        WorkflowView,
    ),
    Endpoint(
        "POST",
        "/v1/definitions/{name}/{version}",
        "operate",
        "Activate, retire or remove a version.",
        _set_version,
        bodies.Accepted,
        bodies.VersionRequest,
    ),
    Endpoint(
        "GET",
        "/v1/status",
        "read",
        "Show the state of the cluster, as this node knows it.",
        _status,
        ClusterView,
    ),
    Endpoint("GET", "/v1/nodes", "read", "List the nodes of the cluster.", _nodes, bodies.Nodes),
    Endpoint(
        "POST",
        "/v1/nodes/{node}/remove",
        "admin",
        "Remove a node, by number or name, for ever. The list of nodes shows the progress.",
        _remove_node,
        bodies.Accepted,
        bodies.EmptyRequest,
    ),
    Endpoint(
        "GET",
        "/v1/queues",
        "read",
        "List the queues, by name, with how many calls run and wait.",
        _queues,
        bodies.Queues,
    ),
    Endpoint(
        "PUT",
        "/v1/queues/{queue}",
        "operate",
        "Set the limits of a queue, at once and on all nodes.",
        _put_queue,
        bodies.Accepted,
        bodies.PutQueueRequest,
    ),
    Endpoint(
        "POST",
        "/v1/upgrade/finish",
        "admin",
        "Enable what the newest release brought, once all nodes run it. No node can go back after that.",
        _finish_upgrade,
        bodies.Accepted,
        bodies.EmptyRequest,
    ),
    Endpoint(
        "POST",
        "/v1/backup",
        "admin values",
        "Back up the whole cluster as it is now. The file has all secrets of the runs.",
        _backup,
        bytes,
        bodies.EmptyRequest,
    ),
    Endpoint(
        "GET",
        "/livez",
        "",
        "Check whether the process runs, also while it waits.",
        _live,
        bodies.Accepted,
    ),
    Endpoint(
        "GET", "/metrics", "read", "Return the metrics of this node, for Prometheus.", _metrics, str
    ),
    *(
        Endpoint(
            "GET", path, "", "Check whether this node can serve requests.", _health, bodies.Health
        )
        for path in ("/readyz", "/healthz")
    ),
)
