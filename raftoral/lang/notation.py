"""Formats a run's stored values as `.rwf` literals, for people who read its history.

A history stores the value ``Decision.Paid(amount: 250.00EUR)`` as a list, ``["Paid", {"amount": ...}]``, and a record
as a map. The declared types in the workflow's source restore their names.

A value's ``role`` says what it is in the run, such as an input, a signal or a checkpoint. With its ``name``, the role
determines the declared type. The name of a step is its path in the history, such as ``legs[2]/book#1``, of which
`last_key` returns ``book``. ``columns`` is the width available for the text; 0 means the default width.
"""

from __future__ import annotations

from functools import cached_property
from itertools import chain, repeat
from typing import TYPE_CHECKING, Any

from raftoral.errors import UsageError
from raftoral.lang import types
from raftoral.replay.display.describe import last_key
from raftoral.replay.display.notation import Notation, join_fragments
from raftoral.replay.keys import without_decision
from raftoral.values.tagged import flatten

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

    from raftoral.lang.definitions import Field
    from raftoral.lang.inspecting import Inspector
    from raftoral.lang.types import Type
    from raftoral.replay.display.notation import Role


class RwfNotation(Notation):
    """Formats values as ``Decision.Paid(amount: 250.00EUR)``.

    ``inspect`` is called on first use, because it parses the source. A value that does not have its declared type
    is formatted as `json`, and so are all values if the source does not compile with this release.
    """

    for_display = True
    width = 100

    def __init__(self, inspect: Callable[[], Inspector]) -> None:
        self._inspect = inspect

    @cached_property
    def _inspector(self) -> Inspector:
        from raftoral.lang.inspecting import Inspector  # Lazy import: it loads the parser.
        from raftoral.lang.source import Source

        try:
            return self._inspect()
        except UsageError:
            # An empty program declares no types, so every value is formatted as `json`.
            return Inspector(Source(path="", text=""), load=None)

    def value(self, value: Any, role: Role = "any", name: str = "", columns: int = 0) -> str:
        """Format a value by the first of its possible types that it has, or as `json`."""
        # `flatten` removes the tags that record a value's Python type.
        value, fields = flatten(value), self._fields(role, name)
        if fields is not None and isinstance(value, dict):
            return join_fragments(self._format_named(value, fields), columns or self.width)
        kinds = (kind for kind in self._types(role, name) if self._inspector.has_type(value, kind))
        return self.typed(value, next(kinds, types.JSON), columns)

    def typed(self, value: Any, kind: Type, columns: int = 0) -> str:
        """Format a value whose type is known."""
        return join_fragments(self._literal(flatten(value), kind), columns or self.width)

    def arguments(self, activity: str, args: list[Any], kwargs: Mapping[str, Any]) -> list[str]:
        """Format each argument of a call of an activity."""
        declared = self._inspector.workflow.activities.get(activity)
        kinds = [item.type for item in declared.params.values()] if declared else []
        return [
            *map(self.typed, args, chain(kinds, repeat(types.JSON))),
            *(f"{name}: {self.value(item)}" for name, item in kwargs.items()),
        ]

    def is_timeout(self, path: str) -> bool:
        """Return whether a timer is an `after` arm, or implements the `timeout` of an `await` or a `call`."""
        # The timer is then directly inside a branch with the name "after".
        return path.split("/")[-2:-1] == ["after"]

    def _literal(self, value: Any, kind: Type) -> Iterator[str]:
        from raftoral.lang.inspecting import Typed

        return self._inspector.literal(Typed(value, kind), for_display=True)

    def _format_named(self, values: dict[str, Any], fields: Mapping[str, Field]) -> Iterator[str]:
        """Yield ``(name: value, ...)`` in fragments, with the declared fields first."""
        yield "("
        for at, name in enumerate(key for key in {**fields, **values} if key in values):
            yield f", {name}: " if at else f"{name}: "
            yield from self._literal(
                values[name], fields[name].type if name in fields else types.JSON
            )
        yield ")"

    def _fields(self, role: Role, name: str) -> Mapping[str, Field] | None:
        """Return the declared fields of a value that is written as named arguments; None for other roles."""
        workflow = self._inspector.workflow
        match role:
            case "input":
                return workflow.inputs
            case "child input":
                children = workflow.children.items()  # By name and version.
                params = (child.params for (called, _), child in children if called == name)
                return next(params, {})
            case "signal" | "update":
                shape = workflow.shapes.get(f"{role} {last_key(name)}")
                return shape.fields if shape else {}
            case "error":
                error = workflow.definitions.known.errors.get(name)
                return error.fields if error else {}
            case _:
                return None

    def _types(self, role: Role, name: str) -> list[Type]:
        """Return the types that a value may have. Steps in different blocks can share a name."""
        # The callback of an approval is stored one level below the approval's own path, and `without_decision` removes
        # that level.
        workflow, key = self._inspector.workflow, last_key(without_decision(name))
        variables = [item for item in workflow.scope.variables if item.name.text == key]
        match role:
            case "result":
                return [workflow.output]
            case "activity" if name in workflow.activities:
                return [workflow.activities[name].result]
            case "response" if key in workflow.updates:
                return [workflow.updates[key]]
            case "checkpoint":
                return [item.type for item in variables if item.role == "checkpoint"]
            case "callback":
                return [v.type.item for v in variables if isinstance(v.type, types.CallbackType)]
            case "child":
                # The step has the name of the child's workflow, or of the variable that gets its result.
                called = (item for (child, _), item in workflow.children.items() if child == key)
                return [*(item.result for item in called), *(item.type for item in variables)]
            case _:
                return []
