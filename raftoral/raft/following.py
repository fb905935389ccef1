"""The follower's side of replication, snapshots, leadership transfer and reads.

Invariants: only entries after `committed` are ever replaced, and a response never acknowledges more than was
appended.

Source: Raft paper, sections 5.3 and 7; thesis sections 3.10 and 6.4.

The functions operate on one member's state, `Core`. ``core.send`` only queues a message; it does no I/O.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftoral.errors import PeerError
from raftoral.ids import Index
from raftoral.raft import elections
from raftoral.raft.config import OnRemoval
from raftoral.raft.log import LogsDisagree
from raftoral.raft.membership import Change, Membership
from raftoral.raft.messages import NO_INDEX, MessageType
from raftoral.raft.reads import ReadState

if TYPE_CHECKING:
    from raftoral.raft.core import Core
    from raftoral.raft.log import RaftLog
    from raftoral.raft.messages import Message, Snapshot


def step_follower(core: Core, message: Message) -> None:
    """Process a message of the current term as a follower."""
    match message.type:
        case MessageType.APPEND:
            _record_leader(core, message)
            on_append(core, message)
        case MessageType.HEARTBEAT:
            _record_leader(core, message)
            # No check of the log is needed: the leader sends no index above what this member has acknowledged.
            core.log.commit_to(message.commit)
            # A leader that was removed from the group may wait to step down until the others have committed its
            # removal. The response tells it our commit index for that. ``context`` is echoed, which confirms the
            # leader's pending reads.
            hand_over = core.config.on_removal is OnRemoval.HAND_OVER
            core.send(
                MessageType.HEARTBEAT_RESPONSE,
                message.from_,
                commit=core.log.committed if hand_over else NO_INDEX,
                context=message.context,
            )
        case MessageType.SNAPSHOT:
            _record_leader(core, message)
            on_snapshot(core, message)
        case MessageType.TIMEOUT_NOW:
            # Skip the pre-vote: the leader requested this election, so it disrupts nothing.
            elections.maybe_campaign(core, elections.Campaign.TRANSFER)
        case MessageType.READ_INDEX_RESPONSE:
            # The leader names the index that must be applied before the read with this ``context`` is served.
            core.read_states.append(ReadState(message.index, message.context))
        case _:
            pass  # A late response, or a request meant for the leader. The sender will retry.


def _record_leader(core: Core, message: Message) -> None:
    """Note that the sender is the leader and is alive, which postpones this member's next election."""
    core.election_elapsed = 0
    core.leader = message.from_


def on_append(core: Core, message: Message) -> None:
    """Append the entries if the logs match. Otherwise reject, with a hint of where they may match."""
    log = core.log
    # The append starts among entries that are committed here, so tell the leader to continue after those.
    if message.index < log.committed:
        _check_committed(log, message)
        core.send(MessageType.APPEND_RESPONSE, message.from_, index=log.committed)
        return
    last_new = log.maybe_append(message.index, message.log_term, message.entries, message.commit)
    if last_new is not None:
        core.send(MessageType.APPEND_RESPONSE, message.from_, index=last_new)
        return
    # Hint where the leader should try next, so that it need not go back one entry per round trip. Up to
    # `message.index`, the leader has no term above `message.log_term`, so our entries with higher terms cannot match.
    hint, term = log.find_conflict_by_term(Index(min(message.index, log.last)), message.log_term)
    core.send(
        MessageType.APPEND_RESPONSE,
        message.from_,
        index=message.index,
        reject=True,
        reject_hint=hint,
        log_term=term,
    )


def _check_committed(log: RaftLog, message: Message) -> None:
    """Raise `LogsDisagree` if the leader lacks an entry that is committed here.

    Comparing the last shared entry is enough: if it matches, so do all earlier entries (5.3).
    """
    index, term = message.index, message.log_term
    # Take the last of the message's entries that is committed here, or else the entry before them.
    if common := message.entries[: log.committed - index]:
        term, index, _, _ = common[-1]
    # Before `first_index() - 1`, the log is compacted and has no term to compare.
    if index >= log.first_index() - 1 and log.term(index) != term:
        raise LogsDisagree(
            f"entry {index} is committed here in term {log.term(index)}, but the leader's entry at that "
            f"index has term {term}: the cluster has lost entries that it had acknowledged"
        )


def on_snapshot(core: Core, message: Message) -> None:
    """Restore the snapshot if it is needed, and respond with the index that the log now reaches."""
    if message.snapshot is None:
        raise PeerError("a SNAPSHOT message must carry a snapshot")
    restored = restore(core, message.snapshot)
    index = core.log.last if restored else core.log.committed
    core.send(MessageType.APPEND_RESPONSE, message.from_, index=index)


def wants_snapshot(core: Core, snapshot: Snapshot) -> bool:
    """Return whether the snapshot includes this member and covers entries that the log lacks."""
    meta = snapshot.meta
    if meta.index <= core.log.committed or core.id not in meta.conf.members():
        return False
    # A log that has the snapshot's last entry needs no snapshot. The exception is a streamed snapshot: it is written to
    # the storage before its message gets here, so the log may match although the state in memory is still old.
    return core.log.storage_is_ahead or not core.log.matches(meta.index, meta.term)


def restore(core: Core, snapshot: Snapshot) -> bool:
    """Replace the log and membership with those of ``snapshot``. Return False if it was not needed."""
    meta = snapshot.meta
    if not wants_snapshot(core, snapshot):
        if meta.index > core.log.committed and core.log.matches(meta.index, meta.term):
            # We have all its entries; just advance the commit index.
            core.log.commit_to(meta.index)
        return False
    core.log.restore(snapshot)
    # An empty ``kept`` discards what was known of the other members' progress.
    core.switch_membership(Change(Membership.of(meta.conf), kept=frozenset()))
    return True
