"""Derive the gRPC service from the endpoint table, and convert its messages from and to Python values.

Each method is named after its operation. Its request message has the path, query and body parameters as fields.
Application values (input, payload, result) are JSON strings, because protobuf's `Value` would round numbers.
Fields are numbered in declaration order, so add new fields last; a test compares the numbers with
`docs/raftoral.proto`.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError

from raftoral.api.bodies import check_json_items
from raftoral.api.endpoints import ENDPOINTS
from raftoral.convert import from_json, json_schema, to_json
from raftoral.interface.views import StreamItem

if TYPE_CHECKING:
    from raftoral.api.endpoints import Endpoint

PACKAGE: Final = "raftoral.v1"
SERVICE: Final = f"{PACKAGE}.Raftoral"
_SCALARS: Final = {
    "string": Field.TYPE_STRING,
    "integer": Field.TYPE_INT64,
    "boolean": Field.TYPE_BOOL,
    "bytes": Field.TYPE_BYTES,
}
JSON_SUFFIX: Final = "_json"
"""The name suffix of fields that hold JSON."""

METHODS: Final = {
    each.name.title().replace("_", ""): each for each in ENDPOINTS if each.path.startswith("/v1/")
}
"""The endpoint of each method, by its name: ``list_schedules`` becomes ``ListSchedules``."""
# Three operations have a second method, which takes their newer fields; `_OMITTED` says why.
METHODS["RetryWithOptions"] = METHODS["Retry"]
METHODS["SignalWithStart"] = METHODS["Signal"]
METHODS["UpdateWithOptions"] = METHODS["Update"]
_OMITTED: Final = {
    "Retry": ("version", "other_undo", "dry_run"),
    "Signal": ("start", "input", "version", "queue", "key", "priority", "labels"),
    "Update": ("wait", "start", "input", "version", "queue", "key", "priority", "labels"),
}
"""The fields that these methods leave to their variants above, such as ``dry_run`` to `RetryWithOptions`.

protobuf ignores unknown fields. If `Retry` had ``dry_run``, a node of an earlier release would ignore it, and really
retry the run. Such a node lacks `RetryWithOptions`, and so refuses that call.
"""


def path_fields(endpoint: Endpoint) -> dict[str, str]:
    """Map each path parameter to its field. ``id`` becomes `run` or `schedule`, because bodies have an id too."""
    _, _version, collection, *_ = endpoint.path.split("/")  # As in "/v1/runs/{id}".
    noun = collection.removesuffix("s")
    return {name: noun if name == "id" else name for name in re.findall(r"{(\w+)}", endpoint.path)}


def _build_file() -> FileDescriptorProto:
    """Build the descriptor of ``raftoral.proto``: the service and all its message types."""
    file = FileDescriptorProto(name="raftoral.proto", package=PACKAGE, syntax="proto3")
    kinds = {
        kind
        for endpoint in METHODS.values()
        for kind in (endpoint.body, endpoint.response)
        if kind and kind is not bytes
    }
    _, schemas_by_name = json_schema([*kinds])
    # A download is a stream of `Chunk` messages.
    schemas = schemas_by_name | {"Chunk": {"properties": {"data": {"type": "bytes"}}}}
    service = file.service.add(name="Raftoral")
    for name, endpoint in METHODS.items():
        fields = {field: {"type": "string"} for field in path_fields(endpoint).values()}
        fields |= {
            field: {"type": "integer" if kind is int else "string"}
            for field, kind in endpoint.query
        }
        fields |= schemas[endpoint.body.__name__]["properties"] if endpoint.body else {}
        fields = {key: kind for key, kind in fields.items() if key not in _OMITTED.get(name, ())}
        response = "Chunk" if endpoint.response is bytes else endpoint.response.__name__
        service.method.add(
            name=name,
            input_type=_add_message(file, f"{name}Request", fields, schemas),
            output_type=_add_message(file, response, schemas[response]["properties"], schemas),
            server_streaming=endpoint.stream or endpoint.response is bytes,
        )
    return file


def _add_message(
    file: FileDescriptorProto, name: str, properties: dict[str, Any], schemas: dict[str, Any]
) -> str:
    """Add a message type unless it exists, and return its full name.

    ``properties`` holds the JSON schema of each field, and ``schemas`` the named schemas that they refer to. A field
    without a protobuf equivalent becomes a JSON string.
    """
    if all(each.name != name for each in file.message_type):
        message = file.message_type.add(name=name)
        for number, (key, schema) in enumerate(properties.items(), 1):
            field = message.field.add(name=key, number=number)
            _set_type(file, field, schema, schemas)
            # `optional` tells an unset field from zero. A descriptor spells that as a oneof with one member.
            if field.label == Field.LABEL_OPTIONAL:
                field.proto3_optional, field.oneof_index = True, len(message.oneof_decl)
                message.oneof_decl.add(name=f"_{field.name}")
    return f".{PACKAGE}.{name}"


def _set_type(
    file: FileDescriptorProto, field: Field, schema: dict[str, Any], schemas: dict[str, Any]
) -> None:
    """Give a field the protobuf type for its JSON ``schema``.

    For example, a field ``x`` of these Python types becomes:

        int | None      optional int64 x
        list[RunView]   repeated RunView x
        an enum         optional string x
        list[Any]       optional string x_json
    """
    alternatives = [each for each in schema.get("anyOf", [schema]) if each.get("type") != "null"]
    # A union of several types gets the empty schema, which stands for any value.
    kind = alternatives[0] if len(alternatives) == 1 else {}
    is_repeated = "items" in kind
    item = kind["items"] if is_repeated else kind
    field.type = Field.TYPE_STRING
    if class_name := item.get("$ref", "").rpartition("/")[2]:
        type_name = _add_message(file, class_name, schemas[class_name]["properties"], schemas)
        field.type, field.type_name = Field.TYPE_MESSAGE, type_name
    elif item.get("type") in _SCALARS:
        field.type = _SCALARS[item["type"]]
    elif "enum" not in item:
        # The whole value is one JSON text, even if it is a list.
        field.name += JSON_SUFFIX
        is_repeated = False
    field.label = Field.LABEL_REPEATED if is_repeated else Field.LABEL_OPTIONAL


FILE: Final = _build_file()
POOL: Final = descriptor_pool.DescriptorPool()
"""A private pool, because the default pool may hold the application's own generated code for this service."""
POOL.Add(FILE)


def message_classes(method: str) -> tuple[Any, Any]:
    """Return the request and response classes of a method."""
    descriptor = POOL.FindServiceByName(SERVICE).methods_by_name[method]
    request_class = message_factory.GetMessageClass(descriptor.input_type)
    return request_class, message_factory.GetMessageClass(descriptor.output_type)


def parse(kind: Any, data: bytes) -> Any:
    """Return a message of the class ``kind``, or None if ``data`` is not one."""
    try:
        return kind.FromString(data)
    except DecodeError:
        return None


def set_fields(request: Any) -> dict[str, Any]:
    """Return the fields that are set in a request. JSON is left unparsed until the caller is authorized."""
    return {
        field.name: [*value] if field.is_repeated else value
        for field, value in request.ListFields()
    }


def parse_json_fields(fields: dict[str, Any]) -> dict[str, Any]:
    """Parse the JSON fields in a result of `set_fields`. Raises `InvalidInput` for invalid JSON."""
    return {
        name.removesuffix(JSON_SUFFIX): from_json(check_json_items(value.encode()))
        if name.endswith(JSON_SUFFIX)
        else value
        for name, value in fields.items()
    }


def to_message_fields(response: Any, descriptor: Any) -> dict[str, Any]:
    """Convert a response, which is a dataclass, to the keyword arguments of its protobuf message."""
    arguments: dict[str, Any] = {}
    for field in descriptor.fields:
        # A response may lack a field of its message: `Ok` is sent as the message `Accepted`, but has no `children`.
        value: Any = getattr(response, field.name.removesuffix(JSON_SUFFIX), None)
        # None leaves a field unset. But an item of a stream may itself be null.
        if value is None and not (isinstance(response, StreamItem) and field.name == "value_json"):
            continue
        if field.name.endswith(JSON_SUFFIX):
            value = to_json(value).decode()
        elif (inner := field.message_type) is not None:
            value = (
                [to_message_fields(each, inner) for each in value]
                if field.is_repeated
                else to_message_fields(value, inner)
            )
        arguments[field.name] = value
    return arguments
