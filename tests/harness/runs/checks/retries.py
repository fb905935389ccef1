"""Accounting for retries: what was decided before the trouble is decided in the same way again."""

from __future__ import annotations

from itertools import pairwise

from raftoral.replay import history as h
from tests.harness.runs.reading import branches_of
from tests.harness.runs.story import trees, walk

CHOICES = ("try", "save", "race", "parallel", "each", "tolerate", "enough")
"""The kinds of tree that can continue although a part has failed or is stopped by a bug."""


def retried(record):
    """Yield each run with a generation that was retried, and the generation that followed."""
    for run, histories in record.histories.items():
        for old, new in pairwise(histories):
            if old.events and new.events and old.events[0].generation == new.events[0].generation:
                yield run, old, new


def _is_failure(event):
    if isinstance(event, h.AskEnded):
        return not (event.ok or event.is_stopped)
    return isinstance(event, h.StepEnd) and not event.ok and event.value[0] != "Cancelled"


def _untroubled(events):
    """Return the events before the first failure of a step, or the first cancellation."""
    troubles = (
        at
        for at, event in enumerate(events)
        if _is_failure(event) or isinstance(event, h.CancelRequested)
    )
    return events[: next(troubles, len(events))]


def _settled(events):
    """Return the events that a retry must not decide again.

    If the code itself failed the run, any timeout may have been the reason, unless work was done after it.
    """
    end, early = events[-1], _untroubled(events)
    if end.status != "failed" or any(_is_failure(e) and e.value == end.value for e in events):
        return early
    outermost = [each for each in early if "/" not in getattr(each, "path", "/")]
    done = [
        at
        for at, each in enumerate(outermost)
        if isinstance(each, h.ActivityEnded) and each.path.startswith("work")
    ]
    return outermost[: max(done, default=0)]


def _decisions(events, unseen):
    """Return how each wait and each race has ended, and with which token or due time."""
    decisions, dues = {}, {}
    for event in events:
        match event:
            case h.TimerStarted(path, due):
                dues[path] = due
            case h.TimerFired(path):
                decisions[path] = f"fired at {dues[path]}"
            case h.SignalReceived(path, message, _) | h.UpdateAnswered(path, message, _, True):
                decisions[path] = f"received {message}"
            case h.UpdateAccepted(path, message):
                decisions[path] = f"accepted {message}"
            case h.CallbackOpened(path, token):
                decisions[f"the token of {path}"] = token
            case h.CallbackEnded(path, True, value) | h.ChildEnded(path, True, value):
                decisions[path] = f"returned {value}"
            case h.BranchesClosed(path, [winner, *_]) if _is_race(path) and path not in unseen:
                decisions[path] = f"won by {winner}"
    return decisions


def _is_race(path):
    return _name(path).startswith(("race", "either", "tally"))


def _name(path):
    return path.rpartition("/")[2]


def _unseen_groups(story, events):
    """Return the groups whose own branch may have been cancelled before they closed. Their code sees no winner."""
    failing = {tree[1] for tree in trees(story) if any(each[0] == "fail" for each in walk(tree))}
    orders = {each.path: each.order for each in events if isinstance(each, h.BranchesClosed)}
    branches, last_at = [], {}
    for at, event in enumerate(events):
        branches.append(branches_of(getattr(event, "path", "")))
        if isinstance(event, h.StepEnd | h.TimerFired | h.MailReceived | h.ValueRecorded):
            last_at |= dict.fromkeys(branches[at], at)

    def is_stopped(group, index, at):
        if not (_is_race(group) or _name(group).startswith("enough") or _name(group) in failing):
            return False
        order = orders.get(group)
        return order is None or any(
            last_at.get((group, other), 0) < at for other in order[: order.index(index)]
        )

    return {
        event.path
        for at, event in enumerate(events)
        if isinstance(event, h.BranchesClosed)
        and any(is_stopped(*each, at) for each in branches[at])
    }


def has_other_code(record, run, old):
    """Return whether a run may have moved to code that makes another choice, whatever its waits do."""
    has_moved = record.views[run].version != old[0].version or any(
        record.accepted(target, action) for target, action in ((run, "migrate"), (None, "amend"))
    )
    return has_moved and any(
        kind == "bug" or (kind == "fail" and "version" in options)
        for tree in trees(record.story)
        if tree[0] in CHOICES
        for kind, _, options, *_ in walk(tree)
    )


def _timed_out_again(old, new):
    """Yield the groups in which a compensated update was sent again, and a timer fired before its response."""
    ended = {each.path for each in old if isinstance(each, h.ActivityEnded)}
    waiting = set()
    for event in new:
        match event:
            case h.RunAsked(path, verb="update") if f"undo/{path}" in ended:
                waiting.add(path)
            case h.AskEnded(path):
                waiting.discard(path)
            case h.TimerFired(path):
                groups = {group for each in waiting for group, _ in branches_of(each)}
                yield from (group for group, _ in branches_of(path) if group in groups)


def _replaced_children(old, new):
    """Return the paths of the children that got another input, or that a fork starts instead of its source's.

    The groups around the latter count too, since the new child needs its time.
    """
    requests = {each.path: each for each in old if isinstance(each, h.ChildRequested)}
    paths = set()
    for event in new:
        if isinstance(event, h.ChildRequested) and (earlier := requests.get(event.path)):
            if earlier.id != event.id:
                paths |= {event.path, *dict(branches_of(event.path))}
            elif earlier.input != event.input:
                paths.add(event.path)
    return paths


def retries_take_the_same_path(record):
    """After a retry, the same waits time out at the same times, get the same results, and win the same races."""
    for run, (old, *_), (new, *_) in retried(record):
        is_other_code = has_other_code(record, run, old)
        before = _decisions(_settled(old), _unseen_groups(record.story, old))
        after = _decisions(_untroubled(new), _unseen_groups(record.story, new))
        tokens = {f"the token of {each.path}" for each in filter(_is_failure, old)}
        resent, replaced = {*_timed_out_again(old, new)}, _replaced_children(old, new)
        for path in sorted(before.keys() & after.keys()):
            is_judged = record.tally.judges(
                other_code=is_other_code,
                failed_callback=path in tokens,
                update_sent_again=path in resent,
                replaced_child=path in replaced,
                copied_token=path.startswith("the token")
                and any(
                    record.is_copied(run, each)
                    for each in old
                    if getattr(each, "token", "") == before[path]
                ),
            )
            if is_judged and before[path] != after[path]:
                detail = f"{run} {path}: {before[path]}, then {after[path]}"
                yield "accounting/a retry decides a wait differently", detail


def _work_of(history):
    """Return the completed steps and the messages that the code has received or responded to."""
    ends = history.of(h.ActivityEnded | h.SignalReceived | h.UpdateAccepted | h.UpdateResponded)
    return {
        (type(each).__name__, each.path)
        for each in ends
        if not isinstance(each, h.ActivityEnded) or each.ok
    }


def retries_keep_all_work(record):
    """A retry never goes back past work."""
    for run, old, new in retried(record):
        if record.tally.judges() and (dropped := _work_of(old) - _work_of(new)):
            yield "accounting/a retry goes back past work", f"{run} {sorted(dropped)}"


LAWS = (retries_take_the_same_path, retries_keep_all_work)
