"""The Raft state machine of one member: role transitions, ticks and term handling.

A group agrees on a log by letting one member write it. Time is divided into numbered *terms*, each with one leader at
most, and a member has one of four roles::

    follower --timeout--> pre-candidate --a majority would vote--> candidate --a majority has voted--> leader

A member that learns of a newer term, or of its term's leader, becomes a follower. A pre-candidate changes no term, so a
member that was cut off cannot depose a working leader. An entry of the leader's term is *committed* once a majority has
stored it, and with it all earlier ones. No member votes for a candidate whose log is older than its own, so every later
leader has the committed entries.

`Core` holds the term, vote, role, log and membership, and the messages queued for the next `Ready`. It does no
I/O and uses no clock or random source of its own: ticks, random numbers and messages are passed in. The handlers
for each message type are in `elections`, `replication` and `following`.

The *host* is the code that drives the member and does its I/O; a `Ready` is one batch of work for it. In *batch
mode* (``Config.batch``), appends are sent once per `Ready` instead of with each proposal.

Invariant: a message that promises durable state (a vote, an acknowledgement) goes to `messages_after_sync`. A member
that sent its vote first and then lost power could vote again in the same term, and so elect a second leader.

Source: Raft paper, figure 2; thesis sections 4.2.3 (leader stickiness), 9.6 (pre-vote).
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftoral.errors import NotLeader, ProposalDropped
from raftoral.ids import NO_NODE, Index, NodeId, Term
from raftoral.raft import elections, following, replication
from raftoral.raft.config import OnRemoval, Role
from raftoral.raft.log import ENTRY_OVERHEAD_BYTES, RaftLog
from raftoral.raft.membership import ConfChangeError, Membership
from raftoral.raft.messages import (
    NO_INDEX,
    NO_TERM,
    ConfChange,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageType,
    Snapshot,
)
from raftoral.raft.progress import Inflights, Progress
from raftoral.raft.reads import ReadQueue, ReadState

if TYPE_CHECKING:
    from raftoral.raft.config import Config
    from raftoral.raft.log import LogReader
    from raftoral.raft.membership import Change
    from raftoral.raft.messages import ConfState


class Core:
    """The protocol state of one member. Use it through `node.RawNode`."""

    def __init__(self, config: Config, reader: LogReader, applied: Index) -> None:
        hard_state, conf = reader.initial_state()
        self.config = config
        self.trace = config.trace
        """An optional recorder of each step, which never affects the behaviour."""
        self.id = config.id
        self.log = RaftLog(reader, applied, config.kept_bytes_max, stored_only=config.pipelined)
        self.term: Term = NO_TERM
        self.vote: NodeId = NO_NODE
        self.leader: NodeId = NO_NODE
        self.role = Role.FOLLOWER
        self.may_lead = True
        """The host clears this to keep the member from campaigning."""

        self.membership = Membership()
        self.conf = self.membership.conf_state()
        """The same membership in its stored form."""
        self.progress: dict[NodeId, Progress] = {}
        """For each member, this one included, how much of the log it is known to have. Only a leader advances this."""
        self.votes: dict[NodeId, bool] = {}
        """In a campaign, whether each node that has responded has granted its vote."""
        self.transferee: NodeId = NO_NODE
        """The target of the leadership transfer in progress, or `NO_NODE`."""
        self.removal_index = NO_INDEX
        """Once this leader is removed, the commit index that the others must reach before it steps down; else 0."""
        self.pending_conf_index = NO_INDEX
        """The last index that may hold a membership change. No further change is accepted until it is applied."""
        self.uncommitted_bytes = 0
        """On the leader, about how much entry data it has appended but not applied. It limits new proposals."""
        self.reads = ReadQueue()
        """On the leader, the reads that wait for a majority to confirm that it still leads."""

        self.messages: list[Message] = []
        self.messages_after_sync: list[Message] = []
        self.loopback: list[Message] = []
        """This member's responses to itself. Like any other response, they count only after the sync."""
        self.read_states: list[ReadState] = []
        """The confirmed reads for the next `Ready`, each with the index that must be applied before it is served."""
        self.appends_due = False
        """In batch mode, whether the next `Ready` must send appends."""
        self.commit_due = False
        """Whether a follower could advance its commit index, but no pending append would carry it."""
        self.awaited_index = NO_INDEX
        """The last index whose commit a follower may be waiting for. Later commits need no separate message."""

        self.election_elapsed = 0
        """Ticks since this member heard from its leader, voted or campaigned. A leader times its quorum check by it."""
        self.heartbeat_elapsed = config.first_beat
        """Ticks since the last heartbeat. It runs in every role, so that a node's groups send theirs on one tick."""
        self.election_timeout = 0
        """The ticks after which this member campaigns. They are random, so that members rarely campaign together."""
        self._load(hard_state, Membership.of(conf))

    def _load(self, hard_state: HardState, membership: Membership) -> None:
        """Restore the persisted state and start as a follower."""
        if self.trace is not None:
            self.trace.started(self, membership)
        # The empty set says that no member's earlier progress is kept.
        self._set_members(membership, frozenset())
        self.log.commit_to(hard_state.commit)
        self.term, self.vote = hard_state.term, hard_state.vote
        self.become_follower(self.term, NO_NODE)

    # -------------------------------------------------------------- state
    @property
    def hard_state(self) -> HardState:
        """The state that must be persisted before `messages_after_sync` are sent."""
        return tuple.__new__(HardState, (self.term, self.vote, self.log.committed))

    @property
    def is_leader(self) -> bool:
        """Whether this member is the leader."""
        return self.role is Role.LEADER

    @property
    def is_promotable(self) -> bool:
        """Whether this member could be elected: it is a voter and has no pending snapshot."""
        own = self.progress.get(self.id)
        return own is not None and not own.is_learner and self.log.pending_snapshot is None

    @property
    def in_lease(self) -> bool:
        """Whether this member has heard from a leader within the minimum election timeout."""
        return (
            self.config.check_quorum
            and self.leader != NO_NODE
            and self.election_elapsed < self.config.election_ticks
        )

    # -------------------------------------------------------------- sending
    def send(
        self,
        type_: MessageType,
        to: NodeId,
        *,
        term: Term | None = None,
        log_term: Term = NO_TERM,
        index: Index = NO_INDEX,
        commit: Index = NO_INDEX,
        entries: tuple[Entry, ...] = (),
        reject: bool = False,
        reject_hint: Index = NO_INDEX,
        context: bytes = b"",
        snapshot: Snapshot | None = None,
    ) -> None:
        """Queue a message. ``term`` defaults to the current term."""
        head = type_, to, self.id, self.term if term is None else term, log_term, index, commit
        # `tuple.__new__` skips the slower constructor of the named tuple.
        message = tuple.__new__(Message, (*head, entries, reject, reject_hint, context, snapshot))
        if self.trace is not None:
            self.trace.sent(self, message)
        # A message to this member itself normally goes to `loopback`. A *pipelined* host, which takes a `Ready` before
        # it has finished the previous one, gets it in `messages_after_sync` instead, and delivers it after the sync.
        if to == self.id and not self.config.pipelined:
            self.loopback.append(message)
        elif type_ in _AFTER_SYNC:
            self.messages_after_sync.append(message)
        else:
            self.messages.append(message)

    # -------------------------------------------------------------- transitions
    def become_follower(self, term: Term, leader: NodeId) -> None:
        """Become a follower in ``term``. ``leader`` is `NO_NODE` if the leader is unknown."""
        assert term >= self.term, "terms never go back"
        self._reset(term)
        self.leader = leader
        self.role = Role.FOLLOWER
        self.config.log_line(f"{self.id} became follower at term {self.term}")
        if self.trace is not None:
            self.trace.node("BecomeFollower", self)

    def become_pre_candidate(self) -> None:
        """Become a pre-candidate. Term and vote are unchanged, so the group is not disrupted."""
        assert self.role is not Role.LEADER, "a leader does not campaign"
        self.votes = {}
        self.leader = NO_NODE
        self.role = Role.PRE_CANDIDATE
        self.config.log_line(f"{self.id} became pre-candidate at term {self.term}")

    def become_candidate(self) -> None:
        """Increment the term, become a candidate and vote for this member."""
        assert self.role is not Role.LEADER, "a leader does not campaign"
        self._reset(Term(self.term + 1))
        self.vote = self.id
        self.role = Role.CANDIDATE
        self.config.log_line(f"{self.id} became candidate at term {self.term}")
        if self.trace is not None:
            self.trace.node("BecomeCandidate", self)

    def become_leader(self) -> None:
        """Become the leader of the current term and append an empty entry."""
        assert self.role is Role.CANDIDATE, f"{self.role} cannot become leader"
        self._reset(self.term)
        self.leader = self.id
        self.role = Role.LEADER
        own = self.progress[self.id]
        # The leader's own log needs no search for a matching entry, and the leader counts towards its own quorum.
        own.become_replicate()
        own.active = True
        # Assume that the log may hold a pending membership change: scanning it is expensive.
        self.pending_conf_index = self.log.last
        if self.trace is not None:
            self.trace.node("BecomeLeader", self)
        # A new leader learns the commit index only by committing an entry of its own term (paper, 5.4.2 and 8).
        self.append(EntryKind.NORMAL, b"")
        self.config.log_line(f"{self.id} became leader at term {self.term}")

    def _reset(self, term: Term) -> None:
        """Enter ``term`` and clear all role-specific state. The vote is kept if the term is unchanged."""
        if self.term != term:
            self.term = term
            self.vote = NO_NODE
            # Drop queued acknowledgements: the next leader may replace those entries before they are stored.
            self.messages_after_sync = [
                each
                for each in self.messages_after_sync
                if each.type is not MessageType.APPEND_RESPONSE
            ]
        self.leader = NO_NODE
        self.election_elapsed = 0
        self.election_timeout = self.config.election_ticks + self.config.random_below(
            self.config.election_ticks
        )
        self.transferee = NO_NODE
        self.removal_index = NO_INDEX
        self.votes = {}
        self.pending_conf_index = NO_INDEX
        self.uncommitted_bytes = 0
        self.reads = ReadQueue()
        self.appends_due = self.commit_due = False
        self.progress = {}
        self._set_members(self.membership, frozenset())

    # -------------------------------------------------------------- time
    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        self.election_elapsed += 1
        self.heartbeat_elapsed = (self.heartbeat_elapsed + 1) % self.config.heartbeat_ticks
        if self.role is Role.LEADER:
            self._tick_leader()
        elif (
            self.election_elapsed >= self.election_timeout and self.may_lead and self.is_promotable
        ):
            self.election_elapsed = 0
            self.campaign()

    def _tick_leader(self) -> None:
        """Once per election timeout, check that a quorum still responds. Send heartbeats when they are due."""
        if self.election_elapsed >= self.config.election_ticks:
            self.election_elapsed = 0
            if self.config.check_quorum:
                elections.check_quorum(self)
            # Abort a leadership transfer that has not finished within an election timeout.
            self.transferee = NO_NODE
        # The quorum check may just have made this member a follower.
        if self.role is Role.LEADER and self.heartbeat_elapsed == 0:
            replication.broadcast_heartbeat(self)

    def campaign(self) -> None:
        """Start an election, with a pre-vote if configured."""
        elections.maybe_campaign(
            self,
            elections.Campaign.PRE_ELECTION
            if self.config.pre_vote
            else elections.Campaign.ELECTION,
        )

    # -------------------------------------------------------------- messages
    def step(self, message: Message) -> None:
        """Process one message: check its term, then dispatch it by role and type."""
        term = message.term
        if term > self.term and self._must_ignore(message):
            return
        if self.trace is not None:
            self.trace.received(self, message)
        if term > self.term:
            self._follow_term(message)
        # Term 0 is not an old term: a follower's read request carries none.
        elif 0 < term < self.term:
            self._respond_to_old_term(message)
            return
        if message.type in _VOTE_REQUESTS:
            elections.on_vote_request(self, message)
        elif self.role is _LEADER:
            replication.step_leader(self, message)
        elif self.role is _FOLLOWER:
            following.step_follower(self, message)
        elif message.type in _FROM_LEADER:
            # Another member won the election in this term.
            self.become_follower(message.term, message.from_)
            following.step_follower(self, message)
        else:
            elections.step_candidate(self, message)

    def _must_ignore(self, message: Message) -> bool:
        """Return whether to ignore a vote request with a higher term.

        A member that recently heard from a leader does not help to disrupt it (thesis 4.2.3), unless the request
        is part of a leadership transfer.
        """
        type_ = message.type
        if not (type_ is MessageType.VOTE or type_ is MessageType.PRE_VOTE):
            return False
        if not self.in_lease or message.context == elections.TRANSFER:
            return False
        self.config.log_line(f"{self.id} ignored {type_.name} from {message.from_}: in lease")
        return True

    def _follow_term(self, message: Message) -> None:
        """Become a follower in the message's higher term, unless it is a pre-vote request or a granted pre-vote."""
        type_ = message.type
        if type_ is MessageType.PRE_VOTE:
            return  # The sender only asks about that term, and has not entered it.
        if type_ is MessageType.PRE_VOTE_RESPONSE and not message.reject:
            return  # It carries the term that we would campaign in, which we have not entered yet.
        self.become_follower(message.term, message.from_ if type_ in _FROM_LEADER else NO_NODE)

    def _respond_to_old_term(self, message: Message) -> None:
        """Respond to a message from an older term, so that its sender does not stay stuck there."""
        type_ = message.type
        if type_ is MessageType.HEARTBEAT or type_ is MessageType.APPEND:
            if self.config.check_quorum or self.config.pre_vote:
                # A member whose term is ahead of its leader's can neither win nor follow. Responding with the
                # higher term makes that leader step down, and the next election brings the member back.
                self.send(MessageType.APPEND_RESPONSE, message.from_)
        elif type_ is MessageType.PRE_VOTE:
            # The rejection carries our term. Without it, the sender would keep campaigning for an outdated one.
            self.send(MessageType.PRE_VOTE_RESPONSE, message.from_, reject=True)

    # -------------------------------------------------------------- proposals
    def propose(self, kind: EntryKind, data: bytes, *, quiet: bool = False) -> Index:
        """Append an entry as leader and return its index; see `RawNode.propose`."""
        self._check_proposal(len(data))
        index = self.append(kind, data, quiet=quiet)
        replication.broadcast_append(self)
        return index

    def _check_proposal(self, size: int) -> None:
        """Raise `NotLeader` or `ProposalDropped` unless a proposal of ``size`` bytes may be appended now."""
        if self.role is not _LEADER:
            raise NotLeader(self.leader or None)
        if self.removal_index or self.id not in self.progress:
            raise ProposalDropped("this node was removed from the group; propose to its new leader")
        if self.transferee:
            raise ProposalDropped(f"leadership is being handed over to node {self.transferee}")
        uncommitted = self.uncommitted_bytes
        # The limit bounds the memory for entries that cannot commit. An empty proposal adds nothing, and is exempt. So
        # is any proposal while nothing is uncommitted, or one above the limit could never be accepted.
        if uncommitted and size and uncommitted + size > self.config.uncommitted_bytes_max:
            raise ProposalDropped(
                f"{uncommitted:,} bytes of proposals are not committed yet; slow down"
            )

    def append(self, kind: EntryKind, data: bytes, *, quiet: bool = False) -> Index:
        """Append an entry in the current term and return its index.

        The commit of a ``quiet`` entry needs no message of its own: followers learn of it from later traffic.
        """
        index = Index(self.log.last + 1)
        if self.trace is not None and kind is EntryKind.NORMAL:
            self.trace.node("Replicate", self)
        self.log.append(tuple.__new__(Entry, (self.term, index, kind, data)))
        if not quiet:
            self.awaited_index = index
        self.uncommitted_bytes += len(data)
        # The leader acknowledges the entry to itself, since its own copy counts only once it is synced (thesis 10.2.1).
        # In batch mode, `replication.flush` sends one such acknowledgement for all new entries.
        if not self.config.batch:
            self.send(MessageType.APPEND_RESPONSE, self.id, index=index)
        return index

    def propose_conf_change(self, change: ConfChange) -> Index:
        """Validate and append a membership change; see `RawNode.propose_conf_change`."""
        if self.role is not Role.LEADER:
            raise NotLeader(self.leader or None)
        if self.config.check_changes:
            self._check_change(change)
        data = change.encode()
        self._check_proposal(len(data))
        if self.trace is not None:
            self.trace.change_proposed(self, change)
        self.pending_conf_index = index = self.append(EntryKind.CONF, data)
        replication.broadcast_append(self)
        return index

    def _check_change(self, change: ConfChange) -> None:
        """Raise if the change is illegal, or if an earlier change may still be unapplied."""
        if self.pending_conf_index > self.log.applied:
            raise ProposalDropped(
                f"a membership change may be pending up to entry {self.pending_conf_index}; only "
                f"{self.log.applied} is applied"
            )
        # A *joint* configuration is the stage between two sets of voters, in which a decision needs a majority of each.
        # The one legal change in it is the empty change, which ends it.
        if self.membership.is_joint and not change.leaves_joint:
            raise ConfChangeError("must transition out of joint config first")
        if not (self.membership.is_joint or change.changes):
            raise ConfChangeError("can't leave a non-joint config")
        # The result is discarded: this call only raises if the change is illegal.
        self.membership.apply(change)

    # -------------------------------------------------------------- membership
    def apply_conf_change(self, change: ConfChange) -> ConfState:
        """Apply a committed membership change and return the new configuration."""
        self.switch_membership(self.membership.apply(change))
        return self.conf

    def switch_membership(self, change: Change) -> None:
        """Switch to the membership of ``change``. A leader also handles added and removed members."""
        if self.trace is not None:
            self.trace.change_applied(self, change.membership)
        self._set_members(change.membership, change.kept)
        self.config.log_line(f"{self.id} switched to {self.conf}")
        if self.role is not Role.LEADER:
            return
        own = self.progress.get(self.id)
        # This leader has been removed, or demoted to a *learner*, a member without a vote. `on_removal` says whether it
        # steps down at once, hands over, or stays.
        if own is None or own.is_learner:
            if self.config.on_removal is OnRemoval.STEP_DOWN:
                self.become_follower(self.term, NO_NODE)
            elif self.config.on_removal is OnRemoval.HAND_OVER:
                # Lead until the others have committed the removal. Their heartbeat responses report that.
                self.removal_index = self.log.committed
                replication.broadcast_heartbeat(self)
            return
        self.removal_index = NO_INDEX
        # Without voters, there is no majority to compute.
        if not self.membership.voters:
            return
        # The quorum has changed, so entries and reads that lacked a majority may have one now.
        if replication.maybe_commit(self):
            replication.broadcast_commit(self)
        else:
            replication.send_missing_entries(self)
        replication.release_reads(self)
        # Abort a transfer of leadership to a node that is no longer a voter.
        if self.transferee not in self.membership.all_voters:
            self.transferee = NO_NODE

    def _set_members(self, membership: Membership, kept: frozenset[NodeId]) -> None:
        """Set the membership, preserving the progress of the followers in ``kept``."""
        before = self.progress
        self.membership = membership
        self.conf = membership.conf_state()
        self.progress = {}
        for node in sorted(membership.members):
            progress = before.get(node) if node in kept else None
            if progress is None:
                # ``kept`` is empty at a start, a change of role and a snapshot. Then no member counts as just added.
                progress = self._new_progress(node, is_new=bool(kept))
            progress.is_learner = node in membership.learners
            self.progress[node] = progress

    def _new_progress(self, node: NodeId, *, is_new: bool) -> Progress:
        """Return a member's initial progress. ``is_new`` means that a membership change has just added it."""
        config = self.config
        # This limits the appends that the member has yet to acknowledge.
        inflights = Inflights(config.inflight_max, config.inflight_bytes_max)
        if is_new:
            # Start by sending a new member our last entry, to find out what it has. Mark it active, so that it has time
            # to respond before the next quorum check.
            progress = Progress(Index(max(self.log.last, 1)), inflights)
            progress.active = True
            return progress
        # The first argument is the next index to send. Assume that the member has all entries, until it rejects one.
        progress = Progress(Index(self.log.last + 1), inflights)
        if node == self.id:
            progress.match = self.log.last
        return progress

    # -------------------------------------------------------------- feedback from the host
    def applied_to(self, index: Index, count: int, size: int) -> None:
        """Record that ``count`` more entries, of ``size`` bytes in total, were applied, up to ``index``."""
        self.log.applied_to(index, size + count * ENTRY_OVERHEAD_BYTES)
        self.uncommitted_bytes = max(0, self.uncommitted_bytes - size)
        # Once the change into a joint configuration is applied, the leader proposes the empty change that ends it.
        if (
            self.membership.auto_leave
            and self.role is Role.LEADER
            and self.membership.is_joint
            and index >= self.pending_conf_index
        ):
            # The proposal is dropped during a leadership transfer, or if this leader was removed. In that case this
            # leader or the next one retries after the next applied entry.
            with suppress(ProposalDropped):
                self.pending_conf_index = self.propose(EntryKind.CONF, ConfChange().encode())


# Looking up an enum member is slower than looking up a global.
_LEADER: Final = Role.LEADER
_FOLLOWER: Final = Role.FOLLOWER
_AFTER_SYNC: Final = frozenset(
    {
        MessageType.APPEND_RESPONSE,
        MessageType.VOTE_RESPONSE,
        MessageType.PRE_VOTE_RESPONSE,
        # A vote request advertises the candidate's log, so that log must survive a crash too.
        MessageType.VOTE,
        MessageType.PRE_VOTE,
    }
)
_VOTE_REQUESTS: Final = frozenset({MessageType.VOTE, MessageType.PRE_VOTE})
_FROM_LEADER: Final = frozenset({MessageType.APPEND, MessageType.HEARTBEAT, MessageType.SNAPSHOT})
