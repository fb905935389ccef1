"""Reads and changes the members of dicts, lists, models and dataclasses, without their validators.

Suppose that an AI agent calls a tool whose arguments have a field with the default ``uuid4()``, and the attempt fails.
The next attempt builds the arguments again and gets another id, but the tool must see the first one. So that id is
written back into the new arguments. It has already been validated, and the object that holds it may be frozen.

`walk` yields each nested value as a `Member`, and `Member.assign` replaces one in place.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class Member(NamedTuple):
    """The ``value`` that ``owner`` has under ``key``, which is a dict's key, an index or an attribute's name.

    ``path`` leads to it from the root of a walk, as in ``order.lines[0].price``. A root needs no owner and no key.
    """

    path: str
    value: Any
    owner: Any = None
    key: Any = None

    def child(self, key: object, value: object) -> Member:
        """Return a member of this one's value."""
        step = f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r}]"
        # Below a root with an empty path, the path is `price` and not `.price`.
        return Member((self.path + step).removeprefix("."), value, self.value, key)

    def assign(self, value: object) -> None:
        """Replace the value in its owner, which may be frozen."""
        owner = self.owner
        if isinstance(owner, BaseModel):
            # A Pydantic model keeps undeclared (extra) fields and private attributes in dicts of their own.
            extra, private = owner.model_extra or {}, owner.__pydantic_private__ or {}
            if self.key in extra:
                owner = extra
            elif self.key in private:
                owner = private
        if isinstance(owner, dict | list):
            owner[self.key] = value
        else:
            # This bypasses the class's own `__setattr__`, which may validate the value or refuse any change.
            object.__setattr__(owner, self.key, value)


def members_of(value: Any) -> dict[Any, Any] | None:
    """Return what a dict, a list, a model or a dataclass holds; None for any other value."""
    if isinstance(value, dict):
        return {**value}
    if isinstance(value, list):
        return dict(enumerate(value))
    if isinstance(value, BaseModel):
        # `vars` may also hold things that are no fields, such as the value of a `cached_property`.
        fields = {
            name: each for name, each in vars(value).items() if name in type(value).model_fields
        }
        return {**fields, **(value.model_extra or {}), **(value.__pydantic_private__ or {})}
    if dataclasses.is_dataclass(type(value)):
        # A field with `init=False` may not be set yet.
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    return None


def walk(root: Member, skips: Callable[[Member], bool] = lambda _: False) -> Iterator[Member]:
    """Yield ``root`` and its members at any depth. A shared object is entered only once.

    A member for which ``skips`` is true is left out, with all that it contains.
    """
    pending, seen = [root], set()
    while pending:
        if skips(member := pending.pop()):
            continue
        yield member
        if id(member.value) not in seen and (members := members_of(member.value)):
            seen.add(id(member.value))
            # `pending` is a stack, so pushing in reverse yields the members in their own order.
            pending += (member.child(key, value) for key, value in reversed(members.items()))
