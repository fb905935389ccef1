"""What the product's tools make of a run, for the laws to judge."""

from __future__ import annotations

from contextlib import closing
from functools import cache

from opentelemetry.sdk.trace import SpanProcessor

from raftoral.cli.runs.compatibility import Sample, replay_by_shape
from raftoral.cli.runs.inspecting import _suggested_commands
from raftoral.errors import NonDeterminismError
from raftoral.interface.views import HistoryView
from raftoral.otel import Tracing
from raftoral.replay import history as h
from raftoral.replay.interpreter import Replay
from raftoral.testing.histories import begin_of


def suggested_commands(view):
    """Return the lines in which `raftoral show` offers commands."""
    return _suggested_commands(view)


def divergence_of(history, code):
    """Return the divergence that a deploy would report for an exported history, if any."""
    (shape,) = replay_by_shape([Sample(history)], code)
    return shape.divergence


def replay_of(run, history, code, *, lockstep):
    """Return the order in which a replay starts and ends branches, and its last state or where it diverges."""
    events = [h.encode(event, floats=True) for event in history.recorded or history.events]
    order = []
    replay = Replay(
        run,
        begin_of(code),
        lockstep=lockstep,
        observe=lambda *each: order.append(each),
        known=events,
    )
    with closing(replay):
        try:
            replay.feed_all(events)
        except NonDeterminismError as error:
            return error.position
        replay.run_ahead()
        return (
            order,
            replay.position,
            replay.ended,
            [*replay.waits],
            replay.uncommitted,
            len(replay.bugs),
        )


class _Collector(SpanProcessor):
    def __init__(self):
        self.spans = []

    def on_end(self, span):
        self.spans.append(span)


@cache
def _tracing():
    collector = _Collector()
    return Tracing(collector), collector


def spans_of(view, history):
    """Return the spans that are exported for a generation."""
    tracing, collector = _tracing()
    collector.spans = []
    events = [h.encode(event, floats=True) for event in history.recorded or history.events]
    tracing.ended(HistoryView(view.id, view.name, view.version, "", 1, events, history.times, ""))
    return collector.spans
