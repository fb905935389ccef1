"""Periodic work on a node's ticks."""

import pytest

from raftoral.runtime.base.periodic import PeriodicJobs


@pytest.mark.parametrize(
    ("ticks", "expected"),
    [
        ([0, 50, 100, 150, 200], [0, 100, 200]),
        ([0, 49, 99, 151, 202], [0, 99, 202]),
        ([0, 5_000, 5_050, 5_100], [0, 5_000, 5_100]),
        ([0, 200, 400], [0, 200, 400]),
    ],
    ids=["regular", "jitter", "pause", "overload"],
)
def test_a_job_runs_at_the_nearest_tick(ticks, expected):
    """Its interval is measured on the clock, and a pause causes no burst."""
    times, calls = [], []
    jobs = PeriodicJobs(lambda: times[-1] / 1_000, 0.05, pytest.fail)
    jobs.add(0.1, lambda: calls.append(times[-1]))
    for now in ticks:
        times.append(now)
        jobs.tick()
    assert calls == expected


def test_an_error_is_reported_once_and_stops_all_jobs():
    """The node fails then."""
    errors, calls = [], []
    jobs = PeriodicJobs(iter([0, 10]).__next__, 0.05, errors.append)
    jobs.add(1, lambda: 1 / 0)
    jobs.add(1, lambda: calls.append(1))
    jobs.tick()
    jobs.tick()
    assert ([*map(type, errors)], calls) == ([ZeroDivisionError], [])
