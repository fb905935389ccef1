"""Checks the `.rwf` statements `call` and `start`, which start a child workflow, and `restart`.

``call total = invoice(order)`` waits for the child's result. `start` (``detached`` in the syntax tree) does not wait,
and returns the child's id. `restart` continues the run as new: it begins again with a new input and an empty history.

The checks return IR, the compiled program as nested lists. That of a child is ``[operation, slot, key, workflow,
version, arguments, options...]``. ``slot`` is the index of the result's variable, and ``key`` is the step's name in the
history. Both are None if the statement has no name.

``checker`` is the state of the pass over one body. Its main members here:

    type_of(node)               returns the type that an annotation names
    step(name)                  registers the name of a step, and reports a duplicate
    declare(name, type, role)   adds a variable; the role "compute" is that of a step's result
    inputs                      holds the workflow's parameters
    definitions                 holds what the file declares and imports
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.lang.check import certain, steps
from raftoral.lang.check.arguments import check_arguments
from raftoral.lang.check.steps import check_limit
from raftoral.lang.diagnostics import did_you_mean
from raftoral.lang.types import NOTHING, STRING, UNKNOWN, Type, is_assignable, show

if TYPE_CHECKING:
    from raftoral.lang import ast
    from raftoral.lang.check.body import Body
    from raftoral.lang.check.nodes import Node
    from raftoral.lang.definitions import Child

# What may happen to a started child when its parent ends.
CLOSE_POLICIES: Final = ("abandon", "cancel", "terminate")


def check_child(checker: Body, node: ast.ChildStmt) -> Node | None:
    """Return the IR of a `call` or a `start`."""
    callee = resolve_workflow(checker, node)
    # Still check the arguments and declare the name, so that its uses cause no follow-on errors.
    if callee is None:
        for arg in node.args:
            checker.expr(arg.value)
        if node.name is not None:
            # `step` reports a duplicate step name. "compute" is the role of a variable that holds a step's result.
            checker.step(node.name)
            checker.declare(node.name, UNKNOWN, "compute")
        return None
    name = callee.name.text
    # The compiled workflow will include the signature of each child.
    checker.children[name, callee.version] = callee
    given = check_arguments(checker, node.args, callee.params, f"workflow {name}", node.span)
    pairs = [[param, ir] for param, ir in zip(callee.params, given, strict=False)]
    kind = _result_type(checker, node, callee.result)
    timeout = None
    if node.timeout is not None:
        timeout = certain.check_time_limit(checker, node.timeout, "a timeout")
        if node.detached:
            message = "`start` does not wait, so it has no timeout"
            checker.error("RWF0220", message, node.timeout.span, "`timeout` belongs to `call`")
    # With a `limit` clause, the child first waits in a queue. This is [name of the queue, IR of its key or None].
    queue = None if node.limit is None else check_limit(checker, node.limit)
    slot = key = None
    if node.name is not None:
        # `NOTHING` is the result type of a workflow that returns no value.
        if kind == NOTHING:
            message = f"workflow `{name}` returns no value"
            checker.error("RWF0210", message, node.name.span, "remove the name")
        checker.step(node.name)
        slot, key = checker.declare(node.name, kind, "compute").slot, node.name.text
    operands = [slot, key, name, callee.version, pairs]
    if node.detached:
        operands.append(_close_policy(checker, node))
        return ["start", *operands] if queue is None else ["start_in", *operands, queue]
    return _call_node(checker, node, operands, timeout, queue)


def _result_type(checker: Body, node: ast.ChildStmt, of_callee: Type) -> Type:
    """Return the type of a statement's result: the stated one, or else the child's result or its id."""
    returned = STRING if node.detached else of_callee
    if node.type is None:
        return returned
    stated = checker.type_of(node.type)
    if is_assignable(returned, stated):
        return stated
    if node.detached:
        message = f"`start` returns the id of the child, a string, not {show(stated)}"
        label = ""
    else:
        message = f"`call` returns {show(returned)}, not {show(stated)}"
        # Suggests `decode` if that would convert the result.
        label = steps.decode_advice(returned, stated)
    checker.error("RWF0210", message, node.type.span, label)
    return stated


def _call_node(
    checker: Body, node: ast.ChildStmt, operands: list[Any], timeout: Node | None, queue: object
) -> Node:
    """Return the IR of a `call`, in the simplest form that has its options."""
    if node.close is not None:
        message = "`call` has no `close`: its child is always cancelled with the parent"
        checker.error("RWF0220", message, node.close.span, "`close` belongs to `start`")
    if queue is not None:
        return ["call_in", *operands, timeout, queue]
    if timeout is not None:
        return ["call_within", *operands, timeout]
    return ["call", *operands]


def _close_policy(checker: Body, node: ast.ChildStmt) -> str:
    """Return what happens to a started child when its parent ends. The default is to abandon it."""
    if node.close is None:
        return "abandon"
    if node.close.text not in CLOSE_POLICIES:
        label = did_you_mean(node.close.text, CLOSE_POLICIES, "unknown option")
        message = (
            f"`close` must be followed by {', '.join(CLOSE_POLICIES[:-1])} or {CLOSE_POLICIES[-1]}"
        )
        checker.error("RWF0203", message, node.close.span, label)
        return "abandon"
    return node.close.text


def resolve_workflow(checker: Body, node: ast.ChildStmt | ast.RunTarget) -> Child | None:
    """Resolve the workflow and version that a step names. Reports one that is undefined or ambiguous."""
    name = node.workflow
    candidates: list[Child] = checker.definitions.find("children", name.text) or []
    if not candidates:
        label = did_you_mean(name.text, checker.definitions.names("children"), "not declared")
        # The label is either "did you mean ...?" or "not declared". With a suggestion, no further help is needed.
        help_ = () if label.startswith("did") else (
            f"declare it: `workflow {name.text} version 1 (...) -> ...`, without a block",
        )  # fmt: skip
        message = f"cannot find workflow `{name.text}`"
        checker.diagnostics.error("RWF0203", message, name.span, label, help=help_)
        return None
    versions = ", ".join(str(candidate.version) for candidate in candidates)
    if node.version is None:
        if len(candidates) > 1:
            message = f"`{name.text}` is ambiguous: it has versions {versions}"
            checker.error("RWF0203", message, name.span, "add `version n`")
        # Even if the name is ambiguous, return a version, so that the arguments are still checked.
        return candidates[-1]
    for candidate in candidates:
        if candidate.version == node.version:
            return candidate
    message = f"cannot find version {node.version} of `{name.text}`"
    checker.error("RWF0203", message, name.span, f"declared: {versions}")
    return None


def restart(checker: Body, node: ast.Restart) -> Any:
    """Return the IR of a `restart with`, which continues the run as new."""
    if node.version is not None and node.version.text != "newest":
        message = f"expected `newest` after `on`, not `{node.version.text}`"
        checker.error(
            "RWF0203",
            message,
            node.version.span,
            "write `on newest`, or remove it to keep the run's version",
        )
    given = check_arguments(checker, node.args, checker.inputs, checker.scope.where, node.span)
    if checker.in_finally:
        message = "`restart` is not allowed inside `finally`"
        checker.error("RWF0330", message, node.span, "it would discard a pending error or result")
    elif checker.in_branch:
        message = "`restart` is not allowed inside a branch"
        checker.error("RWF0322", message, node.span, "a branch ends with `give`")
    # `before_finally`: this is in the body or a `catch` of a `try` that has a `finally`.
    elif checker.before_finally or checker.in_saga:
        message = (
            "`restart` skips the enclosing `finally`"
            if checker.before_finally
            else "`restart` drops the compensations of the enclosing saga"
        )
        help_ = ("restart after the block, unless the next generation cleans up instead",)
        # With `is_slip`, `raftoral check` and a deploy treat the warning as an error, unless a comment allows it.
        checker.diagnostics.warning("RWF0509", message, node.span, help=help_, is_slip=True)
    # "restart" keeps the run's version of the workflow. "renew", for `on newest`, moves to the newest one.
    operation = "restart" if node.version is None else "renew"
    return [operation, [[name, ir] for name, ir in zip(checker.inputs, given, strict=False)]]
