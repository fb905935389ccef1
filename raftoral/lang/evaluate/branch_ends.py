"""Determines which messages can end a branch of a `.rwf` race.

If messages for two branches of a race have arrived, the earlier one must win. So a message that would end its branch
first waits for the earlier messages of the other branches. But suppose that one branch does the work, and another only
takes notes, with ``while true { await note ... }``. No note can win that race, so none has to wait.

`last_waits` reads a branch's statements to find the waits after which it can end without blocking again. An error that
leaves the branch, such as that of a step or of a loop's limit, does not count as an end. At run time, `inlets` turns
those waits into *inlets*: the signals, updates and callbacks from which they get their messages.

`raftoral.replay.bytecode.lookahead` does the same for Python workflows.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, NamedTuple

from raftoral.lang.evaluate import nodes
from raftoral.lang.evaluate.effects import OpenCallback
from raftoral.replay.inlets import CALLBACK, SIGNAL, UPDATE, Inlet

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftoral.lang.evaluate.frames import Frame

# The statements that can end a branch in the middle. `give` does so with a result.
_EXITS = (nodes.Give, nodes.Return, nodes.Fail, nodes.Require, nodes.ContinueAsNew)
# The statements that continue at once, without waiting for a message, a timer or an activity.
_NOT_BLOCKING = (
    nodes.Let,
    nodes.Log,
    nodes.Checkpoint,
    nodes.SetCheckpoint,
    nodes.Now,
    nodes.Answer,
    nodes.Break,
    *_EXITS,
)


class _Together(NamedTuple):
    """The last waits of a `parallel` that needs several branches, each of which blocks."""

    waits: list[object]
    needed: list[list[object]]
    """The last waits of each branch that cannot end without a message."""


def last_waits(body: nodes.Block) -> list[object]:
    """Return the waits after which a branch can end without another statement that blocks."""
    # Besides at its own end, the branch can end in a nested block that finishes with an exit: `if c { give 1 }`.
    leaving = (
        block
        for statement in body
        for block in _blocks_within(statement)
        if block and isinstance(block[-1], _EXITS)
    )
    return [wait for block in (body, *leaving) for wait in _at_end(block)] if may_end(body) else []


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


def _at_end(block: nodes.Block) -> Iterator[object]:
    """Yield the waits after which a block can reach its end without blocking again, going backwards from that end."""
    for statement in reversed(block):
        match statement:
            case nodes.Await():
                yield statement.source
            case nodes.Receive() | nodes.ReceiveWhere():
                yield statement
            case nodes.Race(arms=arms):
                on_arms = (arm for arm in arms if isinstance(arm, nodes.OnArm))
                yield from (arm.source for arm in on_arms if all(map(_may_pass, arm.body)))
            case nodes.Parallel(branches=branches) if not _blocks(statement):
                ends = [(each.body, [*_at_end(each.body)]) for each in branches]
                needed = [waits for body, waits in ends if _ends_with_wait(body)]
                yield _Together([wait for _, waits in ends for wait in waits], needed)
                # The failure of one branch ends the group, whatever the others still wait for.
                yield from (wait for body, waits in ends if _may_fail(body) for wait in waits)
            case _:
                pass
        for inner in _blocks(statement):
            yield from _at_end(inner)
        if not _may_pass(statement):
            return


def _may_fail(block: nodes.Block) -> bool:
    """Return whether a block has a `fail` or a `require` after its last statement that blocks."""
    last = takewhile(_may_pass, reversed(block))
    return any(isinstance(it, nodes.Fail | nodes.Require) for each in last for it in parts(each))


def _ends_with_wait(block: nodes.Block) -> bool:
    """Return whether a block surely needs a message: it cannot leave before its last wait, which has no timeout."""
    blocking = [n for n, each in enumerate(block) if not _may_pass(each)]
    # A `give` in an inner `parallel` ends only its own branch there.
    before = (
        each for each in block[: max(blocking, default=0)] if not isinstance(each, nodes.Parallel)
    )
    if not blocking or any(map(_has_exit, before)):
        return False
    match last := block[blocking[-1]]:
        case nodes.Race(arms=arms):
            return all(
                isinstance(arm, nodes.OnArm) and all(map(_may_pass, arm.body)) for arm in arms
            )
        case nodes.If() | nodes.Match():
            return all(map(_ends_with_wait, _blocks(last)))
        case _:
            return isinstance(last, nodes.Await)


def _may_pass(statement: nodes.Statement) -> bool:
    """Return whether a statement can be executed without blocking."""
    if isinstance(statement, nodes.If) and statement.otherwise is None:
        return True
    if isinstance(statement, nodes.If | nodes.Match):
        return any(all(map(_may_pass, block)) for block in _blocks(statement))
    return isinstance(statement, _NOT_BLOCKING)


def _blocks(statement: nodes.Statement) -> list[nodes.Block]:
    """Return the blocks with whose end a statement can end."""
    match statement:
        case nodes.If(arms, otherwise):
            return [*(arm.body for arm in arms), *([] if otherwise is None else [otherwise])]
        case nodes.Match(cases=arms) | nodes.Race(arms=arms):
            return [arm.body for arm in arms]
        case nodes.Parallel(limits=limits, branches=branches):
            # If the group needs several branches that block, a message for one of them does not end it. With `min`
            # (`least`), it may.
            waiting = [each.body for each in branches if not all(map(_may_pass, each.body))]
            return waiting if len(waiting) == 1 or limits.least is not None else []
        case nodes.For(body=body) | nodes.While(body=body) | nodes.Saga(body):
            return [body]
        case nodes.Try(body, catches, final):
            return [body, *(each.body for each in catches), *([] if final is None else [final])]
        case _:
            return []


def _blocks_within(statement: nodes.Statement) -> Iterator[nodes.Block]:
    """Yield the `_blocks` of a statement, and those of the statements in them, at any depth."""
    for block in _blocks(statement):
        yield block
        for each in block:
            yield from _blocks_within(each)


def may_end(body: nodes.Block) -> bool:
    """Return whether a branch can ever end."""
    for statement in body:
        if _has_exit(statement):
            return True
        if _is_endless(statement):
            return False
    return True


def _is_endless(statement: nodes.Statement) -> bool:
    """Return whether a statement that has no exit never ends."""
    match statement:
        # `while true`, whose condition is ["const", True].
        case nodes.While(condition=[_, True], body=body):
            return not _breaks(body)
        # A `try` counts only without a `catch`, which could continue after an error.
        case nodes.Saga(body) | nodes.Try(body, []):
            return any(map(_is_endless, body))
        # Without `min` (`least`), the group needs all its branches.
        case nodes.Parallel(limits=nodes.Limits(least=None), branches=branches):
            return any(_is_endless(each) for branch in branches for each in branch.body)
        case _:
            return False


def _has_exit(statement: nodes.Statement) -> bool:
    return _breaks(statement) or any(isinstance(each, _EXITS) for each in parts(statement))


def _breaks(node: object) -> bool:
    """Return whether a node has a `break` that leaves it, and not just a loop inside it."""
    if isinstance(node, nodes.While | nodes.For) or not isinstance(node, tuple | list):
        return False
    return isinstance(node, nodes.Break) or any(map(_breaks, node))


def parts(node: object) -> Iterator[object]:
    """Yield a node, and all nodes inside it. Nodes are named tuples, and blocks are lists."""
    if isinstance(node, tuple | list):
        yield node
        for part in node:
            yield from parts(part)
