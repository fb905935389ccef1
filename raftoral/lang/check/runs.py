"""Checks `send`, `cancel` and `await workflow(id)`, the `.rwf` steps whose target is another run.

For example, ``send total = counter("c").add(3)`` sends the update `add` to the run "c" of the workflow `counter`, and
binds its response. The message and its arguments are checked against the declaration of `counter`. The result is IR,
the compiled program as nested lists, in which a *slot* is a variable's index, and a *key* is the step's name in the
history.

All three compile to ``["ask", slot, key, request, timeout, compensation, else block]``. A request is ``[verb, workflow,
id, message, payload, result type, start]``, where the verb is signal, update, cancel or result, and ``start`` is None
or ``[version, input]``.

A *compensation* undoes the step if its saga fails. The `else` block runs after a timeout. `NOTHING` is the type of no
value, and `UNKNOWN` that of a value that already has an error.

``checker`` is the state of the pass over one body. Its main members here:

    value(node, type, subject)   returns the IR of an expression, and reports it unless it has that type
    block(node)                  returns the IR of a block, and whether it always exits before its end
    step(name)                   registers the name of a step, and reports a duplicate
    declare(name, type, role)    adds a variable; the role "compute" is that of a step's result
    shapes                       holds the fields of types that no file defines, such as "signal approve"
    children                     holds the workflows that this one starts, by name and version
    targets                      holds the workflows whose runs this one awaits or sends messages to
    sent                         holds the declaration of each message that is sent
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang import ast
from raftoral.lang.check import certain, children, steps, waits
from raftoral.lang.check.arguments import check_arguments
from raftoral.lang.check.nodes import const
from raftoral.lang.diagnostics import did_you_mean, replace_fix
from raftoral.lang.messages import messages_of
from raftoral.lang.types import NOTHING, STRING, UNKNOWN, is_assignable, optional, show, to_ir

if TYPE_CHECKING:
    from raftoral.lang.check.body import Body
    from raftoral.lang.check.nodes import Node, Typed
    from raftoral.lang.definitions import Child
    from raftoral.lang.messages import Message
    from raftoral.lang.types import Type


def send(checker: Body, node: ast.Send) -> Node:
    """Return the IR of a `send`."""
    result, request = _message_request(checker, node)
    timeout = _timeout(checker, node.timeout)
    kind = result if node.type is None else checker.type_of(node.type)
    if node.type is not None and not is_assignable(result, kind):
        message = f"`{node.message.text}` returns {show(result)}, not {show(kind)}"
        checker.error("RWF0210", message, node.type.span)
    binding = _bind(checker, node.name, kind, f"`{node.message.text}`")
    undo = None if node.compensate is None else checker.compensation(node.compensate)
    return ["ask", *binding, request, timeout, undo, None]


def cancel(checker: Body, node: ast.Cancel) -> Node:
    """Return the IR of a `cancel`."""
    return ["ask", None, None, _cancel_request(checker, node), None, None, None]


def await_run(checker: Body, node: ast.AwaitRun) -> Node:
    """Return the IR of an `await` of a run's result."""
    if (meant := _as_signal_wait(checker, node)) is not None:
        return waits.wait(checker, meant)
    workflow, run_id = _target(checker, node.target)
    _reject_own_id(checker, node.target, run_id, "result")
    timeout = _timeout(checker, node.timeout)
    # Without an `else`, a timeout fails. If an `else` does not exit, the code continues without a result, so the
    # variable's type is optional.
    block, exits = (None, True) if node.otherwise is None else checker.block(node.otherwise)
    name, result = ("", UNKNOWN) if workflow is None else (workflow.name.text, workflow.result)
    # The compiled workflow must include the result's type, to validate it. `asked` has the names that tests can mock.
    checker.decoded.append(result)
    checker.asked[name] = result
    binding = _bind(checker, node.name, result if exits else optional(result), f"workflow `{name}`")
    request = ["result", name, run_id, "", const(None), to_ir(result), None]
    return ["ask", *binding, request, timeout, None, block]


def _as_signal_wait(checker: Body, node: ast.AwaitRun) -> ast.Await | None:
    """Report ``await approve(x)`` where `approve` is a signal, and return the ``await approve as x`` that it means.

    The parser takes the first form for a wait on the run `x` of a workflow `approve`. Returns None for anything else.
    """
    source, value = node.target.workflow, node.target.id
    is_signal = f"signal {source.text}" in checker.shapes
    if not (is_signal and isinstance(value, ast.Name)) or node.name is not None:
        return None
    # A workflow has the same name, so the statement is valid as it is.
    if checker.definitions.find("children", source.text):
        return None
    head = node.span._replace(end=node.target.span.end)
    fixes = replace_fix(head, f"await {source.text} as {value.name}")
    checker.diagnostics.error("RWF0005", "name a signal's payload with `as`", head, fixes=fixes)
    name = ast.Ident(value.span, value.name)
    return ast.Await(
        node.span, source, name, answer=None, timeout=node.timeout, otherwise=node.otherwise
    )


def compensation(checker: Body, node: ast.Send | ast.Cancel) -> Node:
    """Return the IR of `compensate send` or `compensate cancel`: a list of one request."""
    steps.require_saga(checker, node.span)
    if isinstance(node, ast.Cancel):
        return [_cancel_request(checker, node)]
    _, request = _message_request(checker, node)
    return [request]


def _cancel_request(checker: Body, node: ast.Cancel) -> Node:
    run_id = checker.value(node.id, STRING, "the id of a run")
    checker.asked["cancel"] = NOTHING
    return ["cancel", "", run_id, "", const(None), to_ir(NOTHING), None]


def _message_request(checker: Body, node: ast.Send) -> Typed:
    """Return the type of a message's response, and its request."""
    workflow, run_id = _target(checker, node.target)
    message = None if workflow is None else _find_message(checker, workflow, node.message)
    if workflow is None or message is None:
        # The error is reported. Still check the arguments, to report the errors inside them.
        for arg in (*node.args, *(node.start.args if node.start else ())):
            checker.expr(arg.value)
        return UNKNOWN, []
    verb, name = message.verb, node.message.text
    if verb == "update":
        _reject_own_id(checker, node.target, run_id, "response")
    given = check_arguments(checker, node.args, message.params, f"{verb} {name}", node.message.span)
    pairs = [[*pair] for pair in zip(message.params, given, strict=True)]
    # The payload of a bare message is its only argument itself, and not a map of its arguments.
    if message.is_bare:
        payload = given[0]
    elif pairs:
        payload = ["map", pairs]
    else:
        payload = const(None)
    start = None if node.start is None else _start(checker, workflow, node.start)
    # The definitions of the file that declares the target.
    origin = workflow.origin
    # The messages of an imported workflow are resolved on first use, so their errors in that file appear only now.
    if origin is not checker.definitions and origin.diagnostics.has_errors:
        where = node.target.workflow.span
        checker.error("RWF0132", f"`{origin.path}` has errors", where, "fix that file first")
    result = message.result
    checker.decoded.append(result)
    subject = f"{workflow.name.text}.{name}"
    checker.asked[subject], checker.sent[subject] = result, message
    return result, [verb, workflow.name.text, run_id, name, payload, to_ir(result), start]


def _start(checker: Body, workflow: Child, node: ast.WithStart) -> Node:
    """Return ``[version, input]`` for a `send` that starts its target if no such run exists."""
    name = workflow.name.text
    checker.children[name, workflow.version] = workflow
    given = check_arguments(checker, node.args, workflow.params, f"workflow {name}", node.span)
    return [workflow.version, [[*pair] for pair in zip(workflow.params, given, strict=True)]]


def _target(checker: Body, node: ast.RunTarget) -> tuple[Child | None, Node]:
    """Return a target's workflow, or None if an error was reported, and the IR of its id."""
    workflow = children.resolve_workflow(checker, node)
    if workflow is None:
        return None, const("")
    checker.targets[workflow.name.text, workflow.version] = workflow
    return workflow, checker.value(node.id, STRING, "the id of a run")


def _find_message(checker: Body, workflow: Child, name: ast.Ident) -> Message | None:
    """Return the declaration of a workflow's signal or update, or report that it has none of that name."""
    messages = messages_of(workflow)
    # `mention` looks the name up, and records the lookup for editors (completion, go to definition).
    found = checker.definitions.mention(name, messages)
    if found is None:
        # A contract is the declaration of a workflow without its body.
        advice = f"list it in the contract: `workflow ... takes {{ signal {name.text}(...) }}`"
        checker.diagnostics.error(
            "RWF0203",
            f"workflow `{workflow.name.text}` has no signal or update `{name.text}`",
            name.span,
            did_you_mean(name.text, messages, f"it takes {', '.join(messages) or 'none'}"),
            help=(advice,) if workflow.definition.block is None else (),
        )
    return found


def _reject_own_id(checker: Body, target: ast.RunTarget, run_id: Node, what: str) -> None:
    """Report a step that waits for the run `self.id`, which is the waiting run itself."""
    if run_id == ["self", "id"]:
        message = f"a run cannot wait for its own {what}"
        checker.error("RWF0342", message, target.id.span, "use the id of another run")


def _timeout(checker: Body, node: ast.Expr | None) -> Node | None:
    return None if node is None else certain.check_time_limit(checker, node, "a timeout")


def _bind(checker: Body, name: ast.Ident | None, kind: Type, subject: str) -> Node:
    """Declare the result of a step, and return its slot and its key."""
    if name is None:
        return [None, None]
    if kind == NOTHING:
        checker.error("RWF0210", f"{subject} returns no value", name.span, "remove the name")
    checker.step(name)
    variable = checker.declare(name, kind, "compute")
    # An unused result gets no warning here.
    variable.used = True
    return [variable.slot, name.text]
