"""Opens an `approval`, and takes it out of the inbox once the code can no longer wait for it.

A permit is granted by default after ten days: ``race { on fire as verdict { ... } after 10d { ... } }``. The run then
goes on for a month. If the request stayed in the inbox, an officer could refuse the permit on day 12, and would be told
that the decision counts. So an approval is withdrawn before the first step that no `await` or `on` of it can follow,
and at the latest when its block ends.

An approval opens before its race, so that a step can send its id. A decision during that step must not pass a
withdrawal that the race would take first, so the approval names those rivals (`raftoral.replay.rivalry`).

The events are those of `raftoral.replay.effects.approvals.Approval`, so both languages share one inbox.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.lang.boundary import DecisionType
from raftoral.lang.evaluate import nodes
from raftoral.lang.evaluate.branch_ends import parts
from raftoral.lang.evaluate.effects import OpenCallback, require_positive
from raftoral.replay.bytecode.lookahead import SIGNAL, UPDATE, Inlet
from raftoral.replay.effects import Approval, Checkpoint
from raftoral.replay.effects.approvals import DecisionCallback
from raftoral.replay.effects.scopes import scope
from raftoral.replay.keys import REQUEST

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftoral.lang.evaluate.frames import Flow, Frame, Steps
    from raftoral.lang.evaluate.program import Compiler


def opening(compiler: Compiler, node: nodes.Approval, block: nodes.Block) -> Flow:
    """Return the flow that opens an approval of ``block``, and records its request."""
    timeout, request = compiler.maybe(node.timeout), compiler.expr(node.request)
    kind = DecisionType(compiler.unit, node.result_type)
    races = (each for each in parts(block) if isinstance(each, nodes.Race))
    rivals = {
        _inlet(arm.source)
        for race in races
        if node.slot in _awaited([arm.source for arm in race.arms if isinstance(arm, nodes.OnArm)])
        for arm in race.arms
        if isinstance(arm, nodes.OnArm) and not isinstance(arm.source, nodes.CallbackSource)
    }

    def run(frame: Frame) -> Steps:
        approval = Approval(node.name, request(frame), kind)
        approval.within = require_positive(timeout(frame)) if timeout else None
        frame[0].left = frame[0].limit
        with scope(node.name):
            opened: Any = yield DecisionCallback(approval, rivals)
            frame[node.slot] = OpenCallback(opened.pending, node.result_type, opened)
            yield Checkpoint(REQUEST, approval.request, object)
        return None

    return run


def last_waits(block: nodes.Block) -> dict[int, int]:
    """Return, for the slot of each callback or approval, the index of the last statement that may wait for it."""
    return {slot: at for at, statement in enumerate(block) for slot in _awaited(statement)}


def _awaited(node: object) -> set[int]:
    return {each.callback_slot for each in parts(node) if isinstance(each, nodes.CallbackSource)}


def _inlet(source: nodes.SignalSource | nodes.UpdateSource | nodes.AcceptSource) -> Inlet:
    is_signal = isinstance(source, nodes.SignalSource)
    return Inlet(SIGNAL if is_signal else UPDATE, source.name, outbox=is_signal)


def runs_one_block(statement: nodes.Statement) -> bool:
    """Return whether at most one of a statement's blocks runs, once, and after the statement's own wait."""
    if isinstance(statement, nodes.Race):
        return not any(isinstance(arm, nodes.Branch) for arm in statement.arms)
    return isinstance(
        statement, nodes.If | nodes.Match | nodes.Receive | nodes.ReceiveWhere | nodes.Saga
    )


def withdraw_before(run: Callable[[Frame], Any], slots: Collection[int]) -> Callable[[Frame], Any]:
    """Return the closure of a statement that first withdraws some approvals."""

    def withdrawing(frame: Frame) -> Any:
        _withdraw(frame, slots)
        return run(frame)

    return withdrawing


def withdraw_after(block: Flow, slots: Collection[int]) -> Flow:
    """Return a block that withdraws its own approvals, however it ends."""

    def run(frame: Frame) -> Steps:
        try:
            outcome = yield from block(frame)
        except GeneratorExit:  # The replay is closed, and the run continues elsewhere.
            raise
        except BaseException:
            _withdraw(frame, slots)
            raise
        _withdraw(frame, slots)
        return outcome

    return run


def _withdraw(frame: Frame, slots: Collection[int]) -> None:
    for slot in slots:
        if frame[slot] is not None:  # The block may end before the `approval`.
            frame[slot].opened.withdraw()
