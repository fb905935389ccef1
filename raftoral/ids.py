"""Distinct types for the numbers and strings that must not be confused.

An *index* locates an entry in a Raft log, a *position* locates an event in a run's history, and a *term* is a
Raft election period. Mixing them up is a type error.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, NewType

NodeId = NewType("NodeId", int)
"""Identifies one process of the cluster. The cluster assigns it and never reuses it; 0 means no node."""

GroupId = NewType("GroupId", int)
"""Identifies one Raft log. Group 0 manages the cluster, and groups 1..n execute runs."""

Term = NewType("Term", int)
"""A Raft election period."""
Index = NewType("Index", int)
"""The index of an entry in a group's log, from 1."""

RunId = NewType("RunId", str)
"""Identifies a *run*, one execution of a workflow."""
Position = NewType("Position", int)
"""The position of an event in a run's history, from 0."""

Version = NewType("Version", int)
"""The number of a version of a workflow."""
Epoch = NewType("Epoch", int)
"""The fencing token of the node that *owns* (executes) a run: the log index of the entry that made it the owner."""

Millis = NewType("Millis", int)
"""A timestamp in milliseconds since 1970 UTC on a group's clock, or a duration in milliseconds."""

NO_NODE: Final = NodeId(0)
MANAGEMENT: Final = GroupId(0)
SLOTS: Final = 1024
"""Number of slots that run ids are hashed into. Each slot belongs to one execution group."""

ID_LENGTH_MAX: Final = 200
"""The longest stored id of a request, a message or a top-level run."""


def digest_of(text: str) -> str:
    """Return 32 hexadecimal digits that stand for ``text`` in an id. Stored ids depend on this formula."""
    return blake2b(text.encode(), digest_size=16).hexdigest()


def fit_id(text: str) -> str:
    """Return an id unchanged if it can be stored, and otherwise its start with a digest of the whole."""
    if len(text) <= ID_LENGTH_MAX:
        return text
    suffix = f"~{digest_of(text)}"
    return text[: ID_LENGTH_MAX - len(suffix)] + suffix


SCRATCH_CLUSTER: Final = "tmp"
"""The prefix of the id of a throwaway cluster: one without a data folder, in development mode, or in a test folder."""

TEST_FOLDER: Final = "raftoral-test-"
"""The prefix of the name of the temporary data folder that a node gets in Django's tests."""
