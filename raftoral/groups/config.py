"""Tuning parameters of a `Host`, which drives all Raft groups of one node.

A *tick* is the unit of Raft's timers. With the defaults, a leader sends heartbeats every 100 ms, and a follower that
hears none starts an election after 0.5 to 1 s.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class HostConfig:
    """Timing and size limits for a node's groups. They must be the same on every node of a cluster."""

    tick_ms: int = 50
    heartbeat_ticks: int = 2
    election_ticks: int = 10
    """The minimum election timeout. The maximum is twice as long."""

    pre_vote: bool = True
    """Whether a node checks that it could win before it starts an election; see `raft.elections`."""

    log_entries_max: int = 1_250
    """Compact a log that holds more applied entries than this. A node has one log per group."""
    log_entries_margin: int = 1_000
    """Number of applied entries that compaction keeps, for followers that lag a little."""
    log_bytes_max: int = 16 * 1024 * 1024
    """Compact a log that has grown by more than this since its last compaction, keeping at most half its entries."""
    large_entry_bytes: int = 32 * 1024
    """An entry above this size is removed from the log as soon as every member has it and this one has applied it.

    Its value is in the state machine by then, and the disk would otherwise keep it twice.
    """

    message_bytes_max: int = 256 * 1024
    """Limit on the entries of one append message."""
    inflight_bytes_max: int = 256 * 1024
    """A leader pauses a follower's appends at this many unacknowledged bytes.

    All groups share one bounded send queue per peer, and their appends must fit into it together.
    """
    uncommitted_bytes_max: int = 16 * 1024 * 1024
    """A leader drops proposals that would take its uncommitted entries above this size."""

    retry_first_ms: int = 10
    retry_max_ms: int = 50
    """First and maximum backoff before retrying a proposal that found no leader."""
    silence_max_ms: int = 3_000
    """Reconnect to a connected peer that is silent for longer than this."""
    snapshot_stall_ms: int = 10_000
    """Abort a snapshot transfer if no snapshot bytes reach its receiver for longer than this."""
    snapshot_bytes_per_s: int = 32 * 1024 * 1024
    """Rate limit for each snapshot transfer, so that it does not slow down commits."""
    clock_off_max_ms: int = 10_000
    """A node whose wall clock is further than this from the median of all nodes avoids leading.

    A leader timestamps the entries, and the timers of workflows fire by those timestamps.
    """
    slow_disk_tenure_ms: int = 5_000
    """Minimum time as leader before handing over because of a slow disk or a wrong clock."""
    slow_disk_pause_ms: int = 30_000
    """Minimum time between such handover attempts for one group, since every node's disk may be slow."""

    @property
    def far_beat_ticks(self) -> int:
        """Ticks between heartbeats of nodes that are not voters in any common group.

        Such nodes need heartbeats mainly to detect a dead connection. So this is ten normal intervals, but at most a
        third of ``silence_max_ms``, so that one late heartbeat does not close the connection.
        """
        third = self.silence_max_ms // (3 * self.tick_ms)
        return max(self.heartbeat_ticks, min(10 * self.heartbeat_ticks, third))

    @property
    def far_beat_seconds(self) -> float:
        """`far_beat_ticks` in seconds."""
        return self.tick_ms * self.far_beat_ticks / 1_000

    @property
    def election_beats(self) -> int:
        """The minimum election timeout in heartbeat intervals."""
        return self.election_ticks // self.heartbeat_ticks

    @property
    def election_seconds(self) -> float:
        """The minimum election timeout in seconds."""
        return self.tick_ms * self.election_ticks / 1_000
