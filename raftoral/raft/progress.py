"""The leader's record of each follower's replication progress, with flow control.

A follower is in one of three states:

- PROBE: the leader does not know where the follower's log matches its own. It sends one append, a *probe*, and waits
  for the response or the next heartbeat. After a rejection, it tries an earlier index.
- REPLICATE: the logs match, so the leader sends entries without waiting. A *window* limits the unacknowledged appends.
- SNAPSHOT: the follower needs entries that were compacted. It is sent no appends until the snapshot is installed.

This module only tracks state; `replication` sends the messages.

Invariant: ``match < next``, and the entries between them are in flight.

Source: Raft paper, section 5.3; thesis section 10.2.1 for the window.
"""

from __future__ import annotations

from collections import deque
from enum import Enum
from typing import TYPE_CHECKING

from raftoral.ids import Index
from raftoral.raft.messages import NO_INDEX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.raft.messages import Entry


class ProgressState(Enum):
    """The mode in which entries are sent to a follower."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


class Inflights:
    """A window of unacknowledged appends: the last index and size of each, in order.

    The window is full at ``count_max`` messages or ``bytes_max`` bytes (0 disables the byte limit). The last
    message may exceed the byte limit.
    """

    __slots__ = ("_bytes", "_window", "bytes_max", "count_max", "full")

    def __init__(self, count_max: int, bytes_max: int) -> None:
        self.count_max = count_max
        self.bytes_max = bytes_max
        self._window: deque[tuple[Index, int]] = deque()
        self._bytes = 0
        self.full = False
        """Whether nothing more may be sent."""

    def __len__(self) -> int:
        return len(self._window)

    def add(self, last: Index, size: int) -> None:
        """Add a message of ``size`` bytes whose last entry is ``last``. The window must not be full."""
        assert not self.full, "a message was sent into a full window"
        self._window.append((last, size))
        self._bytes += size
        self.full = len(self._window) >= self.count_max or 0 < self.bytes_max <= self._bytes

    def free_to(self, index: Index) -> None:
        """Free the messages whose last entry is at most ``index``."""
        window = self._window
        # `window[0][0]` is the last index of the oldest message.
        while window and window[0][0] <= index:
            _, size = window.popleft()
            self._bytes -= size
        if self.full:
            self.full = len(window) >= self.count_max or 0 < self.bytes_max <= self._bytes

    def clear(self) -> None:
        """Empty the window."""
        self._window.clear()
        self._bytes = 0
        self.full = False


class Progress:
    """The replication progress of one follower.

    - ``match``: the last index known to be stored on the follower.
    - ``next``: the next index to send.
    - ``commit_sent``: the highest commit index sent to the follower.
    - ``commit_known``: the commit index that its heartbeat responses have confirmed.
    - ``active``: the follower has responded since the leader's last quorum check.
    - ``pending_snapshot``: in SNAPSHOT, the index of the snapshot being sent.
    - ``inflights``: the window, in REPLICATE.
    - ``is_learner``: the follower receives entries, but has no vote.
    - ``paused``: appends are suspended until an append response or a heartbeat response arrives.
    """

    __slots__ = (
        "active",
        "commit_known",
        "commit_sent",
        "inflights",
        "is_learner",
        "match",
        "next",
        "paused",
        "pending_snapshot",
        "state",
    )

    def __init__(self, next_index: Index, inflights: Inflights) -> None:
        self.match = NO_INDEX
        self.next = next_index
        self.inflights = inflights
        self.state = ProgressState.PROBE
        self.pending_snapshot = NO_INDEX
        self.commit_sent = NO_INDEX
        self.commit_known = NO_INDEX
        self.paused = False
        self.active = False
        self.is_learner = False

    # -------------------------------------------------------------- transitions
    def become_probe(self) -> None:
        """Switch to PROBE, starting after ``match`` or after the snapshot that was just sent."""
        after_snapshot = self.pending_snapshot if self.state is ProgressState.SNAPSHOT else 0
        self._become(ProgressState.PROBE)
        self.next = Index(max(self.match, after_snapshot) + 1)
        # Appends from `next` on may be lost, and with them the commit index that they carried.
        self.commit_sent = Index(min(self.commit_sent, self.next - 1))

    def become_replicate(self) -> None:
        """Switch to REPLICATE, starting after ``match``."""
        self._become(ProgressState.REPLICATE)
        self.next = Index(self.match + 1)

    def become_snapshot(self, index: Index) -> None:
        """Switch to SNAPSHOT until the snapshot at ``index`` is installed."""
        self._become(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = Index(index + 1)
        self.commit_sent = index

    def _become(self, state: ProgressState) -> None:
        self.paused = False
        self.pending_snapshot = NO_INDEX
        self.state = state
        self.inflights.clear()

    # -------------------------------------------------------------- sending
    @property
    def is_paused(self) -> bool:
        """Whether no append may be sent now."""
        return self.paused or self.state is ProgressState.SNAPSHOT

    def sent(self, entries: Sequence[Entry], commit: Index) -> None:
        """Record that an append with these entries and this commit index was sent."""
        if self.state is ProgressState.REPLICATE:
            if entries:
                self.next = Index(self.next + len(entries))
                self.inflights.add(entries[-1].index, sum([len(entry.data) for entry in entries]))
            # A full window pauses appends. A heartbeat response then allows an empty one; see `may_send_entries`.
            self.paused = self.inflights.full
        elif entries:
            # This is a probe. More entries would be wasted if the follower rejects it.
            self.paused = True
        self.commit_sent = commit

    @property
    def may_send_entries(self) -> bool:
        """Whether an append to this follower may carry entries.

        While the window is full only empty appends are sent, so that a follower whose responses were all lost
        still has something to respond to.
        """
        return self.state is not ProgressState.REPLICATE or not self.inflights.full

    def can_bump_commit(self, commit: Index) -> bool:
        """Whether sending ``commit`` could advance the follower's commit index.

        A follower commits only entries that it has. So it gains nothing if it was already told to commit all that it
        was sent, which ends at ``next - 1``.
        """
        return commit > self.commit_sent and self.commit_sent < self.next - 1

    # -------------------------------------------------------------- responses
    def acknowledge(self, index: Index) -> bool:
        """Record that the follower has stored everything up to ``index``. Return False if that is stale."""
        if index <= self.match:
            return False
        self.match = index
        self.next = Index(max(self.next, index + 1))
        self.paused = False
        return True

    def maybe_decrease(self, rejected: Index, hint: Index) -> bool:
        """Decrease `next` after a rejected append. Return False if the rejection is stale.

        ``rejected`` is the index before the rejected entries, and ``hint`` is where the logs may match.
        """
        if self.state is ProgressState.REPLICATE:
            # The follower has since acknowledged that index, so this rejection is an old one.
            if rejected <= self.match:
                return False
            self.next = Index(self.match + 1)
        else:
            # Only the rejection of the current probe counts. One of another index is the response to an earlier append.
            if self.next - 1 != rejected:
                return False
            # Go back at least one entry, and to the hint if that is earlier, but not into what is known to match.
            self.next = Index(max(min(rejected, hint + 1), self.match + 1))
            self.paused = False
        self.commit_sent = Index(min(self.commit_sent, self.next - 1))
        return True
