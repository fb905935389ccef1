"""The stories of fixed seeds and those that ever broke a law, on one node in virtual time."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.runs.fuzzing import play_seeds
from tests.runs.player import play
from tests.runs.surface import surface

SEEDS = range(300)

REGRESSIONS = [
    *map(json.loads, Path(__file__).with_name("regressions.jsonl").read_text().splitlines())
]
"""Each has a ``name``, the ``story`` and the ``law`` that it broke. One that is ``open`` still breaks it."""

EXEMPT = {
    "AccessCalls": "tokens and certificates decide who may call, and change no run; see tests/api",
    "ClusterCalls.remove_node": "needs several nodes; see `make soak LAYER=groups`",
    "ClusterCalls.set_replicas": "needs several nodes; see `make soak LAYER=groups`",
    "ClusterCalls.finish_upgrade": "needs nodes of an earlier release; see tests/golden",
    "ClusterCalls.backup": "a restore loses acknowledged requests by design; see `make drill`",
    "ClusterCalls.amend(signature)": "decides who may deploy, and changes no run",
    "ClusterCalls.deploy_all(signature)": "decides who may deploy, and changes no run",
    "ClusterCalls.deploy_all(checks)": "a text that `definitions` only displays",
    "ClusterCalls.deploy(path)": "names a `.rwf` source in diagnostics",
    "ClusterCalls.describe": "runs in another process, which virtual time cannot wait for",
    "RunCalls.stops": "replays in another process, which virtual time cannot wait for",
    "event HeartbeatNoted": "activities do send heartbeats, but these are stored outside the history",
    "event HistoryFull": "needs 20,000 events, the time of a hundred stories",
}
"""What no story uses, and why. A name also stands for the methods and parameters below it."""


@pytest.fixture(scope="module")
def totals():
    """Play the fixed seeds once for the tests of this group."""
    return play_seeds(SEEDS)


def on_fixed_seeds(test):
    """Mark a test that uses `totals`, so that one process runs all of them."""
    for mark in (pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.xdist_group("runs")):
        test = mark(test)
    return test


@on_fixed_seeds
def test_fixed_seeds_keep_the_laws(totals):
    """No story breaks a law, except by a fault that is listed as open."""
    known = {each["law"] for each in REGRESSIONS if each.get("open")}
    assert {law: seeds for law, seeds in totals.broken.items() if law not in known} == {}


def _is_below(part, name):
    return part == name or part.startswith((f"{name}.", f"{name}(", f"{name.removesuffix(')')}="))


@on_fixed_seeds
def test_stories_use_all_that_is_public(totals):
    """Every effect, call, optional parameter, literal value and kind of event succeeds in a story, or is exempt."""
    unused = surface() - totals.used.keys()
    assert (
        sorted(each for each in unused if not any(_is_below(each, name) for name in EXEMPT)) == []
    )


@on_fixed_seeds
def test_no_exemption_is_stale(totals):
    """What is exempt exists, and no story uses it."""
    parts = surface()
    for name in EXEMPT:
        below = {part for part in parts if _is_below(part, name)}
        assert below, f"{name} does not exist"
        assert not below & totals.used.keys(), f"{name} is used"


@pytest.mark.parametrize("regression", REGRESSIONS, ids=lambda each: each["name"])
def test_a_story_that_broke_a_law_keeps_all_laws(regression):
    """A fault that was fixed stays fixed, and one that is fixed is no longer listed as open."""
    record = play(regression["story"])
    if regression.get("open"):
        assert regression["law"] in record.laws, "the fault is fixed: delete its `open`"
    else:
        assert record.violations == []
