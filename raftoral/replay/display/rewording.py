"""Clearer wording, for display only, of failure messages that cannot change.

Workflow code can read these messages and histories store them, so a change where they are raised would make
recorded runs diverge.

A history has ``UsageError: a timeout is longer than nothing``, for example, and `reword` shows it as ``UsageError: a
timeout must be greater than zero``.
"""

from __future__ import annotations

import re
from typing import Final

from raftoral.replay.history import EARLIER_TOO_LONG_ADVICE, TOO_LONG_ADVICE

OUT_OF_FUEL: Final = "the code ran {} operations without a step (shorten the loop, or move the work into an activity)"
"""The message of ``FuelExhausted`` in new runs: code in Raftoral's own language has used up its budget of work."""

_NUMBER: Final = r"(-?[\d,]+)"
_NOUN: Final = r"((?:an?|the) [a-z ]{1,30}?)"
_WORDING: Final = {
    "UsageError": {
        rf"a rate is from 1 to {_NUMBER} calls in a time that is longer than nothing": (
            r"a rate must be 1 to \1 calls in a period greater than zero"
        ),
        rf"{_NOUN} is longer than nothing": r"\1 must be greater than zero",
        rf"at least one branch goes on at a time, not {_NUMBER}": r"`limit` must be at least 1, not \1",
        rf"at least one success is enough, not {_NUMBER}": (
            r"the number of required successes must be at least 1, not \1"
        ),
        rf"an activity is attempted at least once, not {_NUMBER} times": (
            r"the number of attempts must be at least 1, not \1"
        ),
        r"a pause before the next attempt is not negative": "a retry delay must not be negative",
        r"a race has at least one branch": "a race needs at least one branch",
        rf"a random number is below 1 to 2\*\*63, not {_NUMBER}": (
            r"the upper bound of `Random` must be 1 to 2**63, not \1"
        ),
    },
    "InvalidInput": {
        r"(result: `\w+` would come back as plain data, since no type is declared here; declare `(\w+)`)(?!,)": (
            r"\1, as in `-> Flow[\2]` for a workflow's result"
        )
    },
    "OutOfRange": {rf"{_NOUN} is longer than nothing": r"\1 must be greater than zero"},
    "FuelExhausted": {
        rf"{_NUMBER} pure steps without an effect, in line of no end": OUT_OF_FUEL.format(r"\1"),
    },
    "LoopLimit": {
        rf"the loop may turn {_NUMBER} times and is not done": (
            r"the loop has not finished after its `max` of \1 iterations"
        ),
    },
    "HistoryTooLong": {
        rf"(the history has [^;]*); {re.escape(EARLIER_TOO_LONG_ADVICE)}": rf"\1; {TOO_LONG_ADVICE}"
    },
    "RunEnded": {
        r"(run .{1,1000}?) has ended: it is (\w+), and an? (signal|update) starts only a completed run again; "
        r"retry the run or delete it, then send the \3 again": (
            r"\1 has ended as \2, so it refused the \3. Retry that run, then send the \3 again. "
            r"Deleting that run also frees its id, but loses its state"
        ),
    },
    "BadKey": {
        r"two turns have the key": "two iterations have the key",
        rf"a key has 1 to {_NUMBER} printable characters, no `/` and no `\]`": (
            r"the key of an iteration needs 1 to \1 printable characters without `/` or `]`; write `by hash(...)`"
        ),
    },
    "TooLarge": {
        rf"{_NUMBER} turns at once; {_NUMBER} are possible": (
            r"\1 concurrent iterations exceed the maximum of \2"
        ),
        rf"{_NUMBER} turns; with a limit {_NUMBER} are possible": (
            r"\1 iterations exceed the maximum of \2"
        ),
    },
}
"""For each error name, the patterns of its stored messages and their replacements."""


def reword(text: str) -> str:
    """Reword the library's messages in a text that quotes failures as ``Name: message``."""
    for name, messages in _WORDING.items():
        if f"{name}: " in text:
            for stored, shown in messages.items():
                text = re.sub(rf"\b{name}: {stored}", f"{name}: {shown}", text)
    return text
