"""How the laws read histories and views. It repeats what the product knows, so that no bug is shared with it."""

from __future__ import annotations

import re

from raftoral.replay import history as h

ASK_ID = "ask-"
CLOSED = "its parent ended, or waits for it no longer"
PAST_WORK = "a retry never goes back past work"
QUEUED = "it waits in queue "
STALLED = "it has stalled: "
WITHHELD = "the reason is not stored, since the run is encrypted"
FAILURE_EVENTS_MAX = 500
STATUSES = ("running", "paused", "parked", "completed", "failed", "cancelled", "terminated")

_NO_RESPONSE = (
    "BadResult",
    "HeartbeatTimeout",
    "Interrupted",
    "ProcessDied",
    "Timeout",
    "TimeoutError",
)
_BRANCH = re.compile(r"(?:race|either|tally|parallel|each|tolerate|enough)\d+(\[i?|/b)(\d+)\]?/")


def outcome_unknown(failure):
    """Return whether a failure says that its step may have taken effect."""
    name, _, details, *_ = failure
    return name in _NO_RESPONSE or details.get("outcome") == "unknown"


def booking_key(result):
    """Return the key in the result of a booking, which is a dict for code that ``mutates`` it."""
    return result.get("key") if isinstance(result, dict) else result


def is_unstarted(view):
    """Return whether the start of a run was refused."""
    is_record = view.error is not None and view.error.name == "StartRefused"
    return not view.epoch and (is_record or not view.version)


def first_generation(view):
    """Return where a run's generations start. A child that replaces an expired one skips to a multiple of a million."""
    return view.generation - view.generation % 1_000_000


def split_item_id(item_id):
    """Return the mark of an item's stream, and the item's number."""
    mark, number = item_id.split("-")
    return mark, int(number)


def branches_of(path):
    """Return the path of each group around a step, with the index of its branch. A compensation is in none."""
    found = () if path.startswith("undo/") else _BRANCH.finditer(path)
    return [(path[: each.start(1)], int(each[2])) for each in found]


def subject_of(path):
    """Return the step whose outcome a saga asks for at a path, or else that path."""
    return path.removeprefix("undo/").replace("#outcome", "") if "#outcome" in path else path


def open_holds(events):
    """Return whether each step that is held after these events is in doubt, by path."""
    holds = {}
    for event in events:
        if isinstance(event, h.AttemptFailed) and event.held:
            holds[event.path] = event.error[2].get("outcome") == "unknown"
        elif isinstance(event, h.StepResolved | h.ActivityEnded | h.StepSkipped):
            holds.pop(event.path, None)
            holds.pop(f"{event.path}#outcome", None)
        elif isinstance(event, h.RunEnded | h.ContinuedAsNew):
            holds.clear()
    return holds
