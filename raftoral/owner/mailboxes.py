"""Orders the messages that a run waits for, among themselves and against its timers, by their log indexes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.machines import mail
from raftoral.replay.waits import (
    SignalWait,
    UpdateWait,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.replay.interpreter import Replay


def mailbox_of(wait: SignalWait | UpdateWait) -> str:
    """Return the name of the mailbox that a wait takes from."""
    kind = mail.SIGNAL if isinstance(wait, SignalWait) else mail.UPDATE
    return mail.mailbox_name(kind, wait.effect.name)


def arrival(reader: Reader, run_id: RunId, wait: SignalWait | UpdateWait) -> int | None:
    """Return the log index of the oldest message for a wait, or None if there is none."""
    return mail.oldest_log_index(reader, run_id, mailbox_of(wait))


def by_arrival(
    reader: Reader, run_id: RunId, waits: list[SignalWait | UpdateWait]
) -> list[SignalWait | UpdateWait]:
    """Return ``waits``, ordered by the arrival of the oldest message that each can take."""
    if len(waits) < 2:
        return waits
    mailboxes = {mailbox_of(wait): wait for wait in waits}
    arrivals = {name: arrival(reader, run_id, wait) or 0 for name, wait in mailboxes.items()}
    return sorted(waits, key=lambda wait: arrivals[mailbox_of(wait)])


def rivals_of_timers(
    reader: Reader, run_id: RunId, replay: Replay, fired: Sequence[str]
) -> list[str]:
    """Return the mailboxes that must be empty for the ``fired`` timers to commit.

    A message that reaches the log first wins against a timer. This concerns the mailbox of a wait that times
    out, and the currently empty mailboxes that a timer's sibling branches wait on.
    """
    names, groups = set[str](), set[str]()
    for path in fired:
        if isinstance(wait := replay.waits.get(path), SignalWait):
            names.add(mailbox_of(wait))
        if group := path.rpartition("/")[0].rpartition("/")[0]:
            groups.add(f"{group}/")
    prefixes = tuple(groups)
    beside = {
        mailbox_of(wait)
        for wait in (replay.waits.values() if prefixes else ())
        if isinstance(wait, SignalWait | UpdateWait) and wait.path.startswith(prefixes)
    }
    names.update([name for name in beside - names if mail.is_empty(reader, run_id, name)])
    return sorted(names)
