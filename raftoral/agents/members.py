"""Reads and changes the members of dicts, lists, models and dataclasses, without their validators.

A later attempt of an agent's activity restores values in place, such as the first ``uuid4()`` default in a tool's
arguments. The value is already validated, and its owner may be frozen. `walk` finds each such value as a `Member`, and
`Member.assign` replaces it.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any, NamedTuple

from pydantic import BaseModel

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


class Member(NamedTuple):
    """The ``value`` that ``owner`` has under ``key``. ``path`` is like ``deps.lines[0].price``."""

    path: str
    value: Any
    owner: Any = None
    key: Any = None

    def child(self, key: object, value: object) -> Member:
        """Return a member of this one's value."""
        step = f".{key}" if isinstance(key, str) and key.isidentifier() else f"[{key!r}]"
        return Member((self.path + step).removeprefix("."), value, self.value, key)

    def assign(self, value: object) -> None:
        """Replace the value in its owner, which may be frozen."""
        owner = self.owner
        if isinstance(owner, BaseModel):
            # A model keeps its extra and its private fields in dicts of their own.
            extra, private = owner.model_extra or {}, owner.__pydantic_private__ or {}
            if self.key in extra:
                owner = extra
            elif self.key in private:
                owner = private
        if isinstance(owner, dict | list):
            owner[self.key] = value
        else:
            object.__setattr__(owner, self.key, value)


def members_of(value: Any) -> dict[Any, Any] | None:
    """Return what a dict, a list, a model or a dataclass holds; None for any other value."""
    if isinstance(value, dict):
        return {**value}
    if isinstance(value, list):
        return dict(enumerate(value))
    if isinstance(value, BaseModel):
        fields = {
            name: each for name, each in vars(value).items() if name in type(value).model_fields
        }
        return {**fields, **(value.model_extra or {}), **(value.__pydantic_private__ or {})}
    if dataclasses.is_dataclass(type(value)):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    return None


def walk(root: Member, skips: Callable[[Member], bool] = lambda _: False) -> Iterator[Member]:
    """Yield ``root`` and its members at any depth. A shared object is entered only once."""
    pending, seen = [root], set()
    while pending:
        if skips(member := pending.pop()):
            continue
        yield member
        if id(member.value) not in seen and (members := members_of(member.value)):
            seen.add(id(member.value))
            pending += (member.child(key, value) for key, value in reversed(members.items()))
