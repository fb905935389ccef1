"""The outboxes of the nodes that run in this process. A row for any other one would wait unnoticed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from raftoral.replay.transactional import outboxes_of

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.replay.transactional import Attachment

_by_node: Final[dict[int, list[Any]]] = {}


def add(node: object, attachments: Iterable[Attachment]) -> None:
    """Note that a node has started."""
    _by_node[id(node)] = outboxes_of(attachments)


def remove(node: object) -> None:
    """Note that a node has stopped."""
    _by_node.pop(id(node), None)


def services() -> list[Any] | None:
    """Return the `raftoral.transactions.relay.Service` of each outbox; None if no node runs here."""
    found = [*_by_node.copy().values()]
    return [service for each in found for service in each] if found else None
