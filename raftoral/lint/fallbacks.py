"""Find out whether a bug that a handler swallows can lead from finished work to more work (RPY36).

    for card in order.cards:
        with scope(card):
            try:
                receipt = yield from Compute("pay", charge, card).raises("Declined")
                return receipt["id"]
            except Exception:
                continue

If the receipt has no "id", the `KeyError` comes after the payment, and the loop charges the next card too. Without the
handler, that bug would park (block) the run until the code is fixed. `raftoral.lint.traps` reports the handler if both
hold: the block may raise after a step that does *work* outside the run, and another such step can follow the handler,
also in a caller of the same module. `falls_back` tests both, with `_may_raise_after_work` and `_reaches_work`.

A *helper* is a function of the project that the workflow calls. `Names` resolves the names in one function.
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Final

from raftoral.advice.message_lines import is_message
from raftoral.lint.indirect import is_activity_or_workflow
from raftoral.lint.kinds import Names
from raftoral.lint.modules import Function, Project, own_nodes
from raftoral.lint.walking import effect_of, walk

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

WITHOUT_WORK: Final = frozenset(
    {"Log", "Now", "Random", "Uuid", "ThisRun", "HistoryIsLong", "Checkpoint", "SetCell"}
    | {"Sleep", "SleepUntil", "ReceiveSignal", "Update", "Race"}
)
"""The effects that do nothing outside their run. The branches of a race are judged by themselves."""
_LOOPS: Final = (ast.For, ast.While)
_Seen = frozenset[Function]
"""The functions that are being read already. That ends recursion."""


class _Code:
    """A function, with the parent of each of its nodes."""

    def __init__(self, project: Project, function: Function) -> None:
        self.function, self.names = function, Names.of(project, function)
        self.parents = {
            child: node for node in ast.walk(function.node) for child in ast.iter_child_nodes(node)
        }


def takes_steps(
    names: Names, statements: Sequence[ast.AST], ignored: Collection[str] = WITHOUT_WORK
) -> bool:
    """Return whether some statements or their helpers yield anything but the ``ignored`` effects."""
    # `walk` yields each effect and each yield, also in helpers. `where` is the `Names` of the function that has it.
    for where, node, _ in walk(names, statements):
        yielded = node.value if isinstance(node, ast.Yield | ast.YieldFrom) else node
        if not isinstance(yielded, ast.Call):
            return True  # Such as a generator that the caller has passed in.
        is_helper = isinstance(where.target(yielded.func), Function)
        # `effect_of` names the effect (the description of a step) that a call creates, such as "Compute".
        if not is_helper and effect_of(yielded, where) not in ignored:
            return True
    return False


def falls_back(
    names: Names, guard: ast.Try | ast.TryStar | ast.With, handler: Sequence[ast.stmt]
) -> bool:
    """Return whether a bug after a step in the body of ``guard`` can pass through ``handler`` to another step.

    ``guard`` is a `try`, or a ``with suppress(...)``, whose ``handler`` is empty.
    """
    code = _Code(names.project, names.function)
    may_raise = _may_raise_after_work(code, guard.body, seen=frozenset())
    return may_raise and _reaches_work(code, guard, handler, seen=frozenset())


def _may_raise_after_work(code: _Code, body: Sequence[ast.stmt], seen: _Seen) -> bool:
    """Return whether some code may raise after the first step that does work, in ``body`` or in a helper of it."""
    nodes = [each for statement in body for each in _unless_raised(statement)]
    steps = [
        each
        for each in nodes
        if isinstance(each, ast.Yield | ast.YieldFrom) and takes_steps(code.names, [each])
    ]
    if not steps:
        return False
    # "After" goes by the position in the source. The code inside the step, such as its arguments, runs before the work.
    first = min(steps, key=_end)
    inside = {*ast.walk(first)}
    later = [each for each in nodes if each not in inside and _end(each) >= _end(first)]
    assigned = {
        each.id for each in nodes if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)
    }
    if any(_may_raise(code, each, assigned) for each in later):
        return True
    # The bug may also be inside a helper that a step calls, as in `yield from pay(card)`.
    helpers = {code.names.target(getattr(each.value, "func", each)) for each in steps} - seen
    return any(
        _may_raise_after_work(_Code(code.names.project, each), each.node.body, seen | {each})
        for each in helpers
        if isinstance(each, Function)
    )


def _unless_raised(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and its parts, except those of inner functions and of `raise`, which is no bug."""
    if not isinstance(node, ast.Raise | ast.FunctionDef | ast.Lambda):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _unless_raised(child)


def _end(node: ast.AST) -> tuple[int, int]:
    return getattr(node, "end_lineno", 0), getattr(node, "end_col_offset", 0)


def _may_raise(code: _Code, node: ast.AST, assigned: set[str]) -> bool:
    """Return whether a node may raise for an unexpected value. Keeping, counting or logging a result does not.

    ``assigned`` are the variables that the block sets. They may hold a step's result, whose shape the source does not
    show.
    """
    match node:
        case ast.Subscript(ctx=ast.Load()) | ast.BinOp() | ast.Assert():
            return True
        case ast.Assign([ast.Tuple() | ast.List()], value):
            # Unpacking, as in `a, b = result`.
            return not isinstance(value, ast.Tuple)
        case ast.AugAssign(value=value):
            # `total += result`, but not `count += 1`.
            return not isinstance(value, ast.Constant)
        case ast.Attribute(owner):
            # `(yield from pay(card)).id`, or `receipt.id` if the block assigns `receipt`.
            return isinstance(owner, ast.Yield | ast.YieldFrom) or (
                getattr(owner, "id", "") in assigned
            )
        case ast.For(iter=items) | ast.comprehension(iter=items):
            # `for line in receipt`, which fails if the result is None.
            return getattr(items, "id", "") in assigned
        case ast.Call(callee):
            parent = code.parents[node]
            is_step = isinstance(parent, ast.Yield | ast.YieldFrom) or effect_of(node, code.names)
            is_kept = getattr(callee, "attr", "") in ("append", "add")
            # `is_message` is true of a statement that writes a log line or raises an error.
            return not (is_step or is_kept or is_message(parent))
        case _:
            return False


def _reaches_work(code: _Code, node: ast.AST, ahead: Sequence[ast.AST], seen: _Seen) -> bool:
    """Return whether a step can follow if the statements ``ahead`` run, and then what is after ``node``.

    This climbs from ``node`` to the top of its function, and looks at the rest of each enclosing block. ``jump`` is the
    `raise`, `return`, `break` or `continue` that control has met, which skips those statements.
    """
    jump = _jump_in(ahead)
    while jump not in (ast.Raise, ast.Return) and node is not code.function.node:
        parent = code.parents[node]
        rest = [] if jump else _rest_of_block(parent, node)
        jump = jump or _jump_in(rest)
        if (
            isinstance(parent, _LOOPS)
            and node in parent.body
            and jump not in (ast.Raise, ast.Return)
        ):
            # Unless the jump is a `break`, the loop's body runs again. Either way, the jump ends at this loop.
            rest += [] if jump is ast.Break else [*parent.body, *parent.orelse]
            jump = None
        if takes_steps(code.names, rest):
            return True
        node = parent
    return jump is not ast.Raise and _caller_reaches_work(code, seen | {code.function})


def _rest_of_block(parent: ast.AST, node: ast.AST) -> list[ast.AST]:
    """Return the statements after ``node`` in its block, or the branches that it decides between."""
    if isinstance(parent, ast.If | ast.While) and node is parent.test:
        branches = (*parent.body, *parent.orelse)
        # The wrapper hides their jumps from `_jump_in`, since it is not certain which branch runs.
        return [ast.If(ast.Constant(value=True), [*branches], [])]
    for name in ("body", "orelse", "finalbody"):
        if isinstance(block := getattr(parent, name, None), list) and node in block:
            return block[block.index(node) + 1 :]
    return []


def _jump_in(statements: Sequence[ast.AST]) -> type | None:
    """Return the class of the statement that always leaves a block, if it has one."""
    jumps = ast.Raise | ast.Return | ast.Break | ast.Continue
    return next((type(each) for each in statements if isinstance(each, jumps)), None)


def _caller_reaches_work(helper: _Code, seen: _Seen) -> bool:
    """Return whether a function of a helper's module can take a step after that helper has returned."""
    # The return of a workflow ends its run.
    if is_activity_or_workflow(helper.function, helper.names):
        return False
    for function in helper.function.module.functions:
        if function.is_generator and function not in seen:
            code = _Code(helper.names.project, function)
            for node in own_nodes(function.node):
                match node:
                    # A call of the helper that a step can follow. Nothing in this function follows `return (yield from
                    # helper())`.
                    case ast.YieldFrom(ast.Call(callee)) if (
                        code.names.target(callee) is helper.function
                        and not isinstance(code.parents[node], ast.Return)
                        and _reaches_work(code, node, (), seen)
                    ):
                        return True
                    case _:
                        pass
    return False
