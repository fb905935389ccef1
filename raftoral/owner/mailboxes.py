"""Orders the messages that have arrived for a run, among themselves and against its timers.

A run races the signal ``paid`` against a timer for 12:00. The signal reaches the log at 11:59, but the run's node is
down until 12:05. Both could end the race now. The customer has paid in time, so the timer must not win.

A run has a *mailbox* for each name of a signal or an update, and for each callback. A *wait* is a step that its code is
blocked on. The *rivals* of a timer are the waits for a message in the other branches of a race around it. The rules:

- Of several messages, the one that arrived first is taken first (`by_arrival`).
- A due timer yields to its *backlog*: its rivals' messages that were in the log when it became due (`Backlogs`).
- A message may still reach the Raft log between the node's decision to fire a timer and the entry that records it. So
  that entry names the mailboxes that must be empty, and is refused otherwise (`Backlogs.must_be_empty`).

The time limit of a signal or a callback counts as a timer. ``replay.waits`` has the run's waits by their *paths*, such
as ``race/pay/paid``, and ``fired`` has the paths of the due timers, whose events are not committed yet.

An `Inlet` names a message that a branch waits for, now or later, such as the signal ``paid``. An `Arrival` is a
message's place in the order of all messages of its run. A *callback* is a step whose result someone outside sends.

A timer or a message may also have to wait for an earlier message that is still on its way, or whose branch is busy.
The run's node decides that elsewhere, with the help of `has_earlier`, `any_before` and `inlets_against`.
"""

from __future__ import annotations

from itertools import chain
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines.runs import callback_results, mail
from raftoral.replay import rivalry
from raftoral.replay.inlets import CALLBACK, SIGNAL, UPDATE
from raftoral.replay.waits import CallbackWait, SignalWait, UpdateWait

if TYPE_CHECKING:
    from collections.abc import Container, Iterator, Sequence

    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.replay.inlets import Inlet
    from raftoral.replay.interpreter import Replay
    from raftoral.replay.messages import Messages
    from raftoral.replay.rivalry import MessageWait

OPEN_TAKES: Final = 2
"""A backlog is *open*, and so includes new messages, until the run has received this many messages from it.

A timer is due at 12:00, but this node's copy of the log may lag, and lack messages from 11:59. The node is sure to have
them once an event that it proposed after 12:00 is committed. Receiving a message is such an event. But the node may
have proposed the one for the first message before 12:00, so only the second message proves that its log is current.
"""


def mailbox_of(wait: MessageWait) -> str:
    """Return the name of the mailbox that a wait takes from."""
    if isinstance(wait, SignalWait):
        return mail.mailbox_name(mail.SIGNAL, wait.effect.name)
    return _mailbox_at(rivalry.inlet_of(wait))


def _mailbox_at(inlet: Inlet) -> str:
    if inlet.kind == CALLBACK:
        return callback_results.MAILBOX + inlet.name
    return mail.mailbox_name(mail.SIGNAL if inlet.kind == SIGNAL else mail.UPDATE, inlet.name)


def arrival(reader: Reader, run_id: RunId, wait: MessageWait) -> mail.Arrival | None:
    """Return the arrival of the oldest message for a wait, or None if there is none."""
    return mail.oldest_arrival(reader, run_id, mailbox_of(wait))


def arrival_at(reader: Reader, run_id: RunId, inlet: Inlet) -> mail.Arrival | None:
    """Like `arrival`, for a wait that the code has yet to reach.

    If the code computes the name, as in ``f"withdraw-{claim}"``, the inlet is a pattern, and any match counts.
    """
    if inlet.is_pattern:
        kind = mail.SIGNAL if inlet.kind == SIGNAL else mail.UPDATE
        return mail.oldest_named(reader, run_id, kind, inlet.takes)
    return mail.oldest_arrival(reader, run_id, _mailbox_at(inlet))


def has_earlier(reader: Reader, run: Run, replay: Replay, than: mail.Arrival) -> bool:
    """Return whether a run may have any unread message from before an arrival."""
    # A callback's result may be in the history (`ended`) before the code has asked for it (`read`). Its arrival is not
    # compared. The question is only whether there may be an earlier message, so True is the safe answer.
    if any(path not in replay.callbacks.read for path in replay.callbacks.ended):
        return True
    callbacks = (wait for wait in replay.waits.values() if type(wait) is CallbackWait)
    # The oldest signal or update in any mailbox, and the result of each callback that the code waits for.
    unread = [
        mail.oldest_unread(reader, run),
        *(arrival(reader, run.id, each) for each in callbacks),
    ]
    return any(each is not None and each < than for each in unread)


def any_before(reader: Reader, run: Run, messages: Messages, at: int) -> bool:
    """Return whether any of these messages, which the run has read, may have been acknowledged at or before ``at``."""
    kinds = {SIGNAL: mail.SIGNAL, UPDATE: mail.UPDATE}
    # `at` is a time of the Raft log, like the time at which a message was acknowledged to its sender. A callback's
    # result keeps no such time once it is read, so it may have been earlier.
    return any(
        each.kind == CALLBACK
        or mail.acknowledged_at(reader, run.id, kinds[each.kind], each.id) <= at
        for each in messages
    )


def by_arrival(reader: Reader, run_id: RunId, waits: list[MessageWait]) -> list[MessageWait]:
    """Return ``waits``, ordered by the arrival of the oldest message that each can take."""
    if len(waits) < 2:
        return waits
    mailboxes = {mailbox_of(wait): wait for wait in waits}
    # Many waits may share a mailbox, so each is read once. An empty one sorts first, as `()`.
    arrivals = {name: arrival(reader, run_id, wait) or () for name, wait in mailboxes.items()}
    return sorted(waits, key=lambda wait: arrivals[mailbox_of(wait)])


def rivals(replay: Replay, fired: Sequence[str]) -> Iterator[tuple[str, MessageWait]]:
    """Yield each ``fired`` timer with each wait for a message in another branch of a race around it."""
    for path in fired:
        # A timer that has left `waits` has ended, and has no rivals any more.
        if path in replay.waits:
            yield from ((path, wait) for wait in rivalry.rival_waits(replay, path))


def neighbours(replay: Replay, fired: Sequence[str]) -> Iterator[MessageWait]:
    """Yield the waits for a message that are siblings or rivals of a ``fired`` timer."""
    # A timer's path is `group/branch/step`, so dropping the last two segments gives its group of parallel branches. Its
    # *siblings* are the waits anywhere in that group, whether or not the group is a race. A timer outside any group has
    # none.
    groups = {path.rpartition("/")[0].rpartition("/")[0] for path in fired}
    prefixes = tuple(f"{group}/" for group in groups if group)
    if prefixes:
        for wait in replay.waits.values():
            if isinstance(wait, SignalWait | UpdateWait) and wait.path.startswith(prefixes):
                yield wait
    yield from (wait for _, wait in rivals(replay, fired))


def inlets_against(replay: Replay, fired: Sequence[str]) -> set[Inlet]:
    """Return the inlets of the signals that could beat one of the ``fired`` timers."""
    # A fired path may itself be a wait for a signal, whose time limit is due.
    waits = chain(map(replay.waits.get, fired), neighbours(replay, fired))
    return {rivalry.inlet_of(wait) for wait in waits if isinstance(wait, SignalWait)}


class _Backlog(NamedTuple):
    """The numbers of the messages in one mailbox that precede a due timer. While ``is_open``, ``stop`` may grow."""

    start: int
    stop: int
    is_open: bool


class Backlogs(dict[str, dict[str, _Backlog]]):
    """The messages that must be received before the due timers of races fire, by timer and mailbox.

    A message need not end its race: it may be refused or invalid, or its branch may wait for another. So a timer
    yields to all messages that were in the log when it became due. It does not yield to later ones for long, or a
    steady stream of them would keep it from firing.
    """

    __slots__ = ()

    def yielding(
        self,
        reader: Reader,
        run_id: RunId,
        replay: Replay,
        fired: Sequence[str],
        ignored: Container[str],
    ) -> list[str]:
        """Return the ``fired`` timers that an older message precedes. The ``ignored`` waits take no message now."""
        # Forget the timers that have ended.
        for path in [path for path in self if path not in replay.waits]:
            del self[path]
        # An ordered set.
        timers: dict[str, None] = {}
        for path, wait in rivals(replay, fired):
            name = mailbox_of(wait)
            if wait.path in ignored or not (unread := mail.unread_numbers(reader, run_id, name)):
                continue
            # A mailbox numbers its messages, and `unread` is the range of those that wait. The first call for a due
            # timer notes that range as its backlog, say messages 3 to 5. If message 6 arrives, the next call adds it.
            # The call that finds `OPEN_TAKES` received, here 3 and 4, adds the new ones for the last time.
            backlogs = self.setdefault(path, {})
            backlog = backlogs.get(name) or _Backlog(unread.start, unread.stop, is_open=True)
            if backlog.is_open:
                received = unread.start - backlog.start
                is_open = received < OPEN_TAKES
                backlogs[name] = backlog = _Backlog(backlog.start, unread.stop, is_open)
            # The timer yields as long as the oldest unread message belongs to its backlog.
            if unread.start < backlog.stop:
                timers[path] = None
        return [*timers]

    def must_be_empty(
        self, reader: Reader, run_id: RunId, replay: Replay, fired: Sequence[str]
    ) -> list[str]:
        """Return the mailboxes that must be empty for the ``fired`` timers to commit.

        A message that reaches the log before a timer's event wins against that timer. Two kinds of mailbox count:

        - that of a wait for a signal, if the timer is that wait's own time limit;
        - those of the timer's rivals and siblings (`neighbours`), if they are empty now.
        """
        waits = map(replay.waits.get, fired)
        names = {mailbox_of(wait) for wait in waits if isinstance(wait, SignalWait)}
        beside = {*map(mailbox_of, neighbours(replay, fired))}
        for path in fired:
            backlogs = self.get(path, {})
            # Once a backlog is closed, newer messages in that mailbox must not keep the timer from firing.
            beside.difference_update(name for name, each in backlogs.items() if not each.is_open)
        # Require only the mailboxes that are empty now. Suppose that a sibling has a message which it cannot take yet.
        # If the entry named that mailbox, it would be refused for as long as the message stays, and the timer could not
        # fire.
        names.update([name for name in beside - names if mail.is_empty(reader, run_id, name)])
        return sorted(names)
