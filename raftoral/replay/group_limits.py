"""The recorded concurrency limits of groups of branches.

A limit decides which branches start, so a history may not replay under another. Code with ``since`` can be rolled back
without a check. Its groups therefore record their limits in `BranchesOpened`, and a replay uses those.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from raftoral.replay.history import BranchesOpened, decode, encode, is_kind

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


def as_retried(ended: Sequence[bytes], kept: Sequence[bytes]) -> list[bytes]:
    """Return an ended history with the limits of its retry. A group that is not in ``kept`` will get the code's."""
    limits = {group.path: group.limit for _, group in _groups(kept)}
    events = [*ended]
    for position, group in _groups(ended):
        events[position] = encode(group._replace(limit=limits.get(group.path, 0)))
    return events


def _groups(events: Sequence[bytes]) -> Iterator[tuple[int, BranchesOpened]]:
    for position, data in enumerate(events):
        if is_kind(data, BranchesOpened):
            yield position, cast("BranchesOpened", decode(data))
