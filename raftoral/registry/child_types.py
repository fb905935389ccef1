"""Compares the values that a `.rwf` workflow exchanges with a Python workflow, at any depth.

`raftoral.registry.matching` has the rules for one part of a value, and explains ``kind`` and ``annotation``.
"""

from __future__ import annotations

import typing
from collections.abc import Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

from raftoral.convert import has_fields, hints_of, type_text
from raftoral.convert.classes import conversion_of
from raftoral.convert.hints import WITH_METADATA
from raftoral.convert.layouts import (
    arguments_of,
    declared_types,
    is_root,
    layout_of,
    map_leaf_types,
    with_arguments,
)
from raftoral.convert.validators import rewrites_raw_data
from raftoral.lang import boundary
from raftoral.registry.matching import (
    PLAIN,
    Declarations,
    accepts,
    is_enum,
    may_convert,
    origin_and_args,
    record_mismatch,
    result_mismatch,
    strip_none,
    why_not_convertible,
)

if TYPE_CHECKING:
    from collections.abc import Iterator


def value_mismatch(
    unit: Declarations, kind: list[Any], annotation: Any, at: str, *, is_sent: bool
) -> str:
    """Compare a value that ``is_sent`` to a Python workflow, or else its result, with an annotation; "" if they match.

    This applies the rules for activities to every part of the value. For an activity they refuse a deploy, so there
    they cannot become stricter.
    """
    if is_sent and (reason := why_not_convertible(unit, kind, annotation)):
        return f"`{at}` is `{boundary.show(kind)}` in the contract, and {reason}"
    fields = {name: {field[0]: field for field in rows} for name, rows in unit.records}
    todo, seen = [(at, kind, annotation)], []
    for path, part, declared in todo:  # The list grows meanwhile.
        hint = map_leaf_types(declared, partial(_stored_form, is_sent=is_sent))
        if (part, hint) in seen:
            continue
        seen.append((part, hint))
        outer, wrong = _outermost(unit, part, hint), ""
        if is_sent and not _takes(outer, hint):
            wrong = f"`{type_text(hint)}`"
        elif (
            is_sent
            and part[0] == "record"
            and (keys := _required_keys(hint) - fields[part[1]].keys())
        ):
            wrong = f"`{type_text(hint)}`, which needs `{min(keys)}`,"
        elif is_sent and part[0] == "record" and (keys := _refused_keys(hint, fields[part[1]])):
            wrong = f"`{type_text(hint)}`, which forbids `{min(keys)}`,"
        elif not is_sent and part == ["none"]:
            wrong = "" if accepts(["optional", ["json"]], hint) else f"`{type_text(hint)}`"
        elif not is_sent and outer[0] in ("record", "map") and has_fields(hint):
            if outer[0] == "record" and not getattr(layout_of(hint), "is_open", False):
                wrong = record_mismatch(fields[outer[1]], hint, _field_types(hint, is_sent=False))
        elif not is_sent and outer[0] in ("int", "string") and is_enum(hint):
            wrong = "" if _takes(outer, hint) else f"`{type_text(hint)}`"
        elif not is_sent:
            wrong = result_mismatch(outer, hint, fields)
        if wrong:
            return (
                f"`{path}` is `{boundary.show(part)}` in the contract, and {wrong} in the workflow"
            )
        todo += ((path + step, *pair) for step, *pair in _parts(unit, part, hint, is_sent=is_sent))
    return ""


def _required_keys(annotation: Any) -> set[str]:
    """Return the keys that a `TypedDict` needs. It cannot see a `NotRequired` in a postponed annotation itself."""
    inner, _ = origin_and_args(strip_none(annotation)[0])
    keys = getattr(inner, "__required_keys__", ())
    return {key for key in keys if "NotRequired" not in repr(inner.__annotations__[key])}


def _refused_keys(annotation: Any, keys: Iterable[str]) -> set[str]:
    """Return those of the ``keys`` that a class lacks, if it forbids unknown fields."""
    inner, _ = strip_none(annotation)
    layout = layout_of(origin_and_args(inner)[0])
    if layout is None or not layout.forbids_extras or rewrites_raw_data(layout.kind):
        return set()
    return {*keys} - _field_types(inner, is_sent=True).keys()


def _outermost(unit: Declarations, kind: list[Any], annotation: Any) -> list[Any]:
    """Return a type without what `_parts` yields, and an enum as its stored form unless it becomes an `Enum`."""
    inner, _ = strip_none(annotation)
    if kind[0] in ("optional", "list", "map") and not isinstance(inner, tuple):
        return [kind[0], ["json"]]
    members = inner if isinstance(inner, tuple) else [inner]
    if kind[0] == "enum" and not any(map(is_enum, members)):
        is_plain = not any(fields for _, fields in dict(unit.enums)[kind[1]])
        return ["string"] if is_plain else ["list", ["json"]]
    return kind


def _takes(kind: list[Any], annotation: Any) -> bool:
    """Like `accepts`, for the input of a workflow, which converts numbers, and does not count a bool as one."""
    inner, _ = strip_none(annotation)
    if kind == ["none"]:
        return has_fields(inner) or accepts(["optional", ["json"]], annotation)
    if kind == ["bool"] and inner is int:
        return False
    if kind[0] in ("int", "string") and is_enum(inner):
        return any(isinstance(each.value, PLAIN[kind[0]]) for each in inner)
    if hasattr(inner, "__get_pydantic_core_schema__") and not has_fields(inner):
        return True  # Only its validator knows.
    is_number = kind[0] in ("int", "decimal") and not typing.get_args(inner)
    return accepts(kind, annotation) or (is_number and may_convert(kind, annotation))


def _parts(
    unit: Declarations, kind: list[Any], annotation: Any, *, is_sent: bool
) -> Iterator[list[Any]]:
    """Yield the path, the type and the annotation of each item or field of a value."""
    inner, _ = strip_none(annotation)
    outer, arguments = origin_and_args(inner)
    match kind:
        case ["optional", item] if not isinstance(inner, tuple):
            yield ["", item, inner]
        case ["list", item]:
            yield from (["[]", item, each] for each in arguments if each is not Ellipsis)
        case ["enum", _] if outer is list and arguments:
            # A case with fields is stored as its name and a map.
            yield from (["[]", each, arguments[0]] for each in (["string"], ["map", ["json"]]))
        case ["map", item] if has_fields(inner):
            hints = _field_types(inner, is_sent=is_sent)
            yield from ([f".{key}", item, hint] for key, hint in hints.items())
        case ["map", item] if len(arguments) == 2:
            yield from (["[]", ["string"], arguments[0]], ["[]", item, arguments[1]])
        case ["record", name] if outer in (dict, Mapping) and arguments:
            yield from (
                [f".{key}", item, arguments[-1]] for key, item, _ in dict(unit.records)[name]
            )
        case ["record", name] if has_fields(inner) and not (is_sent and rewrites_raw_data(inner)):
            hints = _field_types(inner, is_sent=is_sent)
            for key, item, _ in dict(unit.records)[name]:
                if key in hints:
                    yield [f".{key}", item, hints[key]]
        case _:
            pass


def _field_types(kind: Any, *, is_sent: bool) -> dict[str, Any]:
    """Return the types of the fields of a class by their stored names; one that ``is_sent`` has other names too."""
    outer, _ = origin_and_args(kind)
    layout, found = layout_of(outer), dict[str, Any]()
    names = {name: [name] for name in hints_of(outer)}
    if layout is not None:
        found, names = dict.fromkeys(layout.constants, Any), {}
        for key, field in zip(layout.stored_keys, layout.fields, strict=True):
            names[field.attribute] = [key, field.key, *field.aliases] if is_sent else [key]
    hints = declared_types(outer)
    for attribute, keys in names.items():
        hint = Any if is_sent and has_validator(outer, attribute) else hints.get(attribute, Any)
        found |= dict.fromkeys(keys, with_arguments(hint, arguments_of(kind)))
    return found


def _stored_form(kind: Any, *, is_sent: bool) -> Any:
    """Return the type that is stored for a registered class, a root model, or a class that is stored as a list."""
    if (custom := conversion_of(kind)) is not None:
        return custom.stored
    if is_root(kind):
        return (
            Any if is_sent else declared_types(kind)["root"]
        )  # Its validators decide what it takes.
    if (layout := layout_of(kind)) is not None and layout.positional:
        return tuple[*_field_types(kind, is_sent=False).values()]  # type: ignore[misc]
    return kind


def has_validator(owner: Any, name: str) -> bool:
    """Return whether the application's code may convert a field of a class, or a parameter of a function."""
    validators = getattr(getattr(owner, "__pydantic_decorators__", None), "field_validators", {})
    return (
        hasattr(owner, "__attrs_attrs__")
        or any({name, "*"} & {*each.info.fields} for each in validators.values())
        or "Validator(" in repr(WITH_METADATA.of(owner).get(name))
    )
