"""Iterates over all runs that match a filter, although the API returns them a page at a time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftoral.client.clients import Client
    from raftoral.interface.views import RunView

PAGE_SIZE: Final = 200


def iter_runs(
    http: Client, statuses: Iterable[Any], page_size: int = PAGE_SIZE, **filters: Any
) -> Iterator[RunView]:
    """Yield all runs that have one of ``statuses``. ``filters`` are passed to `Client.list`."""
    # A request takes only one status, so the runs come status by status.
    for status in statuses:
        after = None
        while True:
            page = http.list(status, limit=page_size, after=after, **filters)
            yield from page
            if len(page) < page_size:
                break
            # The cursor from which the next page continues.
            after = page.after
