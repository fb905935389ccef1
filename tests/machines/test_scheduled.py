"""The overlap rule of a schedule counts all its live runs, however they started."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftoral.ids import Index, Millis
from raftoral.machines import commands
from raftoral.machines.schedules import scheduled_runs
from raftoral.machines.schedules.schedules import run_id_of
from raftoral.replay.history import RunEnded
from tests.machines.group import FAILED, Group
from tests.machines.scheduling import DAY, NINE, SPEC, carry, daily, fire, known, put

PAST = [run_id_of("nightly", Millis(NINE - days * DAY)) for days in (2, 1)]
TODAY, TOMORROW = (run_id_of("nightly", Millis(NINE + days * DAY)) for days in (0, 1))


def backfilled(overlap, tracked=True):
    """Return a group whose schedule comes due while two backfilled runs are live."""
    group = Group()
    group.now = NINE
    put(group, replace(SPEC, overlap=overlap))
    times = [NINE - 2 * DAY, NINE - DAY]
    group.apply(commands.Backfill("nightly", known(group).revision, times, tracked))
    carry(group)
    fire(group)
    carry(group)
    return group


def end(group, run_id, event=RunEnded("completed", None)):  # noqa: B008
    """End a run, and deliver the news."""
    assert group.settle(event, run_id=run_id)[0] == "ok"
    carry(group)


def next_day(group):
    """Fire the schedule a day later; return how many times it has left out."""
    group.now += DAY
    fire(group)
    carry(group)
    return known(group).left_out


def test_skip_leaves_times_out_until_the_last_run_has_ended():
    """Then it starts runs again."""
    group = backfilled("skip")
    end(group, PAST[0])
    assert next_day(group) == 2
    end(group, PAST[1])
    assert next_day(group) == 2
    assert known(group).fired == 3


def test_a_backfill_from_before_format_3_applies_as_it_did():
    """Its runs are not counted."""
    assert known(backfilled("skip", tracked=False)).current == TODAY


def test_a_buffered_time_waits_for_all_runs():
    """It starts behind the last of them."""
    group = backfilled("buffer_one")
    end(group, PAST[1])
    assert (known(group).current, known(group).waiting) == ("", NINE)
    end(group, PAST[0])
    assert group.run(TODAY).live


def test_all_other_runs_are_stopped():
    """The new run starts once they have ended."""
    group = backfilled("terminate_other")
    assert [group.run(each).status for each in (*PAST, TODAY)] == [*["terminated"] * 2, "running"]


def test_a_retried_run_counts_again():
    """Until it ends once more."""
    group = daily("skip")
    end(group, TODAY, RunEnded("failed", FAILED))
    group.retry(TODAY)
    carry(group)
    assert next_day(group) == 1
    end(group, TODAY)
    assert next_day(group) == 1


@pytest.mark.parametrize("has_ended", [False, True])
def test_runs_from_before_the_rule_count(has_ended):
    """One that ends before it is asked, or never existed, holds nothing up."""
    group = daily("allow")
    if has_ended:
        end(group, TODAY)
    spec, revision = SPEC.encode(), Index(known(group).revision)
    group.apply(commands.PutSchedule("nightly", spec, revision, NINE + DAY, [PAST[0], TODAY]))
    carry(group)
    assert next_day(group) == (0 if has_ended else 1)


def test_a_dropped_schedule_leaves_no_record():
    """Its runs continue."""
    group = backfilled("skip")
    group.apply(commands.DropSchedule("nightly"))
    assert not scheduled_runs.oldest_id(group.state, "nightly")
    end(group, PAST[0])
