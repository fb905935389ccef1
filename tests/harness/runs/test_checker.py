"""The stories of fixed seeds and those that ever broke a law, on one node in virtual time."""

from __future__ import annotations

import ast
import inspect
import json
import re
from pathlib import Path
from typing import get_args

import pytest

from raftoral import errors
from raftoral.replay.history import Event
from tests.harness.runs import checks, reading
from tests.harness.runs.fuzzing import play_seeds
from tests.harness.runs.generator import (
    COORDINATED,
    DECLARED,
    ONLY_HOLDS,
    WITH_BUGS,
    WITH_CONTESTS,
    WITH_HAZARDS,
    WITH_LATE_VERDICTS,
    WITH_LOOPS,
    WITH_TURNS,
)
from tests.harness.runs.mutants import MUTANTS
from tests.harness.runs.places import PLACES
from tests.harness.runs.surface import surface
from tests.harness.runs.tally import JUDGED
from tests.harness.sim.mutants import planted

SEEDS = [
    *range(220),
    *(COORDINATED + n for n in (*range(30), 33, 39, 109)),
    *range(WITH_HAZARDS, WITH_HAZARDS + 125),
    *range(ONLY_HOLDS, ONLY_HOLDS + 70),
    *range(WITH_LOOPS, WITH_LOOPS + 12),
    *(WITH_BUGS + n for n in (*range(20), 63, 208, 242)),
    *range(WITH_TURNS + 3, WITH_TURNS + 80, 4),
    *(WITH_LATE_VERDICTS + n for n in (1, 569, 789)),
    *range(WITH_CONTESTS + 5, WITH_CONTESTS + 280, 7),
    *(DECLARED + n for n in (22, 48, 57, 66, 72, 121, 154, 157, 194)),
]
MORE_SEEDS = [
    seed for n in range(400) for seed in (220 + n, COORDINATED + 30 + n, ONLY_HOLDS + 70 + n)
]
"""Played only while a rare option or law is still unused, since any change of the generator changes all stories."""

ERASURE = {
    "runs": [{"generations": [["generation", "g", {}, ["signal", "signal0", {}]]]}],
    "actions": [{"do": "signal", "name": "a"}, {"do": "delete", "gap": 1, "compact": True}],
}
"""Few random stories erase a run that got a message."""

REGRESSIONS = [
    *map(json.loads, Path(__file__).with_name("regressions.jsonl").read_text().splitlines())
]
"""Each has a ``name``, the ``story`` and the ``law`` that it broke. One that is ``open`` still breaks it.

It may name its ``place``, and a ``mutant`` that restores the fault. ``warns`` has the texts of its warnings.
"""

EXEMPT = {
    "AccessCalls": "tokens and certificates decide who may call, and change no run; see tests/api",
    "ClusterCalls.remove_node": "the place `stops` calls it in some stories",
    "ClusterCalls.set_replicas": "needs several nodes; see `make soak LAYER=groups`",
    "ClusterCalls.grow_groups": "the places `grown` and `growing` call it in every story",
    "ClusterCalls.set_time_back": "needs wrong clocks; see `make soak LAYER=health`",
    "RunCalls.list(checkpoints)": "an alias of `attributes`",
    "RunCalls.handle": "sends no request, and returns what `start` does",
    "RunCalls.start_many": "each of its starts is a `start_run`; see tests/api/test_many_starts.py",
    "ClusterCalls.undelivered_tasks": "reads no run",
    "ClusterCalls.workers": "reads no run",
    "ClusterCalls.check_workers": "reads no run",
    "ClusterCalls.check_calls": "changes nothing; see tests/runtime/definitions/test_calls.py",
    "ClusterCalls.callers": "changes nothing; see tests/runtime/definitions/test_calls.py",
    "ClusterCalls.forget_activity": "parks runs on purpose; see tests/runtime/remote/test_visibility.py",
    "ClusterCalls.show_clock": "reads no run",
    "ClusterCalls.advance_clock": "only in development mode; see tests/runtime/cluster/test_dev_clock.py",
    "ClusterCalls.reopen": "needs a restored cluster; see tests/harness/restores",
    "ClusterCalls.finish_upgrade": "needs nodes of an earlier release; see tests/golden",
    "ClusterCalls.live_histories": "only reads; see tests/runtime/definitions/test_release_check.py",
    "ClusterCalls.backup": "a restore loses acknowledged requests by design; see `make drill`",
    "ClusterCalls.amend": "only `.rwf` is amended; see the place `rwf`",
    "ClusterCalls.deploy_all(signature)": "decides who may deploy, and changes no run",
    "ClusterCalls.deploy_all(checks)": "a text that `definitions` only displays",
    "ClusterCalls.deploy(path)": "names a `.rwf` source in diagnostics",
    "ClusterCalls.describe": "runs in another process, which virtual time cannot wait for",
    "RunCalls.stops": "replays in another process, which virtual time cannot wait for",
    "Approval.timeout": "a callback's; see tests/runtime/control/test_approvals.py",
    "Approval.notify": "a plain step; see `Approval.timeout`",
    "Subscribe(since)": "see tests/runtime/control/test_topics.py",
    "Unsubscribe": "tests/harness/sim/test_topics.py generates its stories",
    **{f"RunCalls.publish({each})": "see `Unsubscribe`" for each in ("id", "by")},
    "RunCalls.publish(published_at)": "needs a restore; see tests/runtime/backup/test_sent_out.py",
    "RunCalls.approval": "only reads; see `Approval.timeout`",
    **{f"RunCalls.approvals({each})": "only reads" for each in ("workflow", "limit", "after")},
    "RunCalls.decide(by)": "see `Approval.timeout`",
    "Ask.raises": "stories send no payload that is refused; tests/harness/runs/drafts.py generates those",
    "CallWorkflow.raises": "stories start no child that is refused; see tests/runtime/control/test_parked_starts.py",
    "ReceiveSignal(outbox)": "matters only while the database is down; see tests/frameworks/test_outbox.py",
    "RunCalls.fork(replace)": "see tests/runtime/control/test_forking.py",
    "Compute.allow_changed_arguments": "matters only on edited code; see the places `edits` and `rolling`",
    "Ask.as_undo": "builds no effect; `compensate` calls it",
    "Compute.as_undo": "builds no effect; `compensate` calls it",
    "event HeartbeatNoted": "activities do send heartbeats, but these are stored outside the history",
    "event AskDetached": "the servers of stories respond sooner; see tests/runtime/control/test_detached_asks.py",
    "event HistoryFull": "needs 20,000 events, the time of a hundred stories",
}
"""What no story uses, and why. A name also stands for the methods and parameters below it."""


@pytest.fixture(scope="module")
def totals():
    """Play the fixed seeds once for the tests of this group."""
    return play_seeds(SEEDS)


def on_fixed_seeds(test):
    """Mark a test that uses `totals`, so that one process runs all of them."""
    for mark in (pytest.mark.release, pytest.mark.timeout(900), pytest.mark.xdist_group("runs")):
        test = mark(test)
    return test


@on_fixed_seeds
def test_fixed_seeds_keep_the_laws(totals):
    """No story breaks a law, except by a fault that is listed as open."""
    known = {each["law"] for each in REGRESSIONS if each.get("open")}
    assert {law: seeds for law, seeds in totals.broken.items() if law not in known} == {}


@pytest.mark.in_ci("0")
@pytest.mark.long
@pytest.mark.parametrize("first", [0, 10])
def test_a_tenth_of_the_fixed_seeds_keep_the_laws(first):
    """They have each family of stories."""
    test_fixed_seeds_keep_the_laws(play_seeds(SEEDS[first::20]))


@on_fixed_seeds
def test_every_law_judges_something(totals):
    """No exemption has emptied a law."""
    tally = totals.tally + PLACES["node"](ERASURE).tally
    for seed in MORE_SEEDS:
        if not (empty := [law for law in checks.all_laws() if not tally[law, JUDGED, ""]]):
            break
        tally += play_seeds([seed]).tally
    assert empty == []


@on_fixed_seeds
def test_the_throttle_delays_attempts(totals):
    """The stories that are ``throttled`` really reach it."""
    assert totals.delayed_attempts > 200


@pytest.mark.long
def test_a_failed_compensation_excuses_only_its_own_booking():
    """The other booking of the run is still judged."""
    steps = [
        ["book", "book0", {}],
        ["book", "book1", {"undo": {"script": ["no"] * 99, "tries": 1}}],
        ["fail", "fail2", {}],
    ]
    record = PLACES["node"]({"runs": [{"generations": [["generation", "g", {}, *steps]]}]})
    _, line = record.tally.table(["resources.bookings_are_kept_or_released"])
    assert line.split(maxsplit=4)[1:] == ["1", "1", "0", "compensation given up 1"]
    record.services.released.clear()
    assert [*checks.resources.bookings_are_kept_or_released(record)] == [
        (checks.resources.LEFT_BOOKED, "r0/0/book0, failed")
    ]


def _is_below(part, name):
    return part == name or part.startswith((f"{name}.", f"{name}(", f"{name.removesuffix(')')}="))


def test_the_harness_names_each_public_method_and_option():
    """This quick form of the next test notices a new one in CI."""
    files = (each for each in Path(__file__).parent.rglob("*.py") if not each.match("test_*"))
    words = {*re.findall(r"\w+", "".join(each.read_text() for each in files))}
    parts = {each for each in surface() if not any(_is_below(each, name) for name in EXEMPT)}
    members = {name for each in parts for name in re.findall(r"\.(\w+)", each)}
    assert sorted(members - words) == []


@on_fixed_seeds
def test_stories_use_all_that_is_public(totals):
    """Every effect, call, optional parameter, literal value and kind of event succeeds in a story, or is exempt."""
    unused = {each for each in surface() if not any(_is_below(each, name) for name in EXEMPT)}
    unused -= totals.used.keys()
    for first in range(0, len(MORE_SEEDS), 20) if unused else ():
        if not (unused := unused - play_seeds(MORE_SEEDS[first : first + 20]).used.keys()):
            break
    assert not unused, " ".join(sorted(unused))


@on_fixed_seeds
def test_no_exemption_is_stale(totals):
    """What is exempt exists, and no story uses it."""
    parts = surface()
    for name in EXEMPT:
        below = {part for part in parts if _is_below(part, name)}
        assert below, f"{name} does not exist"
        assert not below & totals.used.keys(), f"{name} is used"


def _play(regression):
    return PLACES[regression.get("place", "node")](regression["story"])


@pytest.mark.long
@pytest.mark.parametrize(
    "regression",
    [pytest.param(each, marks=pytest.mark.warns(*each.get("warns", ()))) for each in REGRESSIONS],
    ids=lambda each: each["name"],
)
def test_a_story_that_broke_a_law_keeps_all_laws(regression):
    """A fault that was fixed stays fixed, and one that is fixed is no longer listed as open."""
    record = _play(regression)
    if regression.get("open"):
        assert regression["law"] in record.laws, "the fault is fixed: delete its `open`"
    else:
        assert record.violations == []


@pytest.mark.parametrize(
    "regression", [each for each in REGRESSIONS if "mutant" in each], ids=lambda each: each["name"]
)
def test_a_story_catches_its_mutant(regression):
    """The story still reaches the fault, and the law still sees it."""
    (bug,) = [each for each in MUTANTS if each.mutant.name == regression["mutant"]]
    with planted(bug.mutant):
        assert regression["law"] in _play(regression).laws


def _law_patterns(function, constants):
    """Yield a regular expression for each name of a law in the syntax tree of a function."""
    for node in ast.walk(function):
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        if isinstance(node, ast.Name):
            parts = [ast.Constant(constants.get(node.id))]
        text = "".join(
            re.escape(str(each.value)) if isinstance(each, ast.Constant) else ".*" for each in parts
        )
        if re.match(f"({'|'.join(checks.FAMILIES)})/.", text):
            yield text


@pytest.mark.long
def test_every_law_has_a_planted_bug():
    """For each function that reports violations, `make mutants` plants a bug that one of them must catch."""
    laws = {
        f"{name}.{node.name}": "|".join(_law_patterns(node, vars(module)))
        for name, module in inspect.getmembers(checks, inspect.ismodule)
        for node in ast.walk(ast.parse(inspect.getsource(module)))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    assert laws["liveness.runs_end"]
    assert [
        name
        for name, pattern in laws.items()
        if pattern and not any(re.fullmatch(pattern, bug.law) for bug in MUTANTS)
    ] == []


def test_every_bug_can_be_planted():
    """A renamed function would otherwise go unnoticed until `make mutants`."""
    for _, mutant, *_ in MUTANTS:
        right = getattr(mutant.owner, mutant.attribute)
        with planted(mutant):
            assert getattr(mutant.owner, mutant.attribute) is not right


@pytest.mark.long
def test_laws_import_nothing_that_they_judge():
    """Of the product, they know only its errors and the classes of its events."""
    allowed = {"raftoral.replay.history", *(f"raftoral.{name}" for name in vars(errors))}
    allowed |= {f"raftoral.replay.history.{each.__name__}" for each in get_args(Event)}
    for module in (reading, *dict(inspect.getmembers(checks, inspect.ismodule)).values()):
        imported = {
            f"{node.module}.{each.name}" if isinstance(node, ast.ImportFrom) else each.name
            for node in ast.walk(ast.parse(inspect.getsource(module)))
            if isinstance(node, ast.Import | ast.ImportFrom)
            for each in node.names
        }
        assert {name for name in imported if name.startswith("raftoral")} <= allowed, module
