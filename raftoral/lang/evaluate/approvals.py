"""Opens a `.rwf` `approval`, and takes it out of the approvers' inbox once the code can no longer wait for it.

A building permit is granted if the fire department does not object in ten days: ``race { on fire as decision { ... }
after 10d { ... } }``. The run then goes on for a month. If the request stayed in the inbox, an officer could refuse the
permit on day 12, and would believe that the decision counts. So an approval is *withdrawn* before the first step that
no `await` or `on` of it can follow, and at the latest when its block ends.

An approval opens before its race, so that a step can send its id. Suppose that the race also waits for the signal
`withdraw`, and that this signal and then a decision arrive during that step. The decision must not overtake the signal.
So the approval tells the engine what the other arms of its race wait for, its *rivals*.

A *frame* is the list of a run's variables, and a *slot* an index in it. A *flow* is a generator function that takes the
frame and yields effects, which are requests to the engine. The compiler of a block calls the functions below.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import Cancelled, WorkflowFailed
from raftoral.lang.boundary import DecisionType
from raftoral.lang.evaluate import branch_ends, nodes
from raftoral.lang.evaluate.branch_ends import parts
from raftoral.lang.evaluate.effects import OpenCallback, require_positive
from raftoral.lang.evaluate.pure import is_bug
from raftoral.replay.effects import Approval, Checkpoint
from raftoral.replay.effects.approvals import DecisionCallback
from raftoral.replay.effects.scopes import scope
from raftoral.replay.keys import REQUEST

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from raftoral.lang.evaluate.frames import Flow, Frame, Steps
    from raftoral.lang.evaluate.program import Compiler


def opening(compiler: Compiler, node: nodes.Approval, block: nodes.Block) -> Flow:
    """Return the flow that opens an approval of ``block``, and records its request.

    ``block`` holds the statements from the `approval` to the end of its block. The events are those of Python's
    `Approval`, so both languages share one inbox.
    """
    timeout, request = compiler.maybe(node.timeout), compiler.expr(node.request)
    kind = DecisionType(compiler.unit, node.result_type)
    arms = _rival_waits(node.slot, block)
    # An arm of a race wins when it ends. So of each other arm, only the waits after which it can end are rivals.
    rival_waits = [wait for arm in arms for wait in branch_ends.last_waits(arm)]

    def run(frame: Frame) -> Steps:
        approval = Approval(node.name, request(frame), kind)
        approval.within = require_positive(timeout(frame)) if timeout else None
        # `frame[0]` limits how much the code may compute between two effects. An effect follows, so refill that budget.
        frame[0].left = frame[0].limit
        # The signals, updates and callbacks from which those waits get their messages.
        rivals = branch_ends.inlets(rival_waits, frame)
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
    """Return the slots of the callbacks and approvals that any code inside ``node`` waits for."""
    return {each.callback_slot for each in parts(node) if isinstance(each, nodes.CallbackSource)}


def _rival_waits(slot: int, block: nodes.Block) -> Iterator[nodes.Block]:
    """Yield the other arms of each race in ``block`` that waits for the approval in ``slot``.

    An arm is given as the statements that it runs until it wins: the body of a branch, or the one wait of an `on` arm.
    Timers are left out.
    """
    for race in (each for each in parts(block) if isinstance(each, nodes.Race)):
        arms: list[nodes.Block] = [
            arm.body if isinstance(arm, nodes.Branch) else [nodes.Await(arm.source)]
            for arm in race.arms
            if not isinstance(arm, nodes.TimerArm)
        ]
        if slot in _awaited(arms):
            # An arm that itself waits for a callback or an approval is left out.
            yield from (each for each in arms if not _awaited(each))


def runs_one_block(statement: nodes.Statement) -> bool:
    """Return whether at most one of a statement's blocks runs, once, and after the statement's own wait.

    Take ``if c { compute x() } else { await decision }``. In the first block, the `await` can no longer come, so the
    approval is withdrawn before `x`. In the body of a loop, it could still come in the next iteration.
    """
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


def withdraw_after(block: Flow, slots: Collection[int], raises: Collection[str]) -> Flow:
    """Return a block that withdraws its own approvals when it ends. ``raises`` has the workflow's declared errors."""

    def run(frame: Frame) -> Steps:
        try:
            outcome = yield from block(frame)
        except (WorkflowFailed, Cancelled) as error:
            # A bug only blocks the run until its code is corrected, and that code may still wait for the approval.
            if not is_bug(error, raises):
                _withdraw(frame, slots)
            raise
        _withdraw(frame, slots)
        return outcome

    return run


def _withdraw(frame: Frame, slots: Collection[int]) -> None:
    for slot in slots:
        if frame[slot] is not None:  # The block may end before the `approval`.
            frame[slot].opened.withdraw()
