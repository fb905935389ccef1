"""Turns a JSON schema into the inputs of a form in the web console, such as the form that starts a run.

For a workflow with the parameters ``id: str`` and ``to: Address``, the inputs are named ``input.id``, ``input.to.city``
and so on. Each name is a path in the JSON body of the request. The browser (`static/ask.js`) starts from a prepared
body, here ``{"input": {"to": {}}}``, and puts each value at its path.

``components`` holds the named schemas that a ``$ref`` can refer to.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple, TypeAlias

if TYPE_CHECKING:
    from collections.abc import Mapping

Schema: TypeAlias = "dict[str, Any]"

DEPTH_MAX: Final = 5
"""Anything that is nested deeper is entered as JSON. Without a limit, a recursive type would give an endless form."""
ITEM: Final = "item"
"""Each item of a list or a map is a small form with a body of its own. This is the path of the item's value there."""
_EXAMPLES: Final = {
    "date": "2030-01-31",
    "date-time": "2030-01-31T09:00:00Z",
    "time": "09:00:00",
    "decimal": "0.60",
    "base64": "bytes in base64",
    "base64url": "bytes in base64",
    "binary": "text, taken as UTF-8",
}
"""The placeholder of a string, by its ``format`` or ``contentEncoding``."""


class Field(NamedTuple):
    """A form input for a string, for JSON, or for one of ``choices``. ``name`` is a dotted path in the body.

    ``null`` says how the user sends None: by leaving the input ``empty``, or because the input is a ``checkbox``.

    To a ``group``, the user adds items: any number to a list or a map, and at most one to an optional record. Each item
    is a small form with the inputs ``items`` and the body ``item_body``.

    With ``is_text``, the input is sent as a string, and otherwise as JSON. ``choices`` has pairs of JSON and a label.
    """

    name: str
    label: str
    is_text: bool = True
    required: bool = True
    example: str = ""
    choices: tuple[tuple[str, str], ...] = ()
    null: Literal["", "empty", "checkbox"] = ""
    default: str = ""
    """What an empty input selects, as text."""
    description: str = ""
    or_text: bool = False
    """Whether an input that is no JSON number is sent as a string."""
    group: Literal["", "list", "map", "optional"] = ""
    items: tuple[Field, ...] = ()
    item_body: Mapping[str, Any] = {}


def form_fields(
    schema: Schema, components: Schema, path: str, body: dict[str, Any], depth: int = 0
) -> tuple[Field, ...]:
    """Return the inputs for the JSON schema of ``path``: one per property, or a single one if it has none.

    A required record is opened into its properties. ``body`` gets an empty object for each, which the browser fills.
    """
    resolved = _resolve(schema, components)
    if "properties" not in resolved:
        # The input may stay empty if the schema names no type, as for `Any`, or if its type is None.
        required = resolved.get("type", "null") != "null"
        field = _field(path, "value", schema, components, depth, required=required)
        # For `int | None`, an empty input means None.
        return (_null_if_empty(field) if required and _is_nullable(schema) else field,)
    fields: list[Field] = []
    own_name = path.rpartition(".")[2]
    record_body = body.setdefault(own_name, {})
    for name, property_schema in resolved["properties"].items():
        required = name in resolved.get("required", ())
        inner = f"{path}.{name}"
        is_record = "properties" in _resolve(property_schema, components) and not _is_nullable(
            property_schema
        )
        # A record that is always present gets an input for each of its properties, such as `to.city`. One that may be
        # absent or None is left to `_property_fields`. So is one that is nested too deeply, or whose name has a dot,
        # which would be misread as part of a path.
        if required and is_record and "." not in name and depth + 1 < DEPTH_MAX:
            fields += form_fields(property_schema, components, inner, record_body, depth + 1)
            continue
        fields += _property_fields(inner, property_schema, components, depth + 1, required=required)
    # The whole record may be None. The user says so with a checkbox, and then need not fill in any of its inputs.
    if fields and _is_nullable(schema):
        fields = [each._replace(required=False) for each in fields]
        fields.append(Field(path, "no value", required=False, null="checkbox"))
    return tuple(fields)


def _property_fields(
    path: str, schema: Schema, components: Schema, depth: int, *, required: bool
) -> list[Field]:
    """Return the input for one property of a record, and a checkbox if the user needs that to send None."""
    # The label of "input.to.city" is "to.city".
    label = path.partition(".")[2]
    field = _field(path, label, schema, components, depth, required=required)
    if required:
        return [_null_if_empty(field) if _is_nullable(schema) else field]
    if "default" in schema:
        field = field._replace(default=_default_text(schema["default"], field))
    # The schema of `tags: list[str] = field(default_factory=...)` shows no default. Without this text, the user would
    # take a group with no items for an empty list.
    elif field.group:
        field = field._replace(default="set by the code")
    # For `limit: int | None = 10`, an empty input means 10. So None needs a checkbox of its own.
    defaults_to_none = "default" in schema and schema["default"] is None
    if _is_nullable(schema) and not defaults_to_none:
        return [field, Field(field.name, f"no {field.label}", required=False, null="checkbox")]
    return [field]


def _resolve(schema: Schema, components: Schema) -> Schema:
    """Return the schema of a value that is not None.

    For ``{"anyOf": [{"$ref": "#/$defs/Address"}, {"type": "null"}]}``, that is ``components["Address"]``.
    """
    kinds = [each for each in schema.get("anyOf", ()) if each.get("type") != "null"]
    schema = kinds[0] if len(kinds) == 1 else schema
    referenced_name = schema.get("$ref", "").rpartition("/")[2]
    resolved: Schema = components.get(referenced_name, schema)
    return resolved


def _is_nullable(schema: Schema) -> bool:
    """Return whether a schema allows None, as its own type or as a member of its union."""
    return any("null" in each.get("type", ()) for each in schema.get("anyOf", [schema]))


def _null_if_empty(field: Field) -> Field:
    return field._replace(required=False, null="empty")


def _default_text(default: object, field: Field) -> str:
    """Return a default for display: the label of its choice, or else its JSON."""
    if default is None:
        return "none"
    return dict(field.choices).get(json.dumps(default)) or json.dumps(default, ensure_ascii=False)


def _field(
    name: str, label: str, schema: Schema, components: Schema, depth: int, *, required: bool
) -> Field:
    """Return the input for one value: a group if it is a list, a map or a record, and otherwise a single input."""
    resolved = _resolve(schema, components)
    field = _single_input(Field(name, label, required=required), resolved)
    field = field._replace(description=str(schema.get("description", "")))
    return _as_group(field, resolved, components, depth) if depth < DEPTH_MAX else field


def _single_input(field: Field, schema: Schema) -> Field:
    """Return ``field`` with what the schema says about its value: text or JSON, its choices, and an example."""
    kind, choices = schema.get("type", "JSON"), _choices(schema)
    # `kind` is the name of a type, or a list of names.
    is_text = "string" in kind and not choices
    text_format = schema.get("format") or schema.get("contentEncoding", "")
    # The example is the input's placeholder: a sample or the name of a string's format, or else the name of the type.
    example = _EXAMPLES.get(text_format, text_format) if is_text else kind
    # Pydantic gives a `Decimal` the same schema as `float | str`. So an input that looks like a number is sent as one,
    # and any other as a string.
    kinds = {str(each.get("type")) for each in schema.get("anyOf", ())} - {"null"}
    or_text = kinds == {"number", "string"}
    if or_text:
        example = _EXAMPLES["decimal"]
    if own_examples := schema.get("examples"):
        example = own_examples[0]
    return field._replace(is_text=is_text, example=str(example), choices=choices, or_text=or_text)


def _choices(schema: Schema) -> tuple[tuple[str, str], ...]:
    """Return the JSON and the label of each value that a schema allows; nothing if it does not list them."""
    if schema.get("type") == "boolean":
        return ("true", "yes"), ("false", "no")
    values = schema.get("enum", [schema["const"]] if "const" in schema else [])
    # The names of an enum's members whose values are numbers, such as LOW and HIGH for 1 and 2.
    if names := schema.get("x-names"):
        return tuple(zip(map(json.dumps, values), names, strict=True))
    return tuple((json.dumps(each), str(each)) for each in values)


def _as_group(field: Field, schema: Schema, components: Schema, depth: int) -> Field:
    """Return a list, a map or a record as a group. Any other field stays as it is."""
    key_input: tuple[Field, ...] = ()
    # A record gets here only if `form_fields` has not opened it into its properties. The user then adds it or leaves it
    # out.
    if "properties" in schema:
        field, item = field._replace(group="optional"), schema
    # "prefixItems" describes a tuple, which is entered as JSON.
    elif schema.get("items") and "prefixItems" not in schema:
        field, item = field._replace(group="list"), schema["items"]
    # `additionalProperties` is the schema of a map's values. If it allows anything, the map is entered as JSON.
    elif isinstance(values := schema.get("additionalProperties"), dict) and values:
        field, item = field._replace(group="map"), values
        key_input = (Field("key", "key"),)
    else:
        return field
    body: dict[str, Any] = {}
    items = form_fields(item, components, ITEM, body, depth + 1)
    # An item that the user has added must have a value, or the list would have a hole. The input named `ITEM` is that
    # value, so it is required unless it stands for None (`null`).
    items = tuple(
        each._replace(required=True) if each.name == ITEM and not each.null else each
        for each in items
    )
    return field._replace(items=key_input + items, item_body=body)
