"""Warns when an activity succeeds without reaching a tool call that its agent made in an earlier attempt.

A durable AI agent saves each tool call as a *part*: a named result that later attempts of the step reuse. The first
attempt calls ``refund``, and then crashes. The second attempt takes another path, such as a fallback agent, and so
never looks that part up. The refund stands, and the fallback may have made a second one.

When an attempt or one of its parts succeeds, the earlier calls inside it that were not reused are therefore logged.
They are never refused: a batch that skips its finished items looks just the same.

`raftoral.replay.activity.agent_parts` shows the names and the values of these parts.
"""

from __future__ import annotations

import re
from itertools import accumulate
from typing import TYPE_CHECKING, Final

from raftoral.replay.activity.agent_parts import RETRY, without_digests
from raftoral.system.loggers import OwnLogger

if TYPE_CHECKING:
    from raftoral.replay.activity.context import ActivityContext
    from raftoral.replay.activity.remembered import Memory

log = OwnLogger("raftoral.agents")

# The part of a model's response, such as `desk-DIGEST/request-2`. `_CALL` matches the parts that show a tool call below
# it: its outcome, `.../refund-DIGEST`, or a mark that it has started or may have run.
_REQUEST: Final = re.compile(r".*-[\w-]{22}(#\d+)?/request-\d+(-[\w-]{22})?")
_CALL: Final = re.compile(
    rf"(?P<call>{_REQUEST.pattern}/[^/~]+-[\w-]{{22}})(/~started[\w-]*|/~in-doubt)?"
)


class _EarlierCalls:
    """The tool calls of earlier attempts.

    ``unchecked`` maps each call to a part that shows it; a call is removed once checked, so it is reported only once.
    ``by_scope`` has the calls inside each enclosing part, and all of them under "".
    """

    def __init__(self, memory: Memory) -> None:
        found = filter(None, map(_CALL.fullmatch, memory.earlier_names()))
        self.unchecked = {each["call"]: each.string for each in found}
        self.by_scope: dict[str, list[str]] = {}
        for call in self.unchecked:
            for scope in ("", *_enclosing(call)):
                self.by_scope.setdefault(scope, []).append(call)


def warn_of_dropped_calls(context: ActivityContext) -> None:
    """Log the calls that were dropped inside the attempt, or the part of ``context``, that has just succeeded."""
    memory = context.memory
    # A first attempt has nothing to drop. An attempt that cannot read its parts, or is cancelled, has not finished.
    if not memory.has_earlier_parts or memory.unreadable or context.pulse.cancelled:
        return
    # This index is built once for each attempt.
    calls = memory.shared(_EarlierCalls)
    dropped = {
        without_digests(call)
        for call in calls.by_scope.get(context.part, ())
        if (part := calls.unchecked.pop(call, "")) and _is_dropped(memory, call, part)
    }
    if dropped:
        log.warning(
            "run %s: step %s did not reach these tool calls of an earlier attempt: %.1000s. Their effects remain. "
            "Unless the activity skips finished work, check whether that work was done twice",
            context.run_id,
            context.path,
            ", ".join(sorted(dropped)),
        )


def _is_dropped(memory: Memory, call: str, part: str) -> bool:
    """Return whether this attempt has ignored an earlier ``call``. ``part`` is the stored part that shows the call."""
    # If the attempt has reused an enclosing part, such as an outer tool call, that covers the calls inside it. The
    # model's response is an exception: its name encloses the calls that it requests, but it does not include their
    # results.
    calls = [call, *(each for each in _enclosing(call) if not _REQUEST.fullmatch(each))]
    # A call that was deferred, as for an approval, has its outcome under one of these suffixes.
    results = (each + end for each in calls for end in ("", "/deferred", "/deferred-again"))
    if any(map(memory.has_result, (part, *results))):
        return False
    match memory.peek(call):
        # A stored outcome. If the tool only asked the model to try again, the call is not reported.
        case [str(kind), _, dict(), list()]:
            return kind != RETRY
        case _:
            # No outcome is stored. Then `part` is a mark that the call has started, or else it is no call at all, but
            # a value that a hook has remembered under a similar name.
            return part != call


def _enclosing(part: str) -> list[str]:
    """Return the parts around a part: ``a`` and ``a/b`` for ``a/b/c``."""
    return [*accumulate(part.split("/")[:-1], "{}/{}".format)]
