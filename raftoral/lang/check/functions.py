"""Checks the functions (`fn`) of a `.rwf` program, and generates their IR.

Functions run again on every replay of a workflow, so they must be pure. They must also be non-recursive and of bounded
depth. The IR is the intermediate representation, nested lists that the evaluator runs.

`check_function` checks one body, and `check_calls` the calls between functions. At that stage, a call names its
function by a key, (file, name). `link_functions` then numbers the functions that one workflow or test needs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeAlias

from raftoral.lang.check.body import Body
from raftoral.lang.check.nodes import number_calls
from raftoral.lang.definitions import find_cycles
from raftoral.lang.scope import Scope
from raftoral.lang.types import UNKNOWN, Type

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.lang.check.nodes import Node
    from raftoral.lang.definitions import Definitions, Function
    from raftoral.lang.diagnostics import Diagnostics

STACK_MAX: Final = 250
"""The deepest nesting of expressions and blocks along a call chain, so that no run needs a deep stack."""


@dataclass(frozen=True, slots=True)
class Compiled:
    """A checked function: its IR, the functions that it calls, and its nesting depth.

    ``parameters`` and ``slots`` count its parameters and all its variables. ``decoded`` lists the types that it
    passes to `decode`. ``height`` is the nesting depth without its callees, which counts towards `STACK_MAX`.
    """

    function: Function
    parameters: int
    slots: int
    body: Node
    calls: list[tuple[Node, Function]]
    decoded: list[Type]
    height: int
    checked: Body
    """The checker's state, from which a debugger reads variables and spans."""


Functions: TypeAlias = "dict[tuple[str, str], Compiled]"
"""All functions of a program, by `Function.key`."""


def check_function(
    function: Function, definitions: Definitions, diagnostics: Diagnostics
) -> Compiled:
    """Check one function and return its IR."""
    name = function.name
    scope = Scope(diagnostics, f"fn {name.text}")
    # `Body` checks statements. `pure` makes it report each effect as an error, and is the function's name in those
    # messages.
    body = Body(definitions, diagnostics, scope, pure=f"fn {name.text}")
    # An error about an effect in the body points to this name.
    body.pure_at = name.span
    # The type that each `return` must have.
    body.output = function.result
    if function.definition.result is None:
        diagnostics.error(
            "RWF0233",
            f"`fn {name.text}` has no result type",
            name.span,
            "add `-> type` after the parameters",
        )
        # This type accepts any `return`, which avoids follow-on errors.
        body.output = UNKNOWN
    for param in function.params.values():
        # An unused parameter gets no warning.
        scope.declare(param.name, param.type, "input").used = True
    # With `new=False`, the body shares the scope of the parameters.
    # `exits` says whether every path leaves the block before its end, as by `return`.
    node, exits = body.block(function.definition.block, new=False)
    if not exits:
        body.report_missing_return(function.definition.block)
    # The checks that need the whole body, such as that for unused variables.
    body.finish()
    # The deepest expression, plus two levels for each nested block and two for the function itself.
    height = body.depth_seen + 2 * body.block_depth_seen + 2
    return Compiled(
        function,
        len(function.params),
        len(scope.variables),
        node,
        body.calls,
        body.decoded,
        height,
        body,
    )


def check_calls(functions: Functions, path: str, diagnostics: Diagnostics) -> None:
    """Report functions in the file ``path`` that are recursive or whose calls nest too deeply.

    ``functions`` also holds those of the imported files, which have already passed this check.
    """
    # The keys of the functions that each function calls.
    uses = {
        key: {called.key for _, called in compiled.calls} for key, compiled in functions.items()
    }
    for cycle in find_cycles(uses):
        at = functions[cycle[0]].function.name.span
        chain = " -> ".join(name for _, name in (*cycle, cycle[0]))
        help_ = ("use a loop: `for x in xs` or `while c max n`",)
        message = f"functions cannot be recursive: {chain}"
        diagnostics.error("RWF0302", message, at, help=help_)
    # The heights are defined only if there is no recursion.
    if diagnostics.has_errors:
        return
    heights: dict[tuple[str, str], int] = {}
    for key in in_call_order(functions, functions):
        inner = max((heights[called.key] for _, called in functions[key].calls), default=0)
        heights[key] = functions[key].height + inner
        # The first part of a key is the file. These diagnostics can point only into `path`.
        if heights[key] > STACK_MAX and key[0] == path:
            at = functions[key].function.name.span
            message = f"function calls are nested deeper than {STACK_MAX} levels in total"
            diagnostics.error("RWF0403", message, at)
            return


def link_functions(
    calls: Iterable[tuple[Node, Function]], functions: Functions
) -> tuple[dict[tuple[str, str], int], Node]:
    """Number the functions that are reachable from ``calls``. Returns the numbers and the functions' IR.

    Callees get lower numbers than their callers. Each function becomes ``[number of parameters, number of variables,
    body]``.
    """
    order = in_call_order([function.key for _, function in calls], functions)
    numbers = {key: number for number, key in enumerate(order)}
    reachable = [functions[key] for key in order]
    return numbers, [
        [compiled.parameters, compiled.slots, number_calls(compiled.body, numbers)]
        for compiled in reachable
    ]


def in_call_order(wanted: Iterable[tuple[str, str]], functions: Functions) -> list[tuple[str, str]]:
    """Return the functions that are reachable from ``wanted``, callees before callers."""
    done: dict[tuple[str, str], None] = {}
    # Post-order traversal: each key is pushed again as `ready`, beneath its callees.
    todo = [(key, False) for key in reversed(list(wanted))]
    while todo:
        key, ready = todo.pop()
        if key in done:
            continue
        if ready:
            done[key] = None
            continue
        todo.append((key, True))
        todo.extend((called.key, False) for _, called in reversed(functions[key].calls))
    return list(done)
