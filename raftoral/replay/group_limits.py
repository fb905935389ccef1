"""The recorded concurrency limits of groups of branches.

A run sends 100 mails with ``ForEach(..., limit=10)``, and mail 7 finishes first. Then the code is edited to
``limit=2``. A replay would start only mails 0 and 1, and could not place the recorded result of mail 7. A check of the
new code could not prevent that, since Python code can be rolled back without one. So each group of Python code records
its limit in the event `BranchesOpened`, and a replay uses that. A recorded limit of 0 means that the code decides.

This module is for a run that has failed, and that an operator retries. A retry truncates the history, and may drop the
`BranchesOpened`. It still reuses the results of the dropped steps, such as that of mail 7. So the group that starts
again needs a limit:

- If the code's limit has been edited, `inherited` derives one from the dropped event.
- Otherwise the code decides, since it may compute its limit from a step that the retry repeats.

`as_retried` prepares a history with which a check can try the code's own limit before the retry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from raftoral.replay.history import BranchesOpened, decode, encode, is_kind

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


def inherited(earlier: BranchesOpened, limit: int | None) -> int | None:
    """Return the limit of a group that starts again after a retry; None for no limit.

    ``earlier`` is its dropped event, with ``n`` branches, and ``limit`` is that of the edited code. The group may have
    more branches now.
    """
    # If the earlier limit kept some branches waiting, keep it. Otherwise all `n` branches ran at once, and must be able
    # to do so again.
    if earlier.limit < earlier.n:
        return earlier.limit
    return None if limit is None else max(limit, earlier.n)


def as_retried(ended: Sequence[bytes], kept: Sequence[bytes]) -> list[bytes]:
    """Return the failed run's whole history, ``ended``, without the limits that a retry loses.

    ``kept`` is the truncated history. Each group that has no limit there gets the limit 0, so that a replay of the
    returned events takes the code's limit.
    """
    recorded = {group.path for _, group in _groups(kept) if group.limit}
    events = [*ended]
    for position, group in _groups(ended):
        if group.path not in recorded:
            events[position] = encode(group._replace(limit=0))
    return events


def _groups(events: Sequence[bytes]) -> Iterator[tuple[int, BranchesOpened]]:
    """Yield each `BranchesOpened` with its position."""
    for position, data in enumerate(events):
        if is_kind(data, BranchesOpened):
            yield position, cast("BranchesOpened", decode(data))
