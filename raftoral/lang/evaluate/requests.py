"""Compile the requests that a `.rwf` workflow sends to another run.

``send total = counter("c").add(3)`` has a `Request` with the verb "update", the workflow `counter`, the id "c" and the
name `add`. The other verbs are "signal", "cancel" and "result". The id and the payload are expressions, so the result
here is a closure that evaluates them on a *frame*, the list of a run's variables, and builds an `Ask`. That is the
effect which tells the engine to send the request, and to wait for its outcome.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.lang.evaluate.frames import check_size
from raftoral.replay.effects.asks import Ask, RunRef, TargetStart

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.evaluate.frames import Frame
    from raftoral.lang.evaluate.nodes import Request
    from raftoral.lang.evaluate.program import Compiler


class DeclaredAsk(Ask[Any]):
    """An `Ask` with what a `test` block of a `.rwf` file needs to mock it.

    ``subject`` is the name in the test's `mock` statement: ``counter.add`` for a message, ``counter`` for a result, or
    ``cancel``. ``is_void`` says that the request is declared without a result.
    """

    __slots__ = ("is_void", "subject")
    subject: str
    is_void: bool


def subject_of(request: Request) -> str:
    """Return the `DeclaredAsk.subject` of a request."""
    if request.name:
        return f"{request.workflow}.{request.name}"
    return request.workflow or request.verb


def ask(compiler: Compiler, key: str | None, request: Request) -> Callable[[Frame], Ask[Any]]:
    """Return the closure that builds the effect of a request. ``key`` is the step's name in the history, if any."""
    verb, name, start = request.verb, request.name, request.start
    make_id, make_payload = compiler.expr(request.run_id), compiler.expr(request.payload)
    # `start` is set if the request may also start its target, like Temporal's signal-with-start. `make_input` then
    # builds the input of the new run.
    make_input = None if start is None else compiler.expr(["map", start.arguments])
    subject = subject_of(request)

    def step(frame: Frame) -> Ask[Any]:
        target, value, begin = _check_id(make_id(frame)), make_payload(frame), None
        # Raise `TooLarge` if the payload has too many elements, or is nested too deeply, to be stored.
        check_size(value)
        if start is not None and make_input is not None:
            # An id with a slash, such as "order-1/0/ship", is reserved for a child of the run "order-1".
            if "/" in target:
                message = f"run {target} is a child, which only its parent starts"
                raise WorkflowFailed("InvalidInput", message)
            begin = TargetStart(request.workflow, start.version, make_input(frame))
            check_size(begin.given)
        # A cancellation's payload is its reason, which is left empty. The result's type is given as `Any`, because the
        # program checks the result against its own types afterwards.
        effect = DeclaredAsk(key, verb, target, name, "" if verb == "cancel" else value, Any, begin)
        effect.subject, effect.is_void = subject, request.result_type == ["none"]
        # If the target's code does not accept the message (`InvalidInput`), this run is normally blocked until someone
        # corrects that. It gets the error instead if `refusals` names it. So list the errors that the enclosing `catch`
        # blocks name, which the frame's first slot keeps track of.
        effect.refusals = tuple(name for names in frame[0].catches for name in names)
        return effect

    return step


def _check_id(text: str) -> str:
    """Return a run's id. It is data, so an invalid one is an error that the workflow can catch."""
    try:
        return RunRef(text).id
    except UsageError:
        raise WorkflowFailed("InvalidInput", f"{text[:60]!a} is not the id of a run") from None
