"""The operation that reads a run's stream, and the ids of its items.

An activity emits *items*, such as the tokens of a model's reply. A reader whose connection breaks continues after the
id of its last item, such as ``3fa94c01d2e7-000000000042``. That is the stream's *mark* and the item's number, counted
from 1. Numbers repeat after a restore, or when a run's id is used again, so the mark identifies the stream
(`raftoral.runtime.history.streams`).
"""

import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from typing import Annotated, Any, Final, Self

from raftoral.interface.operations import arguments
from raftoral.interface.operations.arguments import Kind, RunId, check_argument
from raftoral.interface.operations.base import Stream
from raftoral.interface.views import StreamItem

MARK_DIGITS: Final = 12
_ITEM_ID: Final = re.compile(rf"[0-9a-f]{{{MARK_DIGITS}}}-[0-9]{{12,18}}")


def item_id(mark: str, number: int) -> str:
    """Return the id of an item. The ids of a stream sort in its order."""
    return f"{mark}-{number:012}"


def split_item_id(id: str) -> tuple[str, int]:
    """Reverse `item_id`."""
    mark, _, number = id.partition("-")
    return mark, int(number)


def _check_item_id(value: object) -> str:
    if (text := arguments.text(value)) and not _ITEM_ID.fullmatch(text):
        raise ValueError(f"must be the id of an item of a stream, not {text!r:.40}")
    return text


class ReadStream(
    Stream[list[StreamItem]],
    route="GET /v1/runs/{id}/stream",
    scope="read values",
    response=StreamItem,
):
    """Stream the items that the activities of a run emit (event `item`) until the run ends.

    The header `Last-Event-ID`, or else `after`, is the id of the last item that the caller has.
    """

    id: RunId
    after: Annotated[str | None, Kind(_check_item_id)] = None
    wait_ms: int | None = None
    # The names of the server-sent events. A reader would take the default, "end", for the end of the stream, although
    # only `wait_ms` has passed.
    event = "item"
    timeout_event = "timeout"

    def resume_after(self, last_id: str) -> Self:
        return self.replace(after=check_argument("Last-Event-ID", _check_item_id, last_id))

    # A node yields pages of items. Each item is sent as one event with its id, and a client reads it as a page of one.
    def events_of(self, item: list[StreamItem]) -> Iterator[tuple[Any, str]]:
        for each in item:
            yield each, each.id

    async def items_of(self, bodies: AsyncIterator[Any]) -> AsyncGenerator[list[StreamItem]]:
        async for body in bodies:
            yield [body]
