"""Reports two mistakes about failures in a `.rwf` workflow: unprotected steps in races, and useless handlers.

A step in a race may finish its work just as it loses. Here the card may be charged although the run logs the opposite
(RWF0350):

    race {
      branch card { compute cards.charge(order) }
      after 5m { log "not paid" }
    }

Such a step needs a `compensate` clause, which undoes its work, or `best_effort`, which says that the work may stay.

A step raises only the errors that its activity lists under `raises`, and that of its deadline. Any other error is
retried, or *holds* the step: the run waits until an operator decides. So a `catch` around steps that declare nothing
never runs (RWF0351). A `best_effort` step raises every failure instead, and has one attempt unless it has `retry`.
So it gets a warning if nothing handles its errors (RWF0514).

Clauses that contradict each other, and an unsupported `edition`, are reported here too (RWF0220).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.lang import ast
from raftoral.lang.definitions import EXPRESSION_ERRORS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.check.body import Body
    from raftoral.lang.source import Span

_NEVER_FAILING: Final = (
    ast.Arg, ast.Arm, ast.Assign, ast.Block, ast.Branch, ast.Break, ast.CheckpointStmt, ast.Continue, ast.Give,
    ast.Ident, ast.If, ast.Let, ast.ListOf, ast.Literal, ast.Log, ast.Member, ast.Name, ast.Return, ast.Saga,
    ast.TypeRef, ast.AtMostOnce, ast.Backoff, ast.Heartbeat, ast.Key, ast.Limit, ast.Retry, ast.RetryPolicy,
    ast.Timeout, ast.Sleep, ast.Text,
)  # fmt: skip
"""The syntax that raises nothing itself, short of a limit on sizes."""

# The errors of this syntax are not worked out here, so a handler around any of it is taken to be reachable.
_MAY_RAISE_ANYTHING: Final = (
    ast.Await, ast.AwaitRun, ast.BestEffort, ast.Cancel, ast.ChildStmt, ast.Fail, ast.OnArm, ast.Require, ast.Send,
    ast.Subscribe, ast.Unsubscribe,
)  # fmt: skip

# The clause that the diagnostics recommend.
_RETRY: Final = "retry 20 backoff 1s..1m"


def check_failure_rules(checker: Body, workflow: ast.WorkflowDef) -> None:
    """Report a workflow's undeclared races and unreachable handlers."""
    # An edition is a generation of the language's rules. Only programs from before release 2.0 have edition 1.
    if workflow.edition not in (None, 2):
        message = f"`edition {workflow.edition}` is not supported"
        label = "delete it; deployed versions continue from their stored code"
        checker.error("RWF0220", message, workflow.span, label)
    _check(checker, workflow.block)


def _check(checker: Body, block: ast.Block | None) -> None:
    """Walk a workflow's syntax tree, and check each step and each handler."""
    # Each node comes with whether it may lose a race, and whether something around it handles its errors.
    pending: list[tuple[Any, bool, bool]] = [(block, False, False)]
    for node, may_lose, is_handled in pending:  # The list grows during iteration.
        # `parallel` and `for ... parallel` run branches concurrently, with options: `min 2` (the attribute `least`)
        # needs only two to succeed, `tolerate 1` lets one fail, and `outcomes` returns failures as values. `group` is
        # the object with those options. A `for` keeps them in `fan`, which is None if it is sequential.
        group = node.fan if isinstance(node, ast.For) else node
        match node:
            case ast.ComputeStmt():
                _check_compute(checker, node, may_lose=may_lose)
                if not is_handled:
                    _warn_of_single_attempt(checker, node)
            case ast.ChildStmt():
                _check_child(checker, node, may_lose=may_lose)
            case ast.Try():
                for catch in node.catches:
                    # `error_names` leaves out names that are not defined. A `catch` with a misspelt name is not judged.
                    names = checker.definitions.error_names(catch.names)
                    if len(names) == len(catch.names):
                        _check_reachable(checker, [node.block], names, catch.span, "`catch`")
            case ast.For() | ast.Parallel() if group is not None and group.tolerate is not None:
                body = [node.block] if isinstance(node, ast.For) else node.branches
                _check_reachable(checker, [*body], [], group.tolerate.span, "`tolerate`")
            case _:
                pass
        # With `min 2`, the remaining branches are cancelled once two have succeeded, like the losers of a race.
        has_losers = getattr(group, "least", None) is not None
        for child in _children(node):
            is_racing = has_losers or (isinstance(node, ast.Race) and isinstance(child, ast.Branch))
            # A `finally` or a `catch Cancelled` is clean-up, which the lost race does not interrupt.
            is_cleanup = isinstance(node, ast.Try) and (
                child is node.final or _catches_cancel(child)
            )
            has_handler = is_handled or _handles_errors(node, group, child)
            pending.append((child, (may_lose or is_racing) and not is_cleanup, has_handler))


def _handles_errors(node: object, group: object, child: object) -> bool:
    """Return whether a statement may continue after an error in its ``child``.

    A `try` may, and so may concurrent branches with `min`, `tolerate` or `outcomes`. ``group`` has those options.
    """
    if isinstance(node, ast.Try):
        # A `catch Cancelled` must end the run, so a `try` with no other `catch` handles nothing.
        return child is node.block and not all(map(_catches_cancel, node.catches))
    return any(getattr(group, name, None) for name in ("least", "tolerate", "outcomes"))


def _catches_cancel(node: object) -> bool:
    return isinstance(node, ast.Catch) and [each.text for each in node.names] == ["Cancelled"]


def _check_compute(checker: Body, node: ast.ComputeStmt, *, may_lose: bool) -> None:
    """Report a step that may lose a race without `compensate` or `best_effort`, and a step that has both."""
    best_effort = _best_effort_clause(node)
    if best_effort is not None and node.compensate is not None:
        message = "a step with a compensation cannot be `best_effort`"
        checker.error(
            "RWF0220", message, best_effort.span, "its saga must know whether it was done"
        )
    activity = checker.definitions.find("activities", node.activity.text)
    is_unprotected = best_effort is None and node.compensate is None
    # `activity` is None if the name is not declared, and then there is nothing to advise.
    if may_lose and is_unprotected and activity is not None:
        # `best_effort` without `retry` makes a single attempt. So advise a `retry` with it, unless the step has one, or
        # its activity is not safe to repeat.
        if _has_retry(node):
            effort = "`best_effort` if its work may stay"
        elif activity.definition.idempotent:
            effort = f"`best_effort {_RETRY}` if its work may stay"
        else:
            effort = (
                "`best_effort` if its work may stay; it then has one attempt, so catch its errors"
            )
        checker.diagnostics.error(
            "RWF0350",
            f"`{node.activity.text}` may do its work and still lose its race",
            node.activity.span,
            help=(
                f"give the step a `compensate`, or {effort}",
                "for a time limit, give the step a `deadline` instead of the race",
            ),
        )


def _best_effort_clause(node: ast.ComputeStmt) -> ast.BestEffort | None:
    return next((each for each in node.clauses if isinstance(each, ast.BestEffort)), None)


def _has_retry(node: ast.ComputeStmt) -> bool:
    return any(isinstance(each, ast.Retry | ast.RetryPolicy) for each in node.clauses)


def _warn_of_single_attempt(checker: Body, node: ast.ComputeStmt) -> None:
    """Warn if a step that has no handler is `best_effort` and has no `retry`."""
    clause = _best_effort_clause(node)
    # With `compensate`, the clause is an error, which `_check_compute` has reported.
    if clause is not None and node.compensate is None and not _has_retry(node):
        checker.diagnostics.warning(
            "RWF0514",
            f"one temporary error of `{node.activity.text}` fails the run",
            clause.span,
            "the step has one attempt, and no handler",
            help=(f"add `{_RETRY}` if it is safe to repeat, or catch its errors",),
        )


def _check_child(checker: Body, node: ast.ChildStmt, *, may_lose: bool) -> None:
    """Report a child workflow that a lost race or a timeout may cancel halfway, unless it is `best_effort`.

    `call` waits for its child. `start` does not, and its node is ``detached``.
    """
    if node.detached and node.best_effort is not None:
        message = "`start` does not wait, so it has no `best_effort`"
        checker.error("RWF0220", message, node.best_effort.span)
    may_be_cancelled = not node.detached and (may_lose or node.timeout is not None)
    if may_be_cancelled and node.best_effort is None:
        checker.diagnostics.error(
            "RWF0350",
            f"`{node.workflow.text}` may do its work and still lose its race or time out",
            node.workflow.span,
            help=(
                "add `best_effort` if the child's work may stay",
                "for a time limit, give the child's steps a `deadline` instead",
            ),
        )


def _check_reachable(
    checker: Body, body: list[Any], caught: list[str], span: Span, word: str
) -> None:
    """Report a handler around the statements ``body`` if none of the errors that it names can reach it.

    ``caught`` has those names, and is empty for a handler of all errors. ``word`` is its keyword, for the message.
    """
    # Collect the errors that the body may raise. Give up where they are not known exactly.
    raised, has_steps = set[str](), False
    for node in (each for part in body for each in _descendants(part)):
        if isinstance(node, _MAY_RAISE_ANYTHING) or _may_call_function(checker, node):
            return
        if isinstance(node, ast.ComputeStmt | ast.Compensate):
            activity = checker.definitions.find("activities", node.activity.text)
            has_steps |= activity is not None
            if activity is not None and activity.definition.raises:
                # The activity may raise a subclass of a declared error, under a name that is not known here.
                return
        # A step's `deadline` clause lets it fail although its activity declares no error.
        elif isinstance(node, ast.Deadline):
            raised |= {"DeadlineExceeded", "CompensationFailed"}
        # Anything else is an expression or a loop, which may raise a built-in error such as `DivisionByZero`.
        elif not isinstance(node, _NEVER_FAILING):
            raised |= {*EXPRESSION_ERRORS, "Failed"}
    # A handler with names is reachable if one of them is possible; `Cancelled` and `CompensationFailed` always count as
    # possible. A handler of all errors is reachable if the body raises any.
    possible = {*raised, "Cancelled", "CompensationFailed"}
    is_reachable = not possible.isdisjoint(caught) if caught else bool(raised)
    # The mistake is to expect a step's failure in the handler, so a body without steps is not reported.
    if has_steps and not is_reachable:
        checker.diagnostics.error(
            "RWF0351",
            f"no error can reach this {word}",
            span,
            "an error that a step does not declare holds the step",
            help=(
                "declare the errors that mean that the work was not done: `activity ... raises Declined`",
                "to see every failure, even if the work may be done, give the step `best_effort`",
            ),
        )


def _may_call_function(checker: Body, node: object) -> bool:
    """Return whether a node is the name of one of the program's functions, which may `fail`."""
    if not isinstance(node, ast.Ident | ast.Name):
        return False
    name = node.text if isinstance(node, ast.Ident) else node.name
    definitions = checker.definitions
    # The alias of an import counts too, since it may start a call such as `shop.fee(...)`.
    return bool(definitions.find("functions", name)) or name in definitions.imports


def _descendants(root: object) -> Iterator[Any]:
    pending = [root]
    for node in pending:
        yield node
        pending += _children(node)


def _children(node: object) -> Iterator[Any]:
    """Yield the syntax nodes directly inside a node. Its dataclass lists its fields in ``__match_args__``."""
    values = [getattr(node, name) for name in getattr(node, "__match_args__", ())]
    for value in values:
        if type(value) is tuple:
            # The loop reaches the tuple's items later, since the list grows during iteration.
            values += value
        elif type(value).__module__.startswith(ast.__name__):
            yield value
