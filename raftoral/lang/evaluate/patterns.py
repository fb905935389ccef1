"""Compile the patterns of a `.rwf` `match` or `is` to closures that test a value, and bind names.

The stored form of ``Status.Paid(amount: n)`` is ``["case", "Paid", [["amount", ["bind", 3]]]]``. If it matches, it puts
the amount into ``frame[3]``. A *frame* is the list of the program's variables, and a *slot* is an index in it.

An enum value is its case's name, such as ``"Open"``, or ``[name, fields]`` if the case has fields. A record is a dict.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from raftoral.errors import WorkflowFailed
from raftoral.lang.ir import decode_value
from raftoral.lang.primitives import same

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.evaluate.frames import Frame
    from raftoral.lang.ir import Node

Test: TypeAlias = "Callable[[Frame, Any], bool]"


def compile_pattern(node: Node) -> Test:
    """Return the test for a pattern. It assigns the pattern's variables as it matches."""
    match node:
        case ["any"]:
            return lambda frame, value: True
        case ["bind", slot]:
            return _bind(slot)
        # This case has one literal, and the next has several. Unlike `==`, `same` also compares types, so 1 does not
        # match true.
        case ["is", [plain]]:
            literal = decode_value(plain)
            return lambda frame, value: same(value, literal)
        case ["is", plains]:
            values = tuple(decode_value(plain) for plain in plains)
            return lambda frame, value: any(same(value, literal) for literal in values)
        case ["or", options]:
            tests = tuple(compile_pattern(option) for option in options)
            return lambda frame, value: any(test(frame, value) for test in tests)
        # A pattern without fields matches the case whether or not that has any.
        case ["case", name, []]:
            return lambda frame, value: value == name or (type(value) is list and value[0] == name)
        case ["case", name, fields]:
            inside = _fields(fields)
            return lambda frame, value: (
                type(value) is list and value[0] == name and inside(frame, value[1])
            )
        case ["record", fields]:
            within = _fields(fields)
            # The subject may have an optional type.
            return lambda frame, value: value is not None and within(frame, value)
        # This matches the fields of the error with which a concurrent branch has failed. An example is `code` in
        # `outcome.Failed(name: "Declined", code: 51)`.
        case ["error_fields", name, fields]:
            return _error_fields(name, fields)
        case _:
            # Stored programs are validated when they are decoded.
            raise AssertionError(f"decode admits no pattern {node!r:.40}")


def _bind(slot: int) -> Test:
    def bind(frame: Frame, value: Any) -> bool:
        frame[slot] = value
        return True

    return bind


def _error_fields(error: str, fields: Node) -> Test:
    """Return the test for an error's fields. It fails with ``BadValue`` if one of them is missing."""
    inside = _fields(fields)

    def test(frame: Frame, details: Any) -> bool:
        for name, _ in fields:
            if name not in (details or ()):
                raise WorkflowFailed(
                    "BadValue", f"the field {name} of {error} is missing or does not fit"
                )
        return inside(frame, details)

    return test


def _fields(fields: Node) -> Test:
    tests = tuple((name, compile_pattern(pattern)) for name, pattern in fields)
    return lambda frame, value: all(test(frame, value[name]) for name, test in tests)
