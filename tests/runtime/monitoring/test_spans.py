"""The spans of histories in which steps end in unusual ways."""

from __future__ import annotations

import asyncio

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftoral.codec import pack
from raftoral.interface.views import HistoryView
from raftoral.otel import Tracing, context_of
from raftoral.registry.interceptors import Attempting
from raftoral.replay import history as h

CALL = pack(["pay", [], {}])
BUSY = ["ValueError", "busy", {}]
DONE = h.RunEnded("completed", None)


def traced(*events, attempts=(), generation=0, at=1000):
    """Return the spans of events that are a second apart, by step and attempt. Each of `attempts` is cancelled."""
    exporter, parents = InMemorySpanExporter(), []
    tracing = Tracing(SimpleSpanProcessor(exporter))
    for step, number in attempts:
        attempt = Attempting("r", "w", generation, step, "pay", number)
        with pytest.raises(asyncio.CancelledError), tracing.activity(attempt):  # noqa: PT012
            parents.append(trace.get_current_span().get_span_context())
            raise asyncio.CancelledError
    stored = [*map(h.encode, [h.RunStarted("w", 1, "", None, at, "", generation), *events])]
    tracing.ended(
        HistoryView("r", "w", 1, "", 1, stored, [*range(1000, 1000 * len(stored) + 1, 1000)], "")
    )
    spans = exporter.get_finished_spans()
    ids = {each.context.span_id for each in spans}
    assert len(ids) == len(spans)
    parents += [each.parent for each in spans if each.parent]
    assert {each.span_id for each in parents} <= ids
    return {
        (each.attributes.get("raftoral.step", ""), each.attributes.get("raftoral.attempt", 0)): each
        for each in spans
    }


def test_the_attempts_that_resolve_an_outcome_continue_those_of_their_step():
    spans = traced(
        h.ActivityEnded("a", CALL, False, BUSY, 2),
        h.AttemptFailed("undo/a#outcome", 1, BUSY, 0),
        h.ActivityEnded("undo/a#outcome", CALL, True, None, 2),
        DONE,
        attempts=[("a", 3), ("a", 4)],
    )
    assert spans["a", 4].parent.span_id == spans["undo/a#outcome", 0].context.span_id


@pytest.mark.parametrize(
    ("events", "attempt"),
    [
        ([], ("a", 1)),
        ([h.AttemptFailed("a", 1, BUSY, 0)], ("a", 2)),
        ([h.BranchesOpened("all", 2)], ("all[0]/a", 1)),
        ([h.ActivityEnded("a", CALL, False, BUSY, 1)], ("a", 2)),
    ],
)
def test_a_terminated_run_has_the_attempt_that_was_in_flight(events, attempt):
    spans = traced(*events, h.RunEnded("terminated", ["Terminated", "", {}]), attempts=[attempt])
    assert "the run ended before the outcome was recorded" in spans[attempt].status.description


def test_a_fork_is_the_root_that_its_later_generations_refer_to():
    spans = traced(h.ActivityEnded("a", CALL, True, None, 1), DONE, generation=1, at=1500)
    assert (spans["", 0].parent, spans["", 0].context.span_id) == (None, context_of("r").span_id)


@pytest.mark.parametrize("end", [h.BranchesClosed("race", [1, 0]), h.CancelRequested("")])
def test_a_timer_that_never_fires_lasts_until_it_is_cancelled(end):
    spans = traced(h.BranchesOpened("race", 2), h.TimerStarted("race/late/t", 60_000), end, DONE)
    assert spans["race/late/t", 0].end_time == 4 * 10**9


def test_an_omitted_failure_is_not_called_an_interruption():
    spans = traced(h.AttemptFailed("a", 10, BUSY, 0), h.ActivityEnded("a", CALL, True, 1, 12), DONE)
    assert spans["a", 11].status.description.startswith("NotRecorded")


@pytest.mark.parametrize("failed", [1, 2])
def test_the_attempts_of_a_retried_compensation_replace_the_failed_ones(failed):
    spans = traced(
        *[h.AttemptFailed("undo/a", number, BUSY, 0) for number in range(1, failed)],
        h.ActivityEnded("undo/a", CALL, False, BUSY, failed),
        h.CompensationsRetried(),
        h.ActivityEnded("undo/a", CALL, True, None, 1),
        DONE,
    )
    assert [*spans] == [("", 0), ("undo/a", 0), ("undo/a", 1)]
    assert spans["undo/a", 1].status.is_ok
