"""Quorum calculations for simple and joint configurations: commit index and vote result.

While several voters change at once, a group's configuration is *joint*: a decision needs a majority of both the new
``voters`` and the old, ``outgoing`` ones. At other times ``outgoing`` is empty.

All functions are pure, and count only voters.

Source: Raft paper, sections 5.3, 5.4 and 6; thesis section 4.3.
"""

from __future__ import annotations

from enum import Enum
from itertools import repeat
from typing import TYPE_CHECKING, Final

from raftoral.ids import Index
from raftoral.raft.messages import NO_INDEX, NUMBER_MAX

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from raftoral.ids import NodeId

INDEX_MAX: Final = Index(NUMBER_MAX)


class VoteResult(Enum):
    """The outcome of an election so far."""

    PENDING = "pending"
    LOST = "lost"
    WON = "won"


def commit_index(match: Mapping[NodeId, Index], voters: Collection[NodeId]) -> Index:
    """Return the highest log index stored by a majority of ``voters``.

    ``match`` maps each node to the last index that it is known to have stored; an absent voter counts as 0. With
    no voters the result is ``INDEX_MAX``, so that the other half of a joint configuration decides.
    """
    if not voters:
        return INDEX_MAX
    stored = sorted(map(match.get, voters, repeat(NO_INDEX)))
    # A majority has at least the lower median. With the indexes [5, 7, 9], two of three voters have entry 7.
    return stored[(len(stored) - 1) // 2]


def joint_commit_index(
    match: Mapping[NodeId, Index], voters: Collection[NodeId], outgoing: Collection[NodeId]
) -> Index:
    """Return the highest index stored by a majority of both configurations."""
    if not outgoing:
        return commit_index(match, voters)
    return min(commit_index(match, voters), commit_index(match, outgoing))


def vote_result(votes: Mapping[NodeId, bool], voters: Collection[NodeId]) -> VoteResult:
    """Return the outcome of an election among ``voters``. With no voters, the election is won.

    ``votes`` says for each node that has responded whether it has granted its vote.
    """
    quorum = len(voters) // 2 + 1
    granted = sum(votes.get(voter) is True for voter in voters)
    missing = sum(voter not in votes for voter in voters)
    if granted >= quorum or not voters:
        return VoteResult.WON
    return VoteResult.PENDING if granted + missing >= quorum else VoteResult.LOST


def joint_vote_result(
    votes: Mapping[NodeId, bool], voters: Collection[NodeId], outgoing: Collection[NodeId]
) -> VoteResult:
    """Return the outcome of a joint election: it must be won in both configurations."""
    results = {vote_result(votes, voters), vote_result(votes, outgoing)}
    if VoteResult.LOST in results:
        return VoteResult.LOST
    return VoteResult.PENDING if VoteResult.PENDING in results else VoteResult.WON
