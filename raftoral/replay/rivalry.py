"""Finds the messages that could end a race before the branch of some wait does.

A claim races a manager's approval against the customer's withdrawal::

    Race("claim", approved=Approval("pay", claim), withdrawn=remind_then_await_withdrawal())

The customer withdraws at 9:00, while that branch is still sending its reminder. The manager approves at 9:01. The
approval is the only message that a branch is waiting for, but it must not win. `raftoral.owner.barrier` delays it, and
this module tells the barrier which messages to look for.

- A *wait* is a pending effect of a branch. Its *inlet* is the way by which a message reaches it, such as the signal
  ``withdraw``.
- A *contest* is a group of branches that ends once some of them have succeeded, such as a race.
- The *rivals* of a wait are in the other branches of the contests around it. A rival's inlet is *open* if the branch
  waits there now. It is *ahead* if the branch is busy with a step, and its bytecode shows that it can end with a wait
  there (`raftoral.replay.bytecode.lookahead`).

A message for a branch that never ends, such as a listener's loop, wins nothing. So rivals are sought only in the
contests that the message's own branch can end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftoral.replay import topic_ids
from raftoral.replay.bytecode.lookahead import awaited_names, is_last, last_inlets, may_end
from raftoral.replay.effects.branches import RACE
from raftoral.replay.inlets import CALLBACK, SIGNAL, UPDATE, Inlet
from raftoral.replay.joins import Join, live_branches
from raftoral.replay.keys import NOTIFY, without_decision
from raftoral.replay.waits import (
    AskWait,
    CallbackWait,
    ChildWait,
    ComputeWait,
    SignalWait,
    TokenWait,
    UpdateWait,
    ValueWait,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftoral.replay.interpreter import Replay
    from raftoral.replay.joins import Branch

type MessageWait = SignalWait | UpdateWait | CallbackWait

_WORK = (ComputeWait, AskWait, ChildWait, ValueWait, TokenWait)
"""The waits at which a branch is busy with a step, rather than waiting for a message or a timer."""


class Rivals(NamedTuple):
    """The inlets at which rival branches wait, and those at which they will, once their steps have ended."""

    open: set[Inlet]
    ahead: set[Inlet]
    is_subscribing: bool
    """Whether a rival is subscribing to a topic, and so has yet to get the events that were published earlier."""


def inlet_of(wait: MessageWait) -> Inlet:
    """Return where a wait gets its message."""
    if isinstance(wait, SignalWait):
        return Inlet(SIGNAL, wait.effect.name, wait.effect.outbox)
    if isinstance(wait, UpdateWait):
        return Inlet(UPDATE, wait.effect.name)
    return Inlet(CALLBACK, wait.path)


def rival_branches(
    replay: Replay, path: str, ends: Callable[[Branch], bool] = lambda _branch: True
) -> Iterator[Branch]:
    """Yield the other branches of each contest around the wait at ``path``, innermost contest first.

    The walk outwards stops at the first enclosing branch for which ``ends`` returns False.
    """
    for waiting in replay.branches_at(path):
        # A compensation runs in a branch of its own, and counts for the branch that has requested it.
        branch = waiting.caller or waiting
        # `join` is the running group that a branch belongs to, and its `parent` is the branch that waits for it.
        while (join := branch.join) is not None and ends(branch):
            if _is_contest(join):
                yield from (each for each in join.branches.values() if each is not branch)
            branch = join.parent


def rival_waits(replay: Replay, path: str) -> Iterator[MessageWait]:
    """Yield the rivals of a wait that are waiting for a message."""
    for rival in rival_branches(replay, path):
        # That is the rival and the branches nested in it. `blocked` is what each is waiting for.
        for branch in live_branches(rival):
            wait = branch.blocked
            if isinstance(wait, SignalWait | UpdateWait | CallbackWait) and wait.path != path:
                yield wait


def rivals_of(replay: Replay, own: MessageWait) -> Rivals | None:
    """Return by which messages a wait can be beaten; None if there are none, or if its branch cannot win."""
    path = own.path
    open_now, ahead, is_subscribing = set[Inlet](), later_rivals(replay, path), False
    for rival in rival_branches(replay, path, lambda branch: may_end(branch.generator)):
        waits = [branch.blocked for branch in live_branches(rival)]
        for wait in waits:
            if isinstance(wait, SignalWait | UpdateWait | CallbackWait) and wait.path != path:
                open_now.add(inlet_of(wait))
            # Subscribing is a message (`AskWait`) to a topic's *hub*, the built-in run that keeps its events.
            elif isinstance(wait, AskWait) and wait.effect.name == topic_ids.SUBSCRIBE:
                is_subscribing |= topic_ids.is_hub_id(wait.effect.target)
        if not rival.cancelling and any(isinstance(wait, _WORK) for wait in waits):
            ahead |= {_narrowed(inlet, rival) for inlet in _ahead_of(rival)}
    return Rivals(open_now, ahead, is_subscribing) if open_now or ahead else None


def is_busy(replay: Replay) -> bool:
    """Return whether any branch is in a step. If not, no wait is ahead."""
    return any(isinstance(wait, _WORK) for wait in replay.waits.values())


def fellows(replay: Replay, wait: CallbackWait) -> tuple[Join | None, int]:
    """Return the group whose callback results can be delivered together with this one, and how many it still needs.

    Suppose that a group needs 50 of 100 approvals (``enough``). If each result ends its branch at once, and no branch
    is left to start, then none of the first 50 opens a wait or cancels another before the last. So they can be
    delivered together. Returns ``(None, 0)`` for any other callback.
    """
    branch, *others = replay.branches_at(wait.path)
    join = branch.join
    if others or join is None or join.plan.enough is None or join.started < join.size:
        return None, 0
    return (join, join.plan.enough - join.done) if is_last(branch.generator) else (None, 0)


def why_too_early(replay: Replay, wait: CallbackWait) -> str:
    """Return why an approval cannot take its decision yet, or "".

    An approval in a race is open before its branch waits for it, while its notification is sent. A decision in that
    time would be acknowledged, and a later message or timer could still win the race.
    """
    if replay.callbacks.is_awaited(wait) or not any(rival_branches(replay, wait.path)):
        return ""
    # This is the path of the approval's own step that notifies the person. Refuse only while that is pending.
    if f"{without_decision(wait.path)}/{NOTIFY}" not in replay.waits:
        return ""  # Code in `.rwf`, Raftoral's own language, may await its approvals days apart.
    return (
        f"run {replay.run_id} has yet to wait for this approval, since its notification is running or held, "
        "so a decision could still lose its race"
    )


def later_rivals(replay: Replay, path: str) -> set[Inlet]:
    """Return the rivals that an open approval will have, while its run has yet to reach a wait for it.

    The code may open an approval first, and only later race it against a signal. It then states those inlets when it
    opens the approval, and the wait keeps them as ``later_rivals``.
    """
    wait = replay.waits.get(path)
    is_ahead = isinstance(wait, CallbackWait) and not replay.callbacks.is_awaited(wait)
    return {*wait.later_rivals} if isinstance(wait, CallbackWait) and is_ahead else set()


def _ahead_of(branch: Branch) -> set[Inlet]:
    """Return the inlets of the waits with which a busy branch can end."""
    join, inner = branch.blocked, set[Inlet]()
    if isinstance(join, Join) and _is_contest(join):
        for each in join.branches.values():
            if isinstance(each.blocked, (*_WORK, Join)):
                inner |= _ahead_of(each)
    return last_inlets(branch.generator, inner)


def _narrowed(inlet: Inlet, branch: Branch) -> Inlet:
    """Exclude from a doubtful inlet the names for which the workflow waits elsewhere.

    An inlet is *doubtful* if the bytecode does not show what is yielded, as in ``yield from steps[kind]()``. It matches
    every name, although the effect is most likely a step. Suppose that a signal ``note`` has come early, for a wait
    after the race. It would match, and so delay the signal ``stop`` of the other branch, until this branch had run to
    its end and won. So ``note`` goes into the inlet's ``others``, the names that it does not match.
    """
    if not inlet.is_doubtful:
        return inlet
    others = awaited_names(branch.generator)
    while branch.join is not None:
        branch = branch.join.parent
        others |= awaited_names(branch.generator)
    return inlet._replace(others=frozenset(each for each in others if each.kind == inlet.kind))


def _is_contest(join: Join) -> bool:
    return join.plan.mode == RACE or join.plan.enough is not None
