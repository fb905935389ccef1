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
from raftoral.replay.bytecode import lookahead
from raftoral.replay.effects.branches import BATCH, RACE
from raftoral.replay.inlets import CALLBACK, SIGNAL, UPDATE, Inlet
from raftoral.replay.joins import Join, Outlook, live_branches
from raftoral.replay.keys import NOTIFY, without_decision
from raftoral.replay.messages import NO_MESSAGES, Messages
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
    from collections.abc import Callable, Iterator, Sequence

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
    deciding: Messages
    """The messages that rivals have read and can end with, once the losers of an inner race have stopped."""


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


def rivals_of(
    replay: Replay,
    own: MessageWait,
    has_earlier: Callable[[], bool] = lambda: True,
    *,
    has_sources: bool = True,
    ending: Sequence[Join] = (),
) -> Rivals | None:
    """Return by which messages a wait can be beaten; None if there are none, or if its branch cannot win.

    Reading a branch's code takes time, and is needless if no earlier message can exist. ``has_earlier`` says whether
    the run has one unread, and ``has_sources`` whether one may be on its way from an outbox or a topic.
    The busy branches of the ``ending`` races have lost, so they do not count.
    """
    path = own.path
    open_now, ahead = set[Inlet](), later_rivals(replay, path)
    is_subscribing, deciding, busy = False, NO_MESSAGES, []

    def may_end_contest(branch: Branch) -> bool:
        if branch.cancelling or lookahead.may_end(branch.generator):
            return not branch.cancelling
        return has_earlier() and lookahead.may_end_by_error(branch.generator)

    for rival in rival_branches(replay, path, may_end_contest):
        waits = [branch.blocked for branch in live_branches(rival)]
        for wait in waits:
            if isinstance(wait, SignalWait | UpdateWait | CallbackWait) and wait.path != path:
                open_now.add(inlet_of(wait))
            # Subscribing is a message (`AskWait`) to a topic's *hub*, the built-in run that keeps its events.
            elif isinstance(wait, AskWait) and wait.effect.name == topic_ids.SUBSCRIBE:
                is_subscribing |= topic_ids.is_hub_id(wait.effect.target)
        has_lost = rival.cancelling or any(rival.join is each for each in ending)
        if not has_lost and any(isinstance(wait, _WORK) for wait in waits):
            busy.append(rival)
        deciding |= _deciding(rival)
    if busy and has_earlier():
        ahead.update(*(_without_doubt(_ahead_of(each), each) for each in busy))
    elif has_sources:
        # These inlets only decide which sources to ask, and a doubtful one stands for all sources.
        ahead.update(*map(_ahead_of, busy))
    if open_now or ahead or deciding:
        return Rivals(open_now, ahead, is_subscribing, deciding)
    return None


def is_busy(replay: Replay) -> bool:
    """Return whether any branch is in a step, or is being stopped. If not, no wait is ahead and no rival is ending."""
    if any(isinstance(wait, _WORK) for wait in replay.waits.values()):
        return True
    is_in_group = isinstance(replay.root.blocked, Join)
    return is_in_group and any(each.cancelling for each in live_branches(replay.root))


def deciding_messages(replay: Replay, path: str) -> Messages:
    """Return `Rivals.deciding` for any wait, such as a timer."""
    return NO_MESSAGES.union(*map(_deciding, rival_branches(replay, path, _may_win)))


def races_won_by(replay: Replay, path: str) -> Iterator[Join]:
    """Yield the races that surely end if the wait at ``path`` ends, innermost first."""
    for waiting in replay.branches_at(path):
        branch = waiting
        while (join := branch.join) is not None and join.plan.mode == RACE:
            if not surely_ends(branch):
                break
            yield join
            branch = join.parent


def surely_ends(branch: Branch) -> bool:
    """Return whether a branch that has not lost yet ends as soon as its present wait does."""
    # A function that the branch calls may still raise, and its sagas would then compensate before it ends.
    saga, around = branch.scopes.undo, branch.join and branch.join.parent.scopes.undo
    while saga is not None and saga is not around:
        if saga.entries:
            return False
        saga = saga.outer
    return not branch.cancelling and lookahead.surely_returns(branch.generator)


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
    return (
        (join, join.plan.enough - join.done) if lookahead.is_last(branch.generator) else (None, 0)
    )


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
    if not isinstance(join := branch.blocked, Join):
        return _outlook(branch).inlets
    return lookahead.last_inlets(branch.generator, () if join.stopping else _ahead_in(join))


def _outlook(branch: Branch) -> Outlook:
    """Return what the code of a branch shows, which is read once for each step at which the branch is blocked.

    A message may wait behind a thousand branches, and is looked at again whenever one of their steps ends.
    """
    if branch.outlook is None or branch.outlook.blocked is not branch.blocked:
        inlets = lookahead.last_inlets(branch.generator)
        needs_message = bool(inlets) and lookahead.needs_message(branch.generator)
        branch.outlook = Outlook(branch.blocked, inlets, needs_message)
    return branch.outlook


def _ahead_in(join: Join) -> set[Inlet]:
    """Return the inlets of the waits with which the busy branches of a running group can end that group."""
    busy = [each for each in join.branches.values() if isinstance(each.blocked, (*_WORK, Join))]
    if _is_contest(join):
        return {inlet for each in busy for inlet in _ahead_of(each)}
    # The group needs all its branches, unless one of them fails.
    ahead = [(each, _ahead_of(each)) for each in busy]
    failing = {
        inlet for _, its in ahead for inlet in its if inlet.is_failing and _ends_on_failure(join)
    }
    if len(busy) < len(join.branches):
        return failing  # A branch already waits for a timer, or for a message that has not come.
    # The inlets of each branch that cannot end without a message. One of those branches can stand for the group.
    needed = tuple((*its,) for each, its in ahead if _needs_message(each, join))
    inlets = needed[0] if needed else [inlet for _, its in ahead for inlet in its]
    return failing | {each._replace(beside=(*each.beside, *needed[1:])) for each in inlets}


def _needs_message(branch: Branch, group: Join) -> bool:
    """Return whether a branch of ``group`` surely cannot end without a message that it has yet to read."""
    blocked = branch.blocked
    if isinstance(blocked, SignalWait | UpdateWait | CallbackWait):
        return True
    # If the group tolerates failures, the failure of the present step may end the branch before its wait.
    if group.plan.mode == BATCH:
        return False
    if _outlook(branch).needs_message:
        return True
    if not isinstance(blocked, Join) or blocked.stopping or blocked.started < blocked.size:
        return False
    needs = (_needs_message(each, blocked) for each in blocked.branches.values())
    return all(needs) if _is_contest(blocked) else any(needs)


def _deciding(branch: Branch) -> Messages:
    """Return the messages that have decided a group inside a branch, if the branch can end with that group.

    The branch is ``Race(None, ReceiveSignal("withdraw"), ship())``, and has read the withdrawal. It ends only when
    ``ship`` has stopped, which may take a while. Neither a later message nor a timer may win the outer race in that
    time. That race could not end before ``ship`` has stopped anyway.
    """
    return _ending_with_group(branch).ending


class _Decisive(NamedTuple):
    """The messages with which a branch can end, and those among them with which it can fail."""

    ending: Messages = NO_MESSAGES
    failing: Messages = NO_MESSAGES


def _ending_with_group(branch: Branch) -> _Decisive:
    if branch.cancelling or not isinstance(join := branch.blocked, Join):
        return _Decisive()
    if join.stopping:
        # `reacts_to` has the messages that the winner has read since it last waited for anything else.
        messages = join.reacts_to if join.decided else NO_MESSAGES
        is_failing = join.error is not None
    else:
        inner = [*map(_ending_with_group, join.branches.values())]
        failing = NO_MESSAGES.union(*(each.failing for each in inner if _ends_on_failure(join)))
        ending = [each.ending for each in inner]
        can_end = _is_contest(join) or (all(ending) and join.started == join.size)
        messages, is_failing = NO_MESSAGES.union(*ending) if can_end else failing, bool(failing)
    if not messages:
        return _Decisive()
    can_end, can_fail = lookahead.ends_at_once(branch.generator, is_failing=is_failing)
    return _Decisive(messages if can_end else NO_MESSAGES, messages if can_fail else NO_MESSAGES)


def _ends_on_failure(join: Join) -> bool:
    """Return whether the failure of a branch can end a group. After ``tolerate()`` without a limit, it cannot."""
    plan = join.plan
    return plan.mode != BATCH or plan.failures is not None or plan.percent is not None


def _without_doubt(inlets: set[Inlet], branch: Branch) -> set[Inlet]:
    """Narrow those of a branch's inlets that stand for an effect which its bytecode does not show.

    Such an effect, as in ``yield from STEPS.lookup(kind)()``, has a *doubtful* inlet that matches every name, although
    it is most likely a step. Suppose that a signal ``note`` has come early, for a wait after the race. It would match,
    and so delay the signal ``stop`` of the other branch, until this branch had run to its end and won.

    So the doubtful inlet leaves out the names for which the workflow is known to wait (``others``). In return, every
    wait that the branch has access to is added (`raftoral.replay.bytecode.reach`). Thus ``note`` still counts if one of
    the functions in ``STEPS`` waits for it.
    """
    if not (doubtful := {each for each in inlets if each.is_doubtful}):
        return inlets
    generators = [each.generator for each in live_branches(branch)]
    within_reach = lookahead.waits_within_reach(generators)
    others = lookahead.awaited_names(branch.generator)
    while branch.join is not None:
        branch = branch.join.parent
        others |= lookahead.awaited_names(branch.generator)
    found = inlets - doubtful
    for inlet in doubtful:
        found.add(inlet._replace(others=frozenset(it for it in others if it.kind == inlet.kind)))
        # In a `Parallel`, the effect ends the branch only if the waits `beside` it have their messages too.
        found.update(each._replace(beside=inlet.beside) for each in within_reach)
    return found


def _may_win(branch: Branch) -> bool:
    """Return whether a branch can end a contest. A listener's loop cannot, nor can a loser that is cleaning up."""
    return not branch.cancelling and lookahead.may_end(branch.generator)


def _is_contest(join: Join) -> bool:
    return join.plan.mode == RACE or join.plan.enough is not None
