"""The streams of a `World`: items are stored by the same commands as on a node, and read in the same way.

An activity calls `emit` to publish progress, such as the tokens of a model's response, and callers read those *items*
from the run's stream. On a node they are buffered, and proposed in batches as `Emit` commands. A `World`, the in-memory
cluster of a test, stores its buffer before each intermediate result of the attempt, and when the activity returns.
"""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from raftoral.convert import result_as
from raftoral.machines.commands import Emit
from raftoral.machines.runs import streams
from raftoral.replay.activity.streams import Buffer, encode_batch
from raftoral.runtime.history.streams import items_of, mark_of

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.ids import RunId
    from raftoral.interface.views import StreamItem
    from raftoral.kv import Reader
    from raftoral.machines.records.runs import Run
    from raftoral.replay.activity.context import ActivityContext


class AttemptItems:
    """Buffers the items of one attempt. ``apply`` applies a command to the state that ``reader`` reads."""

    def __init__(self, run: Run, reader: Reader, apply: Callable[[Emit], object]) -> None:
        self._run, self._reader, self._apply = run, reader, apply
        self._buffer = Buffer()
        self._lock = threading.Lock()

    def add(self, context: ActivityContext, data: bytes) -> None:
        """Buffer a packed item. Any thread may call this."""
        with self._lock:
            self._buffer.add(context, data)

    def store(self) -> None:
        """Store the buffered items. The group refuses them if the run has ended or has another owner."""
        run = self._run
        with self._lock:
            while self._buffer:
                count, items = self._buffer.take()
                # The command names the owner's `epoch` (its fencing token), and the length `base` that it expects the
                # stream to have. A batch names the run's history in which it was emitted, by `key_generation`.
                base = streams.head_of(self._reader, run.id).end
                self._apply(
                    Emit(run.id, run.epoch, base, count, encode_batch(run.key_generation, items))
                )


def stored_items(reader: Reader, run_id: RunId, returns: Any) -> list[StreamItem]:
    """Return all that is stored of a run's stream, with values of the type ``returns``."""
    # The *head* is the stream's own record, which says where it ends.
    head, batches = streams.head_of(reader, run_id), list[tuple[int, bytes]]()
    # A batch is (its end in the stream, data). Each page continues after the last batch so far.
    while page := streams.page(reader, run_id, head, batches[-1][0] if batches else 0):
        batches += page
    # The *mark* goes into each item's id, and tells this stream from others.
    items = items_of(mark_of(f"world/{run_id}", head), offset=0, batches=batches)
    return [replace(item, value=result_as(item.value, returns)) for item in items]
