"""Fits a message that was built for a later version of a workflow to a run of an earlier one.

The version that adds a field with a default declares that this value means the same as no field. So the field can be
omitted if it has that value. Any other value stays, and the run's validation rejects it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from raftoral.lang.boundary import TypeMismatch, decoder_of

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.lang.boundary import Decoder
    from raftoral.lang.ir import Node, Unit

_Versions: TypeAlias = "list[tuple[Decoder, Node]]"
"""One type or list of fields, in the run's version and then in each later one that has it."""


def omit_defaults(units: Sequence[Unit], noun: str, name: str, given: object) -> object:
    """Return a payload for the first of ``units``, without the defaults that the others have added, at any depth."""
    versions: _Versions = []
    for unit in units:
        rows = unit.signals if noun == "signal" else unit.updates
        versions += [(decoder_of(unit, strict=True), row[1]) for row in rows if row[0] == name]
        if not versions:
            return given
    return _fields(given, versions)


def _fields(given: object, versions: _Versions) -> object:
    if not isinstance(given, dict):
        return given
    kept, declared = {}, {row[0] for row in versions[0][1]}
    for name, value in given.items():
        rows = [(each, row) for each, fields in versions for row in fields if row[0] == name]
        if name in declared:
            kept[name] = _value(value, [(each, row[1]) for each, row in rows])
        elif not (rows and _is_default(value, rows)):
            kept[name] = value
    return kept


def _is_default(value: object, rows: _Versions) -> bool:
    """Return whether ``value`` is the default of a field in the first version that has it."""
    decoder, field = rows[0]
    given = {field[0]: _value(value, [(each, row[1]) for each, row in rows])}
    try:
        return decoder.fields(given, [field], "") == decoder.fields({}, [field], "")
    except TypeMismatch:
        return False


def _value(given: Any, versions: _Versions) -> object:
    kinds = [(each, kind[1] if kind[0] == "optional" else kind) for each, kind in versions]
    decoder, own = kinds[0]
    inner = [(each, kind[-1]) for each, kind in kinds if kind[0] == own[0]]
    match own[0], given:
        case "list", list():
            return [_value(item, inner) for item in given]
        case "map", dict():
            return {key: _value(item, inner) for key, item in given.items()}
        case "record", dict():
            return _fields(given, [(each, each.records[name]) for each, name in inner])
        case "enum", [str(case), fields] if case in decoder.enums[own[1]]:
            cases = [(each, each.enums[name].get(case, [])) for each, name in inner]
            return [case, _fields(fields, cases)]
        case _:
            return given
