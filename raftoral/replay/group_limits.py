"""The recorded concurrency limits of groups of branches.

A limit decides which branches start, so a history may not replay under another. Python code can be rolled back
without a check. Its groups therefore record their limits in `BranchesOpened`, and a replay uses those.

A retry may drop that event, and still reuse steps in the group or after it. If the code's limit has been edited, the
group starts again with the recorded one. Otherwise the code decides, since it may compute its limit from a new result.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from raftoral.replay.history import BranchesOpened, decode, encode, is_kind

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


def inherited(earlier: BranchesOpened, limit: int | None) -> int | None:
    """Return the limit of a group that starts again, perhaps with more branches, on code that has ``limit``."""
    if earlier.limit < earlier.n:
        return earlier.limit
    return None if limit is None else max(limit, earlier.n)


def as_retried(ended: Sequence[bytes], kept: Sequence[bytes]) -> list[bytes]:
    """Return an ended history in which the code decides the limit of each group that has none in ``kept``."""
    recorded = {group.path for _, group in _groups(kept) if group.limit}
    events = [*ended]
    for position, group in _groups(ended):
        if group.path not in recorded:
            events[position] = encode(group._replace(limit=0))
    return events


def _groups(events: Sequence[bytes]) -> Iterator[tuple[int, BranchesOpened]]:
    for position, data in enumerate(events):
        if is_kind(data, BranchesOpened):
            yield position, cast("BranchesOpened", decode(data))
