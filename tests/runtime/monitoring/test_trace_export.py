"""Spans reach the exporter, with ids that belong to their cluster."""

# ruff: noqa: D102

import asyncio
import threading
import time

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from raftoral import (
    BlockingNode,
    CallWorkflow,
    Compute,
    Flow,
    Interceptor,
    Registry,
    Worker,
    activity,
    durable,
    otel,
)
from raftoral.codec import pack
from raftoral.interface.views import HistoryView
from raftoral.otel import Tracing
from raftoral.replay import history as h
from raftoral.runtime.history import flushing
from tests.waiting import until

OPTIONS = {"data": ":memory:", "listen": "127.0.0.1:0", "groups": 1}
NEVER_MS = 3_600_000
caller = TracerProvider(shutdown_on_exit=False).get_tracer("caller")


@activity("parent_span")
def parent_span() -> str:
    return f"{trace.get_current_span().get_span_context().span_id:x}"


@durable
def report() -> Flow[str]:
    return (yield from Compute("step", "parent_span"))


@durable
def reports() -> Flow[str]:
    return (yield from CallWorkflow("one", report))


def traced(processor, *others):
    return Registry.of(report, reports, parent_span, interceptors=[Tracing(processor), *others])


def by_name(exporter):
    return {each.name: each for each in exporter.get_finished_spans()}


class Stuck(InMemorySpanExporter):
    """A collector that responds only once it is released."""

    def __init__(self):
        super().__init__()
        self.released = threading.Event()

    def export(self, spans):
        self.released.wait(600)
        return super().export(spans)


def test_a_stop_exports_the_buffer_also_of_a_process_that_only_calls_the_node(tmp_path):
    own, calling = InMemorySpanExporter(), InMemorySpanExporter()
    options = OPTIONS | {"data": tmp_path}
    with (
        BlockingNode(traced(BatchSpanProcessor(own, schedule_delay_millis=NEVER_MS)), **options),
        BlockingNode(
            traced(BatchSpanProcessor(calling, schedule_delay_millis=NEVER_MS)),
            role="client",
            **options,
        ) as client,
        caller.start_as_current_span("request"),
    ):
        client.run(report)
    run = by_name(own)["report"].context
    sent, received = calling.get_finished_spans()
    assert sent.links[0].context.span_id == received.parent.span_id == run.span_id
    assert received.context.trace_id == run.trace_id


def test_a_silent_collector_delays_no_other_interceptor_and_does_not_block_the_stop(
    monkeypatch, caplog
):
    monkeypatch.setattr(flushing, "WAIT_MAX_S", 0.05)
    monkeypatch.setattr(otel, "FLUSH_EVERY", 1)
    exporter, seen = Stuck(), []

    class Audit(Interceptor):
        def ended(self, history):
            seen.append(history.run_id)

    with BlockingNode(traced(BatchSpanProcessor(exporter), Audit()), **OPTIONS) as node:
        for run_id in "abc":
            node.run(report, id=run_id)
        until(lambda: seen == [*"abc"])
    exporter.released.set()
    assert "Tracing did not finish its export" in caplog.text
    assert "2 ended runs were not reported" in caplog.text


def test_a_slow_collector_gets_more_spans_than_the_queue_holds():
    """From one long run, and from many short ones."""

    class Slow(InMemorySpanExporter):
        def export(self, spans):
            time.sleep(0.1)
            return super().export(spans)

    def history(run_id, steps):
        ended = [h.ActivityEnded(f"s{n}", pack(["a", [], {}]), True, None, 1) for n in range(steps)]
        events = [h.RunStarted("w", 1, "", None, 1, "", 0), *ended, h.RunEnded("completed", None)]
        return HistoryView(run_id, "w", 1, "", 1, [*map(h.encode, events)], [1] * len(events), "")

    exporter = Slow()
    tracing = Tracing(BatchSpanProcessor(exporter, max_queue_size=otel.FLUSH_EVERY))
    tracing.ended(history("long", 800))
    for number in range(80):
        tracing.ended(history(f"short-{number}", 10))
    tracing.flush()
    assert len(exporter.get_finished_spans()) == 1601 + 80 * 21


def test_two_clusters_share_no_id_for_equal_runs():
    """Even with one interceptor for both."""
    exporter = InMemorySpanExporter()
    registry = traced(SimpleSpanProcessor(exporter))
    with BlockingNode(registry, **OPTIONS) as staging, BlockingNode(registry, **OPTIONS) as other:
        attempts = {node.run(report, id="same") for node in (staging, other)}
    spans = exporter.get_finished_spans()
    assert len({each.context.trace_id for each in spans}) == 2
    assert len({each.context.span_id for each in spans}) == 6
    assert attempts == {f"{each.context.span_id:x}" for each in spans if each.name == "parent_span"}


def test_only_the_parent_from_another_history_is_remote():
    exporter = InMemorySpanExporter()
    with BlockingNode(traced(SimpleSpanProcessor(exporter)), **OPTIONS) as node:
        node.run(reports)
    spans = by_name(exporter)
    assert {name for name, each in spans.items() if each.parent and each.parent.is_remote} == {
        "report"
    }
    assert not any(each.context.is_remote for each in spans.values())


def test_an_activity_on_a_worker_is_inside_its_attempt():
    exporter = InMemorySpanExporter()
    registry = Registry.of(report, interceptors=[Tracing(SimpleSpanProcessor(exporter))])
    tracing = Tracing(SimpleSpanProcessor(InMemorySpanExporter()))

    async def story(node):
        activities = Registry.of(parent_span, interceptors=[tracing])
        async with Worker(activities, node.node.url, token=node.create_token("work")):
            return await asyncio.to_thread(node.run, report)

    with BlockingNode(registry, http="127.0.0.1:0", **OPTIONS) as node:
        parent = asyncio.run(story(node))
    assert parent == f"{by_name(exporter)['parent_span'].context.span_id:x}"
