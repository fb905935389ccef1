"""Group 0's record of the names that the application's releases have had side by side; see `raftoral.convert.names`.

`record` runs in the replicated ``apply``.
"""

from __future__ import annotations

import inspect
import sys
import types
import typing
from enum import EnumType
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.convert.annotations import resolve
from raftoral.convert.names import members_of
from raftoral.registry.definition import Reach, python_definition
from raftoral.registry.field_marks import walk_types
from raftoral.replay.effects import Activity

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftoral.convert.names import Members
    from raftoral.kv import Reader, Transaction
    from raftoral.registry.app import Registry

PREFIX: Final = b"names/"
_GROUPS: Final = PREFIX + b"group/"
_ENUMS: Final = PREFIX + b"enums/"


class Names(NamedTuple):
    """The ``groups`` of a release, with one name a line, and the packed ``enums`` of its workflows with ``since``."""

    groups: list[str]
    enums: dict[str, bytes]


def names_of(registry: Registry) -> Names:
    """Return the names in the unions and the enums that an application declares."""
    groups: set[frozenset[str]] = set()
    enums: dict[str, list[Members]] = {}
    for part in walk_types([*_declared_types(registry)], {}):
        if typing.get_origin(part) in (typing.Union, types.UnionType):
            classes = filter(_is_of_application, walk_types([part], {}, with_fields=False))
            groups.add(frozenset(each.__name__.partition("[")[0] for each in classes))
        elif issubclass(type(part), EnumType) and (members := members_of(part)):
            groups.add(frozenset(f"{part.__name__}.{name}" for name in members.values()))
            enums.setdefault(part.__name__, []).append(members)
    by_workflow: dict[str, dict[str, Members]] = {}
    for workflow in registry.declared_workflows():
        if workflow.name in registry.editable:
            own = by_workflow.setdefault(workflow.name, {})
            models = dict(Reach.of(python_definition(workflow)).models)
            # A stored value does not say which of two classes with one name it has.
            own |= {
                name: one for name, (one, *more) in enums.items() if name in models and not more
            }
    return Names(
        sorted("\n".join(sorted(group)) for group in groups if len(group) > 1),
        {name: _pack_enums(own) for name, own in by_workflow.items() if own},
    )


def _declared_types(registry: Registry) -> Iterator[Any]:
    """Yield the types of all functions and messages. A step's function may also be unregistered, in a module."""
    functions: list[Any] = [each.function for each in registry.activities.values()]
    for workflow in registry.declared_workflows():
        namespace = getattr(inspect.unwrap(workflow.function), "__globals__", {})
        functions.append(workflow.function)
        yield from registry.mailboxes[workflow.name, workflow.version].types()
        for each in [*namespace.values()]:
            if issubclass(type(each), Activity):
                functions.append(each.function)
            elif type(each) is types.FunctionType and each.__globals__ is namespace:
                functions.append(each)
    for function in {id(each): each for each in functions}.values():
        yield from resolve(function).hints.values()


def _is_of_application(kind: Any) -> bool:
    is_class = issubclass(type(kind), type)
    return is_class and str(kind.__module__).partition(".")[0] not in sys.stdlib_module_names


# ------------------------------------------------------------------ in group 0
def record(txn: Transaction, groups: Iterable[str], enums: Mapping[str, bytes]) -> None:
    """Add groups, and replace the enums of some workflows."""
    for group in groups:
        txn.put(_key_of(group), group.encode())
    for workflow, data in enums.items():
        txn.put(_ENUMS + workflow.encode(), data)


def unrecorded(reader: Reader, names: Names) -> Names:
    """Return the part of ``names`` that `record` would change."""
    return Names(
        [group for group in names.groups if reader.get(_key_of(group)) is None],
        {name: data for name, data in names.enums.items() if packed_enums(reader, name) != data},
    )


def groups(reader: Reader) -> list[list[str]]:
    """Return the groups of all releases."""
    return [data.decode().split("\n") for _, data in reader.scan(_GROUPS)]


def packed_enums(reader: Reader, workflow: str) -> bytes:
    """Return the enums with which a node has last started a workflow; empty if none are recorded."""
    return reader.get(_ENUMS + workflow.encode()) or b""


def unpack_enums(data: bytes) -> Mapping[str, Members]:
    """Return the members of each enum in `packed_enums`."""
    rows: Any = unpack_record(data) if data else ()
    return {name: dict(members) for name, members in rows}


def _pack_enums(enums: Mapping[str, Members]) -> bytes:
    return pack_record([[name, [*members.items()]] for name, members in sorted(enums.items())])


def _key_of(group: str) -> bytes:
    return _GROUPS + sha256(group.encode()).digest()[:16]
