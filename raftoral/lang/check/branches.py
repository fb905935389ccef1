"""Checks the `.rwf` statements for concurrency and compensation: `parallel`, `race`, `saga` and `undo`.

    parallel as prices {
      branch air { compute p = quote("air")  give p }
      branch sea { compute p = quote("sea")  give p }
    }

A branch produces its result with `give`, and a `GiveTarget` collects the types of those statements. Here `prices`
becomes a record with the fields `air` and `sea`. A *saga* is a block that undoes (*compensates*) its finished steps if
it fails.

Each check reports errors to the checker and returns IR, the compiled program as nested lists. In the IR of a statement
with a result, the operation is followed by the *slot* (the index) of the result's variable and by the step's name. Both
are None if the statement has no name. A `Checked` is the IR, and whether the statement always exits its block.

``checker`` is the state of the pass over one body. Its main members here:

    value(node, type, subject)     returns the IR of an expression, and reports it unless it has that type
    block(node)                    returns the IR of a block, and whether it always exits before its end
    branch(block, before, after)   is `block` for one of several alternatives, which may share step names
    branch_type(target, always)    returns the common type of a branch's `give` statements
    declare(name, type, role)      adds a variable; the role "compute" is that of a step's result
    close_block()                  ends the scope of the innermost block's variables
    give_target                    collects the types of the `give` statements at the current position
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.lang import ast
from raftoral.lang.check import waits
from raftoral.lang.check.giving import GiveTarget
from raftoral.lang.definitions import Field, Shape
from raftoral.lang.diagnostics import Label
from raftoral.lang.types import (
    DURATION,
    INT,
    NOTHING,
    TIMESTAMP,
    OutcomeType,
    RecordType,
    Type,
    optional,
)

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.lang.ast import Ident
    from raftoral.lang.check.body import Body
    from raftoral.lang.check.nodes import Checked, Node


def check_limits(checker: Body, node: ast.Fan | ast.Parallel) -> list[Any]:
    """Return the IR of the options of concurrent branches: ``[limit, min, tolerate]``, and "outcomes" if given.

    `limit` is how many branches run at once, `min` how many must succeed, and `tolerate` how many may fail. With
    `outcomes`, the result says how each branch has ended.
    """
    limit = None if node.limit is None else checker.value(node.limit, INT, "a limit")
    least = None if node.least is None else checker.value(node.least, INT, "a minimum")
    tolerate: Node | None = None
    match node.tolerate:
        case None:
            pass
        case ast.Share(span, percent):
            if percent > 100:
                checker.error("RWF0220", "`tolerate` cannot exceed 100%", span)
            tolerate = ["share", percent]
        case expr:
            tolerate = ["count", checker.value(expr, INT, "the number of tolerated failures")]
    flags = [] if node.outcomes is None else ["outcomes"]
    return [limit, least, tolerate, *flags]


def entry_type(node: ast.Fan | ast.Parallel, kind: Type) -> Type:
    """Return the type of a branch's entry in the group's result, if the branch gives a ``kind``."""
    if node.outcomes is not None:
        return OutcomeType(kind)
    # With `min` or `tolerate`, the group can succeed although this branch has not. Its entry is then none.
    return kind if node.least is None and node.tolerate is None else optional(kind)


def report_unused_results(
    checker: Body, node: ast.Fan | ast.Parallel, targets: Iterable[GiveTarget], word: str
) -> None:
    """Report branch results and outcomes that are discarded because the group has no name.

    ``word`` is the keyword that would name it: `as` or `collect`.
    """
    if node.outcomes is not None:
        checker.error(
            "RWF0321",
            "the outcomes of the branches are never used",
            node.outcomes,
            f"add `{word} name`",
        )
    for target in targets:
        _report_unused_give(checker, target, word)


def _check_unique(checker: Body, names: list[Ident], subject: str) -> None:
    seen: dict[str, Ident] = {}
    for name in names:
        if name.text in seen:
            first = Label(seen[name.text].span, "first used here")
            message = f"duplicate {subject} name `{name.text}`"
            checker.diagnostics.error(
                "RWF0310", message, name.span, "used again here", labels=(first,)
            )
        seen.setdefault(name.text, name)


def _check_branch(checker: Body, node: ast.Branch, *, races: bool) -> tuple[Node, Type, GiveTarget]:
    """Return a branch's IR, result type and `give` statements. ``races`` is true for an arm of a `race`."""
    with checker.concurrent_branch() as target:
        # A branch that loses a race is compensated, so its steps may have `compensate` clauses, as in a saga.
        checker.in_saga = checker.in_saga or races
        body, exits = checker.block(node.block)
    return ["branch", node.name.text, body], checker.branch_type(target, always=exits), target


def _report_unused_give(checker: Body, target: GiveTarget, word: str = "as") -> None:
    """Report the first `give` with a value in a branch whose group has no name under which to store it."""
    for kind, span in target.kinds:
        if kind != NOTHING:
            checker.error(
                "RWF0321", "the value of this `give` is never used", span, f"add `{word} name`"
            )
            return


def parallel(checker: Body, node: ast.Parallel) -> Node:
    """Return the IR of a `parallel`. Its name is bound to a record of the branch results."""
    bounds = check_limits(checker, node)
    _check_unique(checker, [branch.name for branch in node.branches], "branch")
    if not node.branches:
        checker.error(
            "RWF0001",
            "`parallel` needs at least one branch",
            node.span,
            "write `branch name { ... }`",
        )
    arms: Node = []
    fields: dict[str, Field] = {}
    given: list[GiveTarget] = []
    for branch in node.branches:
        ir, kind, target = _check_branch(checker, branch, races=False)
        arms.append(ir)
        given.append(target)
        kind = entry_type(node, kind)
        # A field without a default, which belongs to this file.
        fields[branch.name.text] = Field(branch.name, kind, None, checker.definitions)
    if node.name is None:
        report_unused_results(checker, node, given, "as")
        return ["parallel", None, None, bounds, arms]
    checker.step(node.name)  # Reports a duplicate step name.
    # No file defines this record type. The offset tells it from another `parallel` of the same name.
    shape = f"parallel {node.name.text} {node.span.start}"
    checker.shapes[shape] = Shape(node.name, fields)
    slot = checker.declare(node.name, RecordType(shape), "compute").slot
    return ["parallel", slot, node.name.text, bounds, arms]


def race(checker: Body, node: ast.Race) -> Checked:
    """Return the IR of a `race`.

    An arm is a branch, a wait (`on`) or a timer (`after`). The block of an `on` or `after` arm runs after the
    race is decided, in the enclosing scope, like a case of a `match`.
    """
    if not node.arms:
        checker.error(
            "RWF0001", "`race` needs at least one arm", node.span, "write `on`, `after` or `branch`"
        )
    names = [arm.source if isinstance(arm, ast.OnArm) else arm.name for arm in node.arms
             if not isinstance(arm, ast.AfterArm)]  # fmt: skip
    _check_unique(checker, names, "arm")
    timers = [arm for arm in node.arms if isinstance(arm, ast.AfterArm)]
    for timer in timers[1:]:
        checker.error(
            "RWF0310",
            "a `race` can have only one `after`",
            timer.span,
            "the shorter one always wins",
        )
    # In a named race, a `give` in an `on` or `after` block supplies the race's result. In one without a name, it ends
    # the enclosing branch.
    outer = checker.give_target
    race_target = GiveTarget() if node.name is not None else None
    if race_target is not None:
        checker.give_target = race_target
    # Only one `on` or `after` block runs, so these blocks may use the same step names.
    before, after = checker.steps, dict(checker.steps)
    arms: Node = []
    # Whether some `on` or `after` block can reach its end.
    falls_through = False
    for arm in node.arms:
        ir, arm_exits = _check_arm(checker, arm, before, after, race_target)
        arms.append(ir)
        falls_through = falls_through or not (arm_exits or isinstance(arm, ast.Branch))
    branches = any(isinstance(arm, ast.Branch) for arm in node.arms)
    # If a branch wins, the code continues after the race.
    exits = bool(node.arms) and not falls_through and not branches
    checker.steps, checker.give_target = after, outer
    if node.name is None or race_target is None:
        return ["race", None, None, arms], exits
    checker.step(node.name)
    kind = checker.branch_type(race_target, always=not falls_through)
    slot = checker.declare(node.name, kind, "compute").slot
    # A `give` exits its arm, but the code then continues after the race.
    return ["race", slot, node.name.text, arms], exits and not race_target.kinds


def _check_arm(
    checker: Body,
    arm: ast.Branch | ast.OnArm | ast.AfterArm,
    before: dict[str, Ident],
    after: dict[str, Ident],
    race_target: GiveTarget | None,
) -> tuple[Node, bool]:
    """Return the IR of a `race` arm, and whether its block always exits.

    ``before`` holds the step names in use before the race; those of an `on` or `after` arm are added to ``after``.
    ``race_target`` collects the result types, and is None if the race has no name.
    """
    match arm:
        case ast.Branch():
            ir, kind, target = _check_branch(checker, arm, races=True)
            if race_target is None:
                _report_unused_give(checker, target)
            else:
                race_target.kinds.append((kind, arm.name.span))
            return ir, False
        case ast.AfterArm(_, value, block):
            delay = checker.value(
                value, TIMESTAMP if arm.until else DURATION, "the argument of `after`"
            )
            body, exits = checker.branch(block, before, after)
            return ["until" if arm.until else "after", delay, body], exits
        case ast.OnArm():
            # This scope holds the variable after `as`, which only the arm's block can see.
            checker.scope.open()
            # The IR of the signal, update or callback that the arm waits for.
            waited = waits.check_source(checker, arm)
            body, exits = checker.branch(arm.block, before, after)
            checker.close_block()
            return ["on", arm.source.text, waited, body], exits


def saga(checker: Body, node: ast.Saga) -> Checked:
    """Return the IR of a `saga`."""
    before, checker.in_saga = checker.in_saga, True
    block, exits = checker.block(node.block)
    checker.in_saga = before
    return ["saga", block], exits


def undo(checker: Body, node: ast.Undo) -> Node:
    """Return the IR of an `undo`, which must be inside a saga."""
    if not checker.in_saga:
        checker.error(
            "RWF0332", "`undo` outside of a saga", node.span, "no enclosing `saga { ... }`"
        )
    return ["undo"]
