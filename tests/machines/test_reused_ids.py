"""What a group keeps of a run that is purged or replaced, under the current rules and those of release 0.4."""

from dataclasses import replace

import pytest

from raftoral.codec import pack
from raftoral.ids import Index, Version
from raftoral.machines import commands
from raftoral.machines.records import generation_counters, runs
from raftoral.machines.runs import mail
from raftoral.replay.history import RunEnded
from raftoral.replay.rules import CURRENT, RELEASE_0_4
from tests.machines.group import FAILED, Group, R

START = commands.StartRun(R, "w", Version(1), "m", pack({"x": 1}), Index(0), rules=CURRENT.number)


def run_with_child(group, start=START):
    """Let a run request a child and end, free its id, and return its generation."""
    assert group.apply(start)[1] == "started"
    generation = group.run().generation
    assert group.ask(detached=True, close="abandon")[0] == "ok"
    group.settle(RunEnded("completed", None))
    assert group.forget() == ["r"]
    group.forget()
    return generation


@pytest.mark.parametrize(("rules", "expected"), [(CURRENT, [0, 1]), (RELEASE_0_4, [0, 0])])
def test_only_the_current_rules_keep_a_counter(rules, expected):
    """Nodes of release 0.4 must write the same bytes."""
    group, start = Group(), replace(START, rules=rules.number)
    assert [run_with_child(group, start) for _ in range(2)] == expected


def test_a_late_survey_keeps_the_counter_of_a_later_run():
    """It has not looked for that run's children."""
    group = Group()
    survey = commands.SurveyedCounters([R], [run_with_child(group)], [])
    latest = run_with_child(group)
    group.apply(survey)
    assert generation_counters.is_kept(group.state, R)
    group.apply(replace(survey, generations=[latest]))
    assert not generation_counters.is_kept(group.state, R)
    assert group.apply(replace(survey, generations=[]))[:2] == ["refused", "usage"]


@pytest.mark.parametrize(("rules", "unread"), [(CURRENT, ["signal e (a)"]), (RELEASE_0_4, [])])
def test_only_the_current_rules_pass_signals_on(rules, unread):
    """The rules are those of the new run."""
    group = Group()
    group.start()
    group.signal("e", "a")
    group.settle(RunEnded("failed", FAILED))
    group.apply(replace(START, rules=rules.number, policy=commands.RETRY_FAILED))
    assert mail.describe_unread(group.state, group.run()) == unread
    assert group.signal("e", "a")[1] == ("seen" if unread else "delivered")


def test_signals_are_set_aside_if_only_one_run_is_encrypted():
    """The new run could not receive them. Their ids stay known."""
    group = Group()
    group.start()
    group.signal("e", "a")
    group.settle(RunEnded("failed", FAILED))
    runs.put(group.state, group.run()._replace(encrypted=True), group.run())
    group.apply(replace(START, policy=commands.RETRY_FAILED))
    assert [each.id for each in mail.set_aside_of(group.state, R)] == ["a"]
    assert (group.signal("e", "a")[1], mail.describe_unread(group.state, group.run())) == (
        "seen",
        [],
    )
