"""Checks concurrency and compensation: `parallel`, `race`, `saga` and `undo`."""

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


def limits(b: Body, node: ast.Fan | ast.Parallel) -> list[Any]:
    """Return the IR of ``limit``, ``min``, ``tolerate`` and ``outcomes``."""
    limit = None if node.limit is None else b.value(node.limit, INT, "a limit")
    least = None if node.least is None else b.value(node.least, INT, "a minimum")
    tolerate: Node | None = None
    match node.tolerate:
        case None:
            pass
        case ast.Share(span, percent):
            if percent > 100:
                b.error("RWF0220", "`tolerate` cannot exceed 100%", span)
            tolerate = ["share", percent]
        case expr:
            tolerate = ["count", b.value(expr, INT, "the number of tolerated failures")]
    flags = [] if node.outcomes is None else ["outcomes"]
    return [limit, least, tolerate, *flags]


def entry_type(node: ast.Fan | ast.Parallel, kind: Type) -> Type:
    """Return the type of a branch's entry in the group's result, if the branch gives a ``kind``."""
    if node.outcomes is not None:
        return OutcomeType(kind)
    return kind if node.least is None and node.tolerate is None else optional(kind)


def report_unused_results(
    b: Body, node: ast.Fan | ast.Parallel, targets: Iterable[GiveTarget], word: str
) -> None:
    """Report branch results and outcomes that are discarded because the group has no name."""
    if node.outcomes is not None:
        b.error(
            "RWF0321",
            "the outcomes of the branches are never used",
            node.outcomes,
            f"add `{word} name`",
        )
    for target in targets:
        _report_unused_give(b, target, word)


def _check_unique(b: Body, names: list[Ident], what: str) -> None:
    seen: dict[str, Ident] = {}
    for name in names:
        if name.text in seen:
            first = Label(seen[name.text].span, "first used here")
            message = f"duplicate {what} name `{name.text}`"
            b.diagnostics.error("RWF0310", message, name.span, "used again here", labels=(first,))
        seen.setdefault(name.text, name)


def _branch(b: Body, node: ast.Branch, *, races: bool) -> tuple[Node, Type, GiveTarget]:
    with b.concurrent_branch() as target:
        b.in_saga = b.in_saga or races  # a losing branch can be compensated
        body, exits = b.block(node.block)
    return ["branch", node.name.text, body], b.branch_type(target, always=exits), target


def _report_unused_give(b: Body, target: GiveTarget, word: str = "as") -> None:
    for kind, span in target.kinds:
        if kind != NOTHING:
            b.error("RWF0321", "the value of this `give` is never used", span, f"add `{word} name`")
            return


def parallel(b: Body, node: ast.Parallel) -> Node:
    """Return the IR of a `parallel`. Its name is bound to a record of the branch results."""
    bounds = limits(b, node)
    _check_unique(b, [branch.name for branch in node.branches], "branch")
    if not node.branches:
        b.error(
            "RWF0001",
            "`parallel` needs at least one branch",
            node.span,
            "write `branch name { ... }`",
        )
    arms: Node = []
    fields: dict[str, Field] = {}
    given: list[GiveTarget] = []
    for branch in node.branches:
        ir, kind, target = _branch(b, branch, races=False)
        arms.append(ir)
        given.append(target)
        kind = entry_type(node, kind)
        fields[branch.name.text] = Field(branch.name, kind, None, b.definitions)
    if node.name is None:
        report_unused_results(b, node, given, "as")
        return ["parallel", None, None, bounds, arms]
    b.step(node.name)
    shape = f"parallel {node.name.text} {node.span.start}"
    b.shapes[shape] = Shape(node.name, fields)
    slot = b.declare(node.name, RecordType(shape), "compute").slot
    return ["parallel", slot, node.name.text, bounds, arms]


def race(b: Body, node: ast.Race) -> Checked:
    """Return the IR of a `race`.

    An arm is a branch, a wait (`on`) or a timer (`after`). The block of an `on` or `after` arm runs after the
    race is decided, in the enclosing scope, like a case of a `match`.
    """
    if not node.arms:
        b.error(
            "RWF0001", "`race` needs at least one arm", node.span, "write `on`, `after` or `branch`"
        )
    names = [arm.source if isinstance(arm, ast.OnArm) else arm.name for arm in node.arms
             if not isinstance(arm, ast.AfterArm)]  # fmt: skip
    _check_unique(b, names, "arm")
    timers = [arm for arm in node.arms if isinstance(arm, ast.AfterArm)]
    for timer in timers[1:]:
        b.error(
            "RWF0310",
            "a `race` can have only one `after`",
            timer.span,
            "the shorter one always wins",
        )
    outer = b.give_target
    race_target = GiveTarget() if node.name is not None else None
    if race_target is not None:
        b.give_target = race_target
    before, after = b.steps, dict(b.steps)
    arms: Node = []
    falls_through = False
    for arm in node.arms:
        ir, arm_exits = _arm(b, arm, before, after, race_target)
        arms.append(ir)
        falls_through = falls_through or not (arm_exits or isinstance(arm, ast.Branch))
    branches = any(isinstance(arm, ast.Branch) for arm in node.arms)
    exits = bool(node.arms) and not falls_through and not branches
    b.steps, b.give_target = after, outer
    if node.name is None or race_target is None:
        return ["race", None, None, arms], exits
    b.step(node.name)
    kind = b.branch_type(race_target, always=not falls_through)
    slot = b.declare(node.name, kind, "compute").slot
    return ["race", slot, node.name.text, arms], exits and not race_target.kinds


def _arm(
    b: Body,
    arm: ast.Branch | ast.OnArm | ast.AfterArm,
    before: dict[str, Ident],
    after: dict[str, Ident],
    race_target: GiveTarget | None,
) -> tuple[Node, bool]:
    match arm:
        case ast.Branch():
            ir, kind, target = _branch(b, arm, races=True)
            if race_target is None:
                _report_unused_give(b, target)
            else:
                race_target.kinds.append((kind, arm.name.span))
            return ir, False
        case ast.AfterArm(_, value, block):
            delay = b.value(value, TIMESTAMP if arm.until else DURATION, "the argument of `after`")
            body, exits = b.branch(block, before, after)
            return ["until" if arm.until else "after", delay, body], exits
        case ast.OnArm():
            b.scope.open()
            waited = waits.source(b, arm)
            body, exits = b.branch(arm.block, before, after)
            b.close_block()
            return ["on", arm.source.text, waited, body], exits


def saga(b: Body, node: ast.Saga) -> Checked:
    """Return the IR of a `saga`."""
    before, b.in_saga = b.in_saga, True
    block, exits = b.block(node.block)
    b.in_saga = before
    return ["saga", block], exits


def undo(b: Body, node: ast.Undo) -> Node:
    """Return the IR of an `undo`, which must be inside a saga."""
    if not b.in_saga:
        b.error("RWF0332", "`undo` outside of a saga", node.span, "no enclosing `saga { ... }`")
    return ["undo"]
