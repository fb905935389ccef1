"""The leader's side of appends, heartbeats, snapshots, reads and leadership transfer.

The functions operate on the state in `Core` and in each follower's `Progress`. Invariant: only entries of the
current term are committed by counting replicas; earlier entries commit along with them.

In *batch mode* (``Config.batch``), appends are only marked as due, and `flush` sends them when the next `Ready`, a
batch of I/O work, is taken. A follower's *window* limits its unacknowledged appends. A *read round* is a numbered
heartbeat broadcast that confirms leadership for the pending reads.

A follower's `Progress` has ``match``, the last index that it is known to have, and ``next``, the next index to send. It
is in one of three states:

- PROBE: where the logs match is unknown, so the leader sends one append at a time, a *probe*.
- REPLICATE: the logs match, and the leader sends as much as the window allows.
- SNAPSHOT: the follower needs compacted entries, and gets no appends while it is sent a snapshot.

A *learner* is a follower without a vote. During a membership change, a majority is needed among both the new
``voters`` and the ``outgoing`` ones; `joint_commit_index` returns the highest index that both majorities have reached.

Source: Raft paper, sections 5.3, 5.4.2 and 7; thesis sections 3.10, 6.4 and 10.2.1.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftoral.ids import NO_NODE, Index, NodeId
from raftoral.raft.log import SnapshotNotReadyError
from raftoral.raft.messages import NO_INDEX, MessageType
from raftoral.raft.progress import Progress, ProgressState
from raftoral.raft.quorum import joint_commit_index
from raftoral.raft.reads import ReadRequest, ReadState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftoral.raft.core import Core
    from raftoral.raft.messages import Entry, Message

_APPEND_RESPONSE: Final = MessageType.APPEND_RESPONSE


# ------------------------------------------------------------------ sending
def broadcast_append(core: Core) -> None:
    """Send an append to every follower: immediately, or in batch mode with the next `Ready`."""
    if core.config.batch:
        core.appends_due = True
        return
    for node, progress in core.progress.items():
        if node != core.id:
            send_append(core, node, progress)


def broadcast_commit(core: Core) -> None:
    """Send the commit index to every follower. In batch mode, only mark it as due."""
    if not core.config.batch:
        broadcast_append(core)
        return
    for node, progress in core.progress.items():
        # `awaited_index` is the last entry whose commit a follower may be waiting for. A follower that was told of that
        # commit needs no message now: it learns of later commits from the next append or heartbeat.
        if progress.commit_sent < core.awaited_index and node != core.id:
            core.commit_due = True


def send_commit(core: Core, node: NodeId) -> None:
    """Send the commit index to one follower, if that could advance its own."""
    progress = core.progress.get(node)
    if progress is not None and node != core.id and progress.can_bump_commit(core.log.committed):
        send_append(core, node, progress)


def send_missing_entries(core: Core) -> None:
    """Send entries to the followers that are missing some, and nothing to the others."""
    if core.config.batch:
        core.appends_due = True
        return
    for node, progress in core.progress.items():
        if node != core.id:
            send_append(core, node, progress, even_if_empty=False)


def flush(core: Core) -> None:
    """Send the batched heartbeats and appends: one append per follower, or more if the size limit requires."""
    if core.reads.needs_round:
        broadcast_heartbeat(core, for_reads=True)
    if not core.appends_due:
        return
    core.appends_due = core.commit_due = False
    last, commit = core.log.last, core.log.committed
    if last > core.log.offered:
        # `offered` is the last entry that was handed to the disk, so there are new entries to write. The leader's own
        # copy counts towards a majority only once it is synced. So the leader sends itself an acknowledgement, which is
        # delivered after that sync.
        core.send(_APPEND_RESPONSE, core.id, index=last)
    for node, progress in core.progress.items():
        if node == core.id:
            continue
        if progress.next <= last or progress.can_bump_commit(commit):
            send_append(core, node, progress)
            if progress.next <= last:
                fill_window(core, node, progress)


def fill_window(core: Core, node: NodeId, progress: Progress) -> None:
    """Send non-empty appends until the follower's window is full or no entries are left."""
    while progress.next <= core.log.last and send_append(core, node, progress, even_if_empty=False):
        pass


def send_append(
    core: Core,
    node: NodeId,
    progress: Progress,
    *,
    even_if_empty: bool = True,
    with_data: bool = True,
) -> bool:
    """Send one append, or a snapshot if the entries were compacted. Return False if nothing was sent.

    Unless ``with_data`` is set, entries that have data are left out.
    """
    if progress.is_paused:
        return False
    log = core.log
    prev_index = Index(progress.next - 1)
    entries: Sequence[Entry] = ()
    try:
        prev_term = log.term(prev_index)
        if prev_index < log.last and progress.may_send_entries:
            last_wanted = log.last if with_data else progress.next
            entries = log.slice(
                progress.next, Index(last_wanted + 1), core.config.message_bytes_max
            )
            # Without data, at most the next entry is sent, and only if it is empty, like the entry with which a leader
            # starts its term. That costs little, and its term lets the follower notice if this leader's log differs
            # from what the follower has committed.
            if not with_data and entries[0].data:
                entries = ()
    except LookupError:
        # The follower needs entries that the log has compacted.
        return send_snapshot(core, node, progress)
    if not entries and not even_if_empty:
        return False
    core.send(
        MessageType.APPEND,
        node,
        index=prev_index,
        log_term=prev_term,
        entries=tuple(entries),
        commit=log.committed,
    )
    progress.sent(entries, log.committed)
    return True


def send_snapshot(core: Core, node: NodeId, progress: Progress) -> bool:
    """Send the newest snapshot. Return False if the follower is inactive or no snapshot is ready."""
    if not progress.active:
        return False
    try:
        snapshot = core.log.snapshot()
    except SnapshotNotReadyError:
        return False
    progress.become_snapshot(snapshot.meta.index)
    core.config.log_line(f"{core.id} sent snapshot {snapshot.meta.index} to {node}")
    core.send(MessageType.SNAPSHOT, node, snapshot=snapshot)
    return True


def broadcast_heartbeat(core: Core, *, for_reads: bool = False) -> None:
    """Send a heartbeat to every follower, carrying the current read round.

    ``for_reads`` means that the heartbeats are sent only to confirm reads. A learner has no vote and cannot confirm
    them, so it then gets one only if it lacks the commit index, for which its own read may be waiting.
    """
    reads, voters = core.reads, core.membership.all_voters
    context = reads.start_round(core.id) if reads.needs_round else reads.context()
    for node, progress in core.progress.items():
        if node != core.id:
            # Cap the commit index at match: the follower's later entries may be from another leader.
            commit = Index(min(progress.match, core.log.committed))
            if for_reads and node not in voters and progress.commit_sent >= commit:
                continue
            core.send(MessageType.HEARTBEAT, node, commit=commit, context=context)
            progress.commit_sent = commit


# ------------------------------------------------------------------ responses
def step_leader(core: Core, message: Message) -> None:
    """Process a message as the leader. It has the current term or, for a read request, no term."""
    progress = core.progress.get(message.from_)
    if message.type is _APPEND_RESPONSE and progress is not None:
        progress.active = True
        if message.reject:
            on_append_rejected(core, progress, message)
        else:
            on_append_accepted(core, progress, message)
        return
    match message.type:
        case MessageType.READ_INDEX:
            serve_read(core, ReadRequest(message.from_, message.context))
        case _ if progress is None:
            pass  # The sender is not a member.
        case MessageType.HEARTBEAT_RESPONSE:
            on_heartbeat_response(core, progress, message)
        case MessageType.TRANSFER_LEADER:
            # In this message, `index` is the id of the successor. With 0, the sender means itself.
            transfer(core, NodeId(message.index or message.from_))
        case _:
            pass  # A late vote, or a message meant for a follower.


def on_append_rejected(core: Core, progress: Progress, message: Message) -> None:
    """Probe further back after a follower has rejected an append.

    The rejection hints at an index where the logs may match, and gives the follower's term there. Our entries with a
    higher term cannot match, so they are skipped without a round trip for each.
    """
    hint = message.reject_hint
    # A term of 0 tells nothing about the follower's log, so the hint is then used as it is.
    if message.log_term > 0:
        hint, _ = core.log.find_conflict_by_term(hint, message.log_term)
    # This lowers `next`, unless the rejection is stale: the response to an earlier append.
    if progress.maybe_decrease(message.index, hint):
        if progress.state is ProgressState.REPLICATE:
            progress.become_probe()
        send_append(core, message.from_, progress)


def on_append_accepted(core: Core, progress: Progress, message: Message) -> None:
    """Advance the progress of a follower or of the leader's own disk, then commit and send what that allows."""
    is_own, index, state = message.from_ == core.id, message.index, progress.state
    # Ignore a response that acknowledges nothing new, unless it confirms `match` during PROBE. That shows where the
    # logs match, and so ends the probing.
    if not progress.acknowledge(index):
        ends_probing = progress.match == index and state is ProgressState.PROBE
        if not ends_probing:
            return
    if state is ProgressState.REPLICATE:
        progress.inflights.free_to(index)
    elif state is ProgressState.PROBE:
        progress.become_replicate()
    elif progress.match + 1 >= core.log.first_index():
        # The state is SNAPSHOT, and the log still has all entries after `match`, so appends can resume.
        progress.become_probe()
        progress.become_replicate()
    # An acknowledgement at or below the commit index cannot advance it, so counting the replicas is skipped. The
    # exception is a node that records a `trace` of its steps, which has an event for each count.
    should_count = index > core.log.committed or core.trace is not None
    if should_count and maybe_commit(core):
        # Reads that arrived before this term's first commit have waited for it; see `serve_read`.
        if core.reads.early:
            release_early_reads(core)
        broadcast_commit(core)
    elif not is_own and progress.can_bump_commit(core.log.committed):
        # Nothing new is committed, but this follower now has entries whose commit it has not been told.
        if core.config.batch:
            core.commit_due = core.commit_due or progress.commit_sent < core.awaited_index
        else:
            send_append(core, message.from_, progress)
    # The rest sends the follower more entries, for which this response may have made room in its window.
    if is_own:
        return
    if core.config.batch:
        core.appends_due = core.appends_due or progress.next <= core.log.last
    else:
        fill_window(core, message.from_, progress)
    # The successor in a leadership transfer now has the whole log, so tell it to start its election.
    if message.from_ == core.transferee and progress.match == core.log.last:
        core.send(MessageType.TIMEOUT_NOW, message.from_)


def maybe_commit(core: Core) -> bool:
    """Commit the entries stored by a quorum. Return True if the commit index advanced."""
    match = {node: progress.match for node, progress in core.progress.items()}
    index = joint_commit_index(match, core.membership.voters, core.membership.outgoing)
    # Only entries of the current term are committed by counting replicas (Raft paper 5.4.2).
    advanced = index > core.log.committed and core.log.matches(index, core.term)
    if advanced:
        core.log.commit_to(index)
    if core.trace is not None:
        core.trace.node("Commit", core)
    return advanced


def on_heartbeat_response(core: Core, progress: Progress, message: Message) -> None:
    """Mark the follower active, send any entries that it lacks, and release the reads that it confirms."""
    progress.active = True
    was_paused, progress.paused = progress.paused, False
    progress.commit_known = Index(max(progress.commit_known, message.commit))
    if was_paused and progress.state is ProgressState.PROBE and core.config.empty_probes:
        # The last probe is unacknowledged, so repeat it, but without data. On a slow link, many heartbeat responses
        # arrive before the response to the probe, and each would send its entries again.
        send_append(core, message.from_, progress, with_data=False)
        # An empty append does not pause the follower by itself. Pause it again, so that the entries are still not
        # resent. The state has changed if a snapshot was sent instead.
        progress.paused = progress.state is ProgressState.PROBE
    elif progress.match < core.log.last or progress.state is ProgressState.PROBE:
        # With a full window this is an empty append, which detects lost messages. In PROBE it is the next probe.
        send_append(core, message.from_, progress)
    # The follower echoes the number of the read round.
    if message.context:
        core.reads.acknowledge(message.from_, message.context)
        release_reads(core)
    # This leader has been removed from the group, and waits for the others to commit that.
    if core.removal_index:
        leave(core)


def leave(core: Core) -> None:
    """Step down as a removed leader, once a majority of the others has committed the removal.

    Until then they might still need this node's vote, which it would refuse if their logs are shorter.
    """
    known = {node: progress.commit_known for node, progress in core.progress.items()}
    membership = core.membership
    if joint_commit_index(known, membership.voters, membership.outgoing) < core.removal_index:
        return
    last = core.log.last
    # Let a voter that is up to date campaign at once, so that the group need not wait for an election timeout.
    for node in sorted(membership.all_voters):
        if core.progress[node].match == last and known[node] >= core.removal_index:
            core.send(MessageType.TIMEOUT_NOW, node)
            break
    core.become_follower(core.term, NO_NODE)


def report_unreachable(core: Core, node: NodeId) -> None:
    """Fall back to probing a follower whose messages were lost."""
    progress = core.progress.get(node)
    if progress is not None and progress.state is ProgressState.REPLICATE:
        progress.become_probe()


def report_snapshot(core: Core, node: NodeId, *, ok: bool) -> None:
    """Resume probing a follower: after its snapshot, or from its match index if the transfer failed."""
    progress = core.progress.get(node)
    if progress is None or progress.state is not ProgressState.SNAPSHOT:
        return
    if not ok:
        # Otherwise `become_probe` would continue after the snapshot, which the follower does not have.
        progress.pending_snapshot = NO_INDEX
    progress.become_probe()
    # Wait for an append response or a heartbeat response before the next append.
    progress.paused = True


# ------------------------------------------------------------------ reads
def serve_read(core: Core, request: ReadRequest) -> None:
    """Respond to a read request once it is certain that no newer leader has committed anything."""
    if not core.log.matches(core.log.committed, core.term):
        # Until an entry of this term commits, the commit index may be stale (Raft paper 8).
        core.reads.early.append(request)
    # The only voter needs no confirmation, since no other node can have been elected.
    elif core.membership.is_singleton(core.id):
        _respond_to_read(core, core.log.committed, request)
    else:
        core.reads.add(request, core.log.committed)
        if not core.config.batch:
            broadcast_heartbeat(core)


def release_early_reads(core: Core) -> None:
    """Serve the reads that arrived before the first commit of this term."""
    if not core.log.matches(core.log.committed, core.term):
        return
    early, core.reads.early = core.reads.early, []
    for request in early:
        serve_read(core, request)


def release_reads(core: Core) -> None:
    """Respond to the reads whose round a quorum has confirmed."""
    membership = core.membership
    # The highest round that a majority has acknowledged is found in the same way as a commit index.
    confirmed = joint_commit_index(core.reads.acknowledged, membership.voters, membership.outgoing)
    for index, request in core.reads.release(confirmed):
        _respond_to_read(core, index, request)


def _respond_to_read(core: Core, index: Index, request: ReadRequest) -> None:
    """Tell the requester of a confirmed read that it may read once it has applied ``index``."""
    if request.requester == core.id:
        core.read_states.append(ReadState(index, request.context))
    else:
        # The requester is a follower. It can apply `index` only once it knows that the entry is committed, so that
        # commit must be announced and not left to a later message; see `broadcast_commit`.
        core.awaited_index = max(core.awaited_index, index)
        if core.config.batch:
            send_commit(core, request.requester)
        core.send(
            MessageType.READ_INDEX_RESPONSE,
            request.requester,
            index=index,
            context=request.context,
        )


# ------------------------------------------------------------------ transfer
def transfer(core: Core, to: NodeId) -> None:
    """Transfer leadership to ``to`` once its log has caught up. Learners and non-members are ignored.

    A transfer to the leader itself only aborts the transfer in progress.
    """
    progress = core.progress.get(to)
    if progress is None or progress.is_learner or to == core.transferee:
        return
    abort_transfer(core)  # A new request replaces the previous one.
    if to == core.id:
        return
    # The transfer has one election timeout to finish; then proposals are accepted again.
    core.election_elapsed = 0
    core.transferee = to
    if progress.match == core.log.last:
        core.send(MessageType.TIMEOUT_NOW, to)
    else:
        send_append(core, to, progress)


def abort_transfer(core: Core) -> None:
    """Accept proposals again. The transferee may still win if it was already sent TIMEOUT_NOW."""
    core.transferee = NO_NODE
