"""Converts a history to and from `responses.HistoryBytes`, for clients that decode its events themselves.

The ordinary response, `History`, describes each event. A client that only replays them needs just their bytes. So this
response has all events as one base64 string, with their sizes: events of 3 and 5 bytes are sent as 8 bytes and ``[3,
5]``.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from dataclasses import replace
from hashlib import sha256
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING

from raftoral.errors import CorruptionError
from raftoral.interface.operations.responses import HistoryBytes

if TYPE_CHECKING:
    from raftoral.interface.operations.runs import History
    from raftoral.interface.views import HistoryView


def response_of(op: History, view: HistoryView) -> HistoryBytes:
    """Return the response for a history: the ordinary one without its events, and beside it the events as bytes."""
    without_events = op.response_of(replace(view, events=[], times=[]))
    joined = b64encode(b"".join(view.events)).decode()
    return HistoryBytes(without_events, [*view.times], [*map(len, view.events)], joined)


def result_of(op: History, response: HistoryBytes) -> HistoryView:
    """Reverse `response_of`. Raises `CorruptionError` if the events do not have their digest."""
    joined, outline = b64decode(response.joined), response.without_events
    if sha256(joined).hexdigest() != outline.sha256 or sum(response.sizes) != len(joined):
        raise CorruptionError(
            f"the history of run {outline.run_id} arrived incomplete or damaged; fetch it again"
        )
    # `outline` is an ordinary response without events. `op.result_of` checks the digest too, so give it the digest of
    # no bytes.
    view = op.result_of(replace(outline, sha256=sha256().hexdigest()))
    events = [joined[start:end] for start, end in pairwise(accumulate(response.sizes, initial=0))]
    return replace(view, events=events, times=response.times, sha256=outline.sha256)
