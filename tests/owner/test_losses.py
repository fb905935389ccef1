"""Which ends of an owner count as lost attempts."""

import pytest

from tests.harness.runs.player import play


@pytest.mark.warns("has no effect in queue")
@pytest.mark.long
def test_a_run_that_was_terminated_before_its_turn_has_lost_no_attempt():
    """So a cancellation after its retry has no outcome to resolve, and books nothing."""
    busy = ["generation", "g", {}, ["nap", "nap", {"s": 10}]]
    booking = ["generation", "g", {}, ["book", "book", {}]]
    record = play(
        {
            "runs": [
                {"generations": [busy], "queue": "k"},
                {"generations": [booking], "queue": "k", "delay": 0.5},
            ],
            "run_queue": {"concurrency": 1},
            "actions": [
                {"do": "terminate", "gap": 1, "who": 1, "blind": True},
                {"do": "retry", "gap": 1},
                {"do": "cancel", "gap": 1, "who": 1, "blind": True},
            ],
        }
    )
    assert (record.views["r1"].generation, record.views["r1"].status) == (1, "cancelled")
    assert not record.services.calls


@pytest.mark.long
@pytest.mark.parametrize(
    ("options", "before"),
    [
        pytest.param({"queue": "k"}, [], marks=pytest.mark.warns("has no effect in queue")),
        ({}, [{"do": "pause"}]),
    ],
    ids=["queued", "paused"],
)
def test_a_fork_from_within_a_pause_loses_attempts(options, before):
    """The fork is running although its history has the pause, so a crash counts against its step."""
    booking = ["generation", "g", {}, ["book", "book", {"takes": 3}]]
    actions = [*before, {"do": "fork", "position": 1}, {"do": "crash", "gap": 1}]
    record = play({"runs": [{"generations": [booking], **options}], "actions": actions})
    (fork,) = [each.name for each in record.accepted("r0", "fork")]
    kinds = [type(each).__name__ for each in record.histories[fork][-1].events]
    assert kinds[:3] == ["RunStarted", "Paused", "Resumed"]
    assert [call.attempt for call in record.services.calls if call.run == fork] == [1, 2]
    assert record.violations == []
