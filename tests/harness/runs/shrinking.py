"""Shrinks a story by deleting parts of it for as long as the same law breaks."""

from __future__ import annotations

import copy
import time

from tests.harness.runs.player import play

_DELETE = object()


def shrink(story, law, seconds=20.0, play=play):
    """Return the smallest story that breaks ``law`` and is found within so many CPU seconds."""
    deadline, shrunk = time.process_time() + seconds, True
    while shrunk:
        shrunk, n, edits = False, 0, _edits(story)
        while n < len(edits) and time.process_time() < deadline:
            smaller = _apply(story, *edits[n])
            if law in play(smaller).laws:
                story, shrunk, edits = smaller, True, _edits(smaller)
            else:
                n += 1
    return story


def _edits(story):
    """Return pairs of a path in the story and a replacement for what is there, large parts first."""
    edits = [((key,), _DELETE) for key in story if key not in ("runs", "actions")]
    edits += _options(story.get("schedule", {}), ("schedule",))
    for n, action in reversed([*enumerate(story.get("actions", ()))]):
        edits += [(("actions", n), _DELETE), *_options(action, ("actions", n), "do")]
    for n, run in reversed([*enumerate(story["runs"])]):
        edits += [(("runs", n), _DELETE)] * (len(story["runs"]) > 1)
        edits += _options(run, ("runs", n), "generations")
        for g, generation in enumerate(run["generations"]):
            path = "runs", n, "generations", g
            edits += [(path, _DELETE)] * (len(run["generations"]) > 1)
            edits += _tree(generation, path)
    return sorted(edits, key=lambda edit: len(edit[0]))


def _options(options, path, required=None):
    for key, value in options.items():
        if key != required:
            yield (*path, key), _DELETE
        if isinstance(value, dict):
            yield from _options(value, (*path, key))


def _tree(tree, path):
    kind, name, options, *parts = tree
    for n, part in enumerate(parts, 3):
        if kind != "generation":
            yield path, part
        if len(parts) > 1 or kind in ("generation", "callback", "lease"):
            yield (*path, n), _DELETE
        yield from _tree(part, (*path, n))
    if kind not in ("generation", "nap"):
        yield path, ["nap", name.replace(kind, "nap"), {"s": 3}]
    yield from _options(options, (*path, 2))


def _apply(story, path, replacement):
    smaller = parent = copy.deepcopy(story)
    *parents, last = path
    for key in parents:
        parent = parent[key]
    if replacement is not _DELETE:
        parent[last] = copy.deepcopy(replacement)
        return smaller
    deleted = parent.pop(last)
    if parents == ["actions"] and last < len(parent) and deleted.get("gap"):
        parent[last]["gap"] = parent[last].get("gap", 0) + deleted["gap"]  # It keeps its time.
    return smaller
