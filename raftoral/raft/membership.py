"""Group membership and the legal changes to it, including joint consensus.

A group cannot simply switch from the voters {1, 2, 3} to {3, 4, 5}. Its members learn of the switch at different times,
so {1, 2} and {4, 5} could each elect a leader. It passes through a *joint* configuration instead, in which a decision
needs a majority of both sets. Adding or removing a single voter is safe without that.

So there are three kinds of change: a simple change of at most one voter, entering a joint configuration, and leaving
it. Each is a pure function that returns the new membership or raises `ConfChangeError`.

Invariant: any majority of the old membership and any majority of the new one share a voter.

Source: Raft paper, section 6; thesis chapter 4.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, assert_never

from raftoral.errors import UsageError
from raftoral.ids import NO_NODE
from raftoral.raft.messages import ConfChange, ConfOp, ConfState

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftoral.ids import NodeId


class ConfChangeError(UsageError):
    """The membership change is not legal."""

    code = "conf_change"


@dataclass(frozen=True, slots=True)
class Membership:
    """The voters and learners of a group. `outgoing` is non-empty in a joint configuration.

    - ``voters``: the voters; in a joint configuration, the new ones.
    - ``outgoing``: the old voters of a joint configuration.
    - ``learners``: members that receive the log but do not count towards a quorum.
    - ``learners_next``: outgoing voters that become learners when the joint configuration is left.
    - ``auto_leave``: whether the leader leaves the joint configuration without being asked.
    """

    voters: frozenset[NodeId] = frozenset()
    outgoing: frozenset[NodeId] = frozenset()
    learners: frozenset[NodeId] = frozenset()
    learners_next: frozenset[NodeId] = frozenset()
    auto_leave: bool = False

    @classmethod
    def of(cls, conf: ConfState) -> Membership:
        """Build a membership from its stored form."""
        return cls(
            frozenset(conf.voters),
            frozenset(conf.voters_outgoing),
            frozenset(conf.learners),
            frozenset(conf.learners_next),
            conf.auto_leave,
        )

    def conf_state(self) -> ConfState:
        """Return the stored form."""
        return ConfState(
            tuple(sorted(self.voters)),
            tuple(sorted(self.learners)),
            tuple(sorted(self.outgoing)),
            tuple(sorted(self.learners_next)),
            self.auto_leave,
        )

    @property
    def is_joint(self) -> bool:
        """Whether this is a joint configuration."""
        return bool(self.outgoing)

    @property
    def all_voters(self) -> frozenset[NodeId]:
        """The voters of both configurations."""
        return self.voters | self.outgoing

    @property
    def members(self) -> frozenset[NodeId]:
        """All nodes that the leader replicates to."""
        return self.voters | self.outgoing | self.learners

    def is_singleton(self, node: NodeId) -> bool:
        """Whether ``node`` is the only voter."""
        return self.voters == {node} and not self.outgoing

    # -------------------------------------------------------------- changes
    def apply(self, change: ConfChange) -> Change:
        """Return the result of ``change``: a simple change, or entering or leaving a joint configuration."""
        if change.leaves_joint:
            return self.leave_joint()
        if change.enters_joint:
            return self.enter_joint(change.changes, auto_leave=change.auto_leave)
        return self.simple(change.changes)

    def simple(self, changes: Iterable[tuple[ConfOp, NodeId]]) -> Change:
        """Change at most one voter, without a joint configuration."""
        if self.is_joint:
            raise ConfChangeError("can't apply simple config change in joint config")
        change = _apply_changes(self, changes)
        if len(self.voters ^ change.membership.voters) > 1:
            raise ConfChangeError("more than one voter changed without entering joint config")
        return change

    def enter_joint(self, changes: Iterable[tuple[ConfOp, NodeId]], *, auto_leave: bool) -> Change:
        """Enter a joint configuration, which needs majorities of both the old and the new voters."""
        if self.is_joint:
            raise ConfChangeError("config is already joint")
        if not self.voters:
            raise ConfChangeError("can't make a zero-voter config joint")
        change = _apply_changes(replace(self, outgoing=self.voters), changes)
        return replace(change, membership=replace(change.membership, auto_leave=auto_leave))

    def leave_joint(self) -> Change:
        """Leave the joint configuration, keeping only the new voters."""
        if not self.is_joint:
            raise ConfChangeError("can't leave a non-joint config")
        after = Membership(self.voters, learners=self.learners | self.learners_next)
        return Change(after, kept=after.members)


@dataclass(frozen=True, slots=True)
class Change:
    """The result of a legal change: the new membership, and the members whose replication progress is kept.

    A member that is not in ``kept`` is new, or was removed and added again, so its progress is unknown.
    """

    membership: Membership
    kept: frozenset[NodeId]


class _Draft:
    """A mutable membership, to which single changes are applied in order."""

    def __init__(self, before: Membership) -> None:
        self.before = before
        self.voters = set(before.voters)
        self.learners = set(before.learners)
        self.learners_next = set(before.learners_next)
        self.known = set(before.members)
        """The members so far, including outgoing voters."""
        self.kept = set(before.members)
        """The original members that have not been removed, so their replication progress stays valid."""

    def add_voter(self, node: NodeId) -> None:
        self.known.add(node)
        self.learners.discard(node)
        self.learners_next.discard(node)
        self.voters.add(node)

    def add_learner(self, node: NodeId) -> None:
        if node not in self.known:
            self.known.add(node)
            self.learners.add(node)
        elif node not in self.learners:
            self.voters.discard(node)
            self.learners_next.discard(node)
            # A voter of the outgoing configuration becomes a learner only when the joint one is left.
            is_outgoing = node in self.before.outgoing
            (self.learners_next if is_outgoing else self.learners).add(node)

    def remove(self, node: NodeId) -> None:
        self.voters.discard(node)
        self.learners.discard(node)
        self.learners_next.discard(node)
        # An outgoing voter remains a member until the joint configuration is left.
        if node not in self.before.outgoing:
            self.known.discard(node)
            self.kept.discard(node)

    def change(self) -> Change:
        after = replace(
            self.before,
            voters=frozenset(self.voters),
            learners=frozenset(self.learners),
            learners_next=frozenset(self.learners_next),
        )
        return Change(after, frozenset(self.kept))


def _apply_changes(before: Membership, changes: Iterable[tuple[ConfOp, NodeId]]) -> Change:
    """Return the result of applying each (operation, node) to ``before``. Raises `ConfChangeError` without voters."""
    draft = _Draft(before)
    for op, node in changes:
        # Id 0 names no node, so such an item changes nothing.
        if node == NO_NODE:
            continue
        match op:
            case ConfOp.ADD_VOTER:
                draft.add_voter(node)
            case ConfOp.ADD_LEARNER:
                draft.add_learner(node)
            case ConfOp.REMOVE:
                draft.remove(node)
            case ConfOp.UPDATE:
                pass
            case _:
                assert_never(op)
    if not draft.voters:
        raise ConfChangeError("removed all voters")
    return draft.change()
