"""Traces: the spans that `raftoral.otel` exports for a family of runs form one tree."""

from __future__ import annotations

from collections import Counter

from tests.harness.runs.checks.accounting import whole_runs
from tests.harness.runs.outputs import spans_of


def spans_form_a_tree(record):
    """A span has an exported parent, does not end before it starts, and shares its id only across a retry."""
    exports = [
        (view, history.events[0].generation, spans_of(view, history))
        for run, view in whole_runs(record)
        if view.ended
        for history in record.histories[run]
    ]
    runs = {view.id for view, _, _ in exports}
    ids = {span.context.span_id for _, _, spans in exports for span in spans}
    # A retried history keeps its first event, and its spans replace those of the failed one.
    latest = {(view.id, started_in): spans for view, started_in, spans in exports}
    uses = Counter(span.context.span_id for spans in latest.values() for span in spans)
    for view, _, spans in exports:
        for span in spans:
            detail = f"{view.id} {dict(span.attributes)}"
            has_parent = (
                not view.parent or view.parent in runs or "raftoral.step" in span.attributes
            )
            is_judged = record.tally.judges(parent_incomplete=not has_parent)
            if uses[span.context.span_id] > 1:
                yield "agreement/two spans have one id", detail
            if span.parent and span.parent.span_id not in ids and is_judged:
                yield "agreement/a span has no parent", detail
            if span.end_time < span.start_time:
                yield "agreement/a span ends before it starts", detail


LAWS = (spans_form_a_tree,)
