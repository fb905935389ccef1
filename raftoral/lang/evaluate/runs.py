"""Compile the statements of `.rwf`, Raftoral's own language, that act on another run.

They are `send`, `cancel`, `await workflow(id)`, `subscribe` and `unsubscribe`.

For ``await invoice(id) timeout 1h else { ... }``, `raftoral.lang.evaluate.requests` builds the *effect*, the request to
the engine. With a timeout, that effect races against a sleep. If the sleep wins, the statement's `else` block runs, or
without one, it fails with ``Timeout``.

A statement is compiled to a *flow*: a generator function that yields effects. It returns None, or the code of a jump
such as `break`. Its argument is the *frame*, the list of a run's variables, whose indexes are *slots*.

``frame[0]`` counts the operations since the last effect, so that an endless loop can be stopped. Before a flow yields
an effect, it resets that budget with ``frame[0].left = frame[0].limit``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import InvalidInput, WorkflowFailed
from raftoral.lang.evaluate import effects, nodes, requests
from raftoral.lang.evaluate.expressions import noop
from raftoral.replay.effects import Race, Sleep
from raftoral.replay.effects.topics import subscribe_step, unsubscribe_step
from raftoral.replay.origins import copy_marks
from raftoral.replay.topic_ids import hub_id

if TYPE_CHECKING:
    from collections.abc import Generator

    from raftoral.lang.evaluate.frames import Flow, Frame, Steps
    from raftoral.lang.evaluate.program import Compiler
    from raftoral.replay.effects import Effect


def statement(compiler: Compiler, node: nodes.Ask) -> Flow:
    """Return the flow of a step on another run. With a timeout, the step races against a timer."""
    slot, key, request = node.slot, node.key, node.request
    verb, subject, instrument = request.verb, requests.subject_of(request), compiler.instrument
    # `key` is the step's name in the history. With a timeout, the race gets that name instead.
    step = requests.ask(compiler, key if node.timeout is None else None, request)
    # The target's declaration may omit the type of a result that this workflow does not need, so accept any value.
    kind = ["json"] if request.result_type == ["none"] else request.result_type
    # This validates the result, and stores it in `slot`.
    accept = effects.decode_into(compiler, slot, kind, subject)
    if node.compensation is not None:
        step = effects.compensated(compiler, step, node.compensation, slot, accept)
    limit, in_time, otherwise = compiler.maybe(node.timeout), noop, None
    if node.otherwise is not None:
        # For test coverage, record whether the step ended in time (0) or the `else` ran (1).
        in_time = instrument.record_branch(0, noop)
        otherwise = instrument.record_branch(1, compiler.flow(node.otherwise))

    def run(frame: Frame) -> Steps:
        effect: Effect[Any] = step(frame)
        if limit is not None:
            arms: dict[str, Any] = {verb: effect}
            effect = Race(key, **arms, after=Sleep(effects.require_positive(limit(frame))))
        frame[0].left = frame[0].limit
        result = yield from _outcome(effect)
        # The step is the race's arm 0, and the timer its arm 1.
        if limit is None or not result.index:
            accept(frame, result if limit is None else result.value)
            in_time(frame)
            return None
        if otherwise is None:
            raise WorkflowFailed("Timeout", f"{subject} did not end in time")
        if slot is not None:
            # The step has no result. If the `else` block falls through, the code after it finds none in the variable.
            frame[slot] = None
        jump: int | None = yield from otherwise(frame)
        return jump

    return run


def subscription(compiler: Compiler, node: nodes.Subscribe | nodes.Unsubscribe) -> Flow:
    """Return the flow of a `subscribe` or an `unsubscribe`.

    Both are requests to the *hub*, the built-in run that passes on the events of one key of a topic.
    """
    key = compiler.expr(node.topic_key)
    since = compiler.maybe(node.since) if isinstance(node, nodes.Subscribe) else None

    def run(frame: Frame) -> Steps:
        try:
            hub = hub_id(node.topic, key(frame))
        except InvalidInput as error:  # The key is data, so the workflow can catch this.
            raise WorkflowFailed("InvalidInput", str(error)) from None
        if isinstance(node, nodes.Subscribe):
            step = subscribe_step(hub, None if since is None else since(frame))
        else:
            step = unsubscribe_step(hub)
        frame[0].left = frame[0].limit
        yield step
        return None

    return run


def _outcome(effect: Effect[Any]) -> Generator[Effect[Any], Any, Any]:
    """Yield a step and return its result.

    If the other run was cancelled, its error is renamed from ``Cancelled`` to ``RunCancelled``. Otherwise a `catch`
    could not tell it from the cancellation of this run.
    """
    try:
        return (yield effect)
    except WorkflowFailed as error:
        if error.name != "Cancelled":
            raise
        renamed = WorkflowFailed("RunCancelled", error.message)
        # Keep the engine's notes on which step has caused the error.
        copy_marks(error, renamed)
        raise renamed from None
