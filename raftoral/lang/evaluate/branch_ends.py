"""Determines which messages can end a branch of a `.rwf` race.

If messages for two branches of a race have arrived, the earlier one must win. So a message that would end its branch
first waits for the earlier messages of the other branches. But suppose that one branch does the work, and another only
takes notes, with ``while true { await note ... }``. No note can win that race, so none has to wait.

`last_waits` reads a branch's statements to find the waits after which it can end without blocking again. A `fail`
or a `require` counts as an end, but the error of a step or of a loop's limit does not. At run time, `inlets` turns
those waits into *inlets*: the signals, updates and callbacks from which they get their messages.

`raftoral.replay.bytecode.lookahead` does the same for Python workflows.
"""

from __future__ import annotations

from collections import defaultdict
from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.lang.evaluate import nodes
from raftoral.lang.evaluate.effects import OpenCallback
from raftoral.replay.inlets import CALLBACK, SIGNAL, UPDATE, Inlet

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.evaluate.frames import Frame

# The statements that continue at once, without waiting for a message, a timer or an activity.
_INSTANT = (nodes.Let, nodes.Log, nodes.Checkpoint, nodes.SetCheckpoint, nodes.Now, nodes.Answer)


class _Way(Enum):
    """A way in which a statement or a block can end."""

    ON = auto()
    """The code goes on with the next statement."""
    BREAK = auto()
    CONTINUE = auto()
    GIVE = auto()
    RETURN = auto()
    FAIL = auto()
    LIMIT = auto()
    """A `while` exceeds its limit. A `catch` can follow, but if none does, this is not counted as the branch's end."""


_WAY_OUT: Final[dict[type, _Way]] = {
    nodes.Break: _Way.BREAK,
    nodes.Continue: _Way.CONTINUE,
    nodes.Give: _Way.GIVE,
    nodes.Return: _Way.RETURN,
    nodes.ContinueAsNew: _Way.RETURN,
    nodes.Fail: _Way.FAIL,
}

type _Last = dict[int, object]
"""What may have blocked last at some point of the code. It is a set of waits, by `id`, since nodes cannot be hashed."""

_NOTHING: Final[_Last] = {0: "nothing"}
"""In place of a wait: the code can get here without blocking, so what came before it is still last."""
_WORK: Final[_Last] = {1: "a step or a timer"}

type _Ends = defaultdict[_Way, _Last]
"""For each way in which some code can end, what may have blocked last. A way that is impossible has nothing."""


class _Together(NamedTuple):
    """The last waits of a `parallel` that cannot succeed without a message."""

    waits: list[object]
    needed: list[list[object]]
    """The last waits of each branch that cannot end without a message."""


def last_waits(body: nodes.Block) -> list[object]:
    """Return the waits after which a branch can end without another statement that blocks."""
    return [wait for last in _at_exits(body) for wait in _waits(last)]


def may_end(body: nodes.Block) -> bool:
    """Return whether a branch can ever end."""
    return any(_at_exits(body))


def last_step_from_end(body: nodes.Block) -> int:
    """Return the position, from the end, of the step or sleep that surely ends a branch: 1 is last, and 0 is none."""
    for position, statement in enumerate(reversed(body), 1):
        if not isinstance(statement, (*_INSTANT, nodes.Give)):
            is_step = isinstance(statement, nodes.Compute | nodes.Sleep | nodes.SleepUntil)
            return position if is_step else 0
    return 0


def _at_exits(body: nodes.Block) -> list[_Last]:
    return [last for way, last in _of_block(body).items() if way is not _Way.LIMIT]


def inlets(waits: list[object], frame: Frame) -> frozenset[Inlet]:
    """Return where some `last_waits` get their messages. ``frame`` has the branch's variables."""
    found = set[Inlet]()
    for wait in waits:
        match wait:
            case _Together(inner, needed):
                # One message ends the group only if the branches `beside` it have their messages too.
                beside = tuple((*inlets(each, frame),) for each in needed)
                for each in inlets(inner, frame):
                    found.add(each._replace(beside=(*each.beside, *beside)))
            case (
                nodes.SignalSource(name) | nodes.Receive(name=name) | nodes.ReceiveWhere(name=name)
            ):
                # `outbox`: the signal may also come through a table in the application's database.
                found.add(Inlet(SIGNAL, name, outbox=True))
            case nodes.UpdateSource(name) | nodes.AcceptSource(name):
                found.add(Inlet(UPDATE, name))
            # A callback that is not open yet can have no message.
            case nodes.CallbackSource(callback_slot=slot) if isinstance(frame[slot], OpenCallback):
                found.add(Inlet(CALLBACK, frame[slot].pending.path))
            case _:
                pass
    return frozenset(found)


def _of_block(block: nodes.Block | None, before: _Last = _NOTHING) -> _Ends:
    """Return how a block can end, if ``before`` has blocked last at its start.

    Take ``await withdraw; require is_late else Gone(); compute ship()``. It can fail with `withdraw` as its last wait,
    or go on after a step.
    """
    ends = _going_on(before)
    for statement in block or ():
        last = ends.pop(_Way.ON, {})
        ends = _either(ends, _after(last, _of_statement(statement)))
    return ends


def _of_statement(statement: nodes.Statement) -> _Ends:
    """Return how a statement can end. Each condition is taken to be possible."""
    match statement:
        case nodes.Await(source):
            return _going_on(_only(source))
        case nodes.Receive() | nodes.ReceiveWhere():
            timed_out = [] if statement.timeout is None else [_of_block(statement.otherwise, _WORK)]
            return _either(_going_on(_only(statement)), *timed_out)
        case nodes.Ask(otherwise=otherwise):
            return _either(_going_on(_WORK), _of_block(otherwise, _WORK))
        case nodes.Require():
            return defaultdict(dict, {_Way.ON: _NOTHING, _Way.FAIL: _NOTHING})
        case nodes.If(arms, otherwise):
            return _either(*(_of_block(arm.body) for arm in arms), _of_block(otherwise))
        case nodes.Match(cases=cases):
            return _either(*(_of_block(each.body) for each in cases))
        case nodes.For() | nodes.While():
            return _of_loop(statement)
        case nodes.Try():
            return _of_try(statement)
        case nodes.Saga(body):
            return _of_block(body)
        case nodes.Race(arms=arms):
            return _either(*map(_of_arm, arms))
        case nodes.Parallel(limits=limits, branches=branches):
            return _of_parallel([each.body for each in branches], limits)
        case nodes.ParallelFor(body=body):
            # The list may be empty.
            return _either(_of_branch(body), _going_on(_NOTHING))
        case _ if way := _WAY_OUT.get(type(statement)):
            return defaultdict(dict, {way: _NOTHING})
        case _:
            return _going_on(_NOTHING if isinstance(statement, _INSTANT) else _WORK)


def _of_loop(loop: nodes.For | nodes.While) -> _Ends:
    body = _of_block(loop.body)
    # An iteration follows either the code before the loop, or another iteration.
    at_top = _NOTHING | body.pop(_Way.ON, {}) | body.pop(_Way.CONTINUE, {})
    ends = _after(at_top, body)
    if isinstance(loop, nodes.While):
        ends[_Way.LIMIT] = ends[_Way.LIMIT] | at_top
    # Only a `break` leads to the code after `while true`.
    is_endless = isinstance(loop, nodes.While) and [*loop.condition] == ["const", True]
    ends[_Way.ON] = ends.pop(_Way.BREAK, {}) | ({} if is_endless else at_top)
    return ends


def _of_try(node: nodes.Try) -> _Ends:
    body = _of_block(node.body)
    # A `catch` follows a `fail`, a loop's limit or a failed step.
    failed = body[_Way.FAIL] | body[_Way.LIMIT] | _WORK
    # Only a bare `catch` surely lets no `fail` through.
    if any(not each.names for each in node.catches):
        del body[_Way.FAIL]
    guarded = _either(body, *(_of_block(each.body, failed) for each in node.catches))
    final, ends = _of_block(node.final), []
    for way, last in guarded.items():
        # After `finally`, the code ends in the way in which it was about to.
        resumed = _after(last, final)
        at_end = resumed.pop(_Way.ON, {})
        ends += [resumed, defaultdict(dict, {way: at_end})]
    return _either(*ends)


def _of_arm(arm: nodes.RaceArm) -> _Ends:
    if isinstance(arm, nodes.Branch):
        return _of_branch(arm.body)
    return _of_block(arm.body, _only(arm.source) if isinstance(arm, nodes.OnArm) else _WORK)


def _of_branch(body: nodes.Block) -> _Ends:
    """Return how a branch of an inner group can end. Its `give` ends only that branch."""
    ends = _of_block(body)
    ends[_Way.ON] = ends[_Way.ON] | ends.pop(_Way.GIVE, {})
    return ends


def _of_parallel(bodies: list[nodes.Block], limits: nodes.Limits) -> _Ends:
    branches = [*map(_of_branch, bodies)]
    # The failure of one branch can end the group, whatever the others still wait for.
    ends = _either(*branches)
    # With `min` (`least`), so can one success.
    if limits.least is not None:
        return _either(ends, _going_on(ends[_Way.FAIL] | _WORK))
    succeeding = [each[_Way.ON] for each in branches]
    # A group that tolerates failures goes on after a failed branch too.
    if limits.returns_outcomes or (limits.failures, limits.failures_percent) != (None, None):
        succeeding = [
            each[_Way.ON] | each[_Way.FAIL] | each[_Way.LIMIT] | (_WORK if _has_call(body) else {})
            for each, body in zip(branches, bodies, strict=True)
        ]
        ends = _either(ends, *map(_going_on, succeeding))
    # These branches can end neither at once nor with a step, so the group needs a message for each.
    needed = [waits for last in succeeding if len(waits := _waits(last)) == len(last)]
    if not all(succeeding):
        ends[_Way.ON] = {}
    elif needed:
        ends[_Way.ON] = _only(_Together(_waits(ends[_Way.ON]), needed))
    return ends


def _has_call(block: nodes.Block) -> bool:
    """Return whether a block has a step that can fail."""
    return any(isinstance(each, nodes.Compute | nodes.Call | nodes.Ask) for each in parts(block))


def _after(before: _Last, ends: _Ends) -> _Ends:
    """Return the ``ends`` of some code, given what has blocked last ``before`` it. If that is empty, it never runs."""
    found: _Ends = defaultdict(dict)
    for way, last in ends.items() if before else ():
        own = {key: each for key, each in last.items() if key not in _NOTHING}
        found[way] = own if len(own) == len(last) else before | own
    return found


def _either(*alternatives: _Ends) -> _Ends:
    found: _Ends = defaultdict(dict)
    for ends in alternatives:
        for way, last in ends.items():
            found[way].update(last)
    return found


def _going_on(last: _Last) -> _Ends:
    return defaultdict(dict, {_Way.ON: last})


def _only(wait: object) -> _Last:
    return {id(wait): wait}


def _waits(last: _Last) -> list[object]:
    """Return the waits for a message, leaving out `_NOTHING` and `_WORK`."""
    return [each for each in last.values() if not isinstance(each, str)]


def parts(node: object) -> Iterator[object]:
    """Yield a node, and all nodes inside it. Nodes are named tuples, and blocks are lists."""
    if isinstance(node, tuple | list):
        yield node
        for part in node:
            yield from parts(part)
