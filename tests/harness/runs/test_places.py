"""The same stories on three nodes that crash, in the test world, as `.rwf`, and on a real node."""

from __future__ import annotations

import json
from collections import Counter
from itertools import count, islice
from pathlib import Path

import pytest

from raftoral.lang import ast
from raftoral.lang.diagnostics import Diagnostics
from raftoral.lang.parse import parse
from raftoral.lang.source import Source
from raftoral.owner.idleness import WATCHED_KEYS
from raftoral.replay import doubt
from raftoral.replay.waits import AskWait, SignalWait, UpdateWait
from raftoral.testing import world
from tests.harness import skipped_replays
from tests.harness.runs import rwf_printer
from tests.harness.runs.checks.resources import LEFT_BOOKED
from tests.harness.runs.comparison import DIFFER
from tests.harness.runs.flows import KINDS
from tests.harness.runs.generator import COORDINATED, ONLY_HOLDS, WITH_HAZARDS, generate
from tests.harness.runs.mutants import DEFAULTS_AS_INPUT
from tests.harness.runs.places import PLACES, as_rwf, in_world, on_cluster, on_real_node
from tests.harness.runs.player import play
from tests.harness.runs.rwf_printer import printed
from tests.harness.runs.transcript import transcript
from tests.harness.sim.mutants import planted
from tests.harness.sim.stack.mutants import OWNER_MUTANTS

SEEDS = {
    "cluster": range(8),
    "workers": range(6),
    "world": [*range(30), 8_000_014, 8_000_025],
    "rwf": range(12),
    "slices": range(3, 9),
}

UNPRINTED = {
    "Subscribe": "topics have their own stories, in tests/harness/sim/test_topics.py",
    "Unsubscribe": "see `Subscribe`",
    "RetryPolicy": "a named policy is resolved to `Retry` at compile time, so it has no behavior of its own",
}
"""The statements and clauses of the language that no story is printed with, and why."""


def story_of(*trees, **more):
    """Return a story of one run with one generation."""
    return {"runs": [{"generations": [["generation", "g", {}, *trees]]}], **more}


def check(record):
    """Assert that a story breaks no law, except by a fault that is listed as open."""
    listed = map(json.loads, Path(__file__).with_name("regressions.jsonl").read_text().splitlines())
    known = {each["law"] for each in listed if each.get("open")}
    assert {*record.laws} <= known, "\n".join(transcript(record))


@pytest.mark.release
@pytest.mark.parametrize("place", SEEDS)
def test_fixed_seeds_keep_the_laws_and_agree(place):
    """Most comparisons reach the end of their runs, so the law of agreement has something to judge."""
    ends = Counter()
    for seed in (
        *SEEDS[place],
        COORDINATED,
        COORDINATED + 1,
        WITH_HAZARDS,
        WITH_HAZARDS + 1,
        ONLY_HOLDS + 17,
    ):
        check(record := PLACES[place](generate(seed)))
        ends += record.comparisons
    assert ends["same"] > ends.total() / 2, ends


@pytest.mark.release
@pytest.mark.parametrize(("place", "seeds"), [("edits", range(20)), ("rolling", range(3))])
def test_restarts_on_edited_and_earlier_code_keep_the_laws(place, seeds):
    """Some runs call their services from several releases, so the laws have something to judge."""
    mixed = 0
    for seed in (*seeds, *(WITH_HAZARDS + each for each in seeds[::2])):
        check(record := PLACES[place](generate(seed)))
        calls = [each for each in record.services.calls if each.service == "work"]
        releases = {(each.run, each.options.get("wording")) for each in calls}
        mixed += len(releases) > len(dict(releases))
    assert mixed


@pytest.mark.release
@pytest.mark.parametrize("variant", range(6))
def test_a_stop_of_all_nodes_repeats_no_step(variant):
    """The story's text chooses the order of the stops, their grace period, a removal, and how late the owner starts."""
    steps = (["work", f"work{n}", {"takes": 3}] for n in (1, 2))
    story = story_of(*steps, actions=[{"do": "restart", "gap": 1 + variant / 100}])
    check(PLACES["stops"](story))


@pytest.mark.release
def test_no_wake_up_is_lost_if_each_depends_on_a_digest():
    """Runs are skipped at most kinds of step, so the audit has something to judge."""
    skipped = Counter()
    for seed in (*range(ONLY_HOLDS, ONLY_HOLDS + 12), ONLY_HOLDS + 22):
        check(record := PLACES["marks"](generate(seed)))
        skipped += record.skipped_replays
    assert {*skipped} >= {"sleep", "signal", "update", "ask", "call", "compute"}


@pytest.mark.long
@pytest.mark.parametrize(("wait", "seed"), [(SignalWait, 22), (UpdateWait, 1), (AskWait, 15)])
def test_a_digest_that_omits_the_keys_of_a_wait_is_found(wait, seed, monkeypatch):
    """The replay of the skipped run has work."""
    monkeypatch.setitem(WATCHED_KEYS, wait, b"")
    assert skipped_replays.LAW in PLACES["marks"](generate(ONLY_HOLDS + seed)).laws


@pytest.mark.long
def test_a_release_that_begins_to_send_a_key_repeats_no_attempt(monkeypatch):
    """The step was held before the release, and its service has never seen the key."""
    story = story_of(["work", "work1", {"script": ["lost"], "takes": 0.01}])
    story["actions"] = [{"do": "look", "gap": 1}]
    check(PLACES["declared"](story))
    monkeypatch.setattr(doubt, "lacked_key", lambda _: False)
    assert PLACES["declared"](story).laws == ["accounting/work is repeated without a verdict"]


@pytest.mark.release
def test_a_child_that_is_replaced_for_a_new_default_is_found():
    """Version 2 is deployed between the child's start and its parent's retry."""
    assert PLACES["edits"](generate(113)).laws == []
    with planted(DEFAULTS_AS_INPUT.mutant):
        assert DEFAULTS_AS_INPUT.law in PLACES["edits"](generate(113)).laws


@pytest.mark.release
@pytest.mark.parametrize(("place", "seeds"), [("grown", range(12)), ("growing", range(3))])
def test_added_groups_keep_the_laws(place, seeds):
    """Runs are in founding and in added groups, so the laws have something to judge."""
    groups = set()
    for seed in seeds:
        check(record := PLACES[place](generate(seed)))
        groups |= {view.group for view in record.views.values()}
    assert min(groups) <= 2 < max(groups)


@pytest.mark.release
@pytest.mark.processes
@pytest.mark.parametrize("number", [2, 4])
def test_a_real_node_keeps_the_laws_and_agrees(number):
    """The first stories that are short in real time, and have steps in worker processes."""

    def uses_a_worker(record):
        return any(
            call.service == "work" and "plain" in call.options for call in record.services.calls
        )

    def is_suitable(story):
        record = play(story)
        return uses_a_worker(record) and record.ended_at - record.requests[0].started < 15_000

    stories = filter(is_suitable, map(generate, count(52)))  # No earlier seed is suitable.
    records = []
    # On a busy machine, a story may end before its step in a worker. A later one then takes its place.
    for story in islice(stories, number + 4):
        check(record := on_real_node(story))
        records.append(record)
        if len(records) >= number and any(map(uses_a_worker, records)):
            break
    assert any(map(uses_a_worker, records))


@pytest.mark.long
def test_a_play_on_three_nodes_is_repeatable():
    """Its crashes are random, but a failure can be shrunk and played again."""
    story = story_of(
        ["book", "book1", {"takes": 1}], ["work", "work2", {"takes": 2, "plain": True}]
    )
    one, other = on_cluster(story), on_cluster(story)
    assert one.outages
    assert (one.outages, one.histories) == (other.outages, other.histories)


# ------------------------------------------------------------------ the law of agreement
@pytest.mark.long
def test_a_world_that_ignores_a_timeout_differs(monkeypatch):
    """The first difference is the outcome of a step that nothing has disturbed."""
    story = story_of(["work", "work1", {"script": ["hang"], "timeout": 1.6}])
    assert in_world(story).laws == []
    monkeypatch.setattr(world, "attempt_timeouts", lambda *_: ())
    assert DIFFER in in_world(story).laws


@pytest.mark.long
def test_code_that_takes_another_path_differs(monkeypatch):
    """Steps in another order are no free choice outside concurrent branches."""
    story = story_of(["steps", "steps1", {}, ["work", "work2", {}], ["work", "work3", {}]])
    assert as_rwf(story).laws == []

    def backwards(printer, _name, _options, parts, kept):
        return printer.all(parts[::-1], kept)

    monkeypatch.setattr(rwf_printer._Printer, "_steps", backwards)
    assert as_rwf(story).laws == [DIFFER]


@pytest.mark.long
def test_a_cancelled_attempt_does_not_hide_the_outcome_of_a_lost_one():
    """The second attempt is cancelled while it waits for its queue, and the first one has booked."""
    book = ["book", "book1", {"takes": 1, "queue": "k"}]
    story = {
        "runs": [{"generations": [["generation", "g", {}, book]]}],
        "actions": [{"do": "crash", "gap": 0}, {"do": "cancel", "gap": 0}],
        "step_queue": {"rate": 1, "per": "2s"},
    }
    record = in_world(story)
    assert (record.laws, record.views["r0"].status) == ([], "cancelled")
    assert record.services.released.keys() == record.services.booked.keys() != set()


@pytest.mark.long
def test_a_mistake_of_the_owner_is_found_in_the_world():
    """If the owner cuts off an attempt that may have worked, its booking stays."""
    story = story_of(
        ["race", "race1", {}, ["book", "book2", {"takes": 2}], ["nap", "nap3", {"s": 1}]]
    )
    assert in_world(story).laws == []
    (mutant,) = [each for each in OWNER_MUTANTS if each.name == "cut off what may have worked"]
    with planted(mutant):
        assert LEFT_BOOKED in in_world(story).laws


# ------------------------------------------------------------------ the printer
def _kinds_in(node):
    if type(node).__module__.startswith(ast.__name__):
        yield type(node).__name__
        node = tuple(getattr(node, field) for field in getattr(node, "__match_args__", ()))
    for part in node if isinstance(node, tuple) else ():
        yield from _kinds_in(part)


@pytest.mark.long
def test_every_statement_of_the_language_is_printed():
    """Each statement, and each clause of `compute`, is in a story of the fixed seeds or exempt, and not both."""
    language = {*f"{ast.Stmt} | {ast.Clause}".split(" | ")}
    missing = set(language)
    for seed in (
        *range(60),
        *range(COORDINATED, COORDINATED + 15),
        *range(ONLY_HOLDS, ONLY_HOLDS + 9),
    ):
        source = Source.from_bytes("story.rwf", printed(generate(seed), 1).encode())
        missing -= {*_kinds_in(parse(source, Diagnostics()))}
    assert missing == UNPRINTED.keys()


def test_every_kind_of_tree_is_printed():
    """A new kind needs a spelling in the language, even if it is approximate."""
    assert [kind for kind in KINDS if not hasattr(rwf_printer._Printer, f"_{kind}")] == []
