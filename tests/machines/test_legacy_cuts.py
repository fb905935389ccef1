"""A retry in a log of release 0.1.0 cuts its history as that release did."""

import pytest

from raftoral.errors import UsageError
from raftoral.machines.legacy.retrying import _split_at_failure
from raftoral.replay import history as h

ERROR = ["Declined", "no", {}]
STARTED, END = h.RunStarted("w", 1, "", [], 0, "", 0), h.RunEnded("failed", ERROR)
BOOKED, FAILED = (
    h.ActivityEnded("book", b"", True, 1, 1),
    h.ActivityEnded("pay", b"", False, ERROR, 2),
)
OPENED = h.CallbackOpened("sign", "token", 0, 0)


def test_the_step_with_the_runs_error_starts_again():
    """Its attempts are dropped, and a later failure with another error is no cause."""
    attempt = h.AttemptFailed("pay", 1, ERROR, 5)
    other = h.ActivityEnded("mail", b"", False, ["Down", "", {}], 1)
    events = [STARTED, attempt, BOOKED, FAILED, other, END]
    assert _split_at_failure(events) == ([STARTED, BOOKED], [FAILED, other])


def test_a_failed_callback_opens_again():
    """The cut is before its token."""
    events = [STARTED, OPENED, BOOKED, h.CallbackEnded("sign", False, ERROR), END]
    assert _split_at_failure(events) == ([STARTED], events[1:-1])


def test_a_later_result_of_an_open_callback_is_kept():
    """The caller would not send it again."""
    signed = h.CallbackEnded("sign", True, "yes")
    assert _split_at_failure([STARTED, OPENED, FAILED, signed, END])[0] == [STARTED, OPENED, signed]


def test_a_failure_of_the_code_drops_no_step():
    """Only the end is removed."""
    assert _split_at_failure([STARTED, BOOKED, END]) == ([STARTED, BOOKED], [])


def test_a_compensated_run_is_refused():
    """That release repeated no compensated step."""
    with pytest.raises(UsageError, match="has compensated"):
        _split_at_failure([STARTED, BOOKED, FAILED, BOOKED._replace(path="undo/book"), END])
