"""Lists the outboxes that the nodes and workers of this process deliver.

An *outbox* is a table in the application's database. A transaction writes a start or a signal there, and a node
delivers it after the commit. Suppose that an application forgets to put its `Transactions` into its registry. Its rows
would be written without an error, and would wait forever. So a write first checks this list
(`raftoral.transactions.relay`). A process without a node cannot know, since its rows are delivered elsewhere.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.replay.transactional import outboxes_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.replay.transactional import Attachment

_running: Final[dict[int, tuple[bool, list[Any]]]] = {}
"""For the `id` of each running node or worker: whether it is a node, and its outboxes."""


def add(holder: object, attachments: Iterable[Attachment], *, is_node: bool) -> None:
    """Note that a node or a worker (``holder``) has started.

    Each of the ``attachments`` is its background work for one database. Only those with an outbox are kept.
    """
    _running[id(holder)] = is_node, outboxes_of(attachments)


def remove(holder: object) -> None:
    """Note that a node or a worker has stopped."""
    _running.pop(id(holder), None)


def services() -> list[Any] | None:
    """Return the object that delivers each outbox, a `service.Service`; None if no node runs here."""
    running = _running.copy().values()
    if not any(is_node for is_node, _ in running):
        return None
    return [service for _, outboxes in running for service in outboxes]
