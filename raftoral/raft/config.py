"""Configuration and roles of a Raft member.

The *host* is the code that drives the member and does its I/O. It receives its work in `Ready` batches.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING

from raftoral.ids import NO_NODE

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftoral.ids import NodeId
    from raftoral.raft.trace import Tracer


class Role(Enum):
    """The role of a member in its current term."""

    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class OnRemoval(Enum):
    """The behaviour of a leader that is no longer a voter."""

    HAND_OVER = "hand over"
    """Keep leading, but refuse proposals, until a majority of the others has committed the removal."""

    STEP_DOWN = "step down"
    """Become a follower immediately."""
    STAY = "stay"
    """Remain the leader. Proposals are refused unless it is still a learner."""


def _discard(_: str) -> None:
    """Discard a log line."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Config:
    """The id and limits of a Raft member. Times are in ticks, sizes in bytes of entry data.

    - ``election_ticks``: the shortest time without a leader after which a member starts an election.
    - ``heartbeat_ticks``: the time between a leader's heartbeats.
    - ``first_beat``: initial phase of the heartbeat timer, in ticks since the last heartbeat. Groups of one node
      that send heartbeats on the same ticks can share frames.
    - ``random_below``: given n, returns a random number from 0 to n - 1. The election timeout is ``election_ticks``
      plus that many ticks.
    - ``inflight_bytes_max``: limit on unacknowledged bytes per follower; 0 disables it.
    - ``empty_probes``: a *probe* is the one append with which a leader finds where a follower's log matches its own.
      If set, an unacknowledged probe is repeated without the data of its entries, which may still be in flight.
    - ``kept_bytes_max``: size of the applied entries that stay in memory, for sending to followers.
    - ``batch``: send entries once per `Ready` instead of with each proposal.
    - ``pipelined``: allow the host to take a `Ready` while it still writes or applies the previous one.
    - ``check_changes``: validate membership changes when they are proposed. Hosts that validate when they apply
      can turn this off; an illegal change is then rejected when it is applied.
    - ``log_line``: called with one log line per change of role or membership.
    - ``trace``: records every step.
    """

    id: NodeId
    election_ticks: int
    heartbeat_ticks: int
    first_beat: int = 0
    random_below: Callable[[int], int]
    message_bytes_max: int = 256 * 1024
    """Limit on the entries of one append message."""
    committed_bytes_max: int = 1024 * 1024
    """Limit on the committed entries that are handed out for applying at one time."""
    inflight_max: int = 256
    """Limit on unacknowledged append messages per follower."""
    inflight_bytes_max: int = 0
    empty_probes: bool = False
    uncommitted_bytes_max: int = 16 * 1024 * 1024
    """A leader drops proposals that would take its uncommitted entries above this size."""
    kept_bytes_max: int = 64 * 1024
    check_quorum: bool = True
    """Whether a leader steps down after an election timeout without responses from a quorum."""
    pre_vote: bool = True
    """Whether a member first asks if it could win, so that a hopeless election raises no term and deposes no leader."""
    batch: bool = True
    pipelined: bool = False
    check_changes: bool = True
    on_removal: OnRemoval = OnRemoval.HAND_OVER
    log_line: Callable[[str], None] = _discard
    trace: Tracer | None = None

    def __post_init__(self) -> None:
        assert self.id != NO_NODE, "node id 0 is reserved"
        assert 0 < self.heartbeat_ticks < self.election_ticks, (
            "heartbeat_ticks must be positive and below election_ticks"
        )
        assert self.inflight_max > 0, "inflight_max must be positive"
        assert self.message_bytes_max >= 0, "message_bytes_max must not be negative"
