"""Collects the names in each of an application's unions and enums; `raftoral.registry.names` records them.

A run has stored a `Card`, and the next release reads that value as a `Voucher`. If the class was only renamed, that is
right. If any release has had ``Card | Voucher``, they are different things, and the run must not continue with the
wrong one. The same holds for the members of an enum. `raftoral.convert.names` decides that from *name sets*, which this
module collects from the types of all workflows, messages and activities:

    {"Card", "Voucher", "@union", "@activity pay"}      the classes of one union
    {"Plan.PRO", "Plan.TEAM", ...}                      the members of one enum

The names that start with ``@`` are *labels*, which say where the set comes from. A *place* is a label for where a
replay reads a value: an activity's result, a workflow's input and messages, or the result of any child. In the first
set above, the activity ``pay`` returns ``Card | Voucher``. So a `Card` that ``pay`` has returned is never read as a
`Voucher`, while another activity may still rename the class of its result from `Card` to `Voucher`.
"""

from __future__ import annotations

import inspect
import sys
import types
import typing
from enum import EnumType
from typing import TYPE_CHECKING, Any

from raftoral.convert.annotations import resolve
from raftoral.convert.names import (
    ACTIVITY,
    CHILDREN,
    PLACES,
    UNION,
    WORKFLOW,
    enum_labels,
    members_of,
)
from raftoral.introspection import read_globals
from raftoral.registry.definition import Reach, python_definition
from raftoral.registry.field_marks import walk_types
from raftoral.registry.names import Names, pack_enums
from raftoral.replay.effects import Activity

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.convert.names import Members
    from raftoral.registry.app import Registry


def names_of(registry: Registry) -> Names:
    """Return the names in the unions and the enums that an application declares."""
    declared = [*_declared_types(registry)]
    # The declared types and all types inside them, such as those of their fields.
    parts = [*walk_types([kind for _, kind in declared], {})]
    name_sets = {*_union_sets(registry, parts, declared)}
    # The enums by class name. `members_of` maps an enum's values to the names of its members. `enum_labels` gives the
    # labels that identify the class, such as "@enum Plan" and "@module shop:Plan".
    enums: dict[str, list[type]] = {}
    for part in parts:
        if issubclass(type(part), EnumType) and (members := members_of(part)):
            enums.setdefault(part.__name__, []).append(part)
            if len(members) > 1:
                member_names = (f"{part.__name__}.{name}" for name in members.values())
                name_sets.add(frozenset((*member_names, *enum_labels(part).values())))
    for namesakes in enums.values():
        # Two enums with the same class name are different things too, so their labels form a set.
        if len(namesakes) > 1:
            name_sets.add(
                frozenset(label for each in namesakes for label in enum_labels(each).values())
            )
    # For each workflow, the members of the enums that its code uses.
    by_workflow: dict[str, dict[str, Members]] = {}
    for workflow in registry.declared_workflows():
        own = by_workflow.setdefault(workflow.name, {})
        # `Reach` is the lint's summary of a workflow's code. Its `models` are the classes that the workflow can
        # encounter, by name.
        models = dict(Reach.of(python_definition(workflow)).models)
        # Skip a name that two enums have, since a stored value does not say which of them it belongs to.
        own |= {
            name: members_of(one)
            for name, (one, *more) in enums.items()
            if name in models and not more
        }
    # Each name set is stored as one string, with a name on each line.
    return Names(
        sorted("\n".join(sorted(names)) for names in name_sets),
        {name: pack_enums(own) for name, own in by_workflow.items() if own},
    )


def _union_sets(
    registry: Registry, parts: list[Any], declared: list[tuple[str, Any]]
) -> Iterator[frozenset[str]]:
    """Yield the name set of each union among ``parts``, labelled with the places that have that union.

    One more set, labelled `PLACES`, lists all places with classes of the application. So a reader can tell a place that
    had no union from one that was not recorded.
    """
    # The labels of each union, by the names of its classes. `UNION` is "@union".
    labels = {names: {UNION} for part in parts for names in _alternatives(part)}
    # Fast path: the application has no union of its own classes.
    if not labels:
        return
    places = {PLACES}
    for place, kind in declared:
        for part in walk_types([kind], {}) if place else ():
            if _is_of_application(part):
                places.add(place)
            for names in _alternatives(part):
                labels.setdefault(names, {UNION}).add(place)
    yield frozenset(places)
    # If the source does not show the types of all messages of a workflow, any union may be one of them.
    unknown = {
        WORKFLOW + name
        for (name, _), each in registry.mailboxes.items()
        if each.has_unknown_types()
    }
    yield from (names | own | unknown for names, own in labels.items())


def _alternatives(kind: Any) -> list[frozenset[str]]:
    """Return the names of the classes that can take each other's place in a union: one set, or none.

    The classes of ``tuple[A, B] | None`` cannot, since they are in the same member of the union.
    """
    if typing.get_origin(kind) not in (typing.Union, types.UnionType):
        return []
    # For each member (arm) of the union, the names of the application's classes in it. `Box[int]` counts as `Box`.
    arms = [
        {
            each.__name__.partition("[")[0]
            for each in filter(_is_of_application, walk_types([arm], {}, with_fields=False))
        }
        for arm in typing.get_args(kind)
    ]
    names = frozenset[str]().union(*arms)
    return [names] if sum(map(bool, arms)) > 1 and len(names) > 1 else []


def _declared_types(registry: Registry) -> Iterator[tuple[str, Any]]:
    """Yield the types of all functions and messages, each with the place where a replay reads it, if any."""
    steps: list[tuple[str, Any]] = [
        (each.name, each.function) for each in registry.activities.values()
    ]
    for workflow in registry.declared_workflows():
        for name, kind in resolve(workflow.function).hints.items():
            # A workflow's result is read by its parent, so its place is the one for all children.
            yield CHILDREN if name == "return" else WORKFLOW + workflow.name, kind
        for kind in registry.mailboxes[workflow.name, workflow.version].types():
            yield WORKFLOW + workflow.name, kind
        # A step's function may also be unregistered, in the workflow's module.
        namespace = getattr(inspect.unwrap(workflow.function), "__globals__", {})
        for each in read_globals(namespace).values():
            if issubclass(type(each), Activity):
                steps.append((each.name, each.function))
            elif type(each) is types.FunctionType and each.__globals__ is namespace:
                steps.append((each.__qualname__, each))
    # Each function once. A replay reads an activity's result but not its arguments, which thus have no place.
    for (activity, _), function in {(name, id(each)): each for name, each in steps}.items():
        for name, kind in resolve(function).hints.items():
            yield ACTIVITY + activity if name == "return" else "", kind


def _is_of_application(kind: Any) -> bool:
    """Return whether a type is a class from outside the standard library."""
    is_class = issubclass(type(kind), type)
    return is_class and str(kind.__module__).partition(".")[0] not in sys.stdlib_module_names
