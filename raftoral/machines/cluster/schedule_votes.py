"""Decides which `raftoral.Schedule` is in force while the nodes run different releases.

A release moves a job from 03:00 to 04:00. Node 1 starts with it, and then node 3 restarts on the old code. If each
start stored its own schedule, the time would change back and forth. So each start only records its node's *vote*: a
digest for each schedule that it declares. A node that has the schedule's workflow, but not the schedule, votes for its
removal. A majority of these votes makes the *decision*, and without one nothing changes. A node that is down keeps its
vote, and one without an application has none.

Votes and decisions are stored in group 0, the Raft group with the cluster's metadata.
`raftoral.runtime.schedules.declared` carries each decision to the group that stores its schedule.

Storage keys: ``schedules/node/<id>`` the votes of a node, ``schedules/decided/<schedule>`` a decision.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.codec import pack_record, unpack_record
from raftoral.errors import UsageError
from raftoral.ids import NodeId
from raftoral.machines import group_time
from raftoral.machines.cluster import offers

if TYPE_CHECKING:
    from raftoral.kv import Reader, Transaction
    from raftoral.machines.commands import DeclareSchedules

_VOTES: Final = b"schedules/node/"
DECISIONS: Final = b"schedules/decided/"

REMOVED: Final = ""
"""The digest that stands for no schedule."""
_UNKNOWN: Final = "?"
"""A digest that equals no vote, so that the next majority makes a new decision."""


class Vote(NamedTuple):
    """A node's declaration of one schedule."""

    workflow: str
    digest: str


class Decision(NamedTuple):
    """The declaration that is in force.

    ``at`` is the timestamp of the deciding entry. It grows with each decision on the schedule, so that the schedule's
    group can ignore a late one.
    """

    workflow: str = ""
    digest: str = REMOVED
    at: int = 0


def votes(reader: Reader) -> dict[NodeId, dict[str, Vote]]:
    """Return the declarations of each node that has any, by schedule."""
    return {
        NodeId(int.from_bytes(key[len(_VOTES) :], "big")): {
            schedule: Vote(*vote) for schedule, *vote in unpack_record(data)
        }
        for key, data in reader.scan(_VOTES)
    }


def decisions(reader: Reader) -> dict[str, Decision]:
    """Return the decisions by schedule, also those on schedules that were removed."""
    return {
        key[len(DECISIONS) :].decode(): Decision(*unpack_record(data))
        for key, data in reader.scan(DECISIONS)
    }


def record(txn: Transaction, command: DeclareSchedules) -> None:
    """Replace a node's votes."""
    # The command has three parallel lists. They are stored as rows of (schedule, workflow, digest).
    columns = command.schedules, command.workflows, command.digests
    if len({len(column) for column in columns}) != 1:
        raise UsageError("each schedule has one workflow and one digest")
    key = _VOTES + command.node.to_bytes(4, "big")
    if command.schedules:
        txn.put(key, pack_record([*zip(*columns, strict=True)]))
    else:
        txn.delete(key)
    decide(txn)


def forget_node(txn: Transaction, node: NodeId) -> None:
    """Delete the votes of a node that has left."""
    if txn.get(key := _VOTES + node.to_bytes(4, "big")) is not None:
        txn.delete(key)
    decide(txn)


def decide(txn: Transaction) -> None:
    """Count the votes again, after a node has changed its schedules or its workflows."""
    declared, decided = votes(txn), decisions(txn)
    if not (declared or decided):
        return
    # The names of each node's workflows; None for a node that runs without an application.
    workflows = offers.workflows_of_nodes(txn)
    has_application = bool(declared) or any(each is not None for each in workflows.values())
    for schedule in sorted({*decided, *(each for own in declared.values() for each in own)}):
        old = decided.get(schedule, Decision())
        ballots = Counter(_ballots(schedule, old.workflow, declared, workflows))
        if ballots:
            winner = max(ballots, key=ballots.__getitem__)
            if 2 * ballots[winner] <= ballots.total():
                continue  # Without a majority, the old decision stays.
        elif has_application:
            # Nobody has voted, so the nodes' code has neither the schedule nor its workflow any more.
            winner = Vote(old.workflow, REMOVED)
        else:
            continue  # No release has removed it: the nodes were only started without their code.
        if winner.digest != old.digest:
            # `log_time` is the timestamp of the entry that is being applied. Two entries may have the same one, but
            # the later decision must still have the greater `at`.
            at = max(old.at + 1, group_time.log_time(txn))
            txn.put(DECISIONS + schedule.encode(), pack_record(Decision(*winner, at)))


def _ballots(
    schedule: str,
    last_workflow: str,
    declared: dict[NodeId, dict[str, Vote]],
    workflows: dict[NodeId, list[str] | None],
) -> list[Vote]:
    """Return the vote of each node that has one on a schedule.

    ``last_workflow`` is the workflow of the decision in force.
    """
    declaring = {node: own[schedule] for node, own in declared.items() if schedule in own}
    # A release may point the schedule at another workflow, so the old one and each newly declared one count.
    names = {last_workflow, *(each.workflow for each in declaring.values())}
    # These nodes have the schedule's workflow but do not declare the schedule, so they vote for its removal.
    lacking = [
        node
        for node, own in workflows.items()
        if node not in declaring and not names.isdisjoint(own or ())
    ]
    return [*declaring.values(), *[Vote(last_workflow, REMOVED)] * len(lacking)]


def reset(txn: Transaction) -> None:
    """Have each schedule decided again, after the cluster was restored from a backup.

    Each group is backed up at its own moment. So group 0 may have decided on 04:00 while the schedule's group still has
    03:00, or the other way round. A new decision makes the nodes store the schedule again.
    """
    for schedule, old in decisions(txn).items():
        txn.put(DECISIONS + schedule.encode(), pack_record(old._replace(digest=_UNKNOWN)))
