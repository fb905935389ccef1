"""Checks the statements that start a child or a new generation: `call`, `start` and `restart`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.lang.check import certain
from raftoral.lang.check.arguments import arguments
from raftoral.lang.diagnostics import did_you_mean
from raftoral.lang.types import NOTHING, STRING, UNKNOWN, Type, is_assignable, show

if TYPE_CHECKING:
    from raftoral.lang import ast
    from raftoral.lang.check.body import Body
    from raftoral.lang.check.nodes import Node
    from raftoral.lang.definitions import Child

CLOSE_POLICIES: Final = ("abandon", "cancel", "terminate")


def child(b: Body, node: ast.ChildStmt) -> Node | None:
    """Return the IR of a `call` or a `start`."""
    found = _find(b, node)
    if found is None:
        for arg in node.args:
            b.expr(arg.value)
        if node.name is not None:
            b.step(node.name)
            b.declare(node.name, UNKNOWN, "compute")
        return None
    name = found.name.text
    b.children[name, found.version] = found
    given = arguments(b, node.args, found.params, f"workflow {name}", node.span)
    pairs = [[param, ir] for param, ir in zip(found.params, given, strict=False)]
    kind: Type = STRING if node.detached else found.result
    if node.type is not None:
        kind = b.type_of(node.type)
        if not is_assignable(STRING if node.detached else found.result, kind):
            shown = "the id of the child, a string" if node.detached else show(found.result)
            message = f"`{'start' if node.detached else 'call'}` returns {shown}, not {show(kind)}"
            b.error("RWF0210", message, node.type.span)
    timeout = None if node.timeout is None else certain.limit(b, node.timeout, "a timeout")
    if node.timeout is not None and node.detached:
        message = "`start` does not wait, so it has no timeout"
        b.error("RWF0220", message, node.timeout.span, "`timeout` belongs to `call`")
    slot = key = None
    if node.name is not None:
        if kind == NOTHING:
            message = f"workflow `{name}` returns no value"
            b.error("RWF0210", message, node.name.span, "remove the name")
        b.step(node.name)
        slot, key = b.declare(node.name, kind, "compute").slot, node.name.text
    if node.detached:
        return ["start", slot, key, name, found.version, pairs, _close(b, node)]
    if node.close is not None:
        message = "`call` has no `close`: its child is always cancelled with the parent"
        b.error("RWF0220", message, node.close.span, "`close` belongs to `start`")
    if timeout is not None:
        return ["call_within", slot, key, name, found.version, pairs, timeout]
    return ["call", slot, key, name, found.version, pairs]


def _close(b: Body, node: ast.ChildStmt) -> str:
    if node.close is None:
        return "abandon"
    if node.close.text not in CLOSE_POLICIES:
        label = did_you_mean(node.close.text, CLOSE_POLICIES, "unknown option")
        message = (
            f"`close` must be followed by {', '.join(CLOSE_POLICIES[:-1])} or {CLOSE_POLICIES[-1]}"
        )
        b.error("RWF0203", message, node.close.span, label)
        return "abandon"
    return node.close.text


def _find(b: Body, node: ast.ChildStmt) -> Child | None:
    """Resolve the workflow and version to call. Reports one that is undefined or ambiguous."""
    name = node.workflow
    candidates: list[Child] = b.definitions.find("children", name.text) or []
    if not candidates:
        label = did_you_mean(name.text, b.definitions.names("children"), "not declared")
        help_ = () if label.startswith("did") else (
            f"declare it: `workflow {name.text} version 1 (...) -> ...`, without a block",
        )  # fmt: skip
        message = f"cannot find workflow `{name.text}`"
        b.diagnostics.error("RWF0203", message, name.span, label, help=help_)
        return None
    versions = ", ".join(str(candidate.version) for candidate in candidates)
    if node.version is None:
        if len(candidates) > 1:
            message = f"`{name.text}` is ambiguous: it has versions {versions}"
            b.error("RWF0203", message, name.span, "add `version n`")
        return candidates[-1]
    for candidate in candidates:
        if candidate.version == node.version:
            return candidate
    message = f"cannot find version {node.version} of `{name.text}`"
    b.error("RWF0203", message, name.span, f"declared: {versions}")
    return None


def restart(b: Body, node: ast.Restart) -> Any:
    """Return the IR of a `restart with`, which continues the run as new."""
    if node.version is not None and node.version.text != "newest":
        message = f"expected `newest` after `on`, not `{node.version.text}`"
        b.error(
            "RWF0203",
            message,
            node.version.span,
            "write `on newest`, or remove it to keep the run's version",
        )
    given = arguments(b, node.args, b.inputs, b.scope.where, node.span)
    if b.in_finally:
        message = "`restart` is not allowed inside `finally`"
        b.error("RWF0330", message, node.span, "it would discard a pending error or result")
    elif b.in_branch:
        message = "`restart` is not allowed inside a branch"
        b.error("RWF0322", message, node.span, "a branch ends with `give`")
    operation = "restart" if node.version is None else "renew"
    return [operation, [[name, ir] for name, ir in zip(b.inputs, given, strict=False)]]
