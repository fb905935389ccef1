"""Replaces the refused calls in a history by those that edited code makes in their place.

A run has called the child ``collect_fines``, which does not exist, and a release corrects the name. The history no
longer replays, although nothing has executed that call. With the corrected request in its place, it does.
`raftoral.machines.runs.refused_calls` knows which calls may be replaced: requests for children (`ChildRequested`)
and messages to other runs (`RunAsked`) that were refused.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from raftoral.errors import NonDeterminismError
from raftoral.replay.history import ChildRequested, RunAsked, decode, encode, is_child, is_kind
from raftoral.replay.interpreter import Replay
from raftoral.replay.waits import AskWait

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from raftoral.ids import RunId
    from raftoral.replay.interpreter import Begin


def corrected(
    run_id: RunId, begin: Begin, events: Sequence[bytes], refused: Collection[str]
) -> list[bytes]:
    """Return ``events`` with the code's calls at the ``refused`` paths.

    ``begin`` starts the edited code. The events are returned unchanged if they replay as they are, and also if they do
    not replay even with the new calls.
    """
    if not refused or _replayed(run_id, begin, events, refused=()) is not None:
        return [*events]
    return _replayed(run_id, begin, events, refused) or [*events]


def _replayed(
    run_id: RunId, begin: Begin, events: Sequence[bytes], refused: Collection[str]
) -> list[bytes] | None:
    """Replay events, and return them with the code's calls at the ``refused`` paths. None if they diverge."""
    fed: list[bytes] = []
    with closing(Replay(run_id, begin, known=events)) as replay:
        try:
            for data in events:
                # `is_child` tests for a `ChildRequested` without decoding the event.
                is_call = is_child(data) or is_kind(data, RunAsked)
                fed.append(_as_called(replay, data, refused) if is_call else data)
                replay.feed(fed[-1])
        except NonDeterminismError:
            return None
    return fed


def _as_called(replay: Replay, data: bytes, refused: Collection[str]) -> bytes:
    """Return a recorded call with the callee and the arguments that the code has now, if it was refused."""
    recorded = decode(data)
    assert isinstance(recorded, ChildRequested | RunAsked)
    if recorded.path not in refused:
        return data
    # A message to another run is a pending step, whose `request` is the event that it would record. It keeps its id.
    if isinstance(recorded, RunAsked):
        wait = replay.waits.get(recorded.path)
        ask = decode(wait.request) if isinstance(wait, AskWait) else None
        if isinstance(ask, RunAsked) and ask.verb == recorded.verb:
            return encode(ask._replace(id=recorded.id), floats=True)
        return data
    # A request for a child is among the events that the code has yielded, and that the history has yet to confirm.
    for each in map(decode, filter(is_child, replay.uncommitted)):
        if isinstance(each, ChildRequested) and each.path == recorded.path:
            request = recorded._replace(name=each.name, version=each.version, input=each.input)
            return encode(request, floats=True)
    return data
