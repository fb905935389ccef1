"""Labels: a run keeps those of its first start, and its children, forks and activities have the same."""

from __future__ import annotations

from tests.harness.runs.record import is_scheduled

OF_SCHEDULE = {"schedule": "s"}


def first(run):
    """Return the labels of the first start of one of the story's runs. ``r1`` has none."""
    return {} if run == "r1" else {"run": run, "text": "a=b é"}


def repeated(run):
    """Return the labels of any other start, also by a message."""
    return {"repeat": run}


def _possible(record, run):
    """Return the labels that a run may have. There are several only if its top-level id may have had two runs."""
    top = run.partition("/")[0]
    if forks := [each for each in record.accepted(None, "fork") if each.name == top]:
        own = _possible(record, forks[0].run)
    elif is_scheduled(top):
        own = [OF_SCHEDULE]
    else:
        own = [{"r": first(top), "w": repeated(top)}.get(top[0], {})]
    is_started_again = record.with_start(top) or record.accepted(top, "start_again")
    may_be_absent = (
        "retention" in record.story
        or record.accepted(top, "delete")
        or any(
            each.outcome != "ok"
            for each in record.requests
            if (each.do, each.run) == ("start", top)
        )
    )
    return [*own, repeated(top)] if is_started_again and may_be_absent else own


def labels_are_inherited(record):
    """Each final state and each attempt has the labels of the start from which its run descends."""
    for run, view in record.tally.judged(record.views.items()):
        if view.labels not in _possible(record, run):
            yield "agreement/a run has other labels than its origin", f"{run}: {view.labels}"
    for call in record.tally.judged(record.services.calls):
        if call.labels not in _possible(record, call.run):
            yield "agreement/an attempt has other labels than its run", f"{call.key}: {call.labels}"


LAWS = (labels_are_inherited,)
