"""Finds the missing and the unreachable cases of a `match` in `.rwf`. It works on sets of values, not on syntax.

For a subject of the type ``bool?``, the cases `true` and `none` leave `false` unmatched, and a second `true` could
never be reached. The algorithm is from Luc Maranget, "Warnings for pattern matching", Journal of Functional Programming
17 (2007). It is exponential in the worst case, so it has a step limit.

A *constructor* is one of the forms that a type's values can have: an enum case, `true`, `false`, a record, or "none"
and "some" for an optional type. A *space* is the set of values that a pattern matches: all values (`WILD`), one
constructor with a space for each field (`Constructor`), or a union (a tuple). So the `true` above is ``some(true)``.

A *row* has one space for each column, and ``kinds`` holds the type of each column. At first there is one row for each
case, and one column. *Specializing* a row for a constructor replaces its first column with that constructor's fields.
For "some", the row ``(some(true),)`` becomes ``(true,)``, and the row ``(none,)`` is dropped.

`Coverage.find_unmatched` finds a missing case, and `Coverage.is_useful` tells whether a case can be reached. Both look
at the first column and recurse, until no column is left. For the rows `true` and `none`, the first goes like this:

    (some(true),) (none,)    both constructors occur, so specialize for each; "none" is covered
    (true,)                  this remains for "some"; it lacks `false`, and no row starts with `WILD`
    result                   ``some(false)``, which is shown as `false`
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.lang.types import (
    BOOL,
    EnumType,
    OptionalType,
    OutcomeType,
    RecordType,
    Type,
    outcome_cases,
)

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftoral.lang.definitions import ProgramTypes

STEPS_MAX: Final = 200_000


@dataclass(frozen=True, slots=True)
class Constructor:
    """A constructor, with a space for each of its fields."""

    name: str
    parts: tuple[Space, ...] = ()


@dataclass(frozen=True, slots=True)
class Wild:
    """The space of all values."""


Space: TypeAlias = "Wild | Constructor | tuple[Space, ...]"
Row: TypeAlias = "tuple[Space, ...]"
Constructors: TypeAlias = "dict[str, tuple[str, list[Type]]] | None"
"""The constructors of a type, each with a template for diagnostics and the types of its fields.

For example, ``{"Paid": ("Status.Paid(amount: {})", [INT])}``. None stands for a type such as int, whose values cannot
all be listed.
"""

WILD: Final = Wild()


class TooComplex(Exception):
    """The analysis exceeded `STEPS_MAX`."""


class Coverage:
    """Analyzes a pattern matrix: rows of spaces, with one column per type."""

    def __init__(self, known: ProgramTypes) -> None:
        # The definitions of the program's records and enums.
        self._known = known
        self._cache: dict[Type, Constructors] = {}
        self._steps = 0

    def find_unmatched(self, rows: Sequence[Row], kinds: Sequence[Type]) -> list[str] | None:
        """Return an example that no row matches, as one pattern per column, or None if the rows are exhaustive."""
        self._spend_steps(len(rows))
        # With no column left, any remaining row matches. If none remains, a value is unmatched. Its example starts as
        # an empty list, and the callers add their columns on the way back.
        if not kinds:
            return None if rows else []
        kind, rest = kinds[0], kinds[1:]
        rows = _expand_unions(rows)
        heads = _heads(rows)
        constructors = self._constructors(kind)
        # Every constructor occurs in the first column, so a gap can only be in its fields or in a later column.
        if constructors is not None and set(constructors) <= heads:
            return self._unmatched_in_fields(rows, constructors, rest)
        # The first column lacks some constructor, or its type has too many values to list. A value that it does not
        # name can match only the rows that start with `WILD`. So those must cover the other columns by themselves.
        example = self.find_unmatched(_wild_tails(rows), rest)
        if example is None:
            return None
        return [self._example(kind, constructors, heads), *example]

    def _unmatched_in_fields(
        self,
        rows: Sequence[Row],
        constructors: dict[str, tuple[str, list[Type]]],
        rest: Sequence[Type],
    ) -> list[str] | None:
        """Like `find_unmatched`, for rows whose first column mentions every constructor of its type."""
        for name, (template, parts) in constructors.items():
            inner = [each for row in rows for each in _specialize(row, name, len(parts))]
            example = self.find_unmatched(inner, [*parts, *rest])
            if example is not None:
                # Specializing has spread the fields over several columns. Fold them back into one: for the constructor
                # `Paid`, the example ["_", "false"] becomes ["Status.Paid(amount: _)", "false"].
                fields, other_columns = example[: len(parts)], example[len(parts) :]
                pattern = template.format(*fields) if parts else template
                return [pattern, *other_columns]
        return None

    def is_useful(self, rows: Sequence[Row], new: Row, kinds: Sequence[Type]) -> bool:
        """Return whether the row ``new`` matches a value that none of ``rows`` matches."""
        self._spend_steps(len(rows))
        # With no column left, any remaining row matches the same values as `new`.
        if not kinds:
            return not rows
        head = new[0]
        # A union is useful if one of its alternatives matches a value that the rows and its earlier alternatives do
        # not.
        if isinstance(head, tuple):
            seen = list(rows)
            for option in head:
                if self.is_useful(seen, (option, *new[1:]), kinds):
                    return True
                seen.append((option, *new[1:]))
            return False
        rows = _expand_unions(rows)
        kind, rest = kinds[0], kinds[1:]
        constructors = self._constructors(kind)
        if isinstance(head, Constructor):
            # A literal, such as 7, is a constructor that its type does not list, and it has no fields.
            parts: list[Type] = []
            if constructors and head.name in constructors:
                _, parts = constructors[head.name]
            return self._is_useful_for(rows, new, head.name, parts, rest)
        # `new` starts with `WILD`. If the rows name every constructor, it is useful only if it is so for one of those.
        # Otherwise take a value that no row names: of the rows, only those that start with `WILD` can match it.
        heads = _heads(rows)
        if constructors is not None and set(constructors) <= heads:
            return any(
                self._is_useful_for(rows, new, name, parts, rest)
                for name, (_, parts) in constructors.items()
            )
        return self.is_useful(_wild_tails(rows), new[1:], rest)

    def _is_useful_for(
        self, rows: Sequence[Row], new: Row, name: str, parts: list[Type], rest: Sequence[Type]
    ) -> bool:
        """Like `is_useful`, for values whose first column is the constructor ``name`` with field types ``parts``."""
        inner = [each for row in rows for each in _specialize(row, name, len(parts))]
        specialized = _specialize(new, name, len(parts))
        return bool(specialized) and self.is_useful(inner, specialized[0], [*parts, *rest])

    def _constructors(self, kind: Type) -> Constructors:
        """Return the format string and field types of each constructor of a type, or None for an open-ended type."""
        if kind not in self._cache:
            self._cache[kind] = self._list_constructors(kind)
        return self._cache[kind]

    def _list_constructors(self, kind: Type) -> Constructors:
        match kind:
            case OptionalType(item):
                # A pattern has no word for "some", so its template shows only the field.
                return {"none": ("none", []), "some": ("{}", [item])}
            case EnumType(name):
                cases = self._known.enums[name].cases
                return {
                    case: (
                        _template(f"{name}.{case}", shape.fields),
                        [f.type for f in shape.fields.values()],
                    )
                    for case, shape in cases.items()
                }
            # The built-in enum that says how a concurrent branch has ended.
            case OutcomeType(item):
                return {
                    case: (_template(f"outcome.{case}", fields), [*fields.values()])
                    for case, fields in outcome_cases(item).items()
                }
            case RecordType(name) if name in self._known.records:
                fields = self._known.records[name].fields
                return {"record": (_template(name, fields), [f.type for f in fields.values()])}
            case _ if kind == BOOL:
                return {"true": ("true", []), "false": ("false", [])}
            case _:
                return None

    def _example(self, kind: Type, constructors: Constructors, heads: set[str]) -> str:
        """Return a pattern for a constructor that is not in ``heads``, or ``_`` if there is none to name."""
        # An int has no constructors to name. And if no row names any, all are missing, which `_` says best.
        if constructors is None or not heads:
            return "_"
        name = next(candidate for candidate in constructors if candidate not in heads)
        template, parts = constructors[name]
        return template.format(*["_"] * len(parts)) if parts else template

    def _spend_steps(self, rows: int) -> None:
        self._steps += rows + 1
        if self._steps > STEPS_MAX:
            raise TooComplex


def _template(name: str, fields: Mapping[str, object]) -> str:
    """Return a format string with a placeholder for each field, such as ``Status.Paid(amount: {})``."""
    return f"{name}({', '.join(f'{field}: {{}}' for field in fields)})" if fields else name


def _expand_unions(rows: Sequence[Row]) -> list[Row]:
    """Expand each row that starts with a union into one row per alternative."""
    expanded: list[Row] = []
    # A stack, since an alternative may be a union again. It is filled in reverse, so that the rows keep their order.
    todo = list(reversed(rows))
    while todo:
        row = todo.pop()
        if isinstance(row[0], tuple):
            todo.extend((option, *row[1:]) for option in reversed(row[0]))
        else:
            expanded.append(row)
    return expanded


def _heads(rows: Sequence[Row]) -> set[str]:
    """Return the names of the constructors in the first column."""
    return {row[0].name for row in rows if isinstance(row[0], Constructor)}


def _wild_tails(rows: Sequence[Row]) -> list[Row]:
    """Return the rows that start with `WILD`, without that column. Maranget calls this the default matrix."""
    return [row[1:] for row in rows if isinstance(row[0], Wild)]


def _specialize(row: Row, name: str, field_count: int) -> list[Row]:
    """Specialize a row for the constructor ``name``. Returns a list of that row, or [] if it cannot match."""
    head = row[0]
    if isinstance(head, Wild):
        return [(*[WILD] * field_count, *row[1:])]
    if isinstance(head, Constructor) and head.name == name:
        return [(*head.parts, *row[1:])]
    return []
