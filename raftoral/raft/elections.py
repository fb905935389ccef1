"""Leader election: campaigning, voting and the leader's quorum check.

A member that hears from no leader campaigns in two rounds. As a *pre-candidate*, it asks whether the others would vote
for it, which changes no term. So a member that was cut off cannot depose a working leader when it returns. If a
majority would, it raises its term and requests real votes as a *candidate*.

The functions operate on one member's state, `Core`. ``core.send`` only queues a message. While the voters change, a
decision needs a majority of both the new voters and the ``outgoing`` ones; `joint_vote_result` counts both.

Invariant: a member votes at most once per term, and only for a candidate whose log is at least as up to date as its
own.

Source: Raft paper, sections 5.2 and 5.4.1; thesis sections 3.10 (transfer), 4.2.3, 6.2 (a leader without a quorum
steps down) and 9.6 (pre-vote).
"""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, Final, assert_never

from raftoral.ids import NO_NODE, Term
from raftoral.raft import replication
from raftoral.raft.config import Role
from raftoral.raft.messages import NO_INDEX, NO_TERM, MessageType
from raftoral.raft.quorum import VoteResult, joint_vote_result

if TYPE_CHECKING:
    from raftoral.raft.core import Core
    from raftoral.raft.messages import Message

TRANSFER: Final = b"transfer"
"""Context of a vote request caused by a leadership transfer. Voters consider it even if they have a live leader."""


class Campaign(Enum):
    """The kind of campaign: a pre-vote, a real election, or an election that the leader has asked for."""

    PRE_ELECTION = "pre-election"
    ELECTION = "election"
    TRANSFER = "transfer"


def maybe_campaign(core: Core, campaign: Campaign) -> None:
    """Start a campaign, unless this member is already the leader or is not eligible."""
    # The host, which drives this member, clears `may_lead` while the node's clock is wrong, for example. A member is
    # promotable if it is a voter and is not installing a snapshot.
    if core.is_leader or not core.may_lead or not core.is_promotable:
        return
    # Membership changes take effect when they are applied, so this member would count votes by outdated voters.
    if core.log.has_unapplied_conf_change():
        core.config.log_line(f"{core.id} cannot campaign: a membership change is not applied yet")
        return
    core.config.log_line(f"{core.id} is starting a new election at term {core.term}")
    run(core, campaign)


def run(core: Core, campaign: Campaign) -> None:
    """Become a candidate or pre-candidate and request a vote from every voter."""
    if campaign is Campaign.PRE_ELECTION:
        core.become_pre_candidate()
        request, response = MessageType.PRE_VOTE, MessageType.PRE_VOTE_RESPONSE
        term = Term(core.term + 1)
    else:
        core.become_candidate()
        request, response = MessageType.VOTE, MessageType.VOTE_RESPONSE
        term = core.term
    log_term = core.log.last_term
    for voter in sorted(core.membership.all_voters):
        if voter == core.id:
            # Its own vote is a message too, so it counts only once the term and vote are on disk.
            core.send(response, voter, term=term)
        else:
            core.send(
                request,
                voter,
                term=term,
                log_term=log_term,
                index=core.log.last,
                context=TRANSFER if campaign is Campaign.TRANSFER else b"",
            )


def on_vote_request(core: Core, message: Message) -> None:
    """Grant or reject a vote or a pre-vote.

    Learners vote too: they may have been promoted without having applied the change yet.
    """
    is_pre_vote = message.type is MessageType.PRE_VOTE
    response = MessageType.PRE_VOTE_RESPONSE if is_pre_vote else MessageType.VOTE_RESPONSE
    # This member may vote in three cases: it repeats its vote for this candidate; it has neither voted nor seen a
    # leader in this term; or the request is a pre-vote for a later term, which promises nothing.
    may_vote = (
        core.vote == message.from_
        or (core.vote == NO_NODE and core.leader == NO_NODE)
        or (is_pre_vote and message.term > core.term)
    )
    if may_vote and core.log.is_up_to_date(message.index, message.log_term):
        # Respond in the request's term, which for a pre-vote is ahead of ours.
        core.send(response, message.from_, term=message.term)
        if not is_pre_vote:
            core.election_elapsed = 0
            core.vote = message.from_
    else:
        # Include our commit index: the candidate may have the entries without knowing that they are committed. A
        # member that can campaign itself omits it, because it will announce the index once it is the leader.
        can_lead = core.may_lead and core.is_promotable
        commit = NO_INDEX if can_lead else core.log.committed
        core.send(
            response,
            message.from_,
            reject=True,
            commit=commit,
            log_term=core.log.term_or_zero(commit) if commit else NO_TERM,
        )


def step_candidate(core: Core, message: Message) -> None:
    """Process a message of the current term as a candidate or pre-candidate."""
    match message.type:
        case MessageType.VOTE_RESPONSE if core.role is Role.CANDIDATE:
            on_vote_response(core, message)
        case MessageType.PRE_VOTE_RESPONSE if core.role is Role.PRE_CANDIDATE:
            on_vote_response(core, message)
        case _:
            pass  # A response to an earlier campaign, or a request that a candidate cannot serve.


def on_vote_response(core: Core, message: Message) -> None:
    """Record a vote and act on the result. Only a voter's first response counts."""
    # A rejection may carry the voter's commit index; see `on_vote_request`.
    if message.reject and message.commit > core.log.committed and _learn_commit(core, message):
        return
    core.votes.setdefault(message.from_, not message.reject)
    result = joint_vote_result(core.votes, core.membership.voters, core.membership.outgoing)
    match result:
        case VoteResult.WON if core.role is Role.PRE_CANDIDATE:
            run(core, Campaign.ELECTION)
        case VoteResult.WON:
            voters = [node for node, granted in core.votes.items() if granted]
            core.become_leader()
            # Count the voters as active. A distant follower's first response to an append may arrive after the first
            # quorum check, which would then depose this leader.
            for node in core.progress.keys() & voters:
                core.progress[node].active = True
            replication.broadcast_append(core)
        case VoteResult.LOST:
            core.become_follower(core.term, NO_NODE)
        case VoteResult.PENDING:
            pass
        case _:
            assert_never(result)


def _learn_commit(core: Core, message: Message) -> bool:
    """Adopt the commit index from a rejected vote. Return True if that ends the campaign.

    A committed membership change may have removed every other member that could announce the commit. This member
    must then step back and apply the change, after which its own vote may be enough to win.
    """
    # If our entry at that index is another one, the voter's commit index says nothing about our log.
    if not core.log.matches(message.commit, message.log_term):
        return False
    core.log.commit_to(message.commit)
    if not core.log.has_unapplied_conf_change():
        return False
    core.become_follower(core.term, NO_NODE)
    return True


def check_quorum(core: Core) -> None:
    """Step down unless a quorum has been active since the last check.

    The leader calls this once per election timeout. Each response marks its sender as active.
    """
    active = {node: progress.active for node, progress in core.progress.items()}
    active[core.id] = True
    membership = core.membership
    if joint_vote_result(active, membership.voters, membership.outgoing) is not VoteResult.WON:
        core.config.log_line(f"{core.id} stepped down to follower since quorum is not active")
        core.become_follower(core.term, NO_NODE)
    # Each follower must respond again before the next check.
    for node, progress in core.progress.items():
        progress.active = node == core.id
