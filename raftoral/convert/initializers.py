"""Finds the attributes that an initializer computes and a stored object lacks.

A run has stored an `Order`. The application's next release adds ``self.total = ...`` to its ``__post_init__``. Reading
a stored object runs no initializer, so that order has no ``total``. The run's replay may still succeed, and its code
fail only later, at ``order.total``.

The *release check* (`raftoral.runtime.definitions.checking.check`) replays all live runs on edited code before a node
executes it. It wraps each replay in `collecting`. `computed_attributes` then reads each collected object twice, runs
the initializers on one copy, and reports the attributes in which the two differ.

A `Layout` lists the fields of a class. ``...`` stands for an attribute that an object does not have.
"""

from __future__ import annotations

from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from raftoral.convert.annotations import signature_of
from raftoral.convert.exact import write_unverified
from raftoral.convert.layouts import POST_INIT, Layout
from raftoral.convert.missing_fields import collected

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator

    from raftoral.convert.missing_fields import StoredObject


@contextmanager
def collecting() -> Iterator[list[StoredObject]]:
    """Yield a list that gets the stored objects that the block reads."""
    objects: list[StoredObject] = []
    token = collected.set(objects)
    try:
        yield objects
    finally:
        collected.reset(token)


def computed_attributes(
    objects: Iterable[StoredObject], declared: Container[str]
) -> dict[str, bool]:
    """Return the attributes that initializers would compute and the stored objects lack, named like ``Order.total``.

    An attribute maps to True if that is certain, and to False if an initializer cannot run, so that nothing is known.

    Each object is (its layout, its stored fields, a function that reads it again). ``declared`` has the attributes that
    the classes had in the deployed code, before the edit.
    """
    found: dict[str, bool] = {}
    for layout, stored, read in objects:
        # The key under which each field is stored, by the name of its attribute.
        keys = {f.attribute: key for f, key in zip(layout.fields, layout.stored_keys, strict=True)}
        before = _state(layout, read())
        given = {name for name, key in keys.items() if key in stored}
        after, has_failed = _initialize(layout, read(), given)
        for attribute in before | after:
            name = f"{layout.name}.{attribute}"
            # Skip an attribute that is stored. Also skip a private one, which is no field, if the old code had it too:
            # it is not stored while it holds its default, so its absence shows nothing.
            if keys.get(attribute, attribute) in stored or (
                attribute not in keys and name in declared
            ):
                continue
            if _differs(before.get(attribute, ...), after.get(attribute, ...)):
                found[name] = True
            elif has_failed:
                found.setdefault(name, False)
    return found


def _initialize(layout: Layout, value: Any, given: set[str]) -> tuple[dict[str, Any], bool]:
    """Return the state that initializers make of a copy, and whether one cannot run. ``given`` are stored fields."""
    kind = layout.kind
    # A Pydantic model: validating its fields again runs all its initializers. If that fails, call them one by one.
    if hasattr(kind, "model_validate"):
        with suppress(Exception):  # A validator may refuse its own output.
            fields = {name: getattr(value, name) for name in given}
            return _state(layout, kind.model_validate(fields, by_alias=False, by_name=True)), False
    methods = [getattr(kind, name) for name in POST_INIT if hasattr(kind, name)]
    decorators = getattr(kind, "__pydantic_decorators__", None)
    validators = decorators.model_validators.values() if decorators else ()
    methods += [each.func for each in validators if each.info.mode == "after"]
    try:
        for method in methods:
            # A further parameter is Pydantic's context, or an `InitVar`, whose default is in the class.
            _, *others = signature_of(method).parameters
            method(value, *(getattr(kind, name, None) for name in others))
    except Exception:
        return _state(layout, value), True
    # A validator of another mode takes the input and not the object, so it has not run.
    return _state(layout, value), any(each.info.mode != "after" for each in validators)


def _state(layout: Layout, value: Any) -> dict[str, Any]:
    """Return an object's fields and other attributes."""
    fields = {each.attribute: getattr(value, each.attribute, ...) for each in layout.fields}
    private = getattr(value, "__pydantic_private__", None) or {}
    return {**fields, **layout.attributes(value), **private}


def _differs(one: Any, other: Any) -> bool:
    with suppress(Exception):  # The stored forms decide for a class without `__eq__`.
        return bool(one != other and write_unverified(one) != write_unverified(other))
    return True
