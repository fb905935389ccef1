"""Finds the enums and `Literal` types of a run, whose values can only be replaced by another of their choices.

Redaction (`redacting`) replaces a secret by a dummy value, and then replays the code. If the secret is "gold", of the
type ``Literal["basic", "gold"]``, an ordinary mask such as "0001" would fail validation. So `masking` asks here for the
values that the type allows, and takes "basic". A stored string does not name its type, so the choices are found by the
value itself, unless it has a *tag* that names its enum.
"""

from __future__ import annotations

import inspect
import typing
from contextlib import suppress
from enum import Enum
from typing import TYPE_CHECKING, Any, Literal

from raftoral.convert.hints import hints_of, underlying_type
from raftoral.errors import RaftoralError
from raftoral.replay.rules import CURRENT
from raftoral.replay.waits import ComputeWait
from raftoral.values.tagged import MEMBER, Tagged, outer_tag, payload_of
from raftoral_repl.languages.python import PythonCode
from raftoral_repl.languages.rwf import RwfCode

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.replay.waits import Wait
    from raftoral_repl.languages.base import Code


class Choices:
    """The stored values that the types of one run allow."""

    def __init__(self, code: Code) -> None:
        # The types that were added. A list, since not every type is hashable.
        self._seen: list[Any] = []
        # The stored members of each Python enum, by its tag, such as "#Plan".
        self._by_tag: dict[str, list[Any]] = {}
        # For each untagged value, the choices of the first type that allows it.
        self._by_value: dict[str | int, list[Any]] = {}
        self._cases: dict[str, list[Any]] = {}
        """For each `.rwf` case with fields, the cases of its enum that have none."""
        if isinstance(code, PythonCode):
            self._add_type(code.workflow.function)
        elif isinstance(code, RwfCode):
            for _, cases in code.inspector.unit.enums:
                plain = [name for name, fields in cases if not fields]
                self._add_values(plain)
                self._cases |= {name: plain for name, fields in cases if fields}

    def add_wait(self, wait: Wait) -> None:
        """Add the declared type of the value that ends a pending step."""
        effect = getattr(wait, "effect", wait)
        if isinstance(wait, ComputeWait):
            self._add_type(wait.effect.call.function)
        # The attributes in which an effect may have a type, or a child's function.
        for declared in ("kind", "workflow"):
            self._add_type(getattr(effect, declared, None))

    def like(self, value: Any) -> Sequence[Any] | None:
        """Return the choices that can replace a stored value, or None if it is not one of a fixed set."""
        match value:
            case Tagged() if value.tag[:1] == MEMBER:
                return self._by_tag.get(outer_tag(value))
            # The stored form of a `.rwf` enum case with fields.
            case [str(case), dict()]:
                return self._cases.get(case)
            case _:
                return self._by_value.get(value) if type(value) in (str, int) else None

    def _add_values(self, values: list[Any]) -> None:
        for value in values:
            if type(value) in (str, int):
                self._by_value.setdefault(value, values)

    def _add_type(self, kind: Any) -> None:
        """Add a type and those that it contains. A function contains the types of its signature."""
        kind = underlying_type(getattr(kind, "function", kind))
        if kind is None or any(kind is each for each in self._seen):
            return
        self._seen.append(kind)
        parts = typing.get_args(kind)
        if typing.get_origin(kind) is Literal:
            self._add_values([*parts])
            # A `Literal` may list members of an enum, which is then added too.
            parts = tuple(map(type, parts))
        elif inspect.isclass(kind) and issubclass(kind, Enum):
            with suppress(RaftoralError):  # Then no member can have been stored either.
                members: list[Any] = [CURRENT.values.encode(member) for member in kind]
                self._by_tag[MEMBER + kind.__name__] = members
                self._add_values([payload_of(each) for each in members if isinstance(each, Tagged)])
        elif inspect.isclass(kind) or inspect.isfunction(kind):
            with suppress(RaftoralError):  # Values of an unresolved type are read as plain data.
                parts = (*parts, *hints_of(kind).values())
        for part in (typing.get_origin(kind), *parts):
            self._add_type(part)
