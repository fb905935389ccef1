"""The places where a story is played. All are judged by the same laws, and most must agree with one virtual node.

A place first removes from a story what it does not have. The one node then plays the same reduced story.
"""

from __future__ import annotations

import copy
from zlib import crc32

from tests.harness.pauses import random_pauses
from tests.harness.runs import world_stage
from tests.harness.runs.cluster_stage import ClusterPlayer, ClusterStage
from tests.harness.runs.comparison import DIFFER, Comparison
from tests.harness.runs.editing import (
    DeclaringPlayer,
    EditingClusterPlayer,
    EditingPlayer,
    with_releases,
)
from tests.harness.runs.growing import GrowingClusterPlayer, play_growing
from tests.harness.runs.holds import LATE_REFUSALS
from tests.harness.runs.inlets import ClusterContestPlayer, ContestPlayer
from tests.harness.runs.player import play
from tests.harness.runs.real_stage import RealPlayer, RealStage
from tests.harness.runs.record import Violation
from tests.harness.runs.rwf_player import RwfPlayer
from tests.harness.runs.rwf_printer import activity_of, declarations
from tests.harness.runs.stops import StoppingPlayer, StoppingStage
from tests.harness.runs.story import dumps, trees
from tests.harness.runs.worker_stage import WorkerPlayer, WorkerStage
from tests.harness.runs.world_stage import WorldPlayer, WorldStage
from tests.harness.skipped_replays import relying_on_digests

LATENESS = ("limits/a timer is late", "outlasts its")
"""Laws that a busy machine breaks on a real clock. The places in virtual time check them."""


def _agreed(record, **how):
    """Add to a record where it differs from the play of its story on one node."""
    comparison = Comparison(play(record.story), record, **how)
    record.violations += [Violation(DIFFER, each) for each in comparison.differences]
    record.comparisons = comparison.ends
    return record


def _without_bugs(story):
    story = copy.deepcopy(story)
    for tree in trees(story):
        if tree[0] == "bug":
            tree[0] = "log"
        tree[2].pop("closing", None)
    return story


def on_cluster(story):
    """Play a story on three simulated nodes that crash. Its text seeds the faults."""
    return _agreed(play(story, ClusterStage(crc32(dumps(story).encode())), ClusterPlayer))


def on_workers(story):
    """Play a story on three simulated nodes whose activities are all on workers."""
    return _agreed(play(story, WorkerStage(crc32(dumps(story).encode())), WorkerPlayer))


def with_stops(story):
    """Play a story on three simulated nodes that are all stopped gracefully, where others crash."""
    return play(story, StoppingStage(crc32(dumps(story).encode())), StoppingPlayer)


def in_slices(story):
    """Play a story on one node whose replays pause at random. Rests are short, so the laws on lateness still apply."""
    with random_pauses(crc32(dumps(story).encode()), rest_max_s=0.001):
        record = play(story)
    return _agreed(record)


def with_marks(story):
    """Play a story on one node on which each wake-up depends on the digest of an idle mark."""
    with relying_on_digests():
        return play(story)


def with_edits(story):
    """Play a story on one node that restarts on edited and on earlier code."""
    return play(with_releases(_without_bugs(story)), player_class=EditingPlayer)


def with_rolling_edits(story):
    """Like `with_edits`, on three simulated nodes that crash, and so run different code."""
    stage = ClusterStage(crc32(dumps(story).encode()))
    return play(with_releases(_without_bugs(story)), stage, EditingClusterPlayer)


def with_declarations(story):
    """Play a story on one node that restarts on a release that makes its undeclared activities idempotent."""
    story = with_releases(_without_bugs(story))
    for _, _, options, *_ in trees(story):
        if "script" in options and not {"plain", "idempotent"} & {*options}:
            options["bare"] = True
        if options.get("bare") and "script" in options:
            options["script"] = [LATE_REFUSALS.get(each, each) for each in options["script"]]
    return play(story, player_class=DeclaringPlayer)


def on_growing_cluster(story):
    """Play a story on three simulated nodes that crash while groups are added."""
    return play_growing(story, ClusterStage(crc32(dumps(story).encode())), GrowingClusterPlayer)


def in_world(story):
    """Play a story in the test world, where a bug fails the test, and nothing is queued, scheduled or expired."""
    kept = ("runs", "actions", "step_queue", "child_queue", "failures_recorded")
    story = {key: story[key] for key in kept if key in story}
    story, actions, gap = _without_bugs(story), [], 0
    for run in story["runs"]:
        for option in ("queue", "delay", "limit"):
            run.pop(option, None)
    for action in story.get("actions", ()):
        gap += action.get("gap", 0)
        if action["do"] in world_stage.ACTIONS:
            lacks = {"by", "timeout", "down", "during", "dry_run", "race", "compact", "wait"}
            lacks |= (
                {"id"} if action["do"] not in ("signal", "signal_with_start", "update") else set()
            )
            actions.append({key: action[key] for key in action if key not in lacks} | {"gap": gap})
            gap = 0
    return _agreed(play({**story, "actions": actions}, WorldStage(), WorldPlayer))


def as_rwf(story):
    """Play a story as `.rwf` on one node; see `tests.harness.runs.rwf_printer.UNSAYABLE`."""
    story, declared = _without_bugs(story), declarations(story)
    story.pop("declared", None)  # The workflow is deployed after the node has started.
    for tree in trees(story):
        kind, _, options, *_ = tree
        if kind == "save":
            tree[:2] = "steps", tree[1].replace("save", "steps")
        options.pop("booked", None)
        options.pop("forgets", None)
        options.pop("mutates", None)
        options.pop("priority", None)
        options |= declared[activity_of(tree)]
        for name in ("priority", "raises"):
            options.get("undo", {}).pop(name, None)
        if kind == "race":
            options.pop("limit", None)
    return _agreed(play(story, player_class=RwfPlayer))


def on_real_node(story):
    """Play a story on a real node, which restarts where the story has a crash."""
    story = copy.deepcopy(story)
    story.pop("throttled", None)
    for action in story.get("actions", ()):
        if action["do"] == "crash":
            action["do"] = "restart"
    record = play(story, RealStage(), RealPlayer)
    record.violations = [
        each for each in record.violations if not any(law in each.law for law in LATENESS)
    ]
    return _agreed(record, exact_time=False)


def _with_contests(name, place):
    """Return a place that also plays contests: on three nodes if it has those, and otherwise on one."""

    def play_there(story):
        if "contest" not in story:
            return place(story)
        if name in ("cluster", "workers", "stops", "rolling", "growing"):
            return play(story, ClusterStage(crc32(dumps(story).encode())), ClusterContestPlayer)
        return play(story, player_class=ContestPlayer)

    return play_there


_PLACES = {
    "node": play,
    "cluster": on_cluster,
    "workers": on_workers,
    "stops": with_stops,
    "slices": in_slices,
    "marks": with_marks,
    "edits": with_edits,
    "rolling": with_rolling_edits,
    "declared": with_declarations,
    "grown": play_growing,
    "growing": on_growing_cluster,
    "world": in_world,
    "rwf": as_rwf,
    "real": on_real_node,
}
PLACES = {name: _with_contests(name, place) for name, place in _PLACES.items()}
"""For each place, the function that plays a story there and returns its `Record`."""
