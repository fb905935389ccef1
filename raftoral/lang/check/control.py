"""Checks the control flow of `.rwf`: `if`, `match`, `try`, `return`, `give`, `break` and `continue`.

`.rwf` is Raftoral's own workflow language. Its compiler reports, for example, a `break` outside a loop, or a `match`
that misses a case. `give` ends a concurrent branch with a result, as `return` ends a function.

The checks return IR, the compiled program as nested lists, in which a *slot* is the index of a variable. A `Checked` is
the IR, and whether the statement always exits its block.

``checker`` is the state of the pass over one body. Its main members here:

    value(node, type, subject)     returns the IR of an expression, and reports it unless it has that type
    block(node)                    returns the IR of a block, and whether it always exits before its end
    branch(block, before, after)   is `block` for one of several alternatives, which may share step names
    declare(name, type, role)      adds a variable; its role, such as "loop" or "catch", says what has bound it
    non_none_paths(condition)      returns what is not none if a condition is true, and if it is false
    narrowing(keys)                treats these variables and fields as not none inside a `with`
    narrowed_at_end                holds what was not none at the end of the block that was checked last
    output                         is the type that `return` must have
    pure                           names the function that is being checked, and is empty for a workflow
    give_target                    collects the types of the `give` statements at the current position
    in_branch, in_finally          say whether the statement is inside a concurrent branch, or a `finally` block
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.check.coverage import Constructor, Coverage, TooComplex
from raftoral.lang.check.expressions import RESULT
from raftoral.lang.check.patterns import pattern
from raftoral.lang.source import Span
from raftoral.lang.types import BOOL, UNKNOWN, ErrorType, Type, required, show

if TYPE_CHECKING:
    from raftoral.lang.check.body import Body
    from raftoral.lang.check.coverage import Row
    from raftoral.lang.check.nodes import Checked, Node
    from raftoral.lang.check.patterns import CheckedPattern


# ------------------------------------------------------------------ jumps
def jump(checker: Body, node: ast.Return | ast.Give | ast.Break | ast.Continue) -> Node:
    """Return the IR of a jump, and report an error if it is not allowed here."""
    word = type(node).__name__.lower()
    match node:
        case ast.Return(span, value):
            # In a branch, the `return` itself is the error. `UNKNOWN` accepts any value, which avoids a second one.
            ir = checker.value(value, UNKNOWN if checker.in_branch else checker.output, RESULT)
            if checker.in_finally:
                _report_jump_in_finally(checker, span, word)
            elif checker.in_branch:
                message = "`return` is not allowed inside a branch"
                checker.error("RWF0322", message, span, "a branch ends with `give`")
            return ["return", ir]
        case ast.Give(span, value):
            kind, ir = checker.expr(value)
            if checker.in_finally:
                _report_jump_in_finally(checker, span, word)
            elif checker.give_target is None:
                message = "`give` outside of a branch"
                label = (
                    "no enclosing branch" if not checker.pure else "a function ends with `return`"
                )
                checker.error("RWF0321", message, span, label)
            else:
                checker.give_target.kinds.append((kind, value.span))
            return ["give", ir]
        case ast.Break(span) | ast.Continue(span):
            # `loop_depth` starts at 0 again in a `finally` or a branch, so it counts only the loops inside those.
            if not checker.loop_depth and checker.in_finally:
                _report_jump_in_finally(checker, span, word)
            elif not checker.loop_depth:
                label = "no loop in this branch" if checker.in_branch else "no enclosing loop"
                checker.error("RWF0322", f"`{word}` outside of a loop", span, label)
            return [word]


def _report_jump_in_finally(checker: Body, span: Span, word: str) -> None:
    message = f"`{word}` is not allowed inside `finally`"
    checker.error("RWF0330", message, span, "it would discard a pending error or result")


# ------------------------------------------------------------------ conditionals
def if_statement(checker: Body, node: ast.If) -> Checked:
    """Return the IR of an `if`.

    It also updates ``checker.narrowed``, the variables and fields that are known not to be none. Each is a string key:
    "3" is the variable in slot 3, and "3.address" is its field.
    """
    # `checker.steps` has the step names in use. Only one arm runs, so each starts from `before` and adds to `after`.
    before, after = checker.steps, dict(checker.steps)
    # What is known not to be none at the end of each path that continues after the `if`.
    ends: list[frozenset[str]] = []
    arms: Node = []
    all_exit = True
    for arm in node.arms:
        condition = checker.value(arm.condition, BOOL, "a condition")
        if_true, if_false = checker.non_none_paths(arm.condition)
        known, checker.narrowed = checker.narrowed, checker.narrowed | if_true
        block, exits = checker.branch(arm.block, before, after)
        ends += [] if exits else [checker.narrowed_at_end]
        arms.append([condition, block])
        all_exit = all_exit and exits
        # The condition is false in the next arm, and after the `if` if this arm exits.
        checker.narrowed = known | if_false
    otherwise: Node | None = None
    always_exits = False
    if node.otherwise is not None:
        otherwise, exits = checker.branch(node.otherwise, before, after)
        always_exits = all_exit and exits
        ends += [] if exits else [checker.narrowed_at_end]
    else:
        ends.append(checker.narrowed)
    checker.narrowed = _not_none_on_all_paths(ends)
    checker.steps = after
    return ["if", arms, otherwise], always_exits


def _not_none_on_all_paths(ends: list[frozenset[str]]) -> frozenset[str]:
    """Return what is not none after an `if`, given what is not none at the end of each path through it.

    The sets hold strings. If `x` has slot 3, then "3" says that a test has found `x` not to be none, and "3.=" that `x`
    was assigned a value. After ``if x is none { x = 0 }``, one path has {"3.="} and the other {"3"}. Either is enough,
    so the result has "3".
    """

    def holds(key: str, end: frozenset[str]) -> bool:
        is_tested, is_assigned = key in end, f"{key}.=" in end
        return is_tested or is_assigned

    candidates = {key for end in ends for key in end}
    return frozenset(key for key in candidates if all(holds(key, end) for end in ends))


def match(checker: Body, node: ast.Match) -> Checked:
    """Return the IR of a `match`, which must be exhaustive and have no unreachable case."""
    kind, subject = checker.expr(node.subject)
    # The subject is evaluated once, into a hidden variable.
    slot = checker.scope.allocate_slot(kind)
    before, after = checker.steps, dict(checker.steps)
    # `Coverage` works on a table, with a row for each earlier case and a column for each value that is matched. A
    # `match` has one subject, so each row is a tuple of one item: the set of values (the *space*) that the case
    # matches. A case with a guard may not match, so it has no row.
    rows: list[Row] = []
    exits = True
    cases: Node = []
    coverage = Coverage(checker.definitions.known)
    # After an error, the spaces are unreliable, so the checks for unreachable and missing cases are skipped.
    has_error = kind == UNKNOWN
    for case in node.cases:
        count_before = len(checker.diagnostics)
        # The result has the pattern's `ir`, its `space`, and the names that it binds (`bound`).
        checked = pattern(checker, case.pattern, kind)
        has_error = has_error or len(checker.diagnostics) > count_before
        has_error = has_error or not _check_reachable(checker, coverage, case, checked, rows, kind)
        checker.scope.open()
        _bind(checker, None if has_error else coverage, checked, rows, kind)
        guard = None
        if case.guard is not None:
            guard = checker.value(case.guard, BOOL, "a guard")
        else:
            rows.append((checked.space,))
        not_none = frozenset() if case.guard is None else checker.non_none_paths(case.guard)[0]
        with checker.narrowing(not_none):
            block, block_exits = checker.branch(case.block, before, after)
        checker.close_block()
        cases.append([checked.ir, guard, block])
        exits = exits and block_exits
    checker.steps = after
    if not has_error:
        _check_exhaustive(checker, coverage, node, rows, kind)
    return ["match", subject, slot, cases], exits and bool(cases)


def _bind(
    checker: Body, cover: Coverage | None, checked: CheckedPattern, rows: list[Row], kind: Type
) -> None:
    """Declare the variables that a pattern binds, and fill their slots into its IR.

    After ``case none``, the `x` of a later ``case x`` cannot be none, so it loses its optional type. ``cover`` is None
    after an error.
    """
    for name, bound, ir in checked.bound:
        # In ``case x`` the name is the whole pattern, and not a part of one. So it has the subject's type, ``kind``.
        is_whole_pattern = ir is checked.ir
        # `required` turns ``int?`` into ``int``, so it changes only an optional type.
        is_optional_subject = is_whole_pattern and bound != required(kind)
        if is_optional_subject and not _is_none_unmatched(cover, rows, kind):
            bound = required(kind)
        # `ir` is ["bind", slot]. The role "loop" makes the variable read-only, like that of a loop.
        ir[1] = checker.declare(name, bound, "loop").slot


def _is_none_unmatched(cover: Coverage | None, rows: list[Row], kind: Type) -> bool:
    """Return whether `none` may still be unmatched after ``rows``."""
    try:
        # Ask whether a further row for ``case none`` would be *useful*: would match a value that no row matches.
        return cover is None or cover.is_useful(rows, (Constructor("none"),), [kind])
    except TooComplex:
        return True


def _check_reachable(
    checker: Body,
    cover: Coverage,
    case: ast.Case,
    checked: CheckedPattern,
    rows: list[Row],
    kind: Type,
) -> bool:
    """Report an unreachable case. Returns False if the patterns are too complex to analyze."""
    try:
        if not cover.is_useful(rows, (checked.space,), [kind]):
            message, label = "unreachable case", "earlier cases match all of its values"
            checker.error("RWF0231", message, case.pattern.span, label)
    except TooComplex:
        checker.error("RWF0403", "these patterns are too complex to check", case.span)
        return False
    return True


def _check_exhaustive(
    checker: Body, cover: Coverage, node: ast.Match, rows: list[Row], kind: Type
) -> None:
    """Report a `match` that is not exhaustive."""
    try:
        missing = cover.find_unmatched(rows, [kind])
    except TooComplex:
        checker.error("RWF0403", "these patterns are too complex to check", node.span)
        return
    if missing is None:
        return
    keyword = Span(node.span.start, node.span.start + len("match"))
    # A pattern for a value that no case matches, such as "Color.Red", or "_" if there is none to name.
    example = missing[0]
    checker.diagnostics.error(
        "RWF0230",
        f"`match` does not cover every {'value' if example == '_' else show(kind)}",
        keyword,
        f"add `case {example} {{ ... }}`",
        help=() if example == "_" else ("or `case _ { ... }` for all remaining values",),
    )


# ------------------------------------------------------------------ failures
def try_statement(checker: Body, node: ast.Try) -> Checked:
    """Return the IR of a `try`."""
    if not node.catches and node.final is None:
        checker.error("RWF0001", "`try` needs a `catch` or a `finally`", node.span)
    # `before_finally` says that a `finally` block has yet to run. The check of `restart`, a statement that would skip
    # that block, reads it. It is set for the body and the handlers.
    outer_before_finally = checker.before_finally
    checker.before_finally |= node.final is not None
    body, exits = checker.block(node.block)
    catches: Node = []
    for handler in node.catches:
        block, block_exits = catch(checker, handler, node)
        catches.append(block)
        exits = exits and block_exits
    checker.before_finally = outer_before_finally
    final: Node | None = None
    if node.final is not None:
        # No jump may leave a `finally`, so hide the enclosing loops from `break` and `continue`.
        outer_loops, outer_in_finally = checker.loop_depth, checker.in_finally
        checker.loop_depth, checker.in_finally = 0, True
        final, block_exits = checker.block(node.final)
        checker.loop_depth, checker.in_finally = outer_loops, outer_in_finally
        exits = exits or block_exits
    return ["try", body, catches, final], exits


def catch(checker: Body, node: ast.Catch, parent: ast.Try) -> tuple[Node, bool]:
    """Return the IR of one `catch`."""
    names = checker.definitions.error_names(node.names)
    earlier = [other for other in parent.catches if other.span.start < node.span.start]
    for name in node.names:
        # A bare `catch` takes every error but `Cancelled`, so a reader expects the named ones before it.
        is_after_bare = name.text != "Cancelled" and any(not other.names for other in earlier)
        if is_after_bare or any(name.text == n.text for other in earlier for n in other.names):
            checker.error(
                "RWF0231", f"`{name.text}` is already caught above", name.span, "unreachable"
            )
    checker.scope.open()
    slot = None
    if node.variable is not None:
        kind: Type = ErrorType(names[0]) if len(names) == 1 else ErrorType(None, tuple(names))
        # An undefined name was reported and left out of `names`. The variable's uses then get no further errors.
        kind = kind if len(names) == len(node.names) else UNKNOWN
        slot = checker.declare(node.variable, kind, "catch").slot
    block, exits = checker.block(node.block)
    checker.close_block()
    if "Cancelled" in names and not exits:
        checker.diagnostics.error(
            "RWF0331",
            "a cancelled run must end",
            Span(node.span.start, node.span.start + len("catch")),
            "this catches `Cancelled` and continues",
            help=("end the block with `fail e` or `return ...`",),
        )
    return [names, slot, block], exits
