"""The ids of child runs. They are stored, so their formula must never change.

An id is ``PARENT/GENERATION/PATH``: the step ``ship`` of the run ``order-1`` starts the child ``order-1/0/ship``, and
that child's step ``label`` starts ``order-1/0/ship/0/label``. A *generation* is one history of a run id; continuing as
new starts the next, whose children so get new ids.

An id grows with its depth, so a recursive workflow would soon exceed `LENGTH_MAX`. Such an id is *shortened* to
``TOP/GENERATION/~DIGEST``. It keeps the top-level run and that run's generation, by which all descendants of a run are
found.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from raftoral.ids import RunId, digest_of

if TYPE_CHECKING:
    from raftoral.replay.history import ChildRequested

LENGTH_MAX: Final = 1_000

_SHORTENED: Final = re.compile("[^/]+/[0-9]+/~[0-9a-f]{32}(/|$)")
"""Matches a shortened id, and the ids of that run's descendants."""


def child_id(parent: str, generation: int, path: str, *, shortens: bool = True) -> RunId:
    """Return the id of the child that the step at ``path`` starts.

    ``shortens`` is false for a parent from release 0.5 or earlier (`Rules.shortens_child_ids`). Its overlong id is
    returned as it is, and the child's start is then refused.
    """
    full = f"{parent}/{generation}/{path}"
    if len(full) <= LENGTH_MAX or not shortens:
        return RunId(full)
    top_level, top_generation, _ = full.split("/", 2)
    return RunId(f"{top_level}/{top_generation}/~{digest_of(full)}")


def is_own(request: ChildRequested, parent: str, generation: int) -> bool:
    """Return whether a request names a child of this run, by its full or its shortened id.

    It may not: a *fork* is a run that starts with a copy of another's history, so its requests can name the children of
    that other run.
    """
    full = child_id(parent, generation, request.path, shortens=False)
    return request.id == full or request.id == child_id(parent, generation, request.path)


def is_shortened(run_id: str) -> bool:
    """Return whether an id omits ancestors, because it or the id of one of them is shortened."""
    return _SHORTENED.match(run_id) is not None
