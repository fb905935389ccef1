"""Build JSON schemas for declared types. A *component* is a named schema, to which others refer.

msgspec generates the schemas, and asks Pydantic for those of its models. Each names its components after their classes,
so two classes `Scan` from different modules would overwrite each other. So components first get provisional names, such
as ``Scan~0`` and ``Scan~1``. `add_components` then merges equal ones, and numbers the others: ``Scan``, ``Scan2``.

Suppose that a class has renamed its field ``qty`` to ``count``, and declares that in ``__stored_names__``. Histories
and responses still say ``qty``, the *stored* name, so the schema does too.

A ``kind`` is a declared Python type.
"""

from __future__ import annotations

import re
import types
import typing
from itertools import count
from typing import Any, Final, TypeAlias

import msgspec

from raftoral.convert.classes import conversion_of
from raftoral.convert.constraints import result_schema_generator
from raftoral.convert.field_marks import has_marks
from raftoral.convert.hints import parts_of
from raftoral.convert.layouts import declared_types, layout_of
from raftoral.values import Money

Schema: TypeAlias = dict[str, Any]

_SCOPE: Final = "~"
"""Separates a provisional name from the number of the call that generated it. No class name has this character."""


def json_schema(kinds: list[type]) -> tuple[list[Schema], Schema]:
    """Return the JSON schemas of ``kinds`` and their shared components, for an OpenAPI document."""
    schemas, components = msgspec.json.schema_components(
        kinds, ref_template="#/components/schemas/{name}"
    )
    return list(schemas), dict(components)


def schema_of(kind: Any, ref_template: str, *, is_result: bool = False) -> tuple[Schema, Schema]:
    """Return the JSON schema of a type, and the schemas that it references, by name.

    ``ref_template`` is the template for references, containing ``{name}``. A type without a schema allows any value.
    The schema of a result lacks the fields that a model excludes.
    """
    # `referenced` collects the components under their provisional names. `scopes` gives the numbers after the `~`.
    referenced: dict[str, Schema] = {}
    scopes = count()

    def collect(schema: Schema, named: dict[str, Schema]) -> Schema:
        """Add the components ``named`` to ``referenced`` under provisional names; return ``schema`` with those."""
        scope = f"{_SCOPE}{next(scopes)}"
        names = {name: name + scope for name in named}
        referenced.update(
            {names[n]: _rename(each, names, ref_template) for n, each in named.items()}
        )
        return _rename(schema, names, ref_template)

    def schema_hook(kind: Any) -> Schema:
        """Return the schema of a class that msgspec does not know. msgspec calls this."""
        # The application has registered a conversion of this class to the type `custom.stored`.
        if (custom := conversion_of(kind)) is not None:
            return build(custom.stored)
        # Any other class but a Pydantic model, such as `Money`, is described as a string.
        if not hasattr(kind, "model_json_schema"):
            return {"type": "string", **({"examples": ["9.99EUR"]} if kind is Money else {})}
        # Use the names of the fields, not Pydantic's aliases: results have them, and inputs accept them. Pydantic calls
        # the template's placeholder `{model}`.
        schema = kind.model_json_schema(
            by_alias=False,
            ref_template=ref_template.replace("{name}", "{model}"),
            **({"schema_generator": result_schema_generator()} if is_result else {}),
        )
        named = schema.pop("$defs", {})
        schema = collect(schema, named)
        # Pydantic has made a component of the model itself, as it does for a recursive one.
        if "$ref" in schema:
            return schema
        # Otherwise make that component here. Replace the characters that OpenAPI forbids in its name, such as the
        # brackets of `Page[Item]`.
        safe_name = re.sub(r"[^\w.-]", "_", kind.__name__, flags=re.ASCII)
        name = f"{safe_name}{_SCOPE}{next(scopes)}"
        referenced[name] = schema
        return {"$ref": ref_template.format(name=name)}

    def build(kind: Any) -> Schema:
        """Return the schema of a type, and add its components to ``referenced``. Without one, return ``{}``."""
        # Build the members of a union one by one, since msgspec refuses some unions, such as that of two dataclasses.
        if typing.get_origin(kind) in (typing.Union, types.UnionType):
            return {"anyOf": [*map(build, typing.get_args(kind))]}
        before = len(referenced)
        try:
            schemas, named = msgspec.json.schema_components(
                [kind], schema_hook=schema_hook, ref_template=ref_template
            )
        except Exception:  # The application's classes may raise anything.
            # Drop the components that the failed attempt has added.
            for name in [*referenced][before:]:
                del referenced[name]
            return {}
        return collect(schemas[0], named)

    components: dict[str, Schema] = {}
    schema = build(kind)
    _use_stored_names(kind, referenced)
    return add_components(components, schema, referenced, ref_template), components


def _use_stored_names(kind: Any, referenced: dict[str, Schema]) -> None:
    """Rename the properties of renamed fields in place, since results have the stored names."""
    # The classes within `kind` that declare renamed or removed fields. A *layout* describes such a class: `name` is its
    # name, and `renamed` maps each renamed field to its stored name.
    changed_classes = filter(has_marks, parts_of(kind, declared_types))
    layouts = [*filter(None, map(layout_of, changed_classes))]
    if not layouts:
        return
    for name, schema in referenced.items():
        properties = schema.get("properties", {})
        # Find this component's class by name: the provisional name without its number, or the title without type
        # arguments (`Page` for `Page[Item]`).
        component_name, _, _ = name.partition(_SCOPE)
        class_name, _, _ = schema.get("title", "").partition("[")
        namesakes = (each for each in layouts if each.name in (component_name, class_name))
        # Classes may share a name, so take the first that has renamed one of these properties.
        renamings = (each.renamed for each in namesakes if each.renamed.keys() & properties)
        if names := next(renamings, None):
            schema["properties"] = {names.get(key, key): item for key, item in properties.items()}
            schema["required"] = [names.get(key, key) for key in schema.get("required", ())]


def add_components(
    components: dict[str, Schema], schema: Schema, referenced: dict[str, Schema], ref_template: str
) -> Schema:
    """Add what ``schema`` references to ``components``, and return it with references to those.

    Equal schemas of one name share a component. A different one gets a number: ``Scan``, ``Scan2``.
    """
    # The number to try for each provisional name. 1 stands for the name without a number.
    numbers = dict.fromkeys(referenced, 1)
    while True:
        names = {
            name: f"{name.partition(_SCOPE)[0]}{number if number > 1 else ''}"
            for name, number in numbers.items()
        }
        merged = dict(components)
        for name, each in referenced.items():
            renamed = _rename(each, names, ref_template)
            existing = merged.setdefault(names[name], renamed)
            # Compare the texts, since a schema may contain a NaN, which does not equal another NaN.
            if repr(existing) != repr(renamed):
                # A different schema has this name, so try the next number. That changes the schemas that refer to this
                # one, so start again.
                numbers[name] += 1
                break
        else:
            components.update(merged)
            return _rename(schema, names, ref_template)


def _rename(schema: Schema, names: dict[str, str], ref_template: str) -> Schema:
    """Return a schema whose references, including those of a discriminator, use the new ``names``."""
    references = {
        ref_template.format(name=old): ref_template.format(name=new) for old, new in names.items()
    }

    def rename(part: Any, *, is_reference: bool = False) -> Any:
        if isinstance(part, list):
            return [*map(rename, part)]
        if isinstance(part, dict):
            return {
                # A reference is the value of `$ref`, or a value in a discriminator's `mapping`, which says which member
                # of a union each tag selects.
                key: rename(each, is_reference=is_reference or key in ("$ref", "mapping"))
                for key, each in part.items()
            }
        return references.get(part, part) if is_reference and isinstance(part, str) else part

    return {**rename(schema)}
