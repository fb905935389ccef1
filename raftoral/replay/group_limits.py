"""The recorded concurrency limits of groups of branches.

A run sends 100 mails with ``ForEach(..., limit=10)``, and mail 7 finishes first. Then the code is edited to
``limit=2``. A replay would start only mails 0 and 1, and could not place the recorded result of mail 7. Python code can
also be rolled back without any check. So its groups record their limits in `BranchesOpened`, and a replay uses those. A
recorded limit of 0 means that the code decides.

This module handles the retry of a failed run, which truncates the history. The retry may drop the `BranchesOpened`, and
still reuse the results of steps in the group or after it. If the code's limit has been edited, the group starts again
with the recorded one (`inherited`). Otherwise the code decides, since it may compute its limit from a new result
(`as_retried`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from raftoral.replay.history import BranchesOpened, decode, encode, is_kind

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


def inherited(earlier: BranchesOpened, limit: int | None) -> int | None:
    """Return the limit of a group that starts again, perhaps with more branches, on code that has ``limit``."""
    # If the earlier limit held branches back, keep it. Otherwise all `n` branches ran at once, and must be able to do
    # so again.
    if earlier.limit < earlier.n:
        return earlier.limit
    return None if limit is None else max(limit, earlier.n)


def as_retried(ended: Sequence[bytes], kept: Sequence[bytes]) -> list[bytes]:
    """Return the ``ended`` history as a retry replays it, whose truncated history is ``kept``.

    The limit of each group that has no recorded limit in ``kept`` is set to 0.
    """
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
