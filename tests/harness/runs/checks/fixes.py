"""Fixes: a bug takes no clean-up, so a run that is fixed ends as if the bug had never been there."""

from __future__ import annotations

from collections import Counter

from raftoral.replay import history as h
from tests.harness.runs.bugs import without_bugs
from tests.harness.runs.record import is_within

_HARMLESS = frozenset({"crash", "restart", "amend", "pause", "resume", "look"})
"""The actions after which a run still ends as its code says."""


def _ending(record, run):
    """Return how a run and its children have ended, the steps that they recorded, and the work of the services."""

    def relative(other):
        return "/".join(each for each in other.split("/")[1:] if not each.isdecimal())

    family = [other for other in record.views if is_within(other, run)]
    ends = {relative(each): record.views[each].status for each in family}
    steps = Counter(
        (relative(each), type(event).__name__, event.path)
        for each in family
        for event in record.events(each, h.ActivityEnded | h.CellSet | h.TimerFired)
    )
    calls = [each for each in record.services.calls if each.run in family and each.has_worked]
    work = Counter(each[:2] for each in {(relative(c.run), c.path, c.key) for c in calls})
    return ends, steps, work


def fixed_runs_end_like_their_twins(record):
    """``r0`` ends like ``r1`` if that has the same code without the bugs."""
    codes = [run["generations"] for run in record.story["runs"]]
    if len(codes) != 2 or codes[0] == codes[1] or [*map(without_bugs, codes[0])] != codes[1]:
        return
    is_disturbed = any(each["do"] not in _HARMLESS for each in record.story.get("actions", ()))
    if record.tally.judges(disturbed=is_disturbed):
        fixed, twin = _ending(record, "r0"), _ending(record, "r1")
        for one, other in zip(fixed, twin, strict=True):
            if one != other:
                difference = sorted({*one.items()} ^ {*other.items()})
                yield "accounting/a fixed run ends otherwise than without its bug", difference
                return


def check_cleanup(player, view):
    """No handler of a story matches a bug, so only a cancellation runs its clean-up, and that also ends the run."""
    is_parked = view.status == "parked" and "KeyError" in view.reason
    if is_parked and player.record.tally.judges() and "clean-up has already run" in view.reason:
        player.report("resources/a run parks after its clean-up", f"{view.id} {view.reason}")


LAWS = (fixed_runs_end_like_their_twins,)
