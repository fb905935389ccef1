"""Collects the names in each of an application's unions and enums; `raftoral.registry.names` records them.

A run has stored a `Card`, and the next release reads that value as a `Voucher`. If the class was only renamed, that is
right. If any release has had ``Card | Voucher``, they are different things, and the run must not continue with the
wrong one. The same holds for the members of an enum. `raftoral.convert.names` decides that from *name sets*, which this
module collects from the types of all workflows, messages and activities:

    {"Card", "Voucher", "@union", "@activity pay"}      the classes of one union
    {"Plan.PRO", "Plan.TEAM", ...}                      the members of one enum

The names that start with ``@`` are *labels*, which say where the set comes from. A *place* is a label for where a
replay reads a stored value. There are three kinds:

- `ACTIVITY` and a name: the result of that activity.
- `WORKFLOW` and a name: the input and the messages of that workflow.
- `CHILDREN`: the result of any child workflow.

In the first set above, the activity ``pay`` returns ``Card | Voucher``. So a `Card` that ``pay`` has returned is never
read as a `Voucher`, while another activity may still rename the class of its result from `Card` to `Voucher`.

`names_of` also returns, for each workflow, the values and the names of the members of the enums that it uses.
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
    parts = [*walk_types([kind for _, kind in declared], seen={})]
    name_sets = {*_union_sets(registry, parts, declared)}
    enums = _enums_by_name(parts)
    name_sets.update(_enum_sets(enums))
    by_workflow = _members_by_workflow(registry, enums)
    # Each name set is stored as one string, with a name on each line.
    return Names(
        sorted("\n".join(sorted(names)) for names in name_sets),
        {name: pack_enums(own) for name, own in by_workflow.items() if own},
    )


def _enums_by_name(parts: list[Any]) -> dict[str, list[type]]:
    """Return the application's enums among ``parts``, by class name. Two modules may use the same name."""
    enums: dict[str, list[type]] = {}
    for part in parts:
        # `members_of` maps an enum's values to the names of its members. It is empty for the standard library's enums.
        if issubclass(type(part), EnumType) and members_of(part):
            enums.setdefault(part.__name__, []).append(part)
    return enums


def _enum_sets(enums: dict[str, list[type]]) -> Iterator[frozenset[str]]:
    """Yield a name set for the members of each enum, and one for each class name that several enums have.

    A set says that its names are different things, so a single member or a single enum needs none.
    """
    for name, namesakes in enums.items():
        for enum in namesakes:
            if len(members := members_of(enum)) > 1:
                member_names = (f"{name}.{member}" for member in members.values())
                # The labels identify the class, such as "@enum Plan" and "@module shop:Plan".
                yield frozenset((*member_names, *enum_labels(enum).values()))
        if len(namesakes) > 1:
            yield frozenset(label for enum in namesakes for label in enum_labels(enum).values())


def _members_by_workflow(
    registry: Registry, enums: dict[str, list[type]]
) -> dict[str, dict[str, Members]]:
    """Return for each workflow the members of the enums that it can encounter, by class name."""
    by_workflow: dict[str, dict[str, Members]] = {}
    for workflow in registry.declared_workflows():
        own = by_workflow.setdefault(workflow.name, {})
        # `Reach` summarizes a workflow's code. Its `models` are the classes that the workflow can encounter, by name.
        models = dict(Reach.of(python_definition(workflow)).models)
        for name, namesakes in enums.items():
            # Skip a name that two enums have, since a stored value does not say which of them it belongs to.
            if name in models and len(namesakes) == 1:
                own[name] = members_of(namesakes[0])
    return by_workflow


def _union_sets(
    registry: Registry, parts: list[Any], declared: list[tuple[str, Any]]
) -> Iterator[frozenset[str]]:
    """Yield the name set of each union among ``parts``, labelled with the places that have that union.

    If there are any, one more set lists the places that were examined and have a class of the application::

        {"Card", "Voucher", "@union", "@activity pay"}
        {PLACES, "@activity pay", "@activity refund"}

    Together these show that ``refund`` returns no union. About a place that neither set has, nothing is known.
    """
    # The labels of each union, by the names of its classes. `UNION` is "@union".
    labels = {names: {UNION} for part in parts for names in _alternatives(part)}
    # Fast path: the application has no union of its own classes.
    if not labels:
        return
    places = {PLACES}
    for place, kind in declared:
        if not place:
            continue
        for part in walk_types([kind], seen={}):
            if _is_of_application(part):
                places.add(place)
            for names in _alternatives(part):
                labels.setdefault(names, {UNION}).add(place)
    yield frozenset(places)
    for_all_unions = _places_of_unknown_type(registry)
    yield from (names | own | for_all_unions for names, own in labels.items())


def _places_of_unknown_type(registry: Registry) -> set[str]:
    """Return the places of the workflows that compute the type of a message while they run. It may be any union."""
    # `mailboxes` has what each workflow's source shows about its messages.
    return {
        WORKFLOW + name
        for (name, _version), each in registry.mailboxes.items()
        if each.has_unknown_types()
    }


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
            for each in filter(_is_of_application, walk_types([arm], seen={}, with_fields=False))
        }
        for arm in typing.get_args(kind)
    ]
    names = frozenset[str]().union(*arms)
    arms_with_classes = sum(1 for arm in arms if arm)
    # `Card | list[Card]` has two such arms, but only one name.
    return [names] if arms_with_classes > 1 and len(names) > 1 else []


def _declared_types(registry: Registry) -> Iterator[tuple[str, Any]]:
    """Yield the types of all functions and messages, each with the place where a replay reads it, if any."""
    steps: list[tuple[str, Any]] = [
        (each.name, each.function) for each in registry.activities.values()
    ]
    for workflow in registry.declared_workflows():
        # `hints` has the evaluated annotations by parameter, and that of the result under "return".
        for name, kind in resolve(workflow.function).hints.items():
            # A workflow's result is read by its parent, so its place is the one for all children.
            place = CHILDREN if name == "return" else WORKFLOW + workflow.name
            yield place, kind
        for kind in registry.mailboxes[workflow.name, workflow.version].types():
            yield WORKFLOW + workflow.name, kind
        steps += _callables_beside(workflow.function)
    # A function may have been found several times, as through two workflows of one module.
    distinct = {(name, id(function)): (name, function) for name, function in steps}
    for activity, function in distinct.values():
        for name, kind in resolve(function).hints.items():
            # A replay reads an activity's result but not its arguments, which thus have no place.
            place = ACTIVITY + activity if name == "return" else ""
            yield place, kind


def _callables_beside(function: Any) -> Iterator[tuple[str, Any]]:
    """Yield (name, function) for what a workflow's steps may call without its being registered.

    Those are the activities among the globals of the workflow's module, and the plain functions that it defines.
    """
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    for each in read_globals(namespace).values():
        if issubclass(type(each), Activity):
            yield each.name, each.function
        elif type(each) is types.FunctionType and each.__globals__ is namespace:
            yield each.__qualname__, each


def _is_of_application(kind: Any) -> bool:
    """Return whether a type is a class from outside the standard library."""
    # `isinstance` would read `__class__`, which can make a lazy object load itself.
    is_class = issubclass(type(kind), type)
    return is_class and str(kind.__module__).partition(".")[0] not in sys.stdlib_module_names
