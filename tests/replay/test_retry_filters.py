"""`only` and `never` match as ``except`` does."""

import httpx
import pytest

from raftoral import Compute, UsageError, WorkflowFailed, activity, workflow
from raftoral.testing import run


class Declined(Exception):
    """A base class."""


class StolenCard(Declined):
    """Its subclass."""


Namesake = type("Declined", (Exception,), {"__module__": "other.errors"})


def attempts(error, **options):
    """Return how often a step is attempted that always raises ``error``."""
    made = []

    @activity("charge")
    def charge() -> None:
        made.append(1)
        raise error

    step = Compute("charge", charge).retry(3, **options)

    @workflow("pay", version=1)
    def pay():
        yield from step

    run(pay, real=True)
    return len(made)


@pytest.mark.parametrize(
    ("names", "error", "matches"),
    [
        (("Declined",), StolenCard(), True),
        ("Declined", StolenCard(), True),
        (Declined, StolenCard(), True),
        ([KeyError, "Declined"], Declined(), True),
        (StolenCard, Declined(), False),
        (Declined, Namesake(), False),
        ("Declined", Namesake(), True),
        ("other.Declined", Namesake(), True),
        (Declined, WorkflowFailed("Declined"), True),
        (WorkflowFailed, WorkflowFailed("Declined"), True),
        (WorkflowFailed, Declined(), False),
        (Exception, StolenCard(), True),
        ("ConnectionError", ConnectionRefusedError(), True),
        (httpx.TransportError, httpx.ReadTimeout(""), True),
        (Declined, ExceptionGroup("", [Declined()]), False),
    ],
)
def test_a_filter_matches_classes_and_their_subclasses(names, error, matches):
    """A class is told from another one of its name; a bare name is not."""
    assert attempts(error, never=names) == (1 if matches else 3)
    assert attempts(error, only=names) == (3 if matches else 1)


@pytest.mark.parametrize("wrong", [Declined(), (int,), 3, [("Declined",)]])
def test_a_filter_that_can_match_nothing_is_refused(wrong):
    """The message names the option."""
    with pytest.raises(UsageError, match="`never` takes exception classes"):
        Compute("charge", "charge").retry(3, never=wrong)
