"""Decides which rows of an application's outbox a restored cluster lacks.

The *outbox* is a table in which the application commits starts and signals, for nodes to deliver. A cluster is restored
from the backup of 09:00, while the database is current. The rows that were delivered after 09:00 must be delivered
again. Older ones must not be: the id of a terminated order may have become free, and the order would start again.

So each delivered row has a *receipt*: a time, and the *receiver* that says whose clock that is. Each Raft group has its
own clock, and a restore records the time of each group's state. A row is lacking if its receipt is from that time or
later.

    receiver        the clock of
    CLUSTER         the *founding* group of the run's id: the one that had the id when the cluster was formed
    CLUSTER/GROUP   a group that was added later

``CLUSTER`` is the cluster's id, which a restore changes. Stored rows depend on this form.

`Restores.lacks` makes the decision. A lacking signal is then delivered again under a `resent_id`.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.machines.placement import chains, slot_of

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


_RESENT: Final = re.compile("~resent:(?P<sent_at>[0-9]{1,15}):(?P<id>.+)")


def resent_id(signal_id: str, sent_at: int) -> str:
    """Return the id with which to deliver a signal again after a restore.

    The id carries the time at which the signal was first sent. So the run reads it after the timers that were due
    before then, and before the others.
    """
    return f"~resent:{sent_at}:{signal_id}"


def split_resent(signal_id: str) -> tuple[str, int]:
    """Return the arguments of `resent_id`, or any other id and 0."""
    found = _RESENT.fullmatch(signal_id)
    return (found["id"], int(found["sent_at"])) if found else (signal_id, 0)


def receiver_of(cluster: str, added_group: int = 0) -> str:
    """Return the receiver for a group of a cluster; 0 stands for the founding group."""
    return f"{cluster}/{added_group}" if added_group else cluster


def split_receiver(receiver: str) -> tuple[str, int]:
    """Return the arguments of `receiver_of`."""
    cluster, _, group = receiver.partition("/")
    return (cluster, int(group)) if group.isdecimal() else (receiver, 0)


class Restores(NamedTuple):
    """Where the state of a restored cluster comes from."""

    sources: Sequence[Mapping[str, int]]
    """For each group from group 1 on: the clusters that its state was restored from, with the time of each state. After
    two restores, a group may have ``{first_cluster: 09:00, second_cluster: 14:00}``."""
    founding_groups: int
    """How many groups the cluster was formed with."""
    since: int
    """The earliest time of any state that was restored."""

    def lacks(self, receiver: str, run_id: str, at: int) -> bool:
        """Return whether the restored cluster may lack a row for this run whose receipt has ``receiver`` and ``at``."""
        cluster, group = split_receiver(receiver)
        # An id hashes to a slot, and `chains` says which group had each slot when the cluster was formed.
        (founding,) = chains((self.founding_groups,))[slot_of(run_id)]
        return at >= self._lost_from(cluster, group or founding)

    def first_loss(self, receiver: str) -> int:
        """Return a time before which the cluster lacks no row of ``receiver``."""
        cluster, added = split_receiver(receiver)
        groups = [added] if added else range(1, self.founding_groups + 1)
        return min(self._lost_from(cluster, group) for group in groups)

    def _lost_from(self, cluster: str, group: int) -> int:
        """Return the time from which this cluster lacks what a group of ``cluster`` has received."""
        sources = self.sources[group - 1] if group <= len(self.sources) else {}
        if any(cluster in each for each in self.sources):
            # This cluster was restored from `cluster`, so it lacks what came after the backup of this group. If the
            # group has no time for `cluster`, the backup did not include the group. Then all its rows are lacking,
            # which 0 says.
            return sources.get(cluster, 0)
        # This cluster was not restored from `cluster`. For example, B and C were both restored from A, and this is C,
        # but B has delivered the row. B's founding groups continue the clocks of A's, so compare with the newest backup
        # of that group. The clock of a group that B has added is unknown here, so use the earliest time of any backup.
        return max(sources.values(), default=0) if group <= self.founding_groups else self.since
