"""Under `@workflow`, the body of a `ForEach` may be an activity."""

import pytest

from raftoral import Compute, ForEach, activity, durable, testing
from raftoral.advice import slips


@activity
def measure(word):
    """Only return an effect."""
    return Compute("length", len, word)


@pytest.mark.parametrize("options", [{}, {"since": 1, "edition": 2}])
def test_the_activity_is_called_with_a_warning(options):
    """That holds even with the options of `@durable`, which refuses it."""

    @durable(**options)
    def lengths():
        return (yield from ForEach("words", ["a", "abc"], measure))

    with slips.capture() as found:
        outcome = testing.run(lengths, real=True)
    assert outcome.result == [1, 3]
    assert "calls the activity measure as workflow code" in str(found)
