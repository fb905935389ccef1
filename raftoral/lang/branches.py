"""Enumerates the statements and branches of a `.rwf` workflow, for coverage reports.

A branch here is any way that a run can take at a statement. A loop has two, for example: into its body, and past it
without an iteration. Each has a label, such as "else" or "no turn", where a *turn* is an iteration.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.lang import ast

if TYPE_CHECKING:
    from collections.abc import Iterator

_DECLARATIONS: Final = (ast.SignalDef, ast.QueryDef, ast.UpdateDef)

_DESCRIPTIONS: Final = {
    "a turn": ("loop body", "the body of the loop in line {}"),
    "no turn": ("loop with no iterations", "the loop in line {} with no iterations"),
    "no failure": ("try without an error", "the `try` in line {} without an error"),
    "in time": ("await without timing out", "the `await` in line {} without timing out"),
    "as required": ("require passing", "the `require` in line {} passing"),
}
"""The short and the long description of each label that is no keyword. Users' tests see the labels themselves."""


def statements(block: ast.Block) -> list[ast.Stmt]:
    """Return all statements of a body in source order, which is how a compiled workflow numbers them."""
    collected: list[ast.Stmt] = []
    todo: list[Any] = [block]
    while todo:
        node = todo.pop()
        if isinstance(node, tuple):
            todo.extend(node)
            continue
        if isinstance(node, ast.Block):
            collected += [
                statement
                for statement in node.statements
                if not isinstance(statement, _DECLARATIONS)
            ]
        # Syntax nodes are dataclasses, so this visits all their fields.
        todo.extend(getattr(node, name) for name in getattr(type(node), "__match_args__", ()))
    return sorted(collected, key=lambda statement: statement.span.start)


def describe_branch_briefly(label: str) -> str:
    """Describe a branch that `branches_at` yields, for a list that shows its line number separately."""
    return _DESCRIPTIONS[label][0] if label in _DESCRIPTIONS else label


def describe_branch(label: str, line: int) -> str:
    """Describe a branch that `branches_at` yields, as in "the loop in line 36 with no iterations"."""
    if label in _DESCRIPTIONS:
        return _DESCRIPTIONS[label][1].format(line)
    return f"the `{label}` in line {line}"


def branches_at(node: ast.Stmt) -> Iterator[tuple[str, int]]:
    """Yield the label and the source offset of each branch that a run can take at a statement.

    An implicit branch, such as the missing `else` of an `if`, has the offset of the statement.
    """
    start = node.span.start
    match node:
        case ast.If(_, arms, otherwise):
            for arm in arms:
                yield "if", arm.condition.span.start
            yield "else", start if otherwise is None else otherwise.span.start
        case ast.Match(_, _, cases):
            for case in cases:
                yield "case", case.span.start
        case ast.For() | ast.While():
            yield "a turn", node.block.span.start
            yield "no turn", start
        case ast.Try(_, _, [_, *_] as catches):  # With only a `finally`, there is one way.
            yield "no failure", start
            for catch in catches:
                yield "catch", catch.span.start
        case ast.Parallel(branches=branches):
            for branch in branches:
                yield "branch", branch.span.start
        case ast.Race(_, _, arms_):
            for arm_ in arms_:
                yield _ARMS[type(arm_)], arm_.span.start
        case ast.Await(otherwise=ast.Block(span)) | ast.AwaitRun(otherwise=ast.Block(span)):
            yield "in time", start
            yield "else", span.start
        case ast.Require(_, _, otherwise_):
            yield "as required", start
            yield "else", otherwise_.span.start
        case _:
            pass


_ARMS: Final = {ast.OnArm: "on", ast.AfterArm: "after", ast.Branch: "branch"}
