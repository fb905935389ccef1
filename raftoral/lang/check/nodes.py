"""Helpers for building the IR of a `.rwf` program, and the return types of the checker's methods.

IR is the intermediate representation that is stored and run. A node is a list ``[operation, operands...]``.
For example, ``1 + 2`` is ``["do", "add.int", [["const", 1], ["const", 2]]]``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from raftoral.lang.ir import encode_value

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftoral.lang.types import Type
    from raftoral.values import Value

Node: TypeAlias = "list[Any]"
Typed: TypeAlias = "tuple[Type, Node]"
"""The type of an expression and its IR."""

Checked: TypeAlias = "tuple[Node | None, bool]"
"""The IR of a statement (None if it has none), and whether the code after it is unreachable."""


def number_calls(node: Any, numbers: Mapping[tuple[str, str], int]) -> Any:
    """Return a copy of the IR in which calls refer to functions by their ``numbers``.

    The checker writes a call as ``["call", (file, name), arguments]``, since the numbers are known only at the end.
    """
    if type(node) is not list:
        return node
    # The call of a child workflow also starts with "call", but only that of a function has a tuple.
    if len(node) == 3 and node[0] == "call" and type(node[1]) is tuple:
        return ["call", numbers[node[1]], number_calls(node[2], numbers)]
    return [number_calls(part, numbers) for part in node]


def const(value: Value) -> Node:
    """Return the node of a constant."""
    return ["const", encode_value(value)]


def do(primitive: str, *args: Node) -> Node:
    """Return the node that applies a primitive: a built-in operation such as ``"add.int"``."""
    return ["do", primitive, list(args)]
