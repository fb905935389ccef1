"""Lint rules for steps that may lose a race (RPY33), and for handlers that no error can reach (RPY34).

A step in a race may finish its work just as it loses. Here the card may be charged, although the code sees `late` win:

    yield from Race(None, card=Compute("card", "cards.charge", order.id), late=Sleep("5m"))    # RPY33

A step raises only the errors that it declares, and its deadline. Any other error is retried, or *holds* the step until
an operator decides. So this handler never runs:

    try:
        yield from Compute("mail", "mail.send", order.id)
    except WorkflowFailed:    # RPY34
        yield from Log("no mail")

Both are reported only if the source proves them.

A *group* is a `Race`, a `Parallel` or a `ForEach`, which runs *branches* concurrently. `Names` resolves the names in
one function, and ``names.effect(call)`` is the name of the effect that a call creates, such as "Compute".
"""

from __future__ import annotations

import ast
from typing import TYPE_CHECKING, Final

from raftoral.lint.findings import Findings
from raftoral.lint.kinds import Names, innermost_call
from raftoral.lint.modules import Function, Project, own_nodes, per_project
from raftoral.lint.names import Builtin, External
from raftoral.lint.traps import TryBody
from raftoral.lint.uses import role_decorator

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.lang.diagnostics import Diagnostic
    from raftoral.lint.uses import Visitor

_NEVER_FAILING: Final = frozenset({"Checkpoint", "Log", "Now", "SetCell", "Sleep", "SleepUntil"})


@per_project
def findings(project: Project, function: Function) -> list[Diagnostic]:
    """Return the diagnostics of steps that may lose a race, and of handlers that no error reaches."""
    found = Findings(function)
    _check(Names.of(project, function), found)
    return found.diagnostics


def _check(names: Names, visitor: Visitor) -> None:
    for node in own_nodes(names.function.node):
        if isinstance(node, ast.Try):
            for handler in node.handlers:
                if handler.type and _is_unreachable(names, node.body, handler.type):
                    _report_unreachable(visitor, handler.type, "handler")
        elif isinstance(node, ast.Call) and (effect := names.effect(node)):
            method = getattr(node.func, "attr", "")
            # `tolerate` catches the errors of a group's branches. Like a handler, it is useless if they cannot fail.
            if method == "tolerate" and _cannot_fail(names, _branches(node, effect)):
                _report_unreachable(visitor, node, "`tolerate`")
            # `enough(n)` cancels the other branches after n successes, so those race too. A `Race` is checked once, at
            # `Race(...)` itself, and not again at a method that is chained to it.
            elif method == "enough" or (effect == "Race" and innermost_call(node) is node):
                for branch in _branches(node, effect):
                    _check_racing_branch(names, branch, visitor)


def _branches(group: ast.Call, effect: str) -> list[ast.expr]:
    """Return the expressions that give a group its branches."""
    # The call without its options: `Parallel(...)` in `Parallel(...).tolerate(failures=1)`.
    call = innermost_call(group)
    assert call is not None
    # `ForEach(key, items, body)`, or else `Race(key, *branches, **named_branches)`.
    given = (
        call.args[2:]
        if effect == "ForEach"
        else [*call.args[1:], *(k.value for k in call.keywords)]
    )
    return [each.body if isinstance(each, ast.Lambda) else each for each in given]


def _methods(names: Names, node: ast.expr | None) -> set[str] | None:
    """Return the methods that are called on an effect; None unless the expression itself constructs the effect."""
    methods = set[str]()
    while isinstance(node, ast.Call):
        # The chain has reached a library's name, which is the effect's class.
        if isinstance(names.target(node.func), External):
            return methods
        if not isinstance(node.func, ast.Attribute):
            break
        methods.add(node.func.attr)
        node = node.func.value
    return None


def _helper(names: Names, node: ast.expr | None) -> Names | None:
    """Return the resolver of the generator function that an expression calls or names."""
    target = node and names.target(node.func if isinstance(node, ast.Call) else node)
    # A decorator could replace the function, so the body of a decorated one proves nothing.
    is_flow = (
        isinstance(target, Function) and target.is_generator and not target.node.decorator_list
    )
    return Names.of(names.project, target) if is_flow and isinstance(target, Function) else None


def _yielded(statements: Iterable[ast.AST]) -> Iterator[ast.expr | None]:
    for statement in statements:
        for node in ast.walk(statement):
            if isinstance(node, ast.Yield | ast.YieldFrom):
                yield node.value


def _certain_steps(names: Names, branch: ast.expr) -> tuple[Names, list[ast.expr | None]]:
    """Return the steps that a branch runs unconditionally, with the resolver of the function that contains them."""
    # The branch is a generator function of the project, which yields its steps.
    if (helper := _helper(names, branch)) is not None:
        # A statement with a body, such as an `if` or a `try`, may not run its steps.
        simple = (each for each in helper.function.node.body if not hasattr(each, "body"))
        return helper, [*_yielded(simple)]
    # It is a plain function, which ends with `return Compute(...)`. A decorator could change what that returns.
    if isinstance(target := names.target(getattr(branch, "func", branch)), Function):
        last = target.node.body[-1]
        if isinstance(last, ast.Return) and not target.node.decorator_list:
            return Names.of(names.project, target), [last.value]
    # Otherwise the branch itself may be the step.
    return names, [branch]


def _check_racing_branch(names: Names, branch: ast.expr, visitor: Visitor) -> None:
    """Report a racing step or child that declares neither a compensation nor `best_effort`."""
    names, steps = _certain_steps(names, branch)
    for step in steps:
        effect = names.effect(step) if isinstance(step, ast.Call) else None
        methods = _methods(names, step)
        if effect not in ("Compute", "CallWorkflow") or methods is None:
            continue
        # The loser of a race must not leave work that nobody knows of. These options undo the work, or let it stay.
        if methods.isdisjoint({"best_effort", "compensate", "undone_by"}):
            subject = "a step" if effect == "Compute" else "a child"
            remedy = "`.compensate(...)`, or " if effect == "Compute" else ""
            cost = "; it then has one attempt, so add `.retry(...)` or catch its errors"
            if effect != "Compute" or "retry" in methods:
                cost = ""
            visitor.report(
                "RPY33",
                f"{subject} of this branch may do its work and still lose its race",
                branch,
                help=(
                    f"give it {remedy}`.best_effort()` if its work may stay{cost}",
                    "for a time limit, give the step a `.deadline(...)` instead of the race",
                ),
            )


def _is_unreachable(names: Names, body: list[ast.stmt], caught: ast.expr) -> bool:
    """Return whether ``caught`` is `WorkflowFailed` or `Exception`, and no error of ``body`` can reach its handler."""
    target = names.target(caught)
    is_failure = isinstance(target, External) and target.dotted.endswith(".WorkflowFailed")
    if not (is_failure or target == Builtin("Exception")):
        return False
    # The workflow's own code must not raise either. A `KeyError` there would reach `except Exception`, but not `except
    # WorkflowFailed`, so builtin errors are ignored for the latter. `TryBody` judges the code around the steps.
    only_steps_raise = TryBody(names, body).raises_nothing(or_builtins=is_failure)
    return only_steps_raise and _steps_cannot_fail(names, _yielded(body))


def _cannot_fail(names: Names, branches: list[ast.expr]) -> bool:
    """Return whether no branch of a group can end with an error that `tolerate` would catch."""
    only_steps_raise = TryBody(names, branches).raises_nothing(or_builtins=True)
    return only_steps_raise and _steps_cannot_fail(names, branches)


def _steps_cannot_fail(names: Names, steps: Iterable[ast.expr | None]) -> bool:
    """Return whether there is an activity among the steps and their helpers, and none of them can raise."""
    pending, seen, has_activity = [(names, each) for each in steps], set[Function](), False
    for scope, step in pending:  # The list grows during iteration.
        effect = scope.effect(step) if isinstance(step, ast.Call) else None
        if effect is None and (helper := _helper(scope, step)) is not None:
            if helper.function not in seen:
                seen.add(helper.function)
                pending += [(helper, each) for each in _yielded(helper.function.node.body)]
        elif effect == "Compute" and isinstance(step, ast.Call) and _declares_nothing(scope, step):
            has_activity = True
        elif effect == "Saga" and step and (saga := innermost_call(step)) and saga.args:
            # A saga fails as its body does.
            pending.append((scope, saga.args[0]))
        elif effect not in _NEVER_FAILING:
            return False
    return has_activity


def _declares_nothing(names: Names, step: ast.Call) -> bool:
    """Return whether it is certain that neither a `Compute` nor its activity lets an error reach the workflow."""
    methods, call = _methods(names, step), innermost_call(step)
    if methods is None or methods & {"raises", "best_effort", "deadline"} or call is None:
        return False
    # The arguments are the step's name and its activity. If the activity is given as a string, the step does not get
    # the `raises` of the activity's decorator.
    match call.args:
        case [_, ast.Constant(), *_]:
            return True
        case [_, function, *_] if isinstance(target := names.target(function), Function):
            # This is ("activity" or "workflow", the decorator), or None.
            role = role_decorator(target, names)
            if role is None:
                # It is a plain function, unless an unknown decorator makes it an activity.
                return not target.node.decorator_list
            _, decorator = role
            options = getattr(decorator, "keywords", ())
            # A keyword without a name is `**options`, which may contain `raises`.
            return all(each.arg not in ("raises", None) for each in options)
        case _:
            return False


def _report_unreachable(visitor: Visitor, node: ast.AST, what: str) -> None:
    visitor.report(
        "RPY34",
        f"no error of a step can reach this {what}",
        node,
        "an error that a step does not declare holds the step",
        help=(
            "declare the errors that mean that the work was not done: `.raises(Declined)`",
            "to see every failure, even if the work may be done, add `.best_effort()` to the step",
            "a full history raises `HistoryTooLong` here; avoid that with `HistoryIsLong`, or allow this line",
        ),
    )
