"""Encodes the records and enums that a `.rwf` workflow, a test or a constant needs, as two tables.

A stored workflow must run without its source, so it carries the definition of every type that it can reach. If its
input is an `Order` with a list of `Item`, the table of records is, in the nested lists of the compiled form (IR):

    [["Item", [["sku", ["string"], []]]],
     ["Order", [["items", ["list", ["record", "Item"]], []]]]]

A field is ``[name, type, default]``, where the default is ``[]`` or ``[value]``. An enum is ``[name, [[case, fields],
...]]``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang.ir import encode_value
from raftoral.lang.types import (
    JSON,
    EnumType,
    ListType,
    MapType,
    OptionalType,
    OutcomeType,
    RecordType,
    Type,
    outcome_cases,
    show,
    to_ir,
)

if TYPE_CHECKING:
    from raftoral.lang.check.expressions import Expressions
    from raftoral.lang.check.nodes import Node
    from raftoral.lang.definitions import Field


def types_of(checker: Expressions, kinds: list[Type]) -> tuple[Node, Node]:
    """Return the IR of the records and enums that are reachable from these types."""
    builder = TypeTables(checker)
    builder.kinds += kinds
    return builder.types()


class TypeTables:
    """Collects in ``kinds`` the types whose definitions the tables must include."""

    def __init__(self, checker: Expressions) -> None:
        self.checker = checker
        # The definitions of all records and enums of the program.
        self.known = checker.definitions.known
        self.kinds: list[Type] = []
        # The errors whose fields some `outcome.Failed` pattern reads.
        self.errors_read: set[str] = set()

    def type(self, kind: Type) -> Node:
        """Encode a type for the IR, and note it, so that the tables include its records and enums."""
        self.kinds.append(kind)
        return to_ir(kind)

    def fields(self, fields: dict[str, Field]) -> Node:
        """Return ``[name, type, default]`` for each field."""
        return [[name, self.type(f.type), self._default(f)] for name, f in fields.items()]

    def _default(self, field: Field) -> Node:
        if field.default is None:
            return []
        # A default is evaluated at compile time, and stored as a value.
        return [encode_value(self.checker.default_value(field))]

    def types(self) -> tuple[Node, Node]:
        """Return the IR of the records and enums that are reachable from ``kinds``, sorted by name."""
        known = self.known
        records: dict[str, Node] = {}
        enums: dict[str, Node] = {}
        todo = list(self.kinds)
        while todo:
            match todo.pop():
                case RecordType(name) if name not in records:
                    shape = known.records[name]
                    todo.extend(field.type for field in shape.fields.values())
                    records[name] = [name, self.fields(shape.fields)]
                case EnumType(name) if name not in enums:
                    cases = known.enums[name].cases
                    todo.extend(f.type for shape in cases.values() for f in shape.fields.values())
                    enums[name] = [
                        name,
                        [[n, self.fields(member.fields)] for n, member in cases.items()],
                    ]
                # An outcome says how a concurrent branch has ended. It is stored as an ordinary enum, such as
                # "outcome<int>".
                case OutcomeType(item) as kind if show(kind) not in enums:
                    todo.append(item)
                    # `outcome_cases` has the fields of its three cases: completed, failed and unfinished.
                    rows = [
                        [case, [[name, to_ir(member), []] for name, member in fields.items()]]
                        for case, fields in outcome_cases(item).items()
                    ]
                    # Only if the program reads an error's fields does the case `Failed` get a field for them, which
                    # defaults to none.
                    if self.errors_read:
                        _completed, (_, failed_fields), _unfinished = rows
                        failed_fields.append(["details", to_ir(JSON), [None]])  # type: ignore[attr-defined]
                    enums[show(kind)] = [show(kind), rows]
                case ListType(item) | MapType(item) | OptionalType(item):
                    todo.append(item)
                case _:
                    pass
        return [records[name] for name in sorted(records)], [enums[name] for name in sorted(enums)]
