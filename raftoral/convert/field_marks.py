"""The marks with which a class renames and removes fields: ``__stored_names__`` and ``__removed_fields__``.

Live runs have stored orders with the fields ``qty`` and ``fax``. The next release renames the first and drops the
second. By names alone, its class could not read those orders. So it says what has happened:

    @dataclass
    class Order:
        quantity: int
        __stored_names__ = {"quantity": "qty"}    # It is still stored as `qty`.
        __removed_fields__ = ("fax",)             # A reader drops it.

This module reads and checks those two attributes, and `raftoral.convert.layouts` applies them. A field's *key* is the
name that its library uses in data. It differs from the attribute only if msgspec renames the field.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

STORED_NAMES: Final = "__stored_names__"
REMOVED_FIELDS: Final = "__removed_fields__"


def has_marks(kind: object) -> bool:
    """Return whether a class or one of its bases has a mark."""
    bases = kind.__mro__ if issubclass(type(kind), type) else ()  # type: ignore[attr-defined]
    return any(STORED_NAMES in vars(base) or REMOVED_FIELDS in vars(base) for base in bases)


def read_marks(
    kind: Any, keys: Mapping[str, str], reserved: Collection[str] = ()
) -> tuple[dict[str, str], frozenset[str]]:
    """Return the stored name of each renamed key, and the stored names of the removed fields.

    ``keys`` has the key of each field by its attribute. ``reserved`` has other stored names, such as that of a tag.
    Raises `UsageError` for an invalid mark.
    """
    renamed: dict[str, str] = {}
    removed: set[str] = set()
    for base in reversed(kind.__mro__):
        names, gone = vars(base).get(STORED_NAMES, {}), vars(base).get(REMOVED_FIELDS, ())
        # With an annotation, the mark has become a field itself.
        if STORED_NAMES in keys or not (isinstance(names, dict) and _are_names(names.values())):
            raise _malformed(kind, STORED_NAMES, '{"new_name": "stored_name"}')
        is_collection = isinstance(gone, tuple | list | set | frozenset)
        if REMOVED_FIELDS in keys or not (is_collection and _are_names(gone)):
            raise _malformed(kind, REMOVED_FIELDS, '("stored_name",)')
        for attribute, name in names.items():
            if attribute not in keys:
                raise UsageError(
                    f"`{kind.__name__}.{STORED_NAMES}` names `{attribute}`, which is no field; "
                    "map the field's current name to its stored name"
                )
            renamed[keys[attribute]] = name
        removed.update(gone)
    # What uses each stored name, for the error. No two may share one.
    users = dict.fromkeys(removed, "a removed field") | dict.fromkeys(reserved, "the tag")
    for attribute, key in keys.items():
        if (name := renamed.get(key, key)) in users:
            raise UsageError(
                f"`{kind.__name__}.{attribute}` and {users[name]} are both stored as `{name}`; "
                f"correct `{STORED_NAMES}` or `{REMOVED_FIELDS}`"
            )
        users[name] = f"`{attribute}`"
    return renamed, frozenset(removed)


def renamed_members(kind: Any) -> dict[str, str]:
    """Return the stored name of each renamed member of an enum. Raises `UsageError` for an invalid mark."""
    names = vars(kind).get(STORED_NAMES)
    if not (isinstance(names, dict) and _are_names(names.values())):
        raise _malformed(kind, STORED_NAMES, '{"NEW_NAME": "STORED_NAME"}')
    for name in names.keys() - {each.name for each in kind.__members__.values()}:
        raise UsageError(
            f"`{kind.__name__}.{STORED_NAMES}` names `{name}`, which is no member; "
            "map the member's current name to its stored name"
        )
    return dict(names)


def _are_names(names: Collection[object]) -> bool:
    return all(type(each) is str and each for each in names)


def _malformed(kind: Any, mark: str, example: str) -> UsageError:
    return UsageError(
        f"`{kind.__name__}.{mark}` is malformed; write `{mark} = {example}`, without an annotation"
    )
