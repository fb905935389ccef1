"""Build the OpenAPI document from the endpoint table and the schemas of the workflows.

One endpoint starts all workflows, so its body, ``StartRequest``, allows any ``input``. A client that is generated from
that would have no types for the application. So the document also has a *variant* of such a body for each workflow:
``checkout.StartRequest`` has the ``name`` "checkout", and that workflow's schema as its ``input``.
"""

from __future__ import annotations

import re
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, Final

from raftoral.convert import json_schema
from raftoral.interface.operations import responses
from raftoral.replay import topic_ids
from raftoral.replay.effects.definitions import ALERTS_PREFIX

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftoral.api.endpoints import Endpoint
    from raftoral.registry.schemas import Schemas

_SCHEMAS: Final = "#/components/schemas/"


def build_document(
    endpoints: Sequence[Endpoint], workflows: Sequence[Schemas] = ()
) -> dict[str, Any]:
    """Return the OpenAPI 3.1 document for ``endpoints``, with the input and output schemas of each workflow.

    A body that depends on the workflow, such as that of a start, becomes an ``anyOf`` of one variant per workflow (or
    per signal or update) and the general schema.
    """
    # The types of all request and response bodies. `by_kind` gets the schema of each, usually a `$ref` into
    # `components`.
    kinds = list({kind for e in endpoints for kind in (e.body, e.response) if kind is not None})
    kinds.append(responses.ErrorResponse)
    schemas, components = json_schema(kinds)
    by_kind = dict(zip(kinds, schemas, strict=True))
    for workflow in workflows:
        # Code generators name a class after its title, and two workflows may each have an `Order`.
        components |= {name: {**each, "title": name} for name, each in workflow.components.items()}
    used_names = {_normalize_name(name) for name in components}
    types_by_name = {kind.__name__: kind for kind in kinds}
    # Replace each body that has variants with their union. `StartRequest.any` is any of `checkout.StartRequest`, the
    # other variants, and the general `StartRequest`.
    for title, cases in _body_variants(workflows).items():
        if cases and (kind := types_by_name.get(title)):
            general = components[by_kind[kind]["$ref"].removeprefix(_SCHEMAS)]
            variants = []
            for case, fields in cases:
                name = _unique_name(f"{case}.{general['title']}", used_names)
                # Flattened, because code generators drop an operation that has `allOf` inside `anyOf`.
                properties = general["properties"] | fields
                components[name] = {**general, "title": name, "properties": properties}
                variants.append({"$ref": _SCHEMAS + name})
            name = f"{general['title']}.any"
            components[name] = {"anyOf": [*variants, by_kind[kind]]}
            by_kind[kind] = {"$ref": _SCHEMAS + name}
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in endpoints:
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = _operation_object(
            endpoint, by_kind
        )
    return {
        "openapi": "3.1.0",
        "info": {"title": "Raftoral", "version": version("raftoral")},
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _normalize_name(name: str) -> str:
    """Normalize a schema name, so that names that would collide in generated code compare equal."""
    return re.sub(r"[^a-z0-9]", "", name.lower())


def _unique_name(preferred: str, used_names: set[str]) -> str:
    """Return a valid, unique schema name based on ``preferred``, and add it to ``used_names``."""
    name = base = re.sub(r"[^\w.-]", "_", preferred, flags=re.ASCII)
    number = 1
    while _normalize_name(name) in used_names:
        name = f"{base}{(number := number + 1)}"
    used_names.add(_normalize_name(name))
    return name


def _name_schema(workflow: Schemas) -> dict[str, Any]:
    """Return the property that restricts a body's ``name`` to this workflow."""
    return {
        "name": {
            "type": "string",
            "const": workflow.name,
            "description": f"These are the types of version {workflow.version}.",
        }
    }


def _body_variants(workflows: Sequence[Schemas]) -> dict[str, list[tuple[str, dict[str, Any]]]]:
    """Return the variants of each body type: ``{"StartRequest": [("checkout", {"input": schema, ...})], ...}``."""
    # Raftoral implements each topic and each set of alerts as a built-in workflow, whose name has a prefix. Callers do
    # not start those. But a published event is a signal to the topic's workflow, so the schemas of that workflow's
    # signals are the variants of `PublishEventRequest`.
    topics = [w for w in workflows if w.name.startswith(topic_ids.PREFIX)]
    workflows = [w for w in workflows if not w.name.startswith((topic_ids.PREFIX, ALERTS_PREFIX))]
    starts = [(w.name, _name_schema(w) | {"input": w.input}) for w in workflows]
    # The result is null until the run completes, and for a caller whose token may not read values.
    results = [
        (w.name, _name_schema(w) | {"result": w.result and {"anyOf": [w.result, {"type": "null"}]}})
        for w in workflows
    ]
    return {
        "StartRequest": starts,
        "PutScheduleRequest": starts,
        "RunView": results,
        "SignalRequest": _message_variants((w.name, w.signals) for w in workflows),
        "PublishEventRequest": _message_variants((w.name, w.signals) for w in topics),
        "UpdateRequest": _message_variants((w.name, w.updates) for w in workflows),
    }


def _message_variants(
    schemas_by_workflow: Iterable[tuple[str, dict[str, dict[str, Any]]]],
) -> list[tuple[str, dict[str, Any]]]:
    """Return a variant named ``WORKFLOW.MESSAGE`` for each signal or update, with the schema of its payload."""
    return [
        (f"{workflow}.{name}", {"payload": schema})
        for workflow, schemas in schemas_by_workflow
        for name, schema in schemas.items()
    ]


def _operation_object(endpoint: Endpoint, schemas: dict[type, dict[str, Any]]) -> dict[str, Any]:
    """Return an endpoint's OpenAPI Operation Object. ``schemas`` maps body types to their schemas."""
    operation: dict[str, Any] = {
        "summary": endpoint.summary,
        "operationId": endpoint.name,
        "security": [{"token": endpoint.scopes.split()}] if endpoint.scopes else [],
        "parameters": [*_path_parameters(endpoint), *_query_parameters(endpoint)],
        "responses": {
            "200": _response_object(endpoint, schemas[endpoint.response]),
            "default": _content("An error.", schemas[responses.ErrorResponse]),
        },
    }
    if endpoint.description:
        operation["description"] = endpoint.description
    if endpoint.body is not None:
        operation["requestBody"] = {
            "required": True,
            "content": {"application/json": {"schema": schemas[endpoint.body]}},
        }
    return operation


def _response_object(endpoint: Endpoint, schema: dict[str, Any]) -> dict[str, Any]:
    if endpoint.response is bytes:
        return _content("The file.", {}, "application/octet-stream")
    if endpoint.response is str:
        return _content("Plain text.", schema, "text/plain")
    if not endpoint.stream:
        return _content("The result.", schema)
    return _content(
        "A stream of server-sent events whose data has this schema.", schema, "text/event-stream"
    )


def _path_parameters(endpoint: Endpoint) -> list[dict[str, Any]]:
    return [
        {"name": name, "in": "path", "required": True, "schema": {"type": "string"}}
        for name in re.findall(r"{(\w+)}", endpoint.path)
    ]


def _query_parameters(endpoint: Endpoint) -> list[dict[str, Any]]:
    names = {int: "integer", str: "string"}
    return [
        {"name": name, "in": "query", "schema": {"type": names[kind]}}
        for name, kind in endpoint.query
    ]


def _content(
    description: str, schema: dict[str, Any], kind: str = "application/json"
) -> dict[str, Any]:
    """Return an OpenAPI Response Object with the media type ``kind``."""
    return {"description": description, "content": {kind: {"schema": schema}}}
