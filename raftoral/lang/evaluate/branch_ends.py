"""Determines which messages can end a branch of a race, as `raftoral.replay.bytecode.lookahead` does for Python.

A branch takes notes in a `while true`, beside the one that does the work. No note can win that race, so none has to
wait for the earlier messages of its rivals. The errors of steps, and that of a loop's limit, are not followed.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.lang.evaluate import nodes
from raftoral.replay.bytecode import lookahead

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.lang.evaluate.frames import Frame

_EXITS = (nodes.Give, nodes.Return, nodes.Fail, nodes.Require, nodes.ContinueAsNew)
_NAMED = (
    nodes.SignalSource,
    nodes.UpdateSource,
    nodes.AcceptSource,
    nodes.Receive,
    nodes.ReceiveWhere,
)


def last_inlets(body: nodes.Block, frame: Frame) -> frozenset[lookahead.Inlet]:
    """Return where a branch waits last, if it ends with an `await`."""
    waits = [
        each
        for each in body
        if not isinstance(each, nodes.Let | nodes.Give | nodes.Return | nodes.Fail)
    ]
    match waits[-1:]:
        case (
            [nodes.Await(nodes.SignalSource(name))]
            | [nodes.Receive(name=name)]
            | [nodes.ReceiveWhere(name=name)]
        ):
            return frozenset({lookahead.Inlet(lookahead.SIGNAL, name, outbox=True)})
        case [nodes.Await(nodes.UpdateSource(name) | nodes.AcceptSource(name))]:
            return frozenset({lookahead.Inlet(lookahead.UPDATE, name)})
        case [nodes.Await(nodes.CallbackSource(callback_slot=slot))] if frame[slot]:
            return frozenset({lookahead.Inlet(lookahead.CALLBACK, frame[slot].pending.path)})
        case _:
            return frozenset()


def may_end(body: nodes.Block) -> Callable[[lookahead.Inlet], bool]:
    """Return whether the message at an inlet can end a branch without another."""
    passing: set[str] = set()
    for at, statement in enumerate(body):
        if _has_exit(statement):
            break
        if _is_endless(statement):
            return lambda _inlet: False
        if isinstance(statement, nodes.Await) and isinstance(statement.source, _NAMED):
            passing = _names(body[:at]) - _names(body[at:])
    return lambda inlet: inlet.kind == lookahead.CALLBACK or inlet.name not in passing


def _is_endless(statement: nodes.Statement) -> bool:
    """Return whether a statement that has no exit never ends."""
    match statement:
        case nodes.While(condition=[_, True], body=body):
            return not _breaks(body)
        case nodes.Saga(body) | nodes.Try(body, []):
            return any(map(_is_endless, body))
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


def _names(block: nodes.Block) -> set[str]:
    return {each.name for each in parts(block) if isinstance(each, _NAMED)}


def parts(node: object) -> Iterator[object]:
    """Yield a node, and all nodes inside it."""
    if isinstance(node, tuple | list):
        yield node
        for part in node:
            yield from parts(part)
