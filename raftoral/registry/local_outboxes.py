"""The outboxes of the nodes and workers that run in this process. A row for any other one would wait unnoticed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.replay.transactional import outboxes_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.replay.transactional import Attachment

_by_holder: Final[dict[int, tuple[bool, list[Any]]]] = {}


def add(holder: object, attachments: Iterable[Attachment], *, is_node: bool) -> None:
    """Note that a node or a worker has started."""
    _by_holder[id(holder)] = is_node, outboxes_of(attachments)


def remove(holder: object) -> None:
    """Note that it has stopped."""
    _by_holder.pop(id(holder), None)


def services() -> list[Any] | None:
    """Return the `raftoral.transactions.relay.Service` of each outbox; None if no node runs here."""
    holders = _by_holder.copy().values()
    if not any(is_node for is_node, _ in holders):
        return None
    return [service for _, outboxes in holders for service in outboxes]
