"""The format of a story: plain JSON that describes workflows, settings and the actions of callers.

A story is a dict. Every option of a story, run, tree or action is optional, so that shrinking may delete it.

``runs``
    The runs ``r0``, ``r1``, ... that start first. Each has ``generations``, a list of trees of the kind
    ``generation``; a run with a ``queue`` key waits in the queue ``runs``, and an ``early`` one starts first.
    `tests.harness.runs.times` describes ``delay``, ``date`` and ``limit``.
``actions``
    What callers do, in order: ``do`` names the action, and ``gap`` is the delay before it in seconds. It aims
    at run number ``who`` among the runs that can take it, or among all if it is ``blind``. A ``patient`` action
    waits for such a run, and one that is ``during`` a service waits for a call of it and aims at its run.
    One that is ``held`` waits for a held step in the same way.
    ``at`` names the run instead. `tests.harness.runs.actions` describes the other options.
``step_queue``, ``run_queue``, ``child_queue``
    The limits of the queues ``steps``, ``runs`` and ``children``, as arguments of `Queue`.
``schedule``
    The options of the schedule ``s``, which starts the workflow of ``r0`` every three seconds, or
    every minute if it has a ``zone``. `tests.harness.runs.declared` describes ``declared``.
``retention``, ``id_retention``, ``encrypted``
    Settings of the node. If the last is ``"later"``, the node gets its keys at its first restart.
``failures_recorded``
    How many failed attempts a history records, in place of the hundreds that no story reaches.
``long_after``
    The number of events after which a history is long, in place of thousands.
``throttled``
    Every result counts as large, and a node delays attempts while one waits to be stored.

A tree is ``[kind, name, options, *parts]``, where the parts are trees. `tests.harness.runs.flows` executes it.
All activities declare the error ``No``.
"""

from __future__ import annotations

import json
from typing import Any, TypeAlias

Story: TypeAlias = dict[str, Any]
Tree: TypeAlias = list[Any]
Action: TypeAlias = dict[str, Any]

ON_DEMAND = "d"
"""The id of the run that only the messages of other runs start."""


def dumps(story):
    """Return a story as one line of JSON."""
    return json.dumps(story, separators=(",", ":"))


def walk(tree):
    """Yield a tree and all trees in it."""
    yield tree
    for part in tree[3:]:
        yield from walk(part)


def trees(story):
    """Yield all trees of a story, at any depth."""
    for run in story["runs"]:
        for generation in run["generations"]:
            yield from walk(generation)
