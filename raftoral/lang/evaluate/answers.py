"""Compile the `.rwf` updates that respond later, after further steps.

An *update* is a message to a run whose sender waits for a response:

    await ask as item
    compute left = stock.count(item.sku)
    answer item with left

The run's variables are in a list, the *frame*. The variable `item`, at the index ``slot``, holds only the payload. The
open update, through which `answer` responds, is kept in a hidden variable at the index ``handle``.

Each statement becomes a function of the frame (`Pure`) that returns an *effect*, a request to the engine, or a
generator function that yields effects (`Flow`). The checker has made sure that every path answers once, or ends in an
error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftoral.errors import WorkflowFailed
from raftoral.lang.boundary import Payload
from raftoral.lang.evaluate.frames import check_size
from raftoral.replay.effects import Update
from raftoral.replay.effects.waits import AbandonUpdates

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.lang.evaluate.frames import Flow, Frame, Pure, Steps
    from raftoral.lang.evaluate.program import Compiler
    from raftoral.replay.effects import AcceptedUpdate, Respond


def accept_update(
    compiler: Compiler, name: str, slot: int, handle: int
) -> tuple[Pure, Callable[[Frame, Any], None]]:
    """Return the closure that waits for an update, and the one that stores it."""
    kind: Any = Payload(compiler.unit, "update", name)
    # An enclosing `try` finds the update there, for `abandon_first`.
    compiler.handles.append(handle)

    def store(frame: Frame, update: AcceptedUpdate[Any]) -> None:
        frame[slot], frame[handle] = update.value, update

    return lambda frame: Update(name, kind).later(), store


def answer(handle: int, value: Pure, *, fails: bool) -> Pure:
    """Return the closure of an `answer` statement."""

    def step(frame: Frame) -> Respond:
        update: AcceptedUpdate[Any] = frame[handle]
        given = value(frame)
        if fails:
            # `answer item fails ...` takes an error, or a string that becomes the message of one.
            return update.refuse(WorkflowFailed("Failed", given) if type(given) is str else given)
        # This fails with `TooLarge` if the history could not store the response.
        check_size(given)
        return update.respond(given)

    return step


def abandon_first(handles: list[int], handler: Flow) -> Flow:
    """Return a `catch` block that first abandons the updates that its `try` has left open.

    Their variables are out of scope, so their senders would wait until the run ends.
    """

    def run(frame: Frame) -> Steps:
        # A handle is None if the `try` has failed before its `await`.
        taken = filter(None, (frame[handle] for handle in handles))
        if still_open := [update for update in taken if update.is_open]:
            yield AbandonUpdates(still_open)
        return (yield from handler(frame))

    return run
