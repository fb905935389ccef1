"""Workers and their steps, as plain values for callers.

A *worker* is a process that executes activities for the nodes. A node can do the same for other nodes, and a *taker* is
either of them. Its *slots* are how many steps it can execute at once. `Public` marks a field that a caller may see
without the permission to read values.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftoral.interface.secrecy import Public  # noqa: TC001 - read at run time


@dataclass(frozen=True, slots=True)
class TakerView:
    """A worker, or a ``node`` that takes remote steps; for a worker, that is 0.

    ``state`` is ``ready``, ``stopping`` or ``not responding``. ``running`` counts its steps of all activities.
    """

    name: Public[str]
    node: Public[int]
    state: Public[str]
    slots: Public[int]
    running: Public[int]


@dataclass(frozen=True, slots=True)
class RemoteActivityView:
    """An activity whose steps go to workers or other nodes.

    ``takers`` names those that are ready, whose ``slots`` it shares with their other activities. ``nodes`` register it,
    and become takers on demand. ``waiting`` omits steps that a queue holds back. ``offered`` says whether a worker has
    registered it since it was last forgotten.
    """

    name: Public[str]
    takers: Public[list[str]]
    nodes: Public[list[int]]
    slots: Public[int]
    running: Public[int]
    waiting: Public[int]
    offered: Public[bool]


@dataclass(frozen=True, slots=True)
class WorkersView:
    """The remote activities and their takers, by name. The steps of ``silent_nodes`` are not counted."""

    activities: Public[list[RemoteActivityView]]
    takers: Public[list[TakerView]]
    silent_nodes: Public[list[int]]


@dataclass(frozen=True, slots=True)
class WorkerCheckView:
    """How a workflow's declarations conflict with the workers' functions, and what could not be compared."""

    mismatches: Public[list[str]]
    warnings: Public[list[str]]
