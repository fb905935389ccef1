"""Finds the positions at which a run can be forked, so that a suggested `raftoral fork` will be accepted.

A *fork* copies the first events of a run, its *source*, into a new run. Its *position* is their number. Suppose that an
order has failed, and that its saga has undone the charge by a *compensation*:

    0 RunStarted    1 charge: ok    2 ship: failed    3 undo/charge: ok    4 RunEnded

The obvious advice is to fork at the failed step, with ``--at 2``. But that fork would ship an order whose charge was
refunded, so it is refused. The right advice is ``--at 1``, which charges again. `fork_position` moves a position back
as far as necessary, and `fork_command` also says what work the fork repeats.

A step is *in doubt* if it may have taken effect, as after a timeout. The path of a compensation is that of its step
after the prefix `UNDO`. A *hub* is the built-in run for one key of a topic, to which other runs subscribe.
"""

from __future__ import annotations

from shlex import quote
from typing import TYPE_CHECKING

from raftoral.advice.wording import plural
from raftoral.machines.retry import truncation
from raftoral.machines.topics import subscriptions
from raftoral.replay import topic_ids
from raftoral.replay.asks import open_messages
from raftoral.replay.attempt_outcomes import unknown_steps
from raftoral.replay.effects.sagas import OUTCOME, UNDO
from raftoral.replay.errors.failures import outcome_unknown
from raftoral.replay.history import (
    ActivityEnded,
    AttemptClaimed,
    AttemptFailed,
    ChildRequested,
    ExternalOpened,
    RunAsked,
    StepSkipped,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.replay.history import Event


def open_subscriptions(copied: Sequence[Event]) -> dict[str, int]:
    """Return the position of each `Subscribe` that no `Unsubscribe` follows, by the id of its hub."""
    found: dict[str, int] = {}
    for at, event in enumerate(copied):
        if isinstance(event, RunAsked) and (step := subscriptions.step_name(event)):
            if step == topic_ids.SUBSCRIBE:
                found.setdefault(event.target, at)
            else:
                found.pop(event.target, None)
    return found


def copied_doubts(copied: Sequence[Event]) -> dict[str, int]:
    """Return the steps in doubt that a fork would attempt under its own keys, with their first positions.

    A fork generates other idempotency keys than its source, so a service could not recognize the earlier attempt. A key
    that the code has chosen (``attempted_key``) is the same in both runs, so its step is safe.
    """
    first: dict[str, int] = {}
    # The loop collects three kinds of candidate, which the fork might have to attempt again:
    # - `pending`: an attempt has left the step in doubt, and the step has not ended.
    # - `failed`: the step has failed, and its saga may repeat it to find out whether there is work to compensate.
    # - `started`: `AttemptClaimed` has announced an attempt, and no later event says how that went.
    pending, failed, started = set[str](), set[str](), set[str]()
    for at, event in enumerate(copied):
        if not isinstance(event, AttemptClaimed | AttemptFailed | ActivityEnded):
            continue
        first.setdefault(event.path, at)
        started.discard(event.path)
        if isinstance(event, AttemptClaimed):
            if not event.attempted_key:
                started.add(event.path)
        elif isinstance(event, AttemptFailed):
            # An attempt that was `lost`, as in a crash, puts the step in doubt, as does an error like a timeout. A
            # later attempt that did nothing does not clear that.
            if (event.lost or outcome_unknown(event.error)) and not event.attempted_key:
                pending.add(event.path)
        else:
            pending.discard(event.path)
            if event.ok:
                # The code has continued after those failures, so their saga may have ended.
                failed.clear()
            # Only a step that has a compensation (`undo`), and was attempted, can leave a saga anything to undo.
            elif event.undo and event.attempts and not event.attempted_key:
                failed.add(event.path)
    # Of these candidates, keep the steps whose outcome is really unknown.
    return {path: first[path] for path in (pending | failed | started) & unknown_steps(copied)}


def fork_command(run_id: str, events: Sequence[Event], latest: int) -> str:
    """Return the command for the longest acceptable fork of at most ``latest`` events, and the work that it repeats."""
    position = fork_position(events, latest)
    omitted, compensated = events[position:], compensation_spans(events)
    # Count the completed steps that the fork omits, and so repeats. A step that was compensated does not count, since
    # its work is gone. Nor do its compensation (`undo/charge`) and the saga's check whether it took effect
    # (`undo/charge#outcome`).
    steps = sum(
        each.ok and each.path.removeprefix(UNDO).removesuffix(OUTCOME) not in compensated
        for each in omitted
        if isinstance(each, ActivityEnded)
    )
    children = sum(isinstance(each, ChildRequested) for each in omitted)
    repeated = [plural(steps, "completed step")] if steps else []
    if children:
        repeated.append(f"all steps of {plural(children, 'child run')}")
    cost = f" (which may repeat {' and '.join(repeated)})" if repeated else ""
    return f"`raftoral fork {quote(run_id)} --at {position}`{cost}"


def fork_position(events: Sequence[Event], latest: int) -> int:
    """Return the greatest position up to ``latest`` at which a fork is accepted.

    The copied events must leave no child, callback, message or subscription open, no step in doubt, and no result that
    is compensated later.
    """
    spans = [*compensation_spans(events).values()]
    # The position at which each child, callback or message to another run was first opened. The events are read
    # backwards, so that the first one of a path overwrites the later ones.
    opened = {
        each.path: at
        for at, each in reversed([*enumerate(events)])
        if isinstance(each, ExternalOpened | RunAsked)
    }
    # Each conflict is the position before which the fork must stop to avoid it. In the module's example, `latest` is 2,
    # between the end of `charge` (1) and that of its refund (3), so it becomes 1. Moving back can cut through another
    # step, so repeat until nothing conflicts.
    while conflicts := [
        *(done for done, undone in spans if done < latest <= undone),
        *(opened[path] for path in truncation.open_steps(events[:latest])),
        *(opened[path] for path in open_messages(events[:latest])),
        *copied_doubts(events[:latest]).values(),
        *open_subscriptions(events[:latest]).values(),
    ]:
        latest = min(conflicts)
    return latest


def compensation_spans(events: Sequence[Event]) -> dict[str, tuple[int, int]]:
    """Return ``{step: (position of its end, position of its compensation's end)}``, in the order of the steps' ends.

    It has the steps whose compensation has started. In the module's example, it is ``{"charge": (1, 3)}``. A
    compensation that has not ended may have taken effect already; its position is the end of the history.
    """
    ended: dict[str, int] = {}
    spans: dict[str, tuple[int, int]] = {}
    for position, event in enumerate(events):
        path: str = getattr(event, "path", "")
        step = path.removeprefix(UNDO)
        if path == step:
            if isinstance(event, ActivityEnded):
                ended[path] = position
        # An event of a compensation. A path that ends with `OUTCOME` is only the saga's check whether the step took
        # effect, which undoes nothing.
        elif step in ended and not path.endswith(OUTCOME):
            is_over = isinstance(event, ActivityEnded | StepSkipped)
            spans[step] = ended[step], position if is_over else len(events)
    return dict(sorted(spans.items(), key=lambda item: item[1]))
