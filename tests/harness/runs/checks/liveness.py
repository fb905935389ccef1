"""Liveness: after the calm every run has ended, every call has a response, and the schedule has fired again."""

from __future__ import annotations

from tests.harness.runs.reading import STALLED, WITHHELD
from tests.harness.runs.story import trees


def parked_for(record, view):
    """Return the cause of parking that the story accounts for, or None."""
    if view.status != "parked" or STALLED in view.reason:
        return None
    if view.park_code == "refused_start" and any(
        options.get("of") or options.get("at") == 2 for options in _child_options(record.story)
    ):
        return "missing child"
    if "owners in a row" in view.reason and record.outages:
        return "lost owners"
    if "KeyError" in view.reason:
        return "bug"
    if (
        view.reason == WITHHELD
        and not view.owner
        and any(tree[0] == "bug" for tree in trees(record.story))
    ):
        return "bug"  # Only the owner of an encrypted run is sure to know it.
    if "history has" in view.reason and record.accepted(None, "amend"):
        return "amended code"
    return None


def _child_options(story):
    """Return the options of each step that starts a child."""
    children = (tree for tree in trees(story) if tree[0] in ("call", "start"))
    return [part for tree in children for part in tree if isinstance(part, dict)]


def check_parking(player, view):
    """A run parks only for a cause in the story. Parking as a safety net hides no hang."""
    is_parked = view.blocked and not view.held
    if is_parked and player.record.tally.judges() and not parked_for(player.record, view):
        player.report(
            "liveness/a run parks without a cause in the story", f"{view.id} {view.reason}"
        )


def runs_end(record):
    """Every run ends. One that waits for another live run is not reported, because that one is."""
    live = [view for view in record.tally.judged(record.views.values()) if not view.ended]

    def waits_for_another(view):
        has_child = any(other.parent == view.id for other in live)
        return has_child or (view.queue and any(not other.queue for other in live))

    for view in [view for view in live if not waits_for_another(view)] or live:
        waits = " and ".join(sorted({each.kind for each in view.standing})) or "nothing"
        state = f"{view.status} at {waits}"
        if view.queue:
            state = "in its queue"
        elif view.turn:
            state = "before its turn"
        elif view.status == "parked":
            state = "parked" + " after cancel" * bool(record.accepted(view.id, "cancel"))
        yield f"liveness/a run stays {state}", f"{view.id} {view.reason} {view.standing}"


def calls_return(record):
    """Once all runs have ended, no call still waits."""
    if all(view.ended for view in record.views.values()):
        for request in record.tally.judged(record.requests):
            if request.ended is None:
                yield f"liveness/{request.do} gets no response", f"{request.run} {request.payload}"


def schedule_fires(record):
    """An active schedule fires, unless one of its runs is stuck."""
    idle = all(view.ended for view in record.views.values())
    if (
        "schedule" in record.story
        and record.tally.judges(run_stuck=not idle)
        and record.schedule is None
    ):
        yield "liveness/the schedule starts nothing", record.story["schedule"]


LAWS = (runs_end, calls_return, schedule_fires)
