"""Distinct types for the numbers and strings that must not be confused.

An *index* locates an entry in a Raft log, a *position* locates an event in a run's history, and a *term* is a
Raft election period. Mixing them up is a type error.
"""

from __future__ import annotations

from typing import Final, NewType

NodeId = NewType("NodeId", int)
"""Identifies one process of the cluster. Assigned by group 0 and never reused; 0 means no node."""

GroupId = NewType("GroupId", int)
"""Identifies one Raft log. Group 0 manages the cluster, and groups 1..n execute runs."""

Term = NewType("Term", int)
Index = NewType("Index", int)
"""The index of an entry in a group's log, from 1."""

RunId = NewType("RunId", str)
Position = NewType("Position", int)
"""The position of an event in a run's history, from 0."""

Version = NewType("Version", int)
Epoch = NewType("Epoch", int)
"""An owner's fencing token: the log index of the entry that made it the owner."""

Millis = NewType("Millis", int)
"""A timestamp in milliseconds since 1970 UTC on a group's clock, or a duration in milliseconds."""

NO_NODE: Final = NodeId(0)
MANAGEMENT: Final = GroupId(0)
SLOTS: Final = 1024
"""Number of slots that run ids are hashed into. Each slot belongs to one execution group."""
