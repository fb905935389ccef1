"""Moves: `migrate --as-new` loses no work, and postpones no timer."""

from __future__ import annotations

from itertools import pairwise

from raftoral.replay import history as h


def _since_last_check(events):
    checks = [
        at for at, each in enumerate(events) if getattr(each, "kind", "") == "history_is_long"
    ]
    return events[max(checks, default=0) + 1 : -1]


def moves_drop_nothing(record):
    """A generation that a migration ends has done nothing since its last check, and passes its timers on."""
    for run, histories in record.histories.items():
        for old, new in pairwise(histories):
            if not (old.continued and old.events[-1].migrated and record.tally.judges()):
                continue
            for event in _since_last_check(old.events):
                if isinstance(
                    event, h.BranchProgress | h.ExternalOpened | h.AttemptFailed
                ) and getattr(event, "ok", True):
                    yield "accounting/a move drops a step", f"{run} {event}"
                if isinstance(event, h.TimerStarted) and event.due not in (
                    each.due for each in new.of(h.TimerStarted)
                ):
                    yield "limits/a move changes the end of a timer", f"{run} {event}"


LAWS = (moves_drop_nothing,)
