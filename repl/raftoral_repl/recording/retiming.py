"""Fits a history to the clock of a test, which has no pauses, and whose retry delays have another jitter.

`generate` writes a test that repeats a recorded run. Suppose that `charge` failed 14 times, until its deadline of an
hour ended the step. With other random delays, the test may fit 15 attempts into that hour, and a mock with exactly 14
failures would not reach the deadline in the same way. So the mock first repeats its last failure up to `ATTEMPTS_MAX`
times, and then gets as many failures as the test has used.

Such an *outage* is a series of failed attempts that time has ended, or that still lasts. It may end by a deadline, by a
cancellation, or after a day, when the step is *held* for an operator. A history does not store every failed attempt of
a long outage, so `Call.attempt` counts the stored ones, and `Call.number` all.

A pause causes a second problem: a message that came just before a timeout may come just after it in the test.
`moved_before` moves such messages earlier.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import takewhile
from typing import TYPE_CHECKING, Final, NamedTuple

from raftoral.errors import WorkflowFailed

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Mapping

    from raftoral_repl.recording.tree import Call, Step

ATTEMPTS_MAX: Final = 2_000
"""The attempts of an outage whose length in a test is unknown."""


class Outage(NamedTuple):
    """The length of an outage: its ``retried`` failures that the history stores, and all its ``attempts``."""

    retried: int
    attempts: int


def find_outages(calls: Iterable[Call], time_limited: Container[Step]) -> dict[Step, Outage]:
    """Return the outages with which steps start. The retries of the ``time_limited`` steps are known to end by time."""
    by_step, outages = defaultdict(list), {}
    for call in calls:
        by_step[call.step].append(call)
    for step, attempts in by_step.items():
        retried = [*takewhile(lambda each: each.is_retried, attempts)]
        # The step is still being retried at the end of the history, so the outage has no known length.
        if len(retried) == len(attempts):
            outages[step] = Outage(len(retried), ATTEMPTS_MAX)
        elif retried and isinstance((end := attempts[len(retried)]).outcome, WorkflowFailed):
            # `end` is the first attempt that was not retried, and it has failed. That ends an outage only if time was
            # the cause, and not, say, a limit of three attempts.
            name = end.outcome.name
            # The step is known to be limited by time, or has so many attempts that some are not stored.
            is_long = step in time_limited or end.number > end.attempt
            # It ended with the same error that it was retried for, so time has run out.
            is_last_in_time = is_long and name == retried[-1].outcome.name
            if is_last_in_time or name in ("DeadlineExceeded", "Cancelled"):
                # Without the event of a failed attempt (`failure`), a cancellation is taken to have come between two
                # attempts. Then `end` does not count as one.
                is_unstarted = name == "Cancelled" and end.failure is None
                outages[step] = Outage(len(retried), end.number - is_unstarted)
    return outages


def with_outages(
    calls: Iterable[Call], recorded: Mapping[Step, Outage], in_test: Mapping[Step, Outage]
) -> Iterator[Call]:
    """Yield the calls, each outage with as many failures as it has ``in_test``. The test's clock then ends it."""
    for call in calls:
        # The call is not part of an outage, or comes after it.
        if (outage := recorded.get(call.step)) is None or call.attempt > outage.retried + 1:
            yield call
            continue
        attempts = in_test[call.step].attempts if call.step in in_test else ATTEMPTS_MAX
        # The last retried failure repeats for the remaining attempts. The call that ended the outage is left out.
        # With 3 stored failures and 10 attempts in the test, the failures occur 1, 1 and 8 `times`.
        if call.attempt <= min(attempts, outage.retried):
            is_last = call.attempt == outage.retried
            yield call._replace(times=attempts - call.attempt + 1 if is_last else 1)


def moved_before(times: list[int], due: int) -> list[int]:
    """Return the sorted ``times``, with those from ``due`` on moved earlier by the same amount.

    The first of those then lies just before ``due``: ``moved_before([1, 12, 15], 10)`` is ``[1, 9, 12]``.
    """
    latest = max(0, due - 1)
    delay = next((each - latest for each in times if each > latest), 0)
    return [each - delay if each > latest else each for each in times]
