"""The public codes that say why a run is parked; see `RunView.park_code`. They are coarser than the stored kinds.

A *parked* run is blocked until its code or an operator changes something. Its reason is a sentence for people, which
may change. A program that reacts to it needs a stable word, such as "missing_activity". Only the cases that are listed
here have a code of their own. Any other is "missing_code" if no member of the run's Raft group has accepted the run,
and otherwise "bug".
"""

from __future__ import annotations

import re
from typing import Final

from raftoral.machines.records import park_kinds
from raftoral.machines.records.park_kinds import Kind
from raftoral.owner.obstacles import WITHHELD
from raftoral.replay.transactional import NOT_ATTEMPTED

# The kinds whose names are codes.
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
# Two more count if a node has accepted the run, and so is its owner.
_PUBLIC_WITH_OWNER: Final = {*_ALWAYS_PUBLIC, Kind.BUG_AFTER_CLEANUP, Kind.INTERRUPTED_STEP}
_MISSING_ROWS: Final = re.compile(
    rf"activity [^`]+ \(step `.+?`\) {NOT_ATTEMPTED}(the|its) database "
)
"""The reason of a run whose committed row the application's database has lost.

It is recognized by its text, because a new stored kind would need a new cluster format.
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
