"""Reads and decrypts what a trial needs. A ``sealer`` is None for a run that is not encrypted."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftoral.machines.runs import mail

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Sequence

    from raftoral.ids import RunId
    from raftoral.kv import Reader
    from raftoral.replay.compatibility import ReusedHistory
    from raftoral.runtime.base.sealing import Sealer
    from raftoral.values import Value

EVENTS_PER_TURN: Final = 100
"""How many events are decrypted before the loop gets a turn."""


async def plain_events(sealer: Sealer | None, stored: Sequence[bytes]) -> Sequence[bytes]:
    """Return the plaintext of stored events."""
    if sealer is None:
        return stored
    events = []
    for data in stored:
        events.append(await sealer.open_event(data))
        if len(events) % EVENTS_PER_TURN == 0:
            await asyncio.sleep(0)
    return events


async def plain_histories(
    sealer: Sealer | None, stored: Iterable[ReusedHistory]
) -> list[ReusedHistory]:
    """Return the plaintext of the histories that a retry reuses."""
    return [each._replace(events=await plain_events(sealer, each.events)) for each in [*stored]]


async def unread_signals(
    sealer: Sealer | None, state: Callable[[], Reader], run_id: RunId
) -> AsyncIterator[tuple[str, Value]]:
    """Yield the name and the plaintext payload of each signal that is unread when the iteration starts."""
    for name, stored in [*mail.unread_signals(state(), run_id)]:
        yield name, stored if sealer is None else await sealer.open(stored)
