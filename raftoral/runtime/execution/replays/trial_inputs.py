"""Reads and decrypts what a trial needs.

Before a run moves to another version, a *trial* replays it on that code, without changing anything (`trials`). The
trial needs the run's history, and the messages that the run has yet to read. If the run was retried, it also needs the
earlier histories, since the run reuses the results of steps that completed there. A trial runs in a thread, where it
must not touch the store. So these functions fetch its inputs on the node's loop, in plaintext.

A ``sealer`` wraps the application's encryption codec. To *open* is to decrypt. It is None for a run that is not
encrypted.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.machines.runs import mail

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Sequence

    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.registry.unread import Message
    from raftoral.replay.checking.compatibility import ReusedHistory
    from raftoral.runtime.base.sealing import Sealer

EVENTS_AT_ONCE: Final = 100
"""How many events are decrypted before other tasks can run."""


async def plain_events(sealer: Sealer | None, stored: Sequence[bytes]) -> Sequence[bytes]:
    """Return the plaintext of stored events."""
    if sealer is None:
        return stored
    events = []
    for data in stored:
        events.append(await sealer.open_event(data))
        if len(events) % EVENTS_AT_ONCE == 0:
            await asyncio.sleep(0)
    return events


async def plain_histories(
    sealer: Sealer | None, stored: Iterable[ReusedHistory]
) -> list[ReusedHistory]:
    """Return the plaintext of the histories that a retry reuses."""
    return [each._replace(events=await plain_events(sealer, each.events)) for each in [*stored]]


async def unread_messages(
    sealer: Sealer | None, state: Callable[[], Reader], run: Run
) -> AsyncIterator[Message]:
    """Yield the kind, name and payload of each signal and update that is unread when the iteration starts.

    ``state`` returns the current state of the run's group.
    """
    # Read them all first, since the mailboxes may change during an `await`.
    for noun, name, stored in [*mail.unread_messages(state(), run)]:
        yield noun, name, stored if sealer is None else await sealer.open(stored)
