"""The public codes that say why a run is parked; see `RunView.park_code`.

A *parked* run is blocked until its code or an operator changes something. Its reason is a sentence for people, which
may be reworded. A program that reacts to it needs a stable word, such as "missing_activity".

The reason is stored with a `Kind`. Some kinds are public, and their names serve as codes. All others get one of two
general codes, depending on whether a node has accepted the run, and so has become its *owner*:

    "missing_code"   the run is *refused*: no member of its Raft group has accepted it
    "bug"            its owner has parked it
"""

from __future__ import annotations

import re
from typing import Final

from raftoral.machines.records import park_kinds
from raftoral.machines.records.park_kinds import Kind
from raftoral.owner.obstacles import WITHHELD
from raftoral.replay.transactional import NOT_ATTEMPTED

# The kinds that are public whether or not the run has an owner.
_ALWAYS_PUBLIC: Final = {
    *park_kinds.AFTER_RESTORE,
    *park_kinds.HARMFUL_TO_REPLAY,
    Kind.UNASSIGNED,
    Kind.TARGET_VERSION,
    Kind.LOST_FIELD,
    Kind.UNREAD_OUTBOX,
    Kind.STALLED,
    Kind.MISSING_ACTIVITY,
    Kind.REFUSED_START,
}
# The kinds that are public for a run with an owner.
_PUBLIC_WITH_OWNER: Final = {*_ALWAYS_PUBLIC, Kind.BUG_AFTER_CLEANUP, Kind.INTERRUPTED_STEP}
_MISSING_ROWS: Final = re.compile(
    rf"activity [^`]+ \(step `.+?`\) {NOT_ATTEMPTED}(the|its) database "
)
"""Matches the reason of a run that is parked because the application's database has lost a commit.

A transactional activity commits a row to that database, and a failover may lose the row. This case has no `Kind`, and
is recognized by its text: a new kind could be stored only after all nodes have been upgraded to read it.
"""


def park_code(reason: str, kind: Kind | None = None, *, is_refused: bool) -> str:
    """Return the code of a parked run's reason. ``is_refused`` means that no member has accepted the run."""
    if is_refused and _MISSING_ROWS.match(reason):
        return "missing_rows"
    # Older records have no stored kind, so it is derived from the sentence.
    kind = kind or park_kinds.of_sentence(reason, is_refused=is_refused)
    # An encrypted run stores the placeholder `WITHHELD` instead of a reason that may quote values. It gets one of the
    # two general codes.
    if reason != WITHHELD and kind in (_ALWAYS_PUBLIC if is_refused else _PUBLIC_WITH_OWNER):
        return kind.value
    return "missing_code" if is_refused else "bug"
