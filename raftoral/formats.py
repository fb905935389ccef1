"""Which release can read what: one number for a cluster, and what needs which number.

Nodes of two releases run together while a cluster is upgraded. So a node writes nothing that another one
cannot read: the cluster has a *format* in group 0, and it goes up only when every node can read the next one
and an operator has ended the upgrade (`raftoral.runtime.cluster.releases`). Owns the table and nothing else.

Who adds a command, a field of one or an event enters it here under the next format: ``tag``, ``tag.field``,
``event:tag`` or ``event:tag.field``. A field counts only where it is written: those at the end that have their defaults are left out.
"""

from __future__ import annotations

from typing import Final

OLDEST: Final = 1
NEWEST: Final = 3
"""The newest format that this release reads, in logs and in data folders."""

RELEASES: Final = {1: "0.2", 2: "0.3", 3: "0.4"}
"""The first release that reads each format."""

MIGRATED_TO: Final = 3
"""The format that the unnumbered one of commit a8fbda7 is migrated to, by this and every later release."""

MIGRATED: Final = "+migrated"
"""What the nodes of a migrated cluster append to its id when they connect, so that old nodes stay apart."""

IDLE_FRAMES: Final = 3
"""The format from which on nodes send IDLE frames (`raftoral.groups.sleep`)."""

NEEDS: Final = {
    "node.replaces": 2,
    "node.in_memory": 2,
    "movemember": 2,
    "closed": 2,
    "zone": 2,
    "start.queue": 2,
    "start.key": 2,
    "start.priority": 2,
    "queue": 2,
    "permits": 2,
    "tend": 2,
    "event:part": 2,
    "event:again.newest": 2,
    "deployall": 2,
    "migrate": 2,
    "standing": 2,
    "enact": 2,
    "count": 2,
    "owners": 2,
    "by": 2,
    "addtoken": 2,
    "revoke": 2,
    "codec": 2,  # No value is sealed before this is committed.
    "start.rules": 3,
    "settle.rules": 3,
    "event:run.rules": 3,
    "replicas": 3,
    "promoted": 3,
    "legacy": 3,
    "retain": 3,
    "pause.separate": 3,
    "grant": 3,
    "start.restored": 3,
    "keys": 3,
    "event:retry.kept": 3,
    "takeover.planned": 3,
    "takeover.incarnation": 3,
    "handover.planned": 3,
    "publish.stopped": 3,
    "remove.grace": 3,
    "deployall.percent": 3,
    "deployall.limit": 3,
    "standing.limit": 3,
    "rollback": 3,
    "retry.thorough": 3,
    "start.thorough": 3,
    "adopt.renews": 3,
    "event:renew": 3,
    "schedule.live": 3,
    "backfill.tracked": 3,
    "reportend": 3,
    "scheduledlive": 3,
    # These begin a format, so they are only written where every node can read it.
    "form.format": OLDEST,
    "form.replicas": OLDEST,
    "format": OLDEST,
}
"""What is newer than the first format."""
