"""Compile what a step or a compensation asks of another run. `raftoral.lang.check.runs` describes the IR."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import UsageError, WorkflowFailed
from raftoral.lang.evaluate.frames import check_size
from raftoral.replay.effects.asks import Ask, RunRef, TargetStart

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.evaluate.frames import Frame
    from raftoral.lang.evaluate.program import Compiler
    from raftoral.lang.ir import Node


class DeclaredAsk(Ask[Any]):
    """An ask of a `.rwf` workflow. Mocks name its ``subject``: ``workflow.message``, ``workflow`` or ``cancel``."""

    __slots__ = ("is_void", "subject")
    subject: str
    is_void: bool


def subject_of(request: Node) -> str:
    """Return the `DeclaredAsk.subject` of a request."""
    verb, workflow, _, name, *_ = request
    return f"{workflow}.{name}" if name else str(workflow or verb)


def ask(compiler: Compiler, key: str | None, request: Node) -> Callable[[Frame], Ask[Any]]:
    """Return the closure that builds the effect of a request."""
    verb, workflow, run_id, name, payload, kind, start = request
    make_id, make_payload = compiler.expr(run_id), compiler.expr(payload)
    make_input = None if start is None else compiler.expr(["map", start[1]])
    subject = subject_of(request)

    def step(frame: Frame) -> Ask[Any]:
        target, value, begin = _check_id(make_id(frame)), make_payload(frame), None
        check_size(value)
        if make_input is not None:
            if "/" in target:
                message = f"run {target} is a child, which only its parent starts"
                raise WorkflowFailed("InvalidInput", message)
            begin = TargetStart(workflow, start[0], make_input(frame))
            check_size(begin.given)
        effect = DeclaredAsk(key, verb, target, name, "" if verb == "cancel" else value, Any, begin)
        effect.subject, effect.is_void = subject, kind == ["none"]
        effect.refusals = tuple(name for names in frame[0].catches for name in names)
        return effect

    return step


def _check_id(text: str) -> str:
    """Return a run's id. It is data, so an invalid one is an error that the workflow can catch."""
    try:
        return RunRef(text).id
    except UsageError:
        raise WorkflowFailed("InvalidInput", f"{text[:60]!a} is not the id of a run") from None
